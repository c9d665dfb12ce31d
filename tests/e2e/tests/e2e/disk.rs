//! Disks that fill up and empty again, and SSTs that are corrupted at rest.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use flotilla_client::{Client, Code, ErrorKind, ScanRange, WatchOptions};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_e2e::raw_requests;
use flotilla_test_support::small_disk::SmallDisk;
use rand::RngCore;
use tokio::time::sleep;

const MIB: u64 = 1 << 20;
/// The number of values that make up one MiB.
const VALUES_PER_MIB: u64 = 4;

fn keys(prefix: &str, mebibytes: u64) -> impl Iterator<Item = String> {
    (0..mebibytes * VALUES_PER_MIB).map(move |number| format!("{prefix}-{number}"))
}

fn incompressible_value() -> Vec<u8> {
    let mut value = vec![0; (MIB / VALUES_PER_MIB) as usize];
    rand::rng().fill_bytes(&mut value);
    value
}

async fn load(client: &Client, prefix: &str, mebibytes: u64) {
    for key in keys(prefix, mebibytes) {
        client.put(key, incompressible_value()).await.expect("a write");
    }
}

async fn delete(client: &Client, prefix: &str, mebibytes: u64) {
    for key in keys(prefix, mebibytes) {
        assert!(client.delete(key).await.expect("a delete").is_some());
    }
}

/// Returns the size and the path of every file under `dir`.
fn files(dir: &Path) -> Vec<(u64, PathBuf)> {
    let expand = |entry: fs::DirEntry| match entry.metadata() {
        Ok(meta) if meta.is_dir() => files(&entry.path()),
        meta => vec![(meta.map_or(0, |meta| meta.len()), entry.path())],
    };
    fs::read_dir(dir).into_iter().flatten().flatten().flat_map(expand).collect()
}

fn file_bytes(dir: &Path) -> u64 {
    files(dir).iter().map(|(bytes, _)| bytes).sum()
}

/// Restarts node 1 with its data directory on a new disk of `bytes`.
async fn move_to_small_disk(cluster: &Cluster, bytes: u64) -> SmallDisk {
    let disk = SmallDisk::mount(&cluster.dir().join("small"), bytes);
    let data_dir = cluster.node(1).data_dir();
    cluster.stop(&[1]).await;
    assert!(Command::new("mv").arg(&data_dir).arg(&disk.path).status().expect("mv runs").success());
    std::os::unix::fs::symlink(disk.path.join("data"), &data_dir).expect("a symlink");
    cluster.restart(&[1]);
    disk
}

/// Overwrites a few bytes in the middle of the largest SST of a node's live databases.
fn corrupt_sst(cluster: &Cluster, node: u64) {
    let is_live_sst = |(_, path): &(u64, PathBuf)| {
        path.to_str().is_some_and(|path| path.contains("/db-") && path.ends_with(".sst"))
    };
    let ssts = files(&cluster.node(node).data_dir().join("data")).into_iter().filter(is_live_sst);
    let (bytes, path) = ssts.max().expect("an SST");
    File::options()
        .write(true)
        .open(path)
        .expect("open")
        .write_all_at(b"corruption", bytes / 2)
        .expect("write");
}

mod full {
    use super::*;

    #[tokio::test]
    async fn deleted_and_expired_keys_give_their_space_back_on_an_idle_node() {
        let cluster = Cluster::single_node().setting("snapshot_log_bytes", 4 * MIB).start().await;
        let client = cluster.client().await;
        let data_dir = cluster.node(1).data_dir();
        cluster.join(&client, &[(1, &[1])]).await;
        load(&client, "deleted", 16).await;
        load(&client, "few", 1).await;
        assert!(file_bytes(&data_dir) > 32 * MIB, "the log and the database both hold the values");
        for key in keys("expired", 16) {
            client.put_with_ttl(key, incompressible_value(), Duration::from_secs(1)).await.expect("a write");
        }
        delete(&client, "deleted", 16).await;
        // The SSTs are counted in the snapshot too. The log keeps up to 8 MiB of entries for followers.
        eventually("the space is back", WAIT_TIMEOUT, async || {
            let data = file_bytes(&data_dir.join("data"));
            let log = file_bytes(&data_dir.join("log"));
            (data < 12 * MIB && log < 10 * MIB).then_some(()).ok_or(format!("{:#?}", files(&data_dir)))
        })
        .await;

        // This is too little for the node to compact by itself.
        cluster.flotilla(&["ctl", "compact"]).await.expect(0, &["before", "after"]);
        delete(&client, "few", 1).await;
        let sizes =
            cluster.flotilla(&["ctl", "compact", "1", "--node", "1", "--json"]).await.expect(0, &[]).json();
        let size = |name: &str| sizes["nodes"][0][name].as_u64().expect("a size");
        assert!(size("after_bytes") + MIB / 2 < size("before_bytes"), "{sizes}");
        assert!(file_bytes(&data_dir.join("data")) < MIB, "{:#?}", files(&data_dir));
        cluster.flotilla(&["ctl", "compact", "9"]).await.expect(1, &["group 9 does not exist"]);

        cluster.kill9(&[1]);
        cluster.restart(&[1]);
        assert_eq!(client.get("deleted-0").await.expect("a read after the restart"), None);
        cluster.finish().await;
    }

