//! Backup and restore with a directory as the target. These tests need no S3 server.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use flotilla_e2e::cluster::{Cluster, binary, eventually};
use flotilla_e2e::datasets::Rows;
use flotilla_e2e::rows::{assert_scan, make_rows, put_all};

/// Flips one bit in the largest file under `path`, verifies the backup in each way, and repairs the file.
async fn assert_flipped_bit_is_never_valid(path: &str) {
    fn files(dir: &Path) -> Vec<PathBuf> {
        let paths = fs::read_dir(dir).expect("a directory").map(|entry| entry.expect("an entry").path());
        paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
    }
    let data =
        files(Path::new(path)).into_iter().filter(|file| file.extension().is_none_or(|it| it != "json"));
    let file = data.max_by_key(|file| file.metadata().map_or(0, |it| it.len())).expect("a file of rows");
    let original = fs::read(&file).expect("readable");
    let mut flipped = original.clone();
    flipped[original.len() / 2] ^= 1;
    fs::write(&file, flipped).expect("written");
    binary::run(&["backup", "verify", path]).await.expect(1, &["INVALID"]);
    assert_eq!(
        binary::run(&["--json", "backup", "verify", path]).await.expect(1, &[]).json()["valid"],
        false
    );
    for format in [&[][..], &["--json"]] {
        let quick =
            binary::run(&[format, &["backup", "verify", "--quick", path]].concat()).await.expect(0, &[]);
        assert!(!quick.stdout.contains("valid"), "{}", quick.stdout);
    }
    fs::write(&file, original).expect("written");
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_to_directory_survives_a_restart_and_restores() {
    let (cluster, client) = Cluster::builder().start_with_groups(&[(1, &[1, 2, 3]), (2, &[1, 2, 3])]).await;
    let rows = make_rows("row", 200, 500);
    put_all(&client, &rows).await;
    let in_data_dir = cluster.node(2).data_dir().join("backup");
    cluster
        .flotilla(&["backup", "start", &in_data_dir.display().to_string()])
        .await
        .expect(1, &["data directory"]);
    assert!(!in_data_dir.exists());
    cluster.flotilla(&["backup", "start", "/etc/flotilla-backup"]).await.expect(1, &["--backup-dirs"]);

    // A cancelled backup leaves only what was there before.
    let kept = tempfile::tempdir().expect("a temporary directory");
    let path = kept.path().display().to_string();
    fs::write(kept.path().join("notes.txt"), "precious").expect("written");
    let slow = ["backup", "start", &path, "--codec", "none", "--upload-bytes-per-second"];
    let wait_for_upload = async || {
        eventually("the upload has started", Duration::from_secs(60), async || {
            let status = cluster.flotilla(&["--json", "migration", "status"]).await.expect(0, &[]).json();
            let is_past_dump = status["state"] == "upload" || status["state"] == "done";
            is_past_dump.then_some(()).ok_or(status.to_string())
        })
        .await
    };
    cluster.flotilla(&[&slow[..], &["100"]].concat()).await.expect(0, &[]);
    wait_for_upload().await;
    cluster.flotilla(&["backup", "cancel"]).await.expect(0, &["cancelled 1"]);
    cluster.flotilla(&["migration", "status", "--wait"]).await.expect(1, &["cancelled"]);
    cluster.flotilla(&["backup", "gc", &path]).await.expect(0, &["no orphans"]);

    cluster.flotilla(&[&slow[..], &["20000"]].concat()).await.expect(0, &[]);
    wait_for_upload().await;
    cluster.kill9(&[1, 2, 3]);
    cluster.restart(&[1, 2, 3]);
    cluster.flotilla(&["migration", "status", "--wait"]).await.expect(0, &[]);
    binary::run(&["backup", "verify", "--deep", &path]).await.expect(0, &["200 keys", "backup is valid"]);
    assert_flipped_bit_is_never_valid(&path).await;
    cluster.flotilla(&["backup", "gc", &path]).await.expect(0, &["no orphans"]);
    cluster.flotilla(&["backup", "start", &path]).await.expect(1, &["already exists"]);
    assert_eq!(fs::read(kept.path().join("notes.txt")).expect("exists"), b"precious");
    cluster.finish().await;

    let (cluster, client) = Cluster::single_node().shards(4).start_with_groups(&[(1, &[1])]).await;
    cluster.flotilla(&["restore", &cluster.backup_url("none")]).await.expect(1, &["no complete backup"]);
    cluster.flotilla(&["restore", &format!("file://{path}")]).await.expect(0, &["restored 200 keys"]);
    assert_scan(&client, "", &rows).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_follows_a_new_chain_and_is_promoted_without_source_and_backup() {
    let start = async |shards| {
        let (cluster, client) =
            Cluster::single_node().shards(shards).http().start_with_groups(&[(1, &[1]), (2, &[1])]).await;
        (cluster, client)
    };
    let ((source, writer), (standby, reader)) = tokio::join!(Box::pin(start(4)), Box::pin(start(7)));
    let backups =
        async |cluster: &Cluster| cluster.flotilla(&["--json", "status"]).await.json()["backups"].take();
    let kept = tempfile::tempdir().expect("a temporary directory");
    let path = kept.path().join("backup").display().to_string();
    let schedule = ["backup", "schedule", &path, "--every", "1h", "--continuous=1s"];
    let rows = make_rows("row", 200, 30_000);
    let part = |from, count| -> Rows { rows.clone().into_iter().skip(from).take(count).collect() };
    put_all(&writer, &part(0, 10)).await;
    source.flotilla(&schedule).await.expect(0, &[]);
    let limit = Duration::from_secs(60);
    eventually("a point can be restored", limit, async || {
        let status = backups(&source).await;
        (status["continuous"]["restorable"] == true).then_some(()).ok_or(status.to_string())
    })
    .await;
    standby.flotilla(&["restore", &path, "--at", "2001-01-01T00:00:00Z"]).await.expect(1, &["a time from"]);
    standby.flotilla(&["restore", &path, "--at", "2999-01-01T00:00:00Z"]).await.expect(1, &["in the future"]);
    standby.flotilla(&["restore", "--promote"]).await.expect(1, &["not a standby"]);
    source.flotilla(&["restore", &path, "--follow"]).await.expect(1, &["empty cluster"]);
    standby.flotilla(&["restore", &path, "--follow"]).await.expect(0, &["is a standby"]);
    assert_eq!(standby.http(1, "GET /readyz?check=serving", "").await.0, 503);
    assert_eq!(standby.http(1, "GET /readyz", "").await.0, 200);
    assert!(standby.flotilla(&["status"]).await.stdout.contains("up but closed to clients"));
    standby.flotilla(&["restore", "--abandon"]).await.expect(1, &["accepts writes", "--force"]);
    assert_eq!(standby.http(1, "GET /readyz?check=serving", "").await.0, 503);
    standby.flotilla(&["restore", "--abandon", "--force"]).await.expect(0, &[]);
    standby.flotilla(&["restore", &path, "--follow"]).await.expect(0, &["is a standby"]);

    source.flotilla(&["backup", "schedule", "--remove"]).await.expect(0, &[]);
    put_all(&writer, &part(10, 10)).await;
    source.flotilla(&schedule).await.expect(0, &[]);
    let wait_for_point = async |point| {
        eventually("the standby has the point of the new chain", limit, async || {
            let status = backups(&standby).await["standby"].take();
            let is_reached = status["chain"] == 2 && status["point"].as_u64() >= Some(point);
            is_reached.then_some(()).ok_or(status.to_string())
        })
        .await
    };
    wait_for_point(1).await;
    put_all(&writer, &part(20, 180)).await;
    wait_for_point(backups(&source).await["continuous"]["point"].as_u64().expect("a number") + 2).await;

    source.finish().await;
    assert_flipped_bit_is_never_valid(&path).await;
    fs::remove_dir_all(&path).expect("removed");
    standby.kill9(&[1]);
    standby.restart(&[1]);
    eventually("clients are told of the standby", limit, async || {
        let stderr = standby.flotilla(&["get", "row", "--timeout", "1s"]).await.stderr;
        stderr.contains("is a standby").then_some(()).ok_or(stderr)
    })
    .await;
    standby.flotilla(&["restore", "--promote"]).await.expect(1, &["--force"]);
    standby
        .flotilla(&["restore", "--promote", "--force"])
        .await
        .expect(0, &["restored the state of", "unhealthy"]);
    standby.flotilla(&["status"]).await.expect(1, &["has no backup schedule"]);
    standby.flotilla(&["backup", "schedule", "--remove"]).await.expect(0, &[]);
    assert!(!standby.flotilla(&["status"]).await.stdout.contains("has no backup schedule"));
    assert_scan(&reader, "", &rows).await;
    assert_eq!(standby.http(1, "GET /readyz?check=serving", "").await.0, 200);
    standby.finish().await;
}

/// `/proc/self/cwd` is one path that leads to a different directory in each process, as a path on local disks
/// does on different machines.
#[tokio::test(flavor = "multi_thread")]
async fn preflight_refuses_directory_that_the_nodes_do_not_share() {
    let (cluster, _) = Cluster::builder().nodes(2).controllers(1).start_with_groups(&[(1, &[1])]).await;
    let mut processes = Vec::new();
    for node in [1, 2] {
        let pid = cluster.node(node).pid().expect("the node runs").as_raw_nonzero();
        let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).expect("the process exists");
        cluster.kill9(&[node]);
        let cwd = cluster.dir().join(format!("disk-{node}"));
        fs::create_dir(&cwd).expect("created");
        let mut command =
            tokio::process::Command::from(binary::command_with_pdeathsig(&binary::flotilla_path()));
        command.args(command_line.split_terminator('\0').skip(1)).current_dir(cwd).stderr(Stdio::null());
        processes.push(command.stdout(Stdio::null()).kill_on_drop(true).spawn().expect("the node starts"));
    }
    eventually("a shared directory passes on both nodes", Duration::from_secs(60), async || {
        let checked =
            cluster.flotilla(&["backup", "start", "--dry-run", &cluster.backup_url("shared")]).await;
        let passed = checked.exit_code == 0 && !checked.stdout.contains("did not respond");
        passed.then_some(()).ok_or(format!("{checked:?}"))
    })
    .await;
    cluster
        .flotilla(&["backup", "start", "/proc/self/cwd/b"])
        .await
        .expect(1, &["node 2", "not the same directory"]);
    assert_eq!(fs::read_dir(cluster.dir().join("disk-1/b")).expect("exists").count(), 0);
}
