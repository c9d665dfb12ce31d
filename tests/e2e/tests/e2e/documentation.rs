//! Runs the terminal transcripts in the README and the tutorial, and compares their output with the page.
//!
//! A transcript is a `console` code block. A line that starts with `$ ` is a command, which must exit with 0,
//! and the lines after it are its output. In the output, `...` stands for any text within a line, or for
//! any number of lines if it is alone on its line. Runs of spaces are equivalent, because column widths vary.
//!
//! All commands of a page run in one shell, in an empty directory. That is also the home directory. `make`
//! runs the real Makefile, but with the binary under test. Clusters get free ports, to which `curl` and
//! `redis-cli` are redirected, and which replace the etcd ports in the commands.

use std::fmt::Write;
use std::path::{Path, PathBuf};

use flotilla_e2e::cluster::binary::{DownGuard, env_vars_to_remove, flotilla_path};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_test_support::{ports, tools};
use tokio::process::Command;

const WILDCARD: &str = "...";
/// The shell prints this after each command, followed by the command's exit code.
const SEPARATOR: &str = "@@exit ";

/// The directories in which the pages start clusters.
const CLUSTER_DIRS: [&str; 4] =
    [".flotilla", "secure", "flotilla-tutorial/.flotilla", "flotilla-tutorial/secure"];

const PRELUDE: &str = r#"
exec 2>&1
PATH=$(dirname "$BINARY"):$PATH
make() {
    local flags=
    [ "$1" != up ] || flags="--base-port $BASE_PORT"
    command make --no-print-directory -f "$MAKEFILE" --old-file build FLOTILLA="$BINARY" FLAGS="$flags" "$@"
}
flotilla() {
    if [ "$1" = up ]; then "$BINARY" "$@" --base-port "$BASE_PORT"; else "$BINARY" "$@"; fi
}
curl() {
    local node options=(--disable --silent --show-error --noproxy '*')
    for node in 1 2 3; do options+=(--connect-to ":720$node:127.0.0.1:$((BASE_PORT + 100 + node))"); done
    "$CURL" "${options[@]}" "$@"
}
etcdctl() { "$ETCDCTL" "$@"; }
redis-cli() { "$REDIS_CLI" --no-raw -p $(($2 - 7100 + BASE_PORT)) "${@:3}"; }
"#;

struct Step<'a> {
    command: &'a str,
    output: Vec<&'a str>,
}

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn parse_steps(page: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step<'_>> = Vec::new();
    let mut in_transcript = false;
    for line in page.lines() {
        if line.starts_with("```") {
            in_transcript = line == "```console";
        } else if !in_transcript {
            assert!(!line.trim_start().starts_with("flotilla "), "put this into a console block: {line}");
        } else if let Some(command) = line.strip_prefix("$ ") {
            steps.push(Step { command, output: Vec::new() });
        } else if !line.is_empty() {
            steps.last_mut().expect("a transcript starts with a command").output.push(line);
        }
    }
    steps
}

fn line_matches(pattern: &str, line: &str) -> bool {
    let Some((head, tail)) = pattern.split_once(WILDCARD) else { return pattern == line };
    let Some(rest) = line.strip_prefix(head) else { return false };
    (0..=rest.len()).filter_map(|start| rest.get(start..)).any(|rest| line_matches(tail, rest))
}

fn output_matches(patterns: &[&str], lines: &[&str]) -> bool {
    let squeeze = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    match (patterns, lines) {
        ([WILDCARD, rest @ ..], _) => (0..=lines.len()).any(|start| output_matches(rest, &lines[start..])),
        ([pattern, patterns @ ..], [line, lines @ ..]) => {
            line_matches(&squeeze(pattern), &squeeze(line)) && output_matches(patterns, lines)
        }
        _ => patterns.is_empty() && lines.is_empty(),
    }
}

async fn run_page(path: &str) {
    run_pages(&[path]).await;
}