    #[tokio::test]
    async fn scrub_stops_a_corrupt_replica_unless_its_group_needs_it() {
        let cluster = Cluster::builder().setting("scrub_interval", "'500ms'").start().await;
        let client = cluster.client().await;
        cluster.join(&client, &[(1, &[1, 2, 3])]).await;
        load(&client, "key", 1).await;
        // A follower writes only the values that it has applied to its SSTs.
        cluster.check_digests().await;
        cluster.flotilla(&["ctl", "compact", "1"]).await.expect(0, &[]);
        // The digests put every block into the block cache, which must not hide the corruption.
        cluster.check_digests().await;
        cluster
            .wait_view("every node has scrubbed the intact data", |view| {
                let mut scrubs = view.nodes.values().map(|node| node.disk_status.as_ref()?.scrub.as_ref());
                let is_done = scrubs
                    .all(|scrub| scrub.is_some_and(|scrub| scrub.bytes >= MIB && scrub.error.is_empty()));
                is_done.then_some(()).ok_or_else(String::new)
            })
            .await;

        corrupt_sst(&cluster, 3);
        cluster.wait_for_stdout(&["status"], "group 1 on node 3 has stopped").await;
        cluster.wait_for_stdout(&["status"], "the scrub found corrupt data").await;
        cluster.flotilla(&["ctl", "remove-replica", "1", "3", "--force", "--wait"]).await.expect(0, &[]);

        corrupt_sst(&cluster, 2);
        cluster.wait_for_stdout(&["status"], "not healthy: the scrub of node 2 found that replica g1-").await;
        client.put("new", "value").await.expect("two replicas are still a quorum");
    }
}

mod root {
    use super::*;

    /// Writes keys under `early/` and, three times as many, under `late/`, until the disk is full.
    async fn load_until_refused(cluster: &Cluster, client: &Client) {
        let value = incompressible_value();
        let count_stops = || cluster.node(1).log_text().matches("event=replica_stopped").count();
        let mut stops = count_stops();
        for number in 0.. {
            let prefix = if number % 4 == 0 { "early" } else { "late" };
            match client.put(format!("{prefix}/{number}"), value.clone()).await {
                Ok(_) => {}
                // A flush without space stops the replica, which may have logged the write in flight. The
                // refusal of its retry does not show whether it has, but the next write must get a plain one.
                Err(error) if error.is_indeterminate() && count_stops() > stops => stops = count_stops(),
                Err(error) => return assert_eq!(error.kind(), ErrorKind::Refused(Code::DiskFull), "{error}"),
            }
        }
    }

