//! Short runs of `flotilla-lab chaos`, which check that the harness works, the cluster survives, and the run
//! cleans up. These tests need no privileges; those that require root are in [`root`].

mod leftovers;
mod redis;
mod root;

use std::fs;
use std::path::Path;

use flotilla_e2e::cluster::binary::{CommandOutput, run_lab, run_lab_with_env};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_test_support::locks;
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY, Seaweed};

/// Every start of `flotilla-lab chaos` cleans up after killed runs. The test that inspects such leftovers
/// holds this lock exclusively; all others share it. Acquire it before the limiter's permit.
const CLEANUP_LOCK: &str = "chaos-cleanup";

/// The smallest cluster in which shards can move.
const SMALL_CLUSTER: [&str; 4] = ["--nodes", "3", "--groups", "2"];

/// Runs all nodes on 127.0.0.1 with a light load.
const LOOPBACK: [&str; 3] = ["--loopback", "--clients", "6"];

/// A temporary directory that is kept if the test fails, because a chaos run cannot be replayed exactly.
struct RunDir(tempfile::TempDir);

impl RunDir {
    fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary directory"))
    }

    fn path(&self) -> &Path {
        self.0.path()
    }
}

impl Drop for RunDir {
    fn drop(&mut self) {
        self.0.disable_cleanup(std::thread::panicking());
    }
}

/// Runs `flotilla-lab --json chaos` in `dir`.
async fn run_chaos(dir: &Path, extra_args: &[&[&str]]) -> CommandOutput {
    run_chaos_with_env(dir, extra_args, &[]).await
}

/// Like [`run_chaos`], with additional environment variables.
async fn run_chaos_with_env(dir: &Path, extra_args: &[&[&str]], env_vars: &[(&str, &str)]) -> CommandOutput {
    let dir = dir.display().to_string();
    let common = ["--json", "chaos", "--dir", &dir];
    let all = [&common[..], &extra_args.concat()].concat();
    let _cleanup_guard = locks::shared(CLEANUP_LOCK);
    // A run fails below a minimum throughput, so it must not compete with many other tests.
    let _permit = limiter::acquire(Weight::Heavy).await;
    run_lab_with_env(&all, env_vars).await
}

/// Returns the names of the entries in `dir`.
fn remaining_files(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("a temporary directory can be read").flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn short_run_passes_and_cleans_up() {
    let dir = RunDir::new();
    let faults =
        "kill,kill_all,pause,partition_halves,partition_one_way,cut_clients,reset,delay,half_open,wipe";
    let run = run_chaos(
        dir.path(),
        &[&SMALL_CLUSTER, &LOOPBACK, &["--seconds", "5", "--require-all-faults", "--faults", faults]],
    )
    .await;
    let report = run.expect(0, &["running"]).json();
    assert!(report["acknowledged"].as_u64() > Some(100), "{report}");
    assert!(report["admin_changes"].as_u64() > Some(0), "no admin operation committed: {report}");
    assert!(
        report["faults"].as_array().is_some_and(|injected| injected.len() >= faults.split(',').count()),
        "every fault must be injected: {report}"
    );
    assert_eq!(report["verdicts"].as_array().map(Vec::len), Some(7), "{report}");
    for counter in ["txns_committed", "txns_read_only", "bank_reads", "watch_events", "watch_resumes"] {
        assert!(report["transactions"][counter].as_u64() > Some(0), "{counter} is zero: {report}");
    }
    assert_eq!(report["transactions"]["watch_final_states"], 4, "{report}");
    for request in ["GET kv", "PUT kv", "POST append", "POST txn"] {
        assert!(report["http"][request].as_u64() > Some(0), "{request} is zero: {report}");
    }
    assert!(report["rounds"]["http-watch"].as_u64() > Some(0), "{report}");
    assert!(report["rounds"]["locks"].as_u64() > Some(0), "{report}");
    let memory = report["usage"]["memory in MiB"]["1"].as_array().expect("the memory of node 1");
    assert!(memory.iter().any(|median| median.as_u64() > Some(0)), "{report}");
    assert_eq!(remaining_files(dir.path()), Vec::<String>::new());
}

#[tokio::test]
async fn invalid_arguments_are_rejected_before_startup() {
    let _cleanup_guard = locks::shared(CLEANUP_LOCK);
    run_lab(&["chaos", "--faults", "kil,nonsense"]).await.expect(2, &["nonsense", "rolling_restart"]);
    run_lab(&["chaos", "--nodes", "2"]).await.expect(2, &["--nodes"]);
    run_lab(&["chaos", "--migrations", "dumps"]).await.expect(2, &["--migrations", "AWS_ENDPOINT_URL"]);
    run_lab(&["chaos", "--list-faults"]).await.expect(0, &["power_loss", "host capabilities"]);
}

mod full {
    use super::*;

    /// A negative test: a run with an unreachable minimum throughput must fail, report the reason and keep
    /// its directory.
    #[tokio::test(flavor = "multi_thread")]
    async fn violation_fails_the_run_and_keeps_its_history() {
        let dir = RunDir::new();
        let extra_args = ["--seconds", "1", "--faults", "", "--no-moves", "--min-throughput", "1e9"];
        run_chaos(dir.path(), &[&SMALL_CLUSTER, &LOOPBACK, &extra_args])
            .await
            .expect(1, &["min-throughput", "expected at least", "logs and data are in"]);
        let dirs = remaining_files(dir.path());
        assert_eq!(dirs.len(), 1, "{dirs:?}");
        let history =
            fs::read_to_string(dir.path().join(&dirs[0]).join("history.jsonl")).expect("a history file");
        assert!(
            history.lines().next().is_some_and(|line| line.contains("\"line\":\"run\"")),
            "the first line must describe the run"
        );
        assert!(history.contains("\"line\":\"violation\""));
        // Check the history offline, with and without the recorded violation.
        let file = dir.path().join("copy.jsonl").display().to_string();
        fs::write(&file, &history).expect("a new file");
        run_lab(&["check", "--history", &file]).await.expect(1, &["result: FAILED", "min-throughput"]);
        let good = history.split_inclusive('\n').filter(|line| !line.contains("\"line\":\"violation\""));
        fs::write(&file, good.collect::<String>()).expect("a new file");
        run_lab(&["check", "--history", &file])
            .await
            .expect(0, &["list-append: passed", "watch: passed", "result: passed"]);
    }
}

mod interop {
    use super::*;

    /// Kills and pauses nodes, including the owner of a cloud migration. The freeze must not outlive the job,
    /// and the dumps must be consistent with the history.
    #[tokio::test(flavor = "multi_thread")]
    async fn continuous_migrations_under_faults_produce_consistent_dumps() {
        let store = Seaweed::start("dumps");
        let dir = RunDir::new();
        let endpoint = store.endpoint();
        let env_vars = [
            ("AWS_ENDPOINT_URL", &endpoint[..]),
            ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
            ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
        ];
        let extra_args = ["--seconds", "12", "--faults", "kill,pause", "--migrations", "dumps"];
        let run = run_chaos_with_env(dir.path(), &[&SMALL_CLUSTER, &LOOPBACK, &extra_args], &env_vars).await;
        let report = run.expect(0, &["running"]).json();
        assert!(report["migrations"]["done"].as_u64() >= Some(1), "{report}");
        assert!(
            report["verdicts"][4].as_str().is_some_and(|line| line.contains("checked against the history")),
            "{report}"
        );
        assert!(report["acknowledged"].as_u64() > Some(100), "{report}");
    }
}