/// Runs the pages one after the other, as if they were one.
async fn run_pages(paths: &[&str]) {
    let read = |path| std::fs::read_to_string(repository_root().join(path)).expect("the page exists");
    let page: String = paths.iter().map(read).collect();
    let path = paths.join(" and ");
    let steps = parse_steps(&page);
    assert!(steps.len() >= 5, "{path} has only {} commands", steps.len());
    let mut shell = Command::new("bash");
    if steps.iter().any(|step| step.command.starts_with("redis-cli")) {
        let redis_cli = tools::pinned("redis-cli");
        shell.env("REDIS_CLI", redis_cli);
    }
    if steps.iter().any(|step| step.command.starts_with("etcdctl")) {
        shell.env("ETCDCTL", tools::pinned("etcdctl"));
    }
    if steps.iter().any(|step| step.command.contains("curl ")) {
        shell.env("CURL", tools::system("curl"));
    }
    let mut script = PRELUDE.to_owned();
    for step in &steps {
        let command = (1..=3).fold(step.command.to_owned(), |command, node| {
            command.replace(&format!(":750{node}"), &format!(":$((BASE_PORT + 40{node}))"))
        });
        writeln!(script, "{command}\necho \"{SEPARATOR}$?\"").expect("writing to a string succeeds");
    }

    let _permit = limiter::acquire(Weight::Heavy).await;
    let dir = tempfile::tempdir().expect("a temporary directory can be created");
    let cluster_dirs = CLUSTER_DIRS.map(|name| dir.path().join(name));
    let _guards = cluster_dirs.each_ref().map(|dir| DownGuard(dir));
    let base_port = ports::allocate_base(3);
    for name in env_vars_to_remove() {
        shell.env_remove(name);
    }
    shell.env_remove("MAKEFLAGS").env("BINARY", flotilla_path()).env("BASE_PORT", base_port.to_string());
    shell.env("MAKEFILE", repository_root().join("Makefile")).env("HOME", dir.path());
    shell
        .env("FLOTILLA_ENDPOINTS", [1, 2, 3].map(|node| format!("127.0.0.1:{}", base_port + node)).join(","));
    let output = shell.current_dir(dir.path()).args(["-c", &script]).output().await.expect("bash runs");

    let transcript = String::from_utf8_lossy(&output.stdout);
    let mut rest = transcript.as_ref();
    for Step { command, output: expected } in &steps {
        let (printed, after) = rest.split_once(SEPARATOR).unwrap_or_else(|| panic!("$ {command}\n{rest}"));
        let (exit_code, after) = after.split_once('\n').expect("the exit code ends its line");
        assert_eq!(exit_code, "0", "{path}: $ {command}\n{printed}");
        let lines: Vec<_> = printed.lines().filter(|line| !line.is_empty()).collect();
        let shown = expected.join("\n");
        assert!(output_matches(expected, &lines), "{path}: $ {command}\n{printed}\nThe page shows:\n{shown}");
        rest = after;
    }
}

#[tokio::test]
async fn transactions_transcript_runs_as_written() {
    run_page("wiki/Transactions.md").await;
}

#[test]
fn differing_output_is_detected() {
    assert!(output_matches(&["a ... c", "...", "e"], &["a  b  c", "d", "d", "e"]));
    assert!(!output_matches(&["a ... c"], &["a b d"]));
    assert!(!output_matches(&["a"], &["a", "b"]));
    assert!(!output_matches(&["...", "a"], &["b"]));
    assert!(!output_matches(&[], &["error"]));
}

mod full {
    use super::*;

    #[tokio::test]
    async fn recovery_runbook_runs_as_written() {
        run_page("wiki/Recovery.md").await;
    }
}

mod interop {
    use super::*;

    #[tokio::test]
    async fn readme_and_then_getting_started_run_as_written() {
        run_pages(&["README.md", "wiki/Getting-started.md"]).await;
    }

    #[tokio::test]
    async fn http_api_transcript_runs_as_written() {
        run_page("wiki/HTTP-API.md").await;
    }

    #[tokio::test]
    async fn etcd_transcript_runs_as_written() {
        run_page("wiki/Etcd.md").await;
    }

    #[tokio::test]
    async fn redis_transcript_runs_as_written() {
        run_page("wiki/Redis.md").await;
    }
}
