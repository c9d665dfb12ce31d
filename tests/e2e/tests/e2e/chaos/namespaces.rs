//! Runs as they are meant: each node in a network namespace and on a disk of its own, which lose power. This takes root and some
//! tools; where they are missing, the tests say that they did not run.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use flotilla_e2e::cluster::binary::{flotilla_lab, lab};
use flotilla_e2e::cluster::eventually;
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::did_not_run;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::process::{Child, Command};

use super::leftovers::leftovers;
use super::{SMALL, SWEEP, chaos, left};

const SPACES: &str = "network namespaces";
const FILTERS: &str = "packet filters";
const DISKS: &str = "a disk for each node";
const LIES: &str = "disks that lie about syncs";

/// Operations a second that show that there was traffic, also on a loaded machine. The default is for measuring.
const FLOOR: &str = "50";
/// Long enough for a loaded machine.
const BIRTH_MAX: Duration = Duration::from_secs(90);
/// The kernel takes loop devices and dead processes away in its own time.
const GONE_MAX: Duration = Duration::from_secs(10);

/// What `chaos --list` says: a line for each fault, then what this machine lets us have.
async fn list() -> String {
    let _sweep = SWEEP.read().await;
    lab(&["chaos", "--list"]).await.expect(0, &["this machine lets us have"]).out
}

