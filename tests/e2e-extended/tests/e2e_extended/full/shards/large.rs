//! Large data: disk space after a move, moves of big shards, and disk usage under many overwrites.
//!
//! Values are random and do not compress, so a drop in disk usage means that data was deleted. Speed is
//! measured by `flotilla-lab bench`, for example `flotilla-lab bench move --shard-bytes 1000000000`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flotilla_client::{Client, Ops};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, shards_of};
use flotilla_e2e::datasets::Rows;
use flotilla_e2e::move_fixture::hashtag_for_shard;
use flotilla_e2e::rows::{assert_get_all, assert_scan, put_all};
use rand::Rng;
use tokio::task::JoinSet;

use super::CONTROLLER_NODES;

fn random_rows(prefix: &str, count: usize, bytes: usize) -> Rows {
    let mut random = rand::rng();
    let row = |index: usize| {
        let mut value = vec![0_u8; bytes];
        random.fill(&mut value[..]);
        (format!("{prefix}{index:06}").into_bytes(), value)
    };
    (0..count).map(row).collect()
}

/// Returns the files under `dir` with their sizes, keyed by inode, so that an SST hard-linked into a snapshot
/// counts once.
fn file_sizes(dir: &Path) -> BTreeMap<u64, (PathBuf, u64)> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => found.extend(file_sizes(&entry.path())),
            Ok(metadata) => drop(found.insert(metadata.ino(), (entry.path(), metadata.len()))),
            // The file was deleted in the meantime.
            Err(_) => {}
        }
    }
    found
}

/// Returns the total size of a group's SSTs on a node, including its snapshot, and whether any contains
/// `prefix`.
fn inspect_ssts(cluster: &Cluster, node: u64, gid: u64, prefix: &str) -> Result<(u64, bool), String> {
    let data = cluster.node(node).data_dir().join("data");
    let replica = format!("g{gid}-");
    let mut size = 0;
    let mut found = false;
    for (path, bytes) in file_sizes(&data).into_values() {
        let relative = path.strip_prefix(&data).expect("the path is under the data directory");
        // An SST that is waiting for deletion has a hard link with the extension `obsolete`.
        let is_sst = relative.extension().is_some_and(|end| end == "sst" || end == "obsolete");
        if !is_sst || !relative.to_string_lossy().starts_with(&replica) {
            continue;
        }
        size += bytes;
        if !found {
            // A file that has disappeared may have been compacted into one that was not listed. Fail, so that
            // the caller lists the files again.
            let contents = fs::read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
            found = contents.windows(prefix.len()).any(|window| window == prefix.as_bytes());
        }
    }
    Ok((size, found))
}

