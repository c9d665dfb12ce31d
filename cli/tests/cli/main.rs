//! Tests of the `flotilla` binary that need no cluster: help texts, argument validation, error
//! messages and exit codes.

mod cert;
mod environment;
mod etcd;
mod files;
mod finalize;
mod help;
mod import;
mod migration_store;
mod mutants;
mod packaged_files;
mod reference;
mod secured_directory;
mod surroundings;
mod tls;
mod units;

use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// An address that refuses connections: port 1 is privileged and unused.
const CLOSED_ENDPOINT: &str = "127.0.0.1:1";
const EXIT_SUCCESS: i32 = 0;
const EXIT_FAILURE: i32 = 1;
const EXIT_USAGE: i32 = 2;
const EXIT_UNREACHABLE: i32 = 3;

struct CommandOutput {
    code: i32,
    out: String,
    err: String,
}

fn flotilla() -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_flotilla"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("FLOTILLA_")) {
        command.env_remove(name);
    }
    command.stdin(Stdio::null());
    command
}

fn decode_output(output: Output) -> CommandOutput {
    let text = |bytes| String::from_utf8(bytes).expect("the output is UTF-8");
    let result = CommandOutput {
        code: output.status.code().expect("the process was not killed by a signal"),
        out: text(output.stdout),
        err: text(output.stderr),
    };
    assert!(!result.err.contains("panicked"), "{}", result.err);
    result
}

fn run(arguments: &[&str]) -> CommandOutput {
    decode_output(flotilla().args(arguments).output().expect("the binary runs"))
}

/// Runs `flotilla` and asserts that it exits with `code` and that stderr contains every `expected` fragment.
fn assert_fails(arguments: &[&str], code: i32, expected: &[&str]) {
    let result = run(arguments);
    assert_eq!(result.code, code, "{arguments:?}: {}", result.err);
    for fragment in expected {
        assert!(result.err.contains(fragment), "{arguments:?} did not print {fragment:?}: {}", result.err);
    }
}

#[test]
fn synonym_of_a_command_suggests_only_that_command() {
    for (line, command) in
        [("set a b", "put"), ("--timeout 1s SET a b", "put"), ("rm a", "delete"), ("join 3=1", "ctl join")]
    {
        let arguments: Vec<_> = line.split(' ').collect();
        assert_fails(&arguments, EXIT_USAGE, &[&format!("a similar subcommand exists: '{command}'\n")]);
    }
    assert!(!run(&["ctl", "set"]).err.contains("'put'"));
}

#[test]
fn usage_error_exits_with_2() {
    let invalid: [&[&str]; _] = [
        &[],
        &["nonsense"],
        &["get"],
        &["put", "key"],
        &["get", "key", "--endpoints", "no-port"],
        &["get", "key", "--timeout", "soon"],
        &["scan", "--limit", "0"],
        &["put", "key", "-", "--if-value", "-"],
        &["put", "key", "new", "--if-value", "old", "--if-absent"],
        &["ctl", "move", "1", "2", "--cancel"],
        &["ctl", "move", "1", "2", "--release"],
        &["ctl", "drain", "1", "--cancel", "--wait"],
        &["ctl", "join"],
        &["ctl", "join", "3=one"],
        &["ctl", "move", "seven", "1"],
        &["ctl", "leave", "1", "--wait-timeout", "5s"],
        &["up", "--nodes", "100", "--dir", "/nonexistent/never"],
    ];
    for arguments in invalid {
        assert_eq!(run(arguments).code, EXIT_USAGE, "{arguments:?}");
    }
    assert_fails(&["ctl", "join", "3=1,x"], EXIT_USAGE, &["GID=NODE,NODE", "\"x\" is not a number"]);
    assert!(!Path::new("/nonexistent").exists());
}