    #[tokio::test]
    async fn disk_is_filled_and_freed_twenty_times_without_a_restart() {
        // Writes stop when the node uses 72 MiB, and resume only below 36 MiB. An empty one uses about 20.
        let builder = Cluster::single_node()
            .setting("disk_reserve_bytes", 16 * MIB)
            .setting("disk_free_bytes_min", 72 * MIB);
        let cluster = builder.start().await;
        let disk = move_to_small_disk(&cluster, 160 * MIB).await;
        let client = cluster.client_with_timeout(WAIT_TIMEOUT).await;
        cluster.join(&client, &[(1, &[1])]).await;
        let delete = async |prefix: &'static str| client.delete_prefix(prefix).await.expect("a deletion");
        for round in 0..20 {
            let marker = format!("round/{round}");
            match round % 5 {
                // Another program fills the disk during writes to the log.
                1 => drop(tokio::join!(load_until_refused(&cluster, &client), async {
                    sleep(Duration::from_millis(10 * round)).await;
                    disk.keep_full().await;
                    disk.leave_free(u64::MAX);
                })),
                // The events of a watcher hold a copy of each value.
                4 => {
                    let _watch = Box::pin(client.watch(ScanRange::All, WatchOptions::default())).await;
                    load_until_refused(&cluster, &client).await;
                }
                _ => load_until_refused(&cluster, &client).await,
            }
            match round % 5 {
                // It fills the disk during a compaction, and then leaves less than the compaction's input.
                2 => {
                    let log = cluster.node(1).data_dir().join("log");
                    let is_flushed =
                        async || (file_bytes(&log) < 8 * MIB).then_some(()).ok_or_else(String::new);
                    eventually("the log is purged", WAIT_TIMEOUT, is_flushed).await;
                    let values = client.count("").await.expect("a count");
                    disk.leave_free(values * MIB / VALUES_PER_MIB);
                    delete("early/").await;
                    disk.wait_for_output().await;
                    disk.keep_full().await;
                    disk.leave_free(10 * MIB);
                }
                // It fills the disk for good, so that only the ballast is left.
                3 => disk.fill(),
                // It keeps the disk full. Otherwise the deletes alone may end that, and the events then stay.
                4 => disk.leave_free(20 * MIB),
                // The other keys are deleted during a compaction.
                _ => {
                    delete("early/").await;
                    disk.wait_for_output().await;
                }
            }
            delete("early/").await;
            delete("late/").await;
            eventually(&format!("the space of {marker} is back"), WAIT_TIMEOUT, async || {
                let data = files(&cluster.node(1).data_dir().join("data"));
                let bytes: u64 = data.iter().map(|(bytes, _)| bytes).sum();
                (bytes < 12 * MIB).then_some(()).ok_or(format!("{data:#?}"))
            })
            .await;
            disk.leave_free(u64::MAX);
            let put = async || client.put(marker.clone(), "done").await.map_err(|error| error.to_string());
            eventually(&format!("writes resume after {marker}"), WAIT_TIMEOUT, put).await;
        }
        assert_eq!(client.count("").await.expect("a count"), 20);
        cluster.finish().await;
    }

    #[tokio::test]
    async fn full_disk_allows_ttls_for_all_keys_and_only_delays_an_import() {
        // The new TTLs rewrite four times as much as the node may grow by, so they need compactions.
        let builder = Cluster::single_node()
            .setting("disk_reserve_bytes", 32 * MIB)
            .setting("disk_free_bytes_min", 32 * MIB);
        let cluster = builder.start().await;
        let disk = move_to_small_disk(&cluster, 160 * MIB).await;
        let client = cluster.client_with_timeout(WAIT_TIMEOUT).await;
        cluster.join(&client, &[(1, &[1])]).await;
        load(&client, "key", 8).await;
        cluster.flotilla(&["ctl", "compact"]).await.expect(0, &[]);
        disk.leave_free(24 * MIB);
        load_until_refused(&cluster, &client).await;
        for key in keys("key", 8).chain(keys("key", 8)) {
            assert!(client.expire(key, Duration::from_secs(3600)).await.expect("a new TTL").is_some());
        }

        let file = cluster.dir().join("lines.tsv").display().to_string();
        fs::write(&file, "imported\tvalue\n").expect("a file");
        let arguments = ["import", &file];
        let (import, ()) = tokio::join!(cluster.flotilla(&arguments), async {
            sleep(Duration::from_secs(2)).await;
            assert_eq!(client.get("imported").await.expect("a read"), None);
            disk.leave_free(u64::MAX);
        });
        import.expect(0, &["imported 1 "]);
        cluster.finish().await;
    }

