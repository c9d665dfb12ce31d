//! Durations, sizes and rates accept units in flags, environment variables, the settings file and
//! `ctl settings`.

use crate::{CLOSED_ENDPOINT, EXIT_UNREACHABLE, EXIT_USAGE, assert_fails, decode_output, flotilla};

/// Runs a node whose settings are invalid and returns its error, which shows the parsed value.
fn node_error(file_settings: &str, variables: &[(&str, &str)], flags: &[&str]) -> String {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("node.toml");
    // If a bug lets the settings pass, the node fails on this data directory instead of running forever.
    let options = "node = 1\ncluster = \"0123456789abcdef0123456789abcdef\"\ndir = \"/dev/null/data\"\n\
                   listen = \"127.0.0.1:0\"\ncontrollers = [\"1=a:1\"]\n";
    std::fs::write(&path, format!("{options}{file_settings}\n")).expect("the file is writable");
    let mut command = flotilla();
    command.arg("node").arg("--settings").arg(&path).args(flags).envs(variables.iter().copied());
    let result = decode_output(command.output().expect("the binary runs"));
    assert_eq!(result.code, EXIT_USAGE, "{}", result.err);
    result.err
}

#[track_caller]
fn assert_contains(text: &str, fragments: &[&str]) {
    for fragment in fragments {
        assert!(text.contains(fragment), "{fragment:?} is not in: {text}");
    }
}

/// Appends the flags that make a command fail quickly with exit code 3 once its arguments are accepted.
fn offline<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    [arguments, &["--endpoints", CLOSED_ENDPOINT, "--timeout", "100ms"]].concat()
}

#[test]
fn node_settings_accept_units_from_every_source() {
    let file = "memory_limit_bytes = \"5120KiB\"";
    let variables = [("FLOTILLA_MEMORY_LIMIT_BYTES", "6000kB")];
    assert_contains(&node_error(file, &[], &[]), &["memory_limit_bytes = 5MiB:"]);
    assert_contains(&node_error(file, &variables, &[]), &["memory_limit_bytes = 6MB:"]);
    assert_contains(&node_error(file, &variables, &["--memory-limit-bytes", "1024"]), &["bytes = 1KiB:"]);
    let rate = "scrub_bytes_per_second = \"100MiB/s\"";
    assert_contains(&node_error(rate, &[], &["--heartbeat", "60s"]), &["heartbeat = 1m:"]);
}

#[test]
fn duration_of_a_setting_needs_a_unit() {
    let expected = ["with a unit of"];
    assert_contains(&node_error("heartbeat = 100", &[], &[]), &expected);
    assert_contains(&node_error("", &[("FLOTILLA_HEARTBEAT", "100")], &[]), &expected);
    assert_contains(&node_error("", &[], &["--heartbeat", "100"]), &expected);
    assert_fails(&offline(&["ctl", "settings", "node-lost-after=9000"]), EXIT_USAGE, &expected);
    assert_fails(&offline(&["ctl", "settings", "node-lost-after=0"]), EXIT_UNREACHABLE, &[CLOSED_ENDPOINT]);
}

#[test]
fn no_cluster_setting_is_also_a_node_setting() {
    for setting in flotilla_proto::ctrl_v1::settings::SETTINGS {
        let error = node_error(&format!("{} = 0", setting.name.replace('-', "_")), &[], &[]);
        assert_contains(&error, &[&format!("flotilla ctl settings {}=", setting.name)]);
    }
}

#[test]
fn invalid_node_setting_names_flag_limit_and_example() {
    assert_contains(&node_error("", &[], &["--linger", "1s"]), &["to 100ms", "--linger 3ms"]);
    assert_contains(&node_error("", &[], &["--heartbeat", "64MiB"]), &["--heartbeat", "such as 500ms"]);
    let in_file = node_error("block_cache_bytes = \"big\"", &[], &[]);
    assert_contains(&in_file, &["node.toml", "block_cache_bytes", "64MiB"]);
}

#[test]
fn backup_flags_accept_units_and_check_limits() {
    let backup =
        |flags: &[&'static str]| offline(&[&["backup", "start", "s3://bucket/prefix"], flags].concat());
    let valid = ["--part-bytes", "8MiB", "--drain-timeout", "1m", "--upload-bytes-per-second", "10MB/s"];
    assert_fails(&backup(&valid), EXIT_UNREACHABLE, &[CLOSED_ENDPOINT]);
    let expected = ["--part-bytes 1MiB", "from 5MiB to 128MiB", "--part-bytes 16MiB"];
    assert_fails(&backup(&["--part-bytes", "1MiB"]), EXIT_USAGE, &expected);
    assert_fails(&backup(&["--node-timeout", "100ms"]), EXIT_USAGE, &["100ms", "from 500ms to 1h"]);
    assert_fails(
        &offline(&["restore", "s3://bucket/prefix", "--wait"]),
        EXIT_UNREACHABLE,
        &[CLOSED_ENDPOINT],
    );
}

#[test]
fn cluster_settings_are_validated_before_connecting() {
    let settings = |change| offline(&["ctl", "settings", "move-bytes-per-second=50MiB/s", change]);
    assert_fails(&settings("rebalance-pause=5m"), EXIT_UNREACHABLE, &[CLOSED_ENDPOINT]);
    let expected = ["from 1s to 1d", "rebalance-pause=30s"];
    assert_fails(&settings("rebalance-pause=2d"), EXIT_USAGE, &expected);
    assert_fails(&settings("node-lost-after=5s"), EXIT_USAGE, &["at least 8000 ms"]);
    assert_fails(&settings("moves=2"), EXIT_USAGE, &["unknown cluster setting", "moves-max"]);
}