#[test]
fn malformed_txn_or_watch_is_refused_before_connecting() {
    for (line, expected) in [
        ("txn put a", "expected a value, but found the end"),
        ("txn put a 1 2", "expected an operation (get, put,"),
        ("txn put a 1 else get a", "found `else`"),
        ("txn if exists a put a 1", "expected `and` or `then`, but found `put`"),
        ("txn if then put a 1", "expected a condition"),
        ("txn if version a -1 then", "expected a version"),
        ("txn increment a get a", "expected an integer"),
        ("txn expire a 0", "expected a duration"),
        ("txn put a - put b -", "only one value"),
        ("watch --prefix=a", "unexpected argument"),
        ("watch a --exact b", "cannot be used with"),
        ("watch --cursor 17", "cursor"),
        ("watch --cursor-file /dev/null", "not a regular file"),
    ] {
        let arguments: Vec<_> = line.split(' ').chain(["--endpoints", CLOSED_ENDPOINT]).collect();
        assert_fails(&arguments, EXIT_USAGE, &[expected]);
    }
}

#[test]
fn unreachable_cluster_exits_with_3_within_timeout() {
    let commands: [&[&str]; 7] = [
        &["get", "key"],
        &["put", "key", "-5"],
        &["scan"],
        &["ctl", "query"],
        &["ctl", "move", "1", "1"],
        &["status"],
        &["check"],
    ];
    for command in commands {
        let arguments = [command, &["--endpoints", CLOSED_ENDPOINT, "--timeout", "500ms"]].concat();
        assert_fails(&arguments, EXIT_UNREACHABLE, &["error: ", CLOSED_ENDPOINT, "`flotilla up`"]);

        // The backoff bounds the attempts that fit into the timeout, and a busy host makes fewer.
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("the listener is bound").to_string();
        let (accepted, attempts) = std::sync::mpsc::channel();
        std::thread::spawn(move || listener.incoming().try_for_each(|_| accepted.send(())));
        assert_fails(
            &[command, &["--endpoints", &address, "--timeout", "200ms"]].concat(),
            EXIT_UNREACHABLE,
            &[],
        );
        let attempts = attempts.try_iter().count();
        assert!(attempts <= 20, "{command:?} has ignored its timeout: it connected {attempts} times");
    }
}

#[test]
fn reports_endpoint_that_is_not_a_flotilla_node() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("the listener is bound").to_string();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            std::thread::spawn(move || {
                let _ = stream.read(&mut [0; 64]);
                let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n");
                // Closing a socket with unread data resets the connection, which could discard the response.
                let _ = std::io::copy(&mut stream, &mut std::io::sink());
            });
        }
    });
    for command in ["status", "scan"] {
        let arguments = [command, "--endpoints", &address, "--timeout", "2s"];
        let result = run(&arguments);
        assert_eq!(result.code, EXIT_UNREACHABLE, "{command}: {}", result.err);
        let stderr = result.err.to_lowercase();
        assert!(stderr.contains(&address) && stderr.contains("flotilla node"), "{command}: {}", result.err);
    }
}

#[test]
fn misspelt_flag_is_never_data_but_negative_numbers_and_words_after_two_hyphens_are() {
    let code = |line: &str| {
        let flags = ["--endpoints", CLOSED_ENDPOINT, "--timeout", "100ms"];
        run(&flags.into_iter().chain(line.split(' ')).collect::<Vec<_>>()).code
    };
    for line in [
        "put k --tll=5s",
        "put k -ttl=5s",
        "put k v --if-value --jsno",
        "put k v --idempotency-key --json",
        "append k --jsno",
        "increment --jsno",
        "get --stael",
        "delete --prefx",
        "ttl --jsno",
        "expire --keepalive 5s",
        "txn put k --jsno",
        "watch --exact --lsit",
    ] {
        assert_eq!(code(line), EXIT_USAGE, "{line}");
    }
    for line in ["put -1 -2.5", "put -- -key --tll=5s", "put k v --if-value=-x", "put k v --if-value -3"] {
        assert_eq!(code(line), EXIT_UNREACHABLE, "{line}");
    }
    for value in ["-----BEGIN KEY-----\nabc", "- item", "---\na: b", "-inf"] {
        let command = ["put", "k", value, "--endpoints", CLOSED_ENDPOINT, "--timeout", "100ms"];
        assert_eq!(run(&command).code, EXIT_UNREACHABLE, "{value}");
    }
}

