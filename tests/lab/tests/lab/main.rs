//! Tests of the `flotilla-lab` binary that need no cluster. The others are among the end-to-end tests.

mod bench;
mod report;

use std::process::Command;

const LAB: &str = env!("CARGO_BIN_EXE_flotilla-lab");

#[test]
fn every_command_has_help() {
    for command in [
        "bench",
        "bench matrix",
        "bench groups",
        "bench large",
        "bench plot",
        "bench move",
        "bench restart",
        "bench features",
        "chaos",
        "check",
        "report",
    ] {
        let output =
            Command::new(LAB).args(command.split(' ')).arg("--help").output().expect("the binary runs");
        let help = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success(), "{command}: {output:?}");
        assert!(help.contains(&format!("Usage: flotilla-lab {command}")), "{command}: {help}");
    }
}

#[test]
fn missing_node_binary_is_a_usage_error() {
    let output = Command::new(LAB)
        .args(["chaos", "--binary", "/nonexistent/flotilla"])
        .output()
        .expect("the binary runs");
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert!(error.contains("no flotilla binary at /nonexistent/flotilla"), "{error}");
}
