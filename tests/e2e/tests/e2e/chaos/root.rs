//! Chaos runs in which each node has its own network namespace and loop disk.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use flotilla_e2e::cluster::binary::{flotilla_lab_path, run_lab};
use flotilla_e2e::cluster::eventually;
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_test_support::{locks, tools};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::{Child, Command};

use super::leftovers::find_leftovers;
use super::{CLEANUP_LOCK, RunDir, SMALL_CLUSTER, remaining_files, run_chaos};

const NETWORK_NAMESPACES: &str = "network namespaces";
const PACKET_FILTERS: &str = "packet filters";
const PER_NODE_DISKS: &str = "per-node loop disks";
const NOOP_FSYNC: &str = "no-op fsync";

/// A minimum throughput that proves there was traffic and is reachable on a busy host. The default assumes an
/// idle host.
const THROUGHPUT_FLOOR: &str = "50";
/// Long enough for a busy host.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(90);
/// The kernel removes loop devices and dead processes asynchronously.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the output of `chaos --list-faults`: one line per fault, then the host's capabilities.
async fn list_capabilities() -> String {
    let _cleanup_guard = locks::shared(CLEANUP_LOCK);
    run_lab(&["chaos", "--list-faults"]).await.expect(0, &["host capabilities"]).stdout
}

