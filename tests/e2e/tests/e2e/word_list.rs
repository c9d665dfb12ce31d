//! Import and export of real data through the CLI.
//!
//! A word list and a file of edge-case rows are imported while groups join and leave, a shard is
//! moved, and leaders are killed. After all nodes are killed and restarted, the export must equal the input.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::Stdio;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::wait::wait_until_healthy;
use flotilla_e2e::cluster::{Cluster, binary};
use flotilla_e2e::datasets::{
    Rows, debian_word_list, edge_case_rows, parse_tsv, synthetic_word_list, to_tsv, word_rows,
};
use flotilla_e2e::load::{Appenders, verify_appends};
use flotilla_e2e::rows::assert_rows;

const NODES: &[u64] = &[1, 2, 3];
const SHARDS: u32 = 16;
/// The prefix of the appenders' keys. No word starts with it.
const APPENDER_KEY_PREFIX: &[u8] = b"appender-";

/// Kills the leader of a group, waits for a new leader, and restarts the killed node.
async fn kill_leader(cluster: &Cluster, gid: u64) {
    let leader = cluster.wait_leader(gid).await;
    cluster.kill9(&[leader]);
    cluster.wait_leader_other_than(gid, leader).await;
    cluster.restart(&[leader]);
}

/// Writes `rows` to a file for `flotilla import` and returns its path.
fn write_import_file(cluster: &Cluster, name: &str, rows: &Rows) -> String {
    let path = cluster.dir().join(name);
    std::fs::write(&path, to_tsv(rows)).expect("the file can be written");
    path.display().to_string()
}

/// Returns a pipe that delivers `rows` slowly until the sender is dropped, so that an import outlasts the
/// faults.
fn slow_pipe(rows: &Rows) -> (Stdio, mpsc::Sender<()>) {
    let text = to_tsv(rows);
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        text.chunks(text.len() / 2000).try_for_each(|chunk| {
            let _ = receiver.recv_timeout(Duration::from_millis(20));
            writer.write_all(chunk)
        })
    });
    (reader.into(), sender)
}

/// Exports the whole cluster and returns all rows except the appenders' keys.
async fn export(cluster: &Cluster) -> Rows {
    let path = cluster.dir().join("export.tsv");
    cluster.flotilla(&["export", "--overwrite", &path.display().to_string()]).await.expect(0, &[]);
    let rows = parse_tsv(&std::fs::read(path).expect("the export file exists"))
        .unwrap_or_else(|reason| panic!("export: {reason}"));
    assert!(rows.is_sorted_by(|(a, _), (b, _)| a < b), "the exported keys must be strictly increasing");
    rows.into_iter().filter(|(key, _)| !key.starts_with(APPENDER_KEY_PREFIX)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn import_survives_reconfiguration_and_crashes() {
    import_under_faults(word_rows(&synthetic_word_list())).await;
}

async fn import_under_faults(word_list: Rows) {
    let _permit = limiter::acquire(Weight::Heavy).await;
    let cluster = Arc::new(Cluster::builder().shards(SHARDS).start().await);
    let client = cluster.client().await;
    cluster.flotilla(&["ctl", "join", "1=1,2,3", "2=1,2,3", "--wait"]).await.expect(0, &[]);
    let appenders = Appenders::start(&cluster, 10).await;
    appenders.wait_for_acks(20).await;
    let edge_cases = edge_case_rows();
    let (words, slowly) = slow_pipe(&word_list);
    let edge_case_file = write_import_file(&cluster, "edge-cases.tsv", &edge_cases);

    let started = Instant::now();
    let importer = cluster.clone();
    let import = tokio::spawn(async move {
        let endpoints = importer.endpoints().join(",");
        let arguments = ["import", "-", "--endpoints", &endpoints, "--timeout", "60s"];
        binary::run_with_stdin(&arguments, words).await.expect(0, &[]);
        importer.flotilla(&["import", &edge_case_file]).await.expect(0, &[]);
    });
    appenders.wait_for_acks(10).await;
    cluster.flotilla(&["ctl", "join", "3=1,2,3"]).await.expect(0, &[]);
    cluster.flotilla(&["ctl", "join", "4=1,2,3"]).await.expect(0, &[]);
    cluster.flotilla(&["ctl", "leave", "1"]).await.expect(0, &[]);
    cluster.flotilla(&["ctl", "move", "7", "3"]).await.expect(0, &[]);
    assert!(!import.is_finished(), "the import finished before any fault was injected");
    drop(slowly);
    kill_leader(&cluster, 2).await;
    kill_leader(&cluster, 0).await;
    println!("import still running after the leaders were killed: {}", !import.is_finished());
    import.await.expect("both files are imported");
    println!(
        "imported {} words and {} edge-case rows in {:?}",
        word_list.len(),
        edge_cases.len(),
        started.elapsed()
    );

    cluster.wait_settled(&client).await;
    appenders.wait_for_acks(10).await;
    let histories = appenders.stop().await;
    cluster.kill9(NODES);
    cluster.restart(NODES);

    let mut expected: Rows = word_list;
    expected.extend(edge_cases);
    assert_rows(&export(&cluster).await, &expected);
    verify_appends(&client, &histories).await;
    let json = cluster.flotilla(&["--json", "ctl", "query"]).await.expect(0, &[]).json();
    let mut owners = BTreeMap::<u64, usize>::new();
    for gid in json["shards"].as_array().expect("a list of owners") {
        *owners.entry(gid.as_u64().expect("a gid")).or_default() += 1;
    }
    assert!(owners.keys().copied().eq([2, 3, 4]), "{json}");
    cluster.wait_settled(&client).await;
    // So far only a quorum has had to recover from the crash.
    assert!(wait_until_healthy(&cluster).await.contains("healthy"));
    cluster.flotilla(&["check"]).await.expect(0, &[]);
    Arc::into_inner(cluster).expect("the importer is done").finish().await;
}

mod interop {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn import_of_debians_word_list_survives_reconfiguration_and_crashes() {
        import_under_faults(word_rows(&debian_word_list())).await;
    }
}
