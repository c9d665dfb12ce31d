//! Tests the error messages and exit codes of `flotilla-lab bench`. No cluster is needed.

use std::process::{Command, Stdio};

/// An endpoint that refuses connections: port 1 is privileged and unused.
const CLOSED_ENDPOINT: &str = "127.0.0.1:1";

/// Runs `flotilla-lab bench` and asserts that it exits with `code` and that stderr contains all of
/// `expected`.
fn assert_fails(arguments: &[&str], code: i32, expected: &[&str]) {
    let mut command = Command::new(crate::LAB);
    let command = command.arg("bench").args(arguments).env_remove("FLOTILLA_ENDPOINTS").stdin(Stdio::null());
    let output = command.current_dir(std::env::temp_dir()).output().expect("the binary runs");
    let stderr = String::from_utf8(output.stderr).expect("stderr is UTF-8");
    assert_eq!(output.status.code(), Some(code), "{arguments:?}: {stderr}");
    for fragment in expected {
        assert!(stderr.contains(fragment), "{arguments:?}: expected {fragment:?} in stderr: {stderr}");
    }
}

#[test]
fn usage_errors_name_flag_and_valid_range() {
    let invalid: [(&[&str], &[&str]); 14] = [
        (&["--target", "etcd", "--watchers", "1"], &["--watchers", "--target flotilla"]),
        (
            &["--op", "swim"],
            &["\"swim\"", "put, get, append, mixed, scan, txn, txn-local or ycsb-a to ycsb-f"],
        ),
        (&["--target", "flotila"], &["\"flotila\"", "flotilla, gateway, etcd or redis"]),
        (&["--target", "etcd", "--op", "append"], &["etcd does not support append", "--op put"]),
        (&["--target", "etcd,etcd"], &["twice", "--rounds"]),
        (&["--clients", "0"], &["--clients 0", "from 1 to 10000"]),
        (&["--clients", "4", "--connections", "5"], &["--connections 5", "from 1 to 4"]),
        (&["--keys", "0"], &["--keys 0"]),
        (&["--value-size", "3"], &["--value-size 3", "from 16 to 1048576"]),
        (&["--distribution", "normal"], &["uniform or zipfian"]),
        (&["--rate", "-5"], &["--rate"]),
        (&["--reads", "200", "--op", "mixed"], &["--reads 200", "from 0 to 100"]),
        (&["--duration", "soon"], &["from 1ms to 7d", "such as 10s or 1h30m"]),
        (&["move", "--moves", "0"], &["--moves", "from 1 to 10000"]),
    ];
    for (arguments, expected) in invalid {
        assert_fails(arguments, 2, expected);
    }
    assert_fails(&["matrix", "--target", "redis", "--ops", "scan"], 2, &["scan"]);
    assert_fails(&["--target", "redis", "--op", "ycsb-e"], 2, &["ordered scans"]);
    assert_fails(&["groups", "--dir", "/no/such/directory"], 2, &["/no/such/directory", "flotilla up"]);
    assert_fails(&["large", "--dir", ".", "--rounds", "2"], 2, &["--rounds", "--duration"]);
    assert_fails(&["features", "grpc-put,swim"], 2, &["\"swim\"", "--list"]);
    assert_fails(&["--disk", "/no/such/directory"], 1, &["/no/such/directory"]);
}

#[test]
fn unwritable_results_file_is_rejected_before_measuring() {
    let file = "/no/such/directory/results.json";
    assert_fails(&["matrix", "--results", file, "--endpoints", CLOSED_ENDPOINT], 1, &[file]);
}

#[test]
fn plot_rejects_files_that_are_not_results() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let page = dir.path().join("Page.md");
    std::fs::write(&page, "# A page\n").expect("the page is writable");
    let page = page.to_str().expect("the path is UTF-8");
    assert_fails(&["plot", page], 2, &[page, "--results"]);
}

#[test]
fn published_plots_are_drawn_from_the_published_results() {
    let published = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../wiki/performance");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let names: std::collections::BTreeSet<_> = std::fs::read_dir(&published)
        .expect("the directory exists")
        .filter_map(|file| {
            Some(file.expect("an entry").file_name().to_str()?.strip_suffix(".svg")?.to_owned())
        })
        .collect();
    assert!(names.contains("scaling"), "{names:?}");
    for name in &names {
        let original = published.join(name).with_extension("json");
        let copy = dir.path().join(name).with_extension("json");
        std::fs::copy(&original, &copy).expect("the results can be copied");
        let output = Command::new(crate::LAB).args(["bench", "plot"]).arg(&copy).output().expect("it runs");
        assert!(output.status.success(), "{name}: {output:?}");
        let plots = [original, copy].map(|path| std::fs::read(path.with_extension("svg")).expect("a plot"));
        assert!(plots[0] == plots[1], "run `flotilla-lab bench plot wiki/performance/{name}.json`");
    }
}

#[test]
fn script_refuses_to_publish_short_runs_and_development_builds() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for name in ["flotilla", "flotilla-lab"] {
        std::os::unix::fs::symlink(crate::LAB, dir.path().join(name)).expect("a link");
    }
    let assert_refuses = |seconds: &str, reason: &str| {
        let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/bench.sh"));
        command.arg(dir.path().join("flotilla")).env("BENCH_SECONDS", seconds).env_remove("BENCH_RESULTS");
        let output = command.output().expect("the script runs");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains(&format!("{reason}, or set BENCH_RESULTS")), "{stderr}");
        assert_eq!(output.status.code(), Some(1));
    };
    assert_refuses("9", "at least 10 s");
    if crate::LAB.ends_with("/debug/flotilla-lab") {
        assert_refuses("10", "is a development build: run make bench");
    }
}

#[test]
fn script_refuses_to_publish_from_a_busy_host() {
    // In each second, 0.11 s of CPU time is used and as much is stolen. The directory is on a disk.
    const FAKE_HOST: &str = r#"
        ticks=0
        sleep() { ticks=$((ticks + 11 * $1)); }
        awk() { command awk "$1" <<<"cpu  $ticks 0 0 $((9 * ticks)) 0 0 0 $ticks"; }
        stat() { echo ext4; }
    "#;
    let dir = tempfile::tempdir().expect("a temporary directory");
    for name in ["flotilla", "flotilla-lab"] {
        std::os::unix::fs::symlink("/bin/false", dir.path().join(name)).expect("a link");
    }
    let fake_host = dir.path().join("host.sh");
    std::fs::write(&fake_host, FAKE_HOST).expect("a file");
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/bench.sh"));
    command.arg(dir.path().join("flotilla")).env("BASH_ENV", fake_host).env("BENCH_DIR", dir.path());
    let output = command.env_remove("BENCH_RESULTS").output().expect("the script runs");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(stderr.contains("22% of a core, and the limit is 20%: stop them, or set"), "{stderr}");
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn unreachable_target_exits_with_3() {
    let commands: [&[&str]; 4] = [
        &["--endpoints", CLOSED_ENDPOINT],
        &["--target", "etcd", "--etcd", CLOSED_ENDPOINT],
        &["--target", "redis", "--redis", CLOSED_ENDPOINT],
        &["move", "--endpoints", CLOSED_ENDPOINT],
    ];
    for command in commands {
        let arguments = [command, &["--timeout", "500ms"]].concat();
        assert_fails(&arguments, 3, &["cannot connect", CLOSED_ENDPOINT]);
    }
}
