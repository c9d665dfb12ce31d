//! Backups as routine: the schedule, writes that wait for a freeze, and freezes that show and can be lifted.
//! The target is a directory, so these tests need no S3 server.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_client::ErrorKind;
use flotilla_e2e::cluster::{Cluster, ClusterBuilder, eventually};
use flotilla_e2e::migration_fixture::{TIMEOUT, row};
use flotilla_proto::freeze_v1::freeze_request::Step;
use flotilla_proto::freeze_v1::freeze_service_client::FreezeServiceClient;
use flotilla_proto::freeze_v1::{FreezeRequest, FreezeResponse};
use flotilla_proto::kv_v1::{Code, CommandRequest, Op, Put, WriteId, op};
use flotilla_shardkv::api::freeze::Freeze;
use serde_json::{Value, json};
use tempfile::TempDir;

/// Starts a cluster whose groups are on all its nodes, and that may back up to the returned directory.
async fn start(builder: ClusterBuilder, gids: &[u64]) -> (Cluster, TempDir) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = builder.shards(4).start().await;
    let nodes = cluster.nodes();
    let groups: Vec<(u64, &[u64])> = gids.iter().map(|gid| (*gid, &nodes[..])).collect();
    cluster.join(&cluster.client().await, &groups).await;
    (cluster, dir)
}

fn url(dir: &TempDir, name: &str) -> String {
    format!("file://{}/{name}", dir.path().display())
}

/// Polls `flotilla status --json` until `is_met`.
async fn wait_status(cluster: &Cluster, description: &str, is_met: impl Fn(&Value) -> bool) -> Value {
    eventually(description, TIMEOUT, async || {
        let output = cluster.flotilla(&["--json", "status"]).await;
        // There is no output while the nodes are starting.
        let status: Value = serde_json::from_str(&output.stdout).map_err(|_| output.stderr.clone())?;
        let summary = format!("{} {} {}", status["problems"], status["freezes"], status["backups"]);
        if is_met(&status) { Ok(status) } else { Err(summary) }
    })
    .await
}

async fn fill(cluster: &Cluster, rows: u64) {
    let client = cluster.client().await;
    let puts = (0..rows).map(row).map(|(key, value)| client.put(key, value));
    futures::future::try_join_all(puts).await.expect("the puts succeed");
}

fn names_in(dir: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(dir).expect("the directory exists").flatten();
    entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
}

