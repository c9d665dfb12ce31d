//! A schedule's prefix has one writer, and no change of the schedule takes protection away.

use std::process::Command;

use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::migration_fixture::TIMEOUT;
use serde_json::Value;

async fn start_with_the_same_id() -> Cluster {
    Box::pin(Cluster::single_node().id(7).shards(2).start_with_groups(&[(1, &[1])])).await.0
}

/// Polls the backups in `flotilla status --json` until `is_met`.
async fn wait_for(cluster: &Cluster, description: &str, is_met: impl Fn(&Value) -> bool) -> Value {
    eventually(description, TIMEOUT, async || {
        let output = cluster.flotilla(&["--json", "status"]).await;
        // There is no output while the node is starting.
        let mut status: Value = serde_json::from_str(&output.stdout).map_err(|_| output.stderr.clone())?;
        let backups = status["backups"].take();
        if is_met(&backups) { Ok(backups) } else { Err(backups.to_string()) }
    })
    .await
}

async fn wait_for_refusal(cluster: &Cluster, reason: &str) {
    wait_for(cluster, "a refusal", |backups| backups["schedule"]["failures"].as_u64() > Some(0)).await;
    cluster.flotilla(&["status"]).await.expect(1, &[reason, "--take-over", "target_foreign"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_writer_changes_a_backup_and_the_standby_keeps_its_data() {
    let standby = Box::pin(Cluster::single_node().start_uninitialised());
    let (source, reinstalled, standby) =
        tokio::join!(start_with_the_same_id(), start_with_the_same_id(), standby);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let url = dir.path().join("backup").display().to_string();
    let schedule = async |cluster: &Cluster, arguments: &[&str]| {
        cluster.flotilla(&[&["backup", "schedule"], arguments].concat()).await
    };
    schedule(&source, &["--keep=30"]).await.expect(2, &["a URL is required"]);
    source.flotilla(&["put", "key", "old"]).await.expect(0, &[]);
    schedule(&source, &[&url, "--every=300d", "--keep=30", "--continuous=200ms", "--wait"])
        .await
        .expect(0, &[]);
    schedule(&source, &["--every=200d"]).await.expect(0, &["keeping 30", "continuous backup:"]);
    schedule(&source, &[&url, "--offset=1h"]).await.expect(0, &["keeping 30", "continuous backup:"]);

    let follow = ["restore", &url, "--follow"];
    let refusal = standby.flotilla(&follow).await.expect(1, &["run flotilla init"]);
    assert!(!refusal.stderr.contains("retry"), "{refusal:?}");
    standby.flotilla(&["init", "--shards=2", "--groups-per-node=0", "--replicas=0"]).await.expect(0, &[]);
    standby.join(&standby.client().await, &[(1, &[1])]).await;
    standby.flotilla(&follow).await.expect(0, &["is a standby"]);

    for arguments in [&[&url, "--continuous"][..], &[&url], &[&url, "--skip-preflight"]] {
        schedule(&reinstalled, arguments)
            .await
            .expect(2, &["another cluster with the same id", "--take-over"]);
    }
    reinstalled.flotilla(&["backup", "start", &url]).await.expect(1, &["prefix of a backup schedule"]);
    schedule(&reinstalled, &[]).await.expect(0, &["schedule: none"]);

    // The source goes on, and then returns to a copy of its disk.
    let disk = source.node(1).data_dir();
    let copy = source.dir().join("copy");
    source.stop(&[1]).await;
    assert!(Command::new("cp").arg("-a").args([&disk, &copy]).status().expect("cp runs").success());
    source.restart(&[1]);
    source.client().await.put("key", "new").await.expect("the put succeeds");
    schedule(&source, &["--no-continuous"]).await.expect(0, &["keeping 30"]);
    standby
        .flotilla(&["restore", "--promote"])
        .await
        .expect(1, &["turned its continuous backup off", "--force"]);
    schedule(&source, &["--continuous=200ms", "--wait"]).await.expect(0, &[]);
    let is_following = |it: &Value| it["standby"]["chain"] == 2 && it["standby"]["point"].as_u64() > Some(0);
    wait_for(&standby, "the standby follows a new chain of the same history", is_following).await;
    source.stop(&[1]).await;
    source.node(1).wipe();
    std::fs::rename(&copy, &disk).expect("the copy can be moved");
    source.restart(&[1]);
    wait_for_refusal(&source, "copy of its disks").await;
    standby.flotilla(&["restore", "--promote"]).await.expect(1, &["answers", "--force"]);

    let list = async || reinstalled.flotilla(&["--json", "backup", "list", &url]).await.json();
    let before = list().await;
    schedule(&reinstalled, &[&url, "--take-over", "--wait"]).await.expect(0, &[]);
    reinstalled.flotilla(&["restore", &url]).await.expect(1, &["is not the newest state", "--at"]);
    schedule(&reinstalled, &["--continuous=200ms", "--every=1s", "--keep=1", "--wait"]).await.expect(0, &[]);
    let first = wait_for(&reinstalled, "a backup", |it| it["last_good"]["url"].is_string()).await;
    let first = first["last_good"]["url"].as_str().expect("a URL").trim_start_matches("file://");
    wait_for(&reinstalled, "retention has run", |_| !std::path::Path::new(first).exists()).await;
    schedule(&reinstalled, &["--remove"]).await.expect(0, &[]);
    let after = list().await;
    assert_eq!([&after[0], &after[1]], [&before[0], &before[1]], "a takeover destroys nothing");
    wait_for(&standby, "the standby refuses", |it| it["standby"].to_string().contains("another history"))
        .await;
    standby.flotilla(&["restore", "--promote"]).await.expect(1, &["another history", "--force"]);
    standby.flotilla(&["restore", "--promote", "--force"]).await.expect(0, &["continues another history"]);
    standby.flotilla(&["get", "key"]).await.expect(0, &["new"]);
}