/// Whether this machine lets a test have all this. If not, that is said.
async fn can(test: &str, needs: &[&str]) -> bool {
    let list = list().await;
    let not_here = list.lines().filter_map(|line| line.trim().strip_prefix("no "));
    let missing: Vec<&str> = not_here.filter(|line| needs.iter().any(|need| line.contains(need))).collect();
    if !missing.is_empty() {
        did_not_run(&format!("{test}: {}", missing.join(", ")));
    }
    missing.is_empty()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_power_goes_and_the_network_parts_and_the_cluster_holds() {
    if !can("power loss and partitions in namespaces", &[SPACES, FILTERS, DISKS]).await {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary directory");
    let more = ["--seconds", "15", "--faults", "power_loss,partition_halves", "--each", "--floor", FLOOR];
    let run = chaos(dir.path(), &[&SMALL, &more]).await;
    let said = run.expect(0, &["running"]).json();
    let struck = said["faults"].as_array().expect("a list of faults");
    for fault in ["power_loss", "partition_halves"] {
        assert!(struck.iter().any(|one| one["fault"] == fault), "no {fault}: {said}");
    }
    assert!(said["power_cuts"].as_u64() >= Some(1), "{said}");
    assert!(said["power_cuts_per_hour"].as_f64() > Some(1.0), "{said}");
    assert!(said["calm_per_second"].as_f64().is_some(), "the load was measured: {said}");
    assert_eq!(left(dir.path()), Vec::<String>::new());
}

/// Every fault that this machine can do, each with what showed that it fired.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: run by make test-long"]
async fn every_fault_strikes_and_the_cluster_holds() {
    if !can("every fault", &[SPACES, FILTERS, DISKS]).await {
        return;
    }
    let list = list().await;
    let (faults, _) = list.split_once("\n\n").expect("faults, then the machine");
    let (not_here, here): (Vec<&str>, Vec<&str>) =
        faults.lines().partition(|line| line.contains("(not here"));
    not_here.into_iter().for_each(did_not_run);
    let mut wanted: BTreeSet<&str> = here.iter().filter_map(|line| line.split_whitespace().next()).collect();
    // Not part of all: Raft promises nothing to a group whose member forgot what it had acknowledged.
    wanted.remove("old_copy");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let record = dir.path().join("record");
    // Three nodes are a ring already, and all of them are in every group.
    let four = ["--nodes", "4", "--groups", "2", "--seconds", "1", "--faults", "all", "--each"];
    let floor = ["--floor", FLOOR];
    let kept = ["--record", record.to_str().expect("a plain path")];
    chaos(dir.path(), &[&four, &floor, &kept]).await.expect(0, &["running"]);
    assert_eq!(shown(&record), wanted.into_iter().map(str::to_owned).collect());
    assert_eq!(left(dir.path()), ["record"]);
}

/// The faults in a record that say what showed them.
fn shown(record: &Path) -> BTreeSet<String> {
    let lines = fs::read_to_string(record).expect("a record");
    let faults = lines.lines().filter(|line| line.contains("\"line\":\"fault\""));
    let faults = faults.map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let shown = faults.filter(|fault| fault["evidence"].as_str().is_some_and(|words| !words.is_empty()));
    shown.filter_map(|fault| fault["kind"].as_str().map(str::to_owned)).collect()
}

/// The harness's own saboteur: disks that lose what was synced must be found out.
#[tokio::test(flavor = "multi_thread")]
async fn disks_that_lie_are_found_out() {
    if !can("the self-check", &[SPACES, DISKS, LIES]).await {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary directory");
    let said =
        chaos(dir.path(), &[&SMALL, &["--self-check", "--no-moves"]]).await.expect(0, &["running"]).json();
    let violations = said["violations"].as_array().expect("a list of violations");
    let checkers = ["A", "B", "C", "D"];
    assert!(violations.iter().any(|one| checkers.iter().any(|by| one["by"] == *by)), "{said}");
    assert_eq!(left(dir.path()), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_killed_run_leaves_goes_with_the_next_start() {
    if !can("cleaning up after a killed run", &[SPACES, DISKS]).await {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary directory");
    let _sweep = SWEEP.write().await;
    let _permit = limiter::acquire(Weight::Medium).await;
    let (mut harness, pid) = under_load(dir.path()).await;
    harness.kill().await.expect("it runs");
    let there = leftovers(pid, dir.path());
    for what in ["namespace ", "device ", "mount ", "loop device "] {
        assert!(there.iter().any(|one| one.starts_with(what)), "it would have left no {what}: {there:?}");
    }
    lab(&["chaos", "--list"]).await.expect(0, &[&format!("cleaned up after flc{pid}")]);
    eventually("nothing of it is left", GONE_MAX, async || {
        let there = leftovers(pid, dir.path());
        if there.is_empty() { Ok(()) } else { Err(there.join("\n")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_run_whose_terminal_goes_leaves_nothing() {
    if !can("cleaning up after SIGHUP", &[SPACES, DISKS]).await {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary directory");
    let _sweep = SWEEP.read().await;
    let _permit = limiter::acquire(Weight::Medium).await;
    let (mut harness, pid) = under_load(dir.path()).await;
    kill_process(Pid::from_raw(pid.cast_signed()).expect("a pid"), Signal::HUP).expect("it runs");
    let ended = tokio::time::timeout(BIRTH_MAX, harness.wait()).await.expect("it ends");
    assert_eq!(ended.expect("it is our child").code(), Some(1));
    assert_eq!(leftovers(pid, dir.path()), Vec::<String>::new());
}

/// Starts a run that would go on for long.
fn start(dir: &Path) -> Child {
    let said = File::create(dir.join("said")).expect("a new file");
    // The tests themselves may run under `nohup`.
    let mut command = Command::new("env");
    command.arg("--default-signal=HUP").arg(flotilla_lab());
    command.args(["chaos", "--nodes", "3", "--groups", "2", "--seconds", "600", "--faults", "power_loss"]);
    command.args(["--clients", "6", "--rate", "200"]);
    command.arg("--dir").arg(dir).stdout(said.try_clone().expect("a file")).stderr(said);
    command.kill_on_drop(true).spawn().expect("the binary can be started")
}

/// Starts one, and waits until it has operations in its record. Gives it and its pid.
async fn under_load(dir: &Path) -> (Child, u32) {
    let mut harness = start(dir);
    let pid = harness.id().expect("it was just started");
    let record = dir.join(format!("chaos-flc{pid}/record.jsonl"));
    eventually("the run is under way", BIRTH_MAX, async || {
        let ended = harness.try_wait().expect("it is our child");
        let said = fs::read_to_string(dir.join("said")).unwrap_or_default();
        assert!(ended.is_none(), "it ended: {said}");
        let record = fs::read_to_string(&record).unwrap_or_default();
        if record.contains("\"line\":\"op\"") { Ok(()) } else { Err(said) }
    })
    .await;
    (harness, pid)
}