/// Fails the test unless the host has all capabilities in `needs`.
async fn require_capabilities(needs: &[&str]) {
    tools::require_root();
    let list = list_capabilities().await;
    let unsupported = list.lines().filter_map(|line| line.trim().strip_prefix("no "));
    let missing: Vec<&str> =
        unsupported.filter(|line| needs.iter().any(|need| line.contains(need))).collect();
    assert!(missing.is_empty(), "this host lacks {missing:?}; run `make deps` as root");
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_survives_power_loss_and_partitions() {
    require_capabilities(&[NETWORK_NAMESPACES, PACKET_FILTERS, PER_NODE_DISKS]).await;
    let dir = RunDir::new();
    let extra_args = [
        "--seconds",
        "15",
        "--faults",
        "power_loss,partition_halves",
        "--require-all-faults",
        "--min-throughput",
        THROUGHPUT_FLOOR,
    ];
    let run = run_chaos(dir.path(), &[&SMALL_CLUSTER, &extra_args]).await;
    let report = run.expect(0, &["running"]).json();
    let injected = report["faults"].as_array().expect("a list of faults");
    for fault in ["power_loss", "partition_halves"] {
        assert!(injected.iter().any(|item| item["fault"] == fault), "no {fault}: {report}");
    }
    assert!(report["power_cuts"].as_u64() >= Some(1), "{report}");
    assert!(report["power_cuts_per_hour"].as_f64() > Some(1.0), "{report}");
    assert!(report["baseline_per_second"].as_f64().is_some(), "no baseline throughput: {report}");
    assert_eq!(remaining_files(dir.path()), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_serves_during_a_hung_disk_and_a_broken_or_slow_link() {
    require_capabilities(&[NETWORK_NAMESPACES, PACKET_FILTERS]).await;
    let dir = RunDir::new();
    let faults = ["cut_link", "slow_link", "hung_disk", "hung_data_disk"];
    let fault_args = ["--seconds", "1", "--faults", &faults.join(","), "--require-all-faults"];
    let load_args = ["--no-moves", "--clients", "6", "--rate", "300", "--min-throughput", THROUGHPUT_FLOOR];
    let run = run_chaos(dir.path(), &[&SMALL_CLUSTER, &fault_args, &load_args]).await;
    let report = run.expect(0, &["running"]).json();
    assert_eq!(report["faults"].as_array().expect("a list of faults").len(), faults.len(), "{report}");
}

/// The fault runs alone, because the report of a link that broke earlier would satisfy the check.
#[tokio::test(flavor = "multi_thread")]
async fn link_that_drops_large_packets_is_reported_and_every_node_serves() {
    require_capabilities(&[NETWORK_NAMESPACES, PACKET_FILTERS]).await;
    let dir = RunDir::new();
    let fault_args = ["--seconds", "1", "--faults", "wrong_mtu", "--require-all-faults"];
    let load_args = ["--no-moves", "--clients", "6", "--rate", "100", "--min-throughput", "10"];
    let run = run_chaos(dir.path(), &[&SMALL_CLUSTER, &fault_args, &load_args]).await;
    let report = run.expect(0, &["running"]).json();
    assert_eq!(report["faults"][0]["fault"], "wrong_mtu", "{report}");
}

/// Every fault must be injected, with evidence that it took effect.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: run by make test-long"]
async fn cluster_survives_every_fault() {
    require_capabilities(&[NETWORK_NAMESPACES, PACKET_FILTERS, PER_NODE_DISKS]).await;
    let list = list_capabilities().await;
    let (faults, _) = list.split_once("\n\n").expect("faults, then capabilities");
    assert!(
        !faults.contains("(unsupported"),
        "this host cannot inject every fault; run `make deps`:\n{list}"
    );
    let expected: BTreeSet<&str> = faults.lines().filter_map(|line| line.split_whitespace().next()).collect();
    let dir = RunDir::new();
    let history = dir.path().join("history.jsonl");
    // Four nodes are needed: with three, `partition_ring` and `cut_move_links` have no link to cut.
    let cluster_args = [
        "--nodes",
        "4",
        "--groups",
        "2",
        "--seconds",
        "1",
        "--faults",
        "all,stale_disk",
        "--require-all-faults",
    ];
    let floor = ["--min-throughput", THROUGHPUT_FLOOR];
    let history_args = ["--history", history.to_str().expect("a UTF-8 path")];
    run_chaos(dir.path(), &[&cluster_args, &floor, &history_args]).await.expect(0, &["running"]);
    assert_eq!(faults_with_evidence(&history), expected.into_iter().map(str::to_owned).collect());
    assert_eq!(remaining_files(dir.path()), ["history.jsonl"]);
}

/// Returns the names of the faults in a history file that have evidence.
fn faults_with_evidence(history: &Path) -> BTreeSet<String> {
    let lines = fs::read_to_string(history).expect("a history file");
    let faults = lines.lines().filter(|line| line.contains("\"line\":\"fault\""));
    let faults = faults.map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let with_evidence =
        faults.filter(|fault| fault["evidence"].as_str().is_some_and(|evidence| !evidence.is_empty()));
    with_evidence.filter_map(|fault| fault["kind"].as_str().map(str::to_owned)).collect()
}

/// A negative test of the harness: the checkers must detect disks that lose fsynced writes.
#[tokio::test(flavor = "multi_thread")]
async fn self_check_detects_lost_synced_writes() {
    require_capabilities(&[NETWORK_NAMESPACES, PER_NODE_DISKS, NOOP_FSYNC]).await;
    let dir = RunDir::new();
    // Beside other tests, the default load would starve the proxies, which share the clients' process.
    let load_args = ["--no-moves", "--clients", "6", "--rate", "300"];
    let report = run_chaos(dir.path(), &[&SMALL_CLUSTER, &load_args, &["--self-check"]])
        .await
        .expect(0, &["running"])
        .json();
    let violations = report["violations"].as_array().expect("a list of violations");
    let checkers = flotilla_checker::CHECKER_NAMES;
    assert!(
        violations.iter().any(|item| checkers.iter().any(|checker| item["check"] == *checker)),
        "{report}"
    );
    assert_eq!(remaining_files(dir.path()), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn next_run_cleans_up_after_a_killed_run() {
    require_capabilities(&[NETWORK_NAMESPACES, PER_NODE_DISKS]).await;
    let dir = RunDir::new();
    let _cleanup_guard = locks::exclusive(CLEANUP_LOCK);
    let _permit = limiter::acquire(Weight::Medium).await;
    let (mut harness, pid) = start_and_wait_for_load(dir.path()).await;
    harness.kill().await.expect("kill the harness");
    let remaining = find_leftovers(pid, dir.path());
    for kind in ["namespace ", "device ", "mount ", "loop device "] {
        assert!(
            remaining.iter().any(|item| item.starts_with(kind)),
            "the killed run should have left a {kind}: {remaining:?}"
        );
    }
    run_lab(&["chaos", "--list-faults"]).await.expect(0, &[&format!("earlier runs: flc{pid}")]);
    eventually("all leftovers are removed", CLEANUP_TIMEOUT, async || {
        let remaining = find_leftovers(pid, dir.path());
        if remaining.is_empty() { Ok(()) } else { Err(remaining.join("\n")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn run_cleans_up_on_sighup() {
    require_capabilities(&[NETWORK_NAMESPACES, PER_NODE_DISKS]).await;
    let dir = RunDir::new();
    let _cleanup_guard = locks::shared(CLEANUP_LOCK);
    let _permit = limiter::acquire(Weight::Medium).await;
    let (mut harness, pid) = start_and_wait_for_load(dir.path()).await;
    kill_process(Pid::from_raw(pid.cast_signed()).expect("a pid"), Signal::HUP).expect("send SIGHUP");
    let exit_status = tokio::time::timeout(STARTUP_TIMEOUT, harness.wait()).await.expect("the harness exits");
    assert_eq!(exit_status.expect("wait for the harness").code(), Some(1));
    assert_eq!(find_leftovers(pid, dir.path()), Vec::<String>::new());
}

/// Spawns a run that lasts much longer than the test.
fn spawn_long_run(dir: &Path) -> Child {
    let output = File::create(dir.join("output")).expect("a new file");
    // Restore the default SIGHUP handling, because the tests may run under `nohup`.
    let mut command = Command::new("env");
    command.arg("--default-signal=HUP").arg(flotilla_lab_path());
    command.args(["chaos", "--nodes", "3", "--groups", "2", "--seconds", "600", "--faults", "power_loss"]);
    command.args(["--clients", "6", "--rate", "200"]);
    command.arg("--dir").arg(dir).stdout(output.try_clone().expect("a file")).stderr(output);
    command.kill_on_drop(true).spawn().expect("the binary can be started")
}

/// Starts a long run and waits until its history contains an operation. Returns the harness process and its
/// pid.
async fn start_and_wait_for_load(dir: &Path) -> (Child, u32) {
    let mut harness = spawn_long_run(dir);
    let pid = harness.id().expect("the harness is running");
    let history = dir.join(format!("chaos-flc{pid}/history.jsonl"));
    eventually("the workload has started", STARTUP_TIMEOUT, async || {
        let exit_status = harness.try_wait().expect("wait for the harness");
        let output = fs::read_to_string(dir.join("output")).unwrap_or_default();
        assert!(exit_status.is_none(), "the harness exited: {output}");
        let history = fs::read_to_string(&history).unwrap_or_default();
        if history.contains("\"line\":\"op\"") { Ok(()) } else { Err(output) }
    })
    .await;
    (harness, pid)
}
