//! `flotilla-lab chaos`, shortly: the harness works, the cluster holds, nothing stays. Most of it needs
//! nothing of the machine; what needs root is in [`namespaces`].

mod leftovers;
mod namespaces;

use std::fs;
use std::path::Path;

use flotilla_e2e::cluster::binary::{Run, lab, lab_in};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_test_support::seaweed::{ACCESS_KEY, SECRET_KEY, Seaweed};
use tokio::sync::RwLock;

/// Every start of `flotilla-lab chaos` removes what killed runs have left. The test that inspects such
/// leftovers holds this lock for writing; all others hold it for reading. Acquire it before the limiter's
/// permit.
static SWEEP: RwLock<()> = RwLock::const_new(());

/// As small as a cluster gets.
const SMALL: [&str; 4] = ["--nodes", "3", "--groups", "2"];

/// All on 127.0.0.1, and little load.
const LOOPBACK: [&str; 3] = ["--loopback", "--clients", "6"];

/// One run in this folder.
async fn chaos(dir: &Path, more: &[&[&str]]) -> Run {
    chaos_in(dir, more, &[]).await
}

/// The same, with these variables in its environment.
async fn chaos_in(dir: &Path, more: &[&[&str]], variables: &[(&str, &str)]) -> Run {
    let dir = dir.display().to_string();
    let common = ["--json", "chaos", "--dir", &dir];
    let all = [&common[..], &more.concat()].concat();
    let weight = if all.contains(&"--loopback") { Weight::Medium } else { Weight::Heavy };
    let _sweep = SWEEP.read().await;
    let _permit = limiter::acquire(weight).await;
    lab_in(&all, variables).await
}

/// What the run left in its folder.
fn left(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("a temporary directory can be read").flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_run_holds_and_leaves_nothing() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let faults =
        "kill,kill_all,pause,partition_halves,partition_one_way,cut_clients,reset,delay,half_open,wipe";
    let run =
        chaos(dir.path(), &[&SMALL, &LOOPBACK, &["--seconds", "5", "--each", "--faults", faults]]).await;
    let said = run.expect(0, &["running"]).json();
    assert!(said["acknowledged"].as_u64() > Some(100), "{said}");
    assert!(said["changes"].as_u64() > Some(0), "groups and shards move: {said}");
    assert!(
        said["faults"].as_array().is_some_and(|struck| struck.len() >= faults.split(',').count()),
        "faults strike: {said}"
    );
    assert_eq!(said["verdicts"].as_array().map(Vec::len), Some(4), "{said}");
    assert_eq!(left(dir.path()), Vec::<String>::new());
}

/// Scenario F22, from outside: whoever drives a migration is killed and paused, and the freeze does not
/// outlive the job.
#[tokio::test(flavor = "multi_thread")]
async fn migrations_all_the_time_and_the_last_one_is_whole() {
    let Some(store) = Seaweed::start("dumps") else { return };
    let dir = tempfile::tempdir().expect("a temporary directory");
    let endpoint = store.endpoint();
    let variables = [
        ("AWS_ENDPOINT_URL", &endpoint[..]),
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
        ("AWS_SECRET_ACCESS_KEY", SECRET_KEY),
    ];
    let more = ["--seconds", "12", "--faults", "kill,pause", "--migrations", "dumps"];
    let run = chaos_in(dir.path(), &[&SMALL, &LOOPBACK, &more], &variables).await;
    let said = run.expect(0, &["running"]).json();
    assert!(said["migrations"]["done"].as_u64() >= Some(1), "{said}");
    assert!(said["verdicts"][4].as_str().is_some_and(|line| line.contains("judged as cuts")), "{said}");
    assert!(said["acknowledged"].as_u64() > Some(100), "{said}");
}

/// The saboteur: a run that must fail, fails, says why, and keeps what shows it.
#[tokio::test(flavor = "multi_thread")]
async fn what_is_wrong_fails_the_run_and_stays_to_be_looked_at() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let more = ["--seconds", "1", "--faults", "", "--no-moves", "--floor", "1e9"];
    chaos(dir.path(), &[&SMALL, &LOOPBACK, &more])
        .await
        .expect(1, &["floor", "wanted", "logs and data are in"]);
    let folders = left(dir.path());
    assert_eq!(folders.len(), 1, "{folders:?}");
    let record = fs::read_to_string(dir.path().join(&folders[0]).join("record.jsonl")).expect("a record");
    assert!(
        record.lines().next().is_some_and(|line| line.contains("\"line\":\"run\"")),
        "the first line says what was run"
    );
    assert!(record.contains("\"line\":\"violation\""));
    // Judged again, with and without what was wrong.
    let file = dir.path().join("again.jsonl").display().to_string();
    fs::write(&file, &record).expect("a new file");
    lab(&["check", "--history", &file]).await.expect(1, &["NOT everything holds", "floor"]);
    let good = record.split_inclusive('\n').filter(|line| !line.contains("\"line\":\"violation\""));
    fs::write(&file, good.collect::<String>()).expect("a new file");
    lab(&["check", "--history", &file]).await.expect(0, &["everything holds"]);
}

#[tokio::test]
async fn misuse_is_told_before_anything_is_started() {
    let _sweep = SWEEP.read().await;
    lab(&["chaos", "--faults", "kil,nonsense"]).await.expect(2, &["nonsense", "rolling_restart"]);
    lab(&["chaos", "--nodes", "2"]).await.expect(2, &["--nodes"]);
    lab(&["chaos", "--migrations", "dumps"]).await.expect(2, &["--migrations", "AWS_ENDPOINT_URL"]);
    lab(&["chaos", "--list"]).await.expect(0, &["power_loss", "this machine"]);
}