#[test]
fn import_reports_unreadable_file() {
    assert_fails(
        &["import", "/nonexistent/words.tsv"],
        EXIT_FAILURE,
        &["cannot open /nonexistent/words.tsv"],
    );
    assert_fails(
        &["export", "/", "--endpoints", CLOSED_ENDPOINT, "--timeout", "100ms"],
        EXIT_USAGE,
        &["not a regular file"],
    );
}

#[test]
fn node_reports_missing_or_invalid_flags() {
    assert_fails(&["node"], EXIT_USAGE, &["the cluster id is missing", "--cluster", "FLOTILLA_CLUSTER"]);
    let cluster = "0123456789abcdef0123456789abcdef";
    let node = ["node", "--node", "1", "--dir", "/nonexistent/d", "--listen", "127.0.0.1:0"];
    let with = |more: &[&'static str]| [&node[..], more].concat();
    assert_fails(&with(&["--cluster", "xyz"]), EXIT_USAGE, &["32 hexadecimal digits"]);
    assert_fails(&with(&["--cluster", cluster]), EXIT_USAGE, &["controller"]);
    assert_fails(&with(&["--cluster", cluster, "--controllers", "1:a"]), EXIT_USAGE, &["N=HOST:PORT"]);
    assert_fails(
        &with(&["--cluster", cluster, "--controllers", "1=a"]),
        EXIT_USAGE,
        &["the port is missing"],
    );
    let zero_heartbeat = ["--cluster", cluster, "--controllers", "1=a:1", "--heartbeat", "0"];
    assert_fails(
        &with(&zero_heartbeat),
        EXIT_USAGE,
        &["heartbeat = 0", "from 5ms to 10s", "--heartbeat 100ms"],
    );
}

#[test]
fn node_refuses_to_advertise_a_wildcard_address() {
    let cluster = "0123456789abcdef0123456789abcdef";
    let node = ["node", "--node", "1", "--cluster", cluster, "--dir", "/nonexistent/d"];
    for (flags, expected) in [
        ("--listen 0.0.0.0:7 --controllers 1=a:1", ["listen = 0.0.0.0:7", "--advertise"]),
        ("--listen [::]:7 --controllers 1=a:1", ["listen = [::]:7", "--advertise"]),
        ("--listen 127.0.0.1:7 --advertise 0.0.0.0:7 --controllers 1=a:1", ["wildcard", "--advertise"]),
        ("--listen 127.0.0.1:7 --controllers 1=0.0.0.0:7", ["wildcard", "--controllers"]),
        (
            "--listen 127.0.0.1:7 --peer-advertise 0.0.0.0:8 --controllers 1=a:1",
            ["wildcard", "--peer-advertise"],
        ),
        (
            "--listen 127.0.0.1:7 --redis 127.0.0.1:9 --redis-advertise 0.0.0.0:9 --controllers 1=a:1",
            ["wildcard", "--redis-advertise"],
        ),
    ] {
        let arguments: Vec<&str> = node.into_iter().chain(flags.split(' ')).collect();
        assert_fails(&arguments, EXIT_USAGE, &expected);
    }
}

#[test]
fn node_derives_its_peer_address_and_refuses_its_client_address_in_place_of_it() {
    let cluster = "0123456789abcdef0123456789abcdef";
    let node = ["node", "--node", "1", "--cluster", cluster, "--dir", "/nonexistent/d", "--listen"];
    for (flags, expected) in [
        ("127.0.0.1:7 --controllers 1=127.0.0.1:7", "takes peer addresses; this node's is 127.0.0.1:307"),
        ("[::1]:7 --controllers 1=[::1]:7", "this node's is [::1]:307"),
        ("127.0.0.1:7 --advertise db:9 --controllers 1=db:9", "this node's is db:307"),
        ("127.0.0.1:7 --advertise db:9 --peer-listen 127.0.0.1:8 --controllers 1=db:9", "is db:8"),
        ("127.0.0.1:7 --advertise db:9 --peer-listen 127.0.0.2:8 --controllers 1=db:9", "is 127.0.0.2:8"),
        ("127.0.0.1:7 --peer-advertise db:8 --controllers 1=127.0.0.1:7", "this node's is db:8"),
        ("127.0.0.1:65300 --controllers 1=a:1", "exceeds 65535; set --peer-listen"),
        ("127.0.0.1:7 --peer-listen 127.0.0.1:7 --controllers 1=a:1", "give --peer-listen a port of its own"),
        ("127.0.0.1:7 --advertise db:307 --controllers 1=a:1", "advertised to clients; set --peer-advertise"),
        ("127.0.0.1:7 --peer-advertise db --controllers 1=a:1", "peer_advertise: invalid address"),
    ] {
        let arguments: Vec<&str> = node.into_iter().chain(flags.split(' ')).collect();
        assert_fails(&arguments, EXIT_USAGE, &[expected]);
    }
}

#[test]
fn node_reports_invalid_settings_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("node.toml");
    let file = path.to_str().expect("UTF-8");
    let assert_rejected = |text: &str, expected: &[&str]| {
        std::fs::write(&path, text).expect("written");
        assert_fails(&["node", "--settings", file], EXIT_USAGE, expected);
    };
    assert_rejected("nod = 1", &["node.toml", "unknown field `nod`"]);
    assert_rejected("node = \"one\"", &["node.toml", "line 1"]);
    assert_rejected("heartbeet = 5", &["node.toml", "unknown field `heartbeet`", "heartbeat"]);
    assert_rejected("heartbeat = true", &["node.toml", "heartbeat = true"]);
    assert_rejected("[tuning]\nheartbeat = '1s'", &["node.toml", "unknown field `tuning`"]);
    assert_rejected("= 3", &["node.toml", "line 1"]);
    assert_fails(
        &["node", "--settings", "/nonexistent/n.toml"],
        EXIT_FAILURE,
        &["cannot read the settings file"],
    );
}

