//! What the CLI writes to a terminal, and to a pipe. `script` of util-linux provides the pseudo-terminal.

use std::process::Stdio;

use flotilla_e2e::cluster::Cluster;
use flotilla_e2e::cluster::binary::{flotilla_path, run_program};
use flotilla_test_support::tools;
use serde_json::Value;

/// It would set the window's title, clear the screen, overwrite its line and reverse the text after it.
const TEXT: &str = "é\x1b]0;title\x07\u{9b}2J\x7f\r\u{202e}.";
const ESCAPED: &str = r"é\x1b]0;title\x07\xc2\x9b2J\x7f\r\xe2\x80\xae.";

/// Runs `flotilla` with the shell words `arguments`, in which `$TEXT` is [`TEXT`]. Returns all that its
/// terminal has received, after checking that it holds no control character.
async fn on_terminal(cluster: &Cluster, arguments: &str, code: i32) -> String {
    let flotilla = flotilla_path().display().to_string();
    let endpoints = cluster.endpoints().join(",");
    let variables = [
        ("PROGRAM", &*flotilla),
        ("FLOTILLA_ENDPOINTS", &*endpoints),
        ("FLOTILLA_TIMEOUT", "60s"),
        ("TEXT", TEXT),
        ("SHELL", "/bin/sh"),
        // Progress bars use escape sequences on any other terminal.
        ("TERM", "dumb"),
    ];
    let command = format!("\"$PROGRAM\" {arguments}");
    let flags = ["--quiet", "--return", "--command", &command, "/dev/null"];
    let output = run_program(&tools::system("script"), &flags, Stdio::null(), &variables).await;
    let shown = output.expect(code, &[]).stdout.replace("\r\n", "\n");
    let is_plain = |c: char| c.is_ascii_graphic() || " \t\né".contains(c);
    assert!(shown.chars().all(is_plain), "{arguments}: {shown:?}");
    shown
}

#[tokio::test(flavor = "multi_thread")]
async fn values_reach_a_terminal_as_text_and_a_pipe_unchanged() {
    let (cluster, _) = Cluster::single_node().shards(1).start_with_groups(&[(1, &[1])]).await;
    let in_pipe = async |arguments: &[&str]| cluster.flotilla(arguments).await.expect(0, &[]).stdout;
    in_pipe(&["put", TEXT, TEXT]).await;

    assert_eq!(in_pipe(&["get", TEXT]).await, format!("{TEXT}\n"));
    assert_eq!(on_terminal(&cluster, r#"get "$TEXT""#, 0).await, format!("{ESCAPED}\n"));
    let field = "é\\x1b]0;title\\x07\u{9b}2J\\x7f\\r\u{202e}.";
    assert_eq!(in_pipe(&["scan"]).await, format!("{field}\t{field}\n"));
    assert!(in_pipe(&["export", "-"]).await.contains(&format!("{field}\t{field}\n")));
    for command in ["scan", "watch --list --count 0", r#"txn get "$TEXT""#, "export -"] {
        let shown = on_terminal(&cluster, command, 0).await;
        assert!(shown.contains(&format!("{ESCAPED}\t{ESCAPED}\n")), "{command}: {shown}");
    }

    for (command, pointer) in [
        (r#"get "$TEXT""#, "/value"),
        ("scan", "/rows/0/key"),
        ("watch --list --count 0", "/value"),
        (r#"txn get "$TEXT""#, "/results/0/value"),
    ] {
        let shown = on_terminal(&cluster, &format!("--json {command}"), 0).await;
        let json: Value = shown.lines().next().expect("a line").parse().expect("JSON");
        assert_eq!(json.pointer(pointer), Some(&Value::from(TEXT)), "{command}: {shown}");
    }

    // Errors of the command and of its parser quote their input.
    assert!(on_terminal(&cluster, r#"get "no$TEXT""#, 1).await.contains(ESCAPED));
    assert!(on_terminal(&cluster, r#"scan --limit "$TEXT""#, 2).await.contains("invalid value"));

    // Text stays readable, and a lone 0x9b starts an escape sequence on some terminals.
    cluster.client().await.put("lines", &b"a\tb\nC:\\dir \x9b"[..]).await.expect("the put succeeds");
    assert_eq!(on_terminal(&cluster, "get lines", 0).await, "a\tb\nC:\\dir \\x9b\n");
    let redirected = "get lines | od -An -tx1";
    assert!(on_terminal(&cluster, redirected, 0).await.ends_with(" 20 9b 0a\n"));
    cluster.finish().await;
}