    #[tokio::test]
    async fn keys_that_fill_most_of_a_disk_get_a_ttl_and_writes_resume_once_they_expire() {
        // These are the defaults for this disk. The data exceeds the free space, so no copy of it fits.
        let builder = Cluster::single_node()
            .setting("disk_reserve_bytes", 20 * MIB)
            .setting("disk_free_bytes_min", 40 * MIB);
        let cluster = builder.start().await;
        let _disk = move_to_small_disk(&cluster, 160 * MIB).await;
        let client = cluster.client_with_timeout(WAIT_TIMEOUT).await;
        cluster.join(&client, &[(1, &[1])]).await;
        load_until_refused(&cluster, &client).await;
        let count = client.count("").await.expect("a count");
        // A key that expired at once would make the space for the next ones.
        for (ttl, step) in [(Duration::from_secs(3600), 4), (Duration::from_millis(1), 1)] {
            for number in (0..count).step_by(step) {
                let prefix = if number % 4 == 0 { "early" } else { "late" };
                client.expire(format!("{prefix}/{number}"), ttl).await.expect("a new TTL");
            }
        }
        let put = async || client.put("new", "value").await.map_err(|error| error.to_string());
        eventually("writes resume", WAIT_TIMEOUT, put).await;
        cluster.finish().await;
    }

    #[tokio::test]
    async fn replicas_leave_one_full_disk_of_five() {
        let cluster = Cluster::builder().nodes(5).start().await;
        let disk = move_to_small_disk(&cluster, 256 * MIB).await;
        let client = cluster.client().await;
        let groups: [(u64, &[u64]); 5] =
            [(1, &[1, 2, 3]), (2, &[2, 3, 4]), (3, &[3, 4, 5]), (4, &[4, 5, 1]), (5, &[5, 1, 2])];
        cluster.join(&client, &groups).await;
        load(&client, "kept", 8).await;
        cluster.flotilla(&["ctl", "transfer-leader", "1", "1"]).await.expect(0, &[]);

        disk.fill();
        eventually("node 1 hosts only the controller", WAIT_TIMEOUT, async || {
            let registry = client.admin().registry().await.map_err(|error| error.to_string())?;
            let is_done = registry.groups.iter().all(|group| {
                group.change.is_none()
                    && group.replicas.len() == 3
                    && group.has_replica_on(1) == (group.gid == 0)
            });
            is_done.then_some(()).ok_or(format!("{registry:?}"))
        })
        .await;
        load(&client, "new", 8).await;
        delete(&client, "kept", 8).await;
        cluster.finish().await;
    }

    #[tokio::test]
    async fn node_restarts_on_a_full_disk_and_resumes_after_deletes() {
        let builder = Cluster::single_node()
            .setting("disk_reserve_bytes", 32 * MIB)
            .setting("disk_free_bytes_min", 16 * MIB);
        let cluster = builder.start().await;
        let disk = move_to_small_disk(&cluster, 320 * MIB).await;
        let data_dir = cluster.node(1).data_dir();
        let client = cluster.client().await;
        cluster.join(&client, &[(1, &[1])]).await;
        load(&client, "kept", 1).await;
        load(&client, "doomed", 56).await;
        // Afterwards, only deletes can free much space.
        cluster.flotilla(&["ctl", "compact"]).await.expect(0, &[]);

        cluster.kill9(&[1]);
        disk.fill();
        assert_eq!(disk.free_bytes(), 0);
        cluster.restart(&[1]);
        assert!(client.get("kept-0").await.expect("a read on the full disk").is_some());
        let error = client.put("new", "value").await.expect_err("a write on the full disk");
        assert_eq!(error.kind(), ErrorKind::Refused(Code::DiskFull), "{error}");
        let raw =
            cluster.command(&[1], &raw_requests::put(raw_requests::write_id(7, 1), "new", "value")).await;
        assert_eq!(raw.code(), Code::DiskFull, "{raw:?}");
        cluster
            .flotilla(&["put", "new", "value"])
            .await
            .expect(1, &["disk of node 1 is nearly full", "delete keys"]);
        cluster
            .flotilla(&["status"])
            .await
            .expect(1, &["disk of node 1 is nearly full", "of 320.0 MiB free"]);

        delete(&client, "doomed", 56).await;
        let put = async || client.put("new", "value").await.map_err(|error| error.to_string());
        eventually("writes resume", WAIT_TIMEOUT, put).await;
        assert_eq!(fs::metadata(data_dir.join("reserve")).expect("the ballast").len(), 32 * MIB);
        assert!(client.get("kept-3").await.expect("a read").is_some());
        cluster.finish().await;
    }
}