#[test]
fn every_file_setting_has_a_flag() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("node.toml");
    std::fs::write(&path, "nonsense = 5").expect("written");
    let result = run(&["node", "--settings", path.to_str().expect("UTF-8")]).err;
    let (_, names) = result.split_once("expected one of ").expect("the error lists the valid settings");
    let names: Vec<&str> = names.lines().next().expect("a line").split('`').skip(1).step_by(2).collect();
    assert!(names.len() > 10, "{names:?}");
    let help = run(&["node", "--help"]).out;
    for name in names {
        assert!(help.contains(&format!("--{} ", name.replace('_', "-"))), "{name} has no flag");
    }
}

#[test]
fn flags_override_environment_which_overrides_file() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("node.toml");
    let text = "node = 1\ncluster = \"0123456789abcdef0123456789abcdef\"\n\
                dir = \"/nonexistent/d\"\nlisten = \"127.0.0.1:0\"\n\
                controllers = [\"1=a:1\"]\nheartbeat = '1ms'\n";
    std::fs::write(&path, text).expect("written");
    let heartbeat = |environment: Option<&str>, flag: Option<&str>| {
        let mut command = flotilla();
        command.arg("node").arg("--settings").arg(&path);
        command.envs(environment.map(|value| ("FLOTILLA_HEARTBEAT", value)));
        command.args(flag.map(|value| ["--heartbeat", value]).iter().flatten());
        decode_output(command.output().expect("the binary runs")).err
    };
    assert!(heartbeat(None, None).contains("heartbeat = 1ms:"));
    assert!(heartbeat(Some("2ms"), None).contains("heartbeat = 2ms:"));
    assert!(heartbeat(Some("2ms"), Some("3ms")).contains("heartbeat = 3ms:"));
}