/// Waits until the result of [`inspect_ssts`] satisfies `predicate` on every node.
async fn wait_ssts(cluster: &Cluster, gid: u64, prefix: &str, predicate: impl Fn(u64, bool) -> bool) {
    let check_node = |node: &u64| match inspect_ssts(cluster, *node, gid, prefix)? {
        (size, found) if predicate(size, found) => Ok(()),
        found => Err(format!("node {node} (SST bytes, contains rows): {found:?}")),
    };
    eventually(&format!("the SSTs of group {gid} are as expected"), WAIT_TIMEOUT, async || {
        CONTROLLER_NODES.iter().try_for_each(check_node)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn source_reclaims_disk_space_after_move() {
    // A node reclaims space once 16 MiB is garbage. Frequent snapshots flush the rows from memtables to SSTs.
    const ROWS: usize = 4000;
    const BYTES: u64 = 32_000_000;
    let _permit = limiter::acquire(Weight::Medium).await;
    let cluster = Cluster::builder().shards(2).setting("snapshot_log_bytes", 4 << 20).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES), (2, CONTROLLER_NODES)]).await;
    let shard = shards_of(&cluster.config(&client).await, 1)[0];
    let prefix = format!("{}row-", hashtag_for_shard(shard, 2));
    let data = random_rows(&prefix, ROWS, 8000);
    put_all(&client, &data).await;
    for (from, to) in [(1, 2), (2, 1), (1, 2)] {
        // First make sure that the search finds the rows while they exist.
        wait_ssts(&cluster, from, &prefix, |size, found| found && size > BYTES * 3 / 4).await;
        cluster.move_shard(&client, shard, to).await;
        // Only the group's own metadata remains.
        wait_ssts(&cluster, from, &prefix, |size, found| !found && size < BYTES / 100).await;
        // At most two copies: the live SSTs, and those of a snapshot taken before they were compacted. The
        // Raft log is covered by `disk_usage_stays_bounded_under_overwrites`.
        wait_ssts(&cluster, to, &prefix, |size, found| found && size < BYTES * 5 / 2).await;
    }
    assert_get_all(&client, &data).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: run by make test-long"]
async fn shard_with_a_million_keys_moves() {
    let _permit = limiter::acquire(Weight::Heavy).await;
    let (cluster, client) =
        Cluster::builder().shards(2).start_with_groups(&[(1, CONTROLLER_NODES), (2, CONTROLLER_NODES)]).await;
    let shard = shards_of(&cluster.config(&client).await, 1)[0];
    let prefix = hashtag_for_shard(shard, 2);
    let data = random_rows(&prefix, 1_000_000, 8);
    for rows in data.iter().collect::<Vec<_>>().chunks(1000) {
        let ops = rows.iter().fold(Ops::new(), |ops, (key, value)| ops.put(key.to_vec(), value.to_vec()));
        client.txn(ops).await.expect("a transaction is written");
    }
    cluster.flotilla(&["ctl", "move", &shard.to_string(), "2", "--wait"]).await.expect(0, &[]);
    let next = client.put(format!("next{prefix}"), "one more").await.expect("the shard is served");
    assert_eq!(next.gid, 2, "--wait did not wait");
    assert_scan(&client, &prefix, &data).await;
    cluster.finish().await;
}

/// Together, the writers make 100 000 writes in transactions of ten rows.
const WRITERS: usize = 16;
const BATCHES: usize = 625;

/// Overwrites the writer's ten rows repeatedly and returns their final values.
async fn rewrite_rows(client: Client, writer: usize) -> Rows {
    let mut rows = Rows::new();
    for _ in 0..BATCHES {
        rows = random_rows(&format!("{{writer-{writer}}}"), 10, 4096);
        let put = |ops: Ops, (key, value): (&Vec<u8>, &Vec<u8>)| ops.put(key.clone(), value.clone());
        let result = client.txn(rows.iter().fold(Ops::new(), put)).await;
        result.unwrap_or_else(|error| panic!("writer {writer}: {error}"));
    }
    rows
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: run by make test-long"]
async fn disk_usage_stays_bounded_under_overwrites() {
    let _permit = limiter::acquire(Weight::Heavy).await;
    let cluster = Cluster::builder().setting("snapshot_log_bytes", 8 << 20).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES)]).await;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(rewrite_rows(client.clone(), writer));
    }
    let rows: Rows = writers.join_all().await.into_iter().flatten().collect();
    // Six seconds cover every periodic task of a node. The least frequent, the load report, runs every five.
    let mut last = (Vec::new(), Instant::now());
    cluster
        .wait_view("no log grows for six seconds", |view| {
            let replicas = [0, 1].into_iter().flat_map(|gid| view.replicas(gid));
            let last_indexes: Vec<_> = replicas.map(|entry| (entry.node, entry.replica.last_log)).collect();
            if last_indexes != last.0 || last_indexes.len() < 2 * CONTROLLER_NODES.len() {
                last = (last_indexes, Instant::now());
            }
            let idle_for = last.1.elapsed();
            if idle_for > Duration::from_secs(6) {
                Ok(())
            } else {
                Err(format!("{idle_for:?}: {:?}", last.0))
            }
        })
        .await;
    let written = (WRITERS * BATCHES * 10 * 4096) as u64;
    for node in CONTROLLER_NODES {
        let size =
            |part| file_sizes(&cluster.node(*node).data_dir().join(part)).values().map(|file| file.1).sum();
        let log: u64 = size("log");
        let data: u64 = size("data");
        println!("node {node}: {written} bytes written, {log} in the log, {data} in rows");
        // The log store has about six recycled WAL files of 16 MiB, plus SSTs with the entries not yet
        // purged. Without purging, those SSTs alone would hold everything that was written.
        assert!((1..written).contains(&log), "node {node}: {log} bytes of log after {written} were written");
        // There are 160 rows of 4 KiB. Each snapshot flushes them to an SST, and up to eight such SSTs wait
        // for compaction.
        assert!((1..written / 20).contains(&data), "node {node}: {data} bytes for {} rows", rows.len());
    }
    assert_get_all(&client, &rows).await;
    cluster.finish().await;
}