fn last_good(status: &Value) -> u64 {
    status["backups"]["last_good"]["migration"].as_u64().unwrap_or(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn schedule_survives_restart_and_deletes_only_its_own_old_backups() {
    let (cluster, dir) = start(Cluster::builder(), &[1, 2]).await;
    fill(&cluster, 20).await;
    cluster.flotilla(&["status"]).await.expect(0, &["last good backup: none", "backup schedule: none"]);
    let base = url(&dir, "auto");
    let path = dir.path().join("auto");
    let manual = format!("{base}/00000000T000000Z-m1-a1-manual");
    cluster.flotilla(&["backup", "start", &manual, "--wait"]).await.expect(0, &[]);
    assert_eq!(
        wait_status(&cluster, "a good backup", |s| last_good(s) == 1).await["backups"]["last_good"]["url"],
        manual
    );
    std::fs::write(path.join("notes.txt"), "precious").expect("the file can be written");
    let mut foreign = names_in(&path);
    foreign.insert("writers".to_owned());

    let set =
        async |every| cluster.flotilla(&["backup", "schedule", &base, "--every", every, "--keep=2"]).await;
    set("1s").await.expect(0, &["keeping 2"]);
    let before = last_good(&wait_status(&cluster, "two scheduled backups", |s| last_good(s) >= 3).await);
    cluster.kill9(&[1, 2, 3]);
    // A node that is killed while it tests the target cannot delete its test file.
    foreign.extend(names_in(&path).into_iter().filter(|name| name.starts_with("probe-")));
    cluster.restart(&[1, 2, 3]);
    wait_status(&cluster, "more backups after the restart", |s| last_good(s) >= before + 2).await;

    set("300d").await.expect(0, &[]);
    let names = eventually("only the kept backups remain", TIMEOUT, async || {
        let shown = cluster.flotilla(&["--json", "backup", "schedule"]).await.json();
        let kept = shown["schedule"]["kept"].as_array().into_iter().flatten();
        let kept = kept.filter_map(|backup| Some(backup["url"].as_str()?.rsplit_once('/')?.1.to_owned()));
        let kept = kept.collect::<BTreeSet<_>>();
        let found = names_in(&path);
        let is_done = kept.len() == 2 && shown["running"].is_null() && found == &kept | &foreign;
        if is_done { Ok(kept) } else { Err(format!("{found:?}, {shown}")) }
    })
    .await;
    for backup in names.iter().map(|name| format!("{base}/{name}")).chain([manual]) {
        cluster.flotilla(&["backup", "verify", &backup, "--deep"]).await.expect(0, &["backup is valid"]);
    }
    cluster.flotilla(&["backup", "schedule", "--remove"]).await.expect(0, &["removed"]);
    cluster.flotilla(&["backup", "schedule"]).await.expect(0, &["ago, file://", "schedule: none"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn continuous_backup_outlasts_an_outage_and_restarts_after_its_objects_are_lost() {
    let (cluster, dir) = start(Cluster::single_node().http(), &[1]).await;
    let base = url(&dir, "points");
    let set = ["backup", "schedule", &base, "--every=300d", "--continuous=200ms"];
    let wait_for_chain = async |id: u64| {
        let is_current = |it: &Value| it["chain"] == id && it["restorable"] == true && it["error"].is_null();
        wait_status(&cluster, "a restorable point", |s| is_current(&s["backups"]["continuous"])).await;
    };
    cluster.flotilla(&set).await.expect(0, &["continuous backup:"]);
    wait_for_chain(1).await;

    // Nodes refuse to follow a symbolic link, so this is an outage.
    let objects = dir.path().join("points/continuous");
    let moved = dir.path().join("moved");
    cluster.kill9(&[1]);
    std::fs::rename(&objects, &moved).expect("the directory can be moved");
    std::os::unix::fs::symlink(&moved, &objects).expect("the link can be created");
    cluster.restart(&[1]);
    wait_status(&cluster, "a failure", |s| s["backups"]["continuous"]["error"].is_string()).await;
    let age = "backup_last_point_age_seconds";
    let age_before = cluster.metric(1, age).await;
    cluster.flotilla(&["put", "during", "the outage"]).await.expect(0, &[]);
    assert!(cluster.metric(1, age).await > age_before, "the alert needs an age that grows");
    cluster.kill9(&[1]);
    std::fs::remove_file(&objects).expect("the link can be removed");
    std::fs::rename(&moved, &objects).expect("the directory can be moved back");
    cluster.restart(&[1]);
    wait_for_chain(1).await;
    cluster.flotilla(&["backup", "verify", &base, "--deep"]).await.expect(0, &["backup is valid"]);

    let (other, _other_dir) = start(Cluster::single_node(), &[1]).await;
    other.flotilla(&set).await.expect(2, &["holds the backups of cluster", "choose another prefix"]);

    cluster.kill9(&[1]);
    std::fs::remove_dir_all(&objects).expect("the directory can be removed");
    cluster.restart(&[1]);
    wait_for_chain(2).await;

    cluster.flotilla(&["backup", "schedule", "--no-continuous"]).await.expect(0, &[]);
    cluster.kill9(&[1]);
    std::fs::remove_dir_all(&objects).expect("the directory can be removed");
    cluster.restart(&[1]);
    wait_status(&cluster, "a healthy cluster", |s| s["healthy"] == true).await;
    cluster.flotilla(&set).await.expect(0, &[]);
    wait_for_chain(3).await;
    let listed = cluster.flotilla(&["--json", "backup", "list", &base]).await.json();
    let dump = listed[0]["bases"][0].as_str().expect("a URL").trim_start_matches("file://");
    let manifest = std::fs::read_to_string(Path::new(dump).join("MANIFEST.json")).expect("a manifest");
    assert!(manifest.starts_with(r#"{"format":3,"#), "release 0.2.0 must refuse it: {manifest}");
    std::fs::remove_dir_all(dump).expect("the base can be removed");
    cluster.flotilla(&["backup", "verify", &base]).await.expect(1, &["MANIFEST.json", "INVALID"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_schedule_is_unhealthy_until_a_backup_succeeds() {
    let (cluster, dir) = start(Cluster::single_node(), &[1]).await;
    // A file is in the way of the directory.
    std::fs::write(dir.path().join("blocked"), "").expect("the file can be written");
    let base = url(&dir, "blocked");
    let set = ["backup", "schedule", &base, "--every=1s"];
    cluster.flotilla(&set).await.expect(1, &["the schedule was not set"]);
    cluster.flotilla(&[&set[..], &["--keep=0"]].concat()).await.expect(2, &["--keep", "1 to 1000"]);
    cluster.flotilla(&[&set[..], &["--skip-preflight"]].concat()).await.expect(0, &[]);
    wait_status(&cluster, "a failure", |s| s["backups"]["schedule"]["failures"].as_u64() > Some(0)).await;
    cluster.flotilla(&["status"]).await.expect(1, &["not healthy: the backup schedule is failing"]);
    std::fs::remove_file(dir.path().join("blocked")).expect("the file can be removed");
    wait_status(&cluster, "recovery", |status| last_good(status) > 0 && status["healthy"] == true).await;
}

/// Returns a raw put with its own write id.
fn raw_put(seq: u64) -> CommandRequest {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
    let id = Some(WriteId { client: 77, lane: 0, seq, issued_at_ms: now.as_secs() * 1000 });
    let kind = Some(op::Kind::Put(Put { key: "raw".into(), value: "x".into(), ..Put::default() }));
    CommandRequest { gid: 1, id, op: Some(Op { kind }), timeout_ms: 60_000, ..CommandRequest::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_write_fails_during_a_backup() {
    let (cluster, dir) = start(Cluster::single_node(), &[1]).await;
    fill(&cluster, 200).await;
    let client = cluster.client_with_timeout(TIMEOUT).await;
    let stop = AtomicBool::new(false);
    let library = async {
        let mut appends = 0;
        while !stop.load(Ordering::Relaxed) {
            client.append("log", "x").await.expect("the client library waits for the thaw");
            appends += 1;
        }
        appends
    };
    let raw = async {
        for seq in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
            let response = cluster.kv_client(1).command(raw_put(seq)).await.expect("a response");
            let reply = response.into_inner().reply.expect("a reply");
            assert_eq!(reply.code(), Code::Ok, "the node holds a unary write: {reply:?}");
        }
    };
    let backup = async {
        // The rate limit stretches the default freeze to a second or two.
        let args = [
            "backup",
            "start",
            &url(&dir, "b"),
            "--wait",
            "--freeze-until=dumped",
            "--dump-bytes-per-second=100000",
        ];
        let output = cluster.flotilla(&args).await;
        stop.store(true, Ordering::Relaxed);
        output.expect(0, &[]);
    };
    let (appends, (), ()) = tokio::join!(library, raw, backup);
    assert_eq!(client.get("log").await.expect("reads").expect("the key exists").value.len(), appends);
    let job = cluster.flotilla(&["--json", "migration", "status"]).await.json();
    assert!(job["freeze"]["read_only_ms"].as_u64() > Some(200), "the writers hardly met a freeze: {job}");
}

#[tokio::test(flavor = "multi_thread")]
async fn freeze_of_a_backup_shows_in_status_and_thaw_lifts_it_without_a_dump() {
    let (cluster, dir) = start(Cluster::single_node(), &[1, 2]).await;
    fill(&cluster, 200).await;
    let client = cluster.client_with_timeout(TIMEOUT).await;
    let target = url(&dir, "b");
    let refused = ["backup", "start", &target, "--keep-files", "--freeze-until=done"];
    cluster.flotilla(&refused).await.expect(2, &["--keep-files", "pinned or dumped"]);
    for until in ["done", "dumped"] {
        // At this rate the freeze would last for several minutes.
        let args = ["backup", "start", &target, "--freeze-until", until, "--dump-bytes-per-second=500"];
        cluster.flotilla(&args).await.expect(0, &["started"]);
        wait_status(&cluster, "frozen", |status| status["freezes"][0]["groups"] == json!([1, 2])).await;
        let expected =
            ["not healthy yet: groups 1, 2 have been frozen", until, "are paused", "migration thaw"];
        cluster.flotilla(&["status"]).await.expect(1, &expected);
        // The first freeze refuses a write at once, and the second when the write's time is up.
        let timeout = if until == "done" { TIMEOUT * 10 } else { Duration::from_secs(3) };
        let error = client.with_timeout(timeout).put("k", "refused").await.expect_err("the group is frozen");
        assert_eq!(error.kind(), ErrorKind::Refused(Code::ReadOnly), "{until}: {error}");

        cluster.flotilla(&["migration", "thaw"]).await.expect(0, &["cancelled migration"]);
        assert_eq!(client.get("k").await.expect("reads"), None);
        client.put("after", "x").await.expect("the freeze was lifted");
        cluster.flotilla(&["migration", "status", "--wait"]).await.expect(1, &["cancelled"]);
        assert!(!dir.path().join("b/MANIFEST.json").exists());
        cluster.flotilla(&["status"]).await.expect(0, &["last good backup: none"]);
    }
}

async fn freeze(cluster: &Cluster, freeze: u64, lease_ms: u64) -> FreezeResponse {
    let service = cluster.peer_service(1);
    let step = Freeze { freeze, migration: 5, config: 1, lease_ms, ..Freeze::default() };
    let request = FreezeRequest { gid: 1, step: Some(Step::Freeze(step)) };
    FreezeServiceClient::new(service).step(request).await.expect("a response").into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn freeze_without_a_migration_is_bounded_and_does_not_block_later_backups() {
    let (cluster, dir) = start(Cluster::single_node(), &[1]).await;
    for (id, lease_ms, limit) in [(7, 1_000_000_000_000, "the limit is 60000"), (u64::MAX, 1000, "freeze id")]
    {
        let refused = freeze(&cluster, id, lease_ms).await;
        assert!(refused.code() == Code::Invalid && refused.message.contains(limit), "{refused:?}");
    }
    assert_eq!(freeze(&cluster, 7, 500).await.code(), Code::Ok);
    wait_status(&cluster, "the lease expires", |status| status["freezes"] == json!([])).await;

    assert_eq!(freeze(&cluster, 999, 60_000).await.code(), Code::Ok);
    cluster.flotilla(&["put", "k", "v"]).await.expect(1, &["read-only"]);
    let expected = ["not healthy: group 1 has been frozen", "no running migration", "migration thaw"];
    cluster.flotilla(&["status"]).await.expect(1, &expected);
    cluster.flotilla(&["migration", "thaw"]).await.expect(0, &["thawed group 1"]);
    cluster.flotilla(&["put", "k", "v"]).await.expect(0, &[]);
    cluster.flotilla(&["migration", "thaw"]).await.expect(0, &["no group is frozen"]);
    cluster.flotilla(&["backup", "start", &url(&dir, "b"), "--wait"]).await.expect(0, &[]);
}