#[test]
fn down_without_cluster_succeeds() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("none");
    let result = run(&["down", "--dir", path.to_str().expect("UTF-8")]);
    assert_eq!(
        (result.code, result.out.contains("nothing is running")),
        (EXIT_SUCCESS, true),
        "{}",
        result.err
    );
    assert!(!path.exists(), "down created a directory");
}

#[test]
fn up_rejects_foreign_or_mismatched_directory() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().to_str().expect("UTF-8");
    std::fs::write(dir.path().join("thesis.txt"), "draft").expect("written");
    assert_fails(&["up", "--dir", path], EXIT_FAILURE, &["is not empty", "thesis.txt"]);
    let record = dir.path().join("cluster.toml");
    std::fs::write(&record, "format = 99\n").expect("written");
    assert_fails(&["up", "--dir", path], EXIT_FAILURE, &["newer flotilla", "format 99"]);
    std::fs::write(&record, "nonsense").expect("written");
    assert_fails(&["up", "--dir", path], EXIT_FAILURE, &["cluster.toml", "invalid cluster file"]);
    let valid = "format = 1\ncluster = \"0123456789abcdef0123456789abcdef\"\n\
                 nodes = 3\ngroups = 2\nshards = 64\n\
                 base_port = 7100\nstage = \"complete\"\n";
    std::fs::write(&record, valid).expect("written");
    assert_fails(&["up", "--dir", path, "--nodes", "5"], EXIT_USAGE, &["--nodes 3, not 5", "omit the flag"]);
    assert_fails(&["up", "--dir", path, "--shards", "8"], EXIT_USAGE, &["--shards 64, not 8"]);
}

#[test]
fn up_reports_port_in_use_and_starts_nothing() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("cluster");
    let (base, taken) = port_range_with_one_taken();
    let port = taken.local_addr().expect("the listener is bound").port();
    let base = base.to_string();
    let arguments = ["up", "--detach", "--dir", path.to_str().expect("UTF-8"), "--base-port", &base];
    assert_fails(
        &arguments,
        EXIT_FAILURE,
        &[&format!("port {port} (node 2's gRPC) is in use"), "--base-port"],
    );
    assert!(!path.join("node-1").exists(), "a node was started");
}

/// Returns a base port, and a listener on node 2's gRPC port. The other ports of the range are free. The
/// range is below the ephemeral ports, which other tests of this binary bind.
fn port_range_with_one_taken() -> (u16, TcpListener) {
    let bind = |port: u16| TcpListener::bind(("127.0.0.1", port));
    let first = 15_000 + u16::try_from(std::process::id() % 800).expect("below 800") * 20;
    let bases = (first..32_000).step_by(20);
    let free = bases.into_iter().find_map(|base| {
        let all: Result<Vec<_>, _> = (base..base + 20).map(bind).collect();
        all.ok().map(|mut all| (base, all.swap_remove(2)))
    });
    free.expect("twenty free ports in a row")
}

#[test]
fn closed_stdout_is_not_an_error() {
    let mut child = flotilla().arg("--help").stdout(Stdio::piped()).spawn().expect("the binary runs");
    drop(child.stdout.take());
    assert!(child.wait().expect("the process exits").code().is_some_and(|code| code <= EXIT_SUCCESS));
    let dir = tempfile::tempdir().expect("a directory");
    let mut down = flotilla();
    let path = dir.path().join("none");
    let mut child =
        down.arg("down").arg("--dir").arg(&path).stdout(Stdio::piped()).spawn().expect("the binary runs");
    drop(child.stdout.take());
    assert_eq!(child.wait().expect("the process exits").code(), Some(EXIT_SUCCESS));
}
