//! B10, B15 and B20: what shards leave behind, a move of many bytes, a long life.
//!
//! Values are noise: no compression makes them smaller, so what is gone from a disk was deleted. How fast all this goes is for
//! `flotilla-lab bench` to say; `flotilla-lab bench move --shard-bytes 1000000000` is B15 in full.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use flotilla_client::{Batch, Client};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, shards_of};
use flotilla_e2e::datasets::Rows;
use flotilla_e2e::load::Appenders;
use flotilla_e2e::move_fixture::hashtag_for_shard;
use flotilla_e2e::rows::{assert_get_all, assert_scan, put_all};
use flotilla_proto::kv_v1::ShardPhase;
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

/// The files below a directory with their sizes, by inode: a table that a snapshot shares with the live rows takes its space once.
fn file_sizes(dir: &Path) -> BTreeMap<u64, (PathBuf, u64)> {
    let mut found = BTreeMap::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => found.extend(file_sizes(&entry.path())),
            Ok(metadata) => drop(found.insert(metadata.ino(), (entry.path(), metadata.len()))),
            // It went away meanwhile.
            Err(_) => {}
        }
    }
    found
}

/// The size of a group's tables on a node, its snapshot's included, and whether a key with this prefix stands in one.
fn inspect_ssts(cluster: &Cluster, node: u64, gid: u64, prefix: &str) -> Result<(u64, bool), String> {
    let (data, replica) = (cluster.node(node).data_dir().join("data"), format!("g{gid}-"));
    let (mut size, mut found) = (0, false);
    for (path, bytes) in file_sizes(&data).into_values() {
        let relative = path.strip_prefix(&data).expect("it was found there");
        // One that is about to go has a second name.
        let is_sst = relative.extension().is_some_and(|end| end == "sst" || end == "obsolete");
        if !is_sst || !relative.to_string_lossy().starts_with(&replica) {
            continue;
        }
        size += bytes;
        if !found {
            // One that is gone by now may have been merged into another, which was not listed: all is to be looked at again.
            let contents = fs::read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
            found = contents.windows(prefix.len()).any(|window| window == prefix.as_bytes());
        }
    }
    Ok((size, found))
}

/// Waits until this is so of a group's [`inspect_ssts`] on every node.
async fn wait_ssts(cluster: &Cluster, gid: u64, prefix: &str, predicate: impl Fn(u64, bool) -> bool) {
    let check_node = |node: &u64| match inspect_ssts(cluster, *node, gid, prefix)? {
        (size, found) if predicate(size, found) => Ok(()),
        found => Err(format!("node {node} (size, whether there are rows): {found:?}")),
    };
    eventually(&format!("the tables of group {gid}"), WAIT_TIMEOUT, async || {
        CONTROLLER_NODES.iter().try_for_each(check_node)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn source_reclaims_disk_space_after_move() {
    // A node gives back space once 16 MiB of it are dead. Frequent snapshots bring the rows from memory into tables.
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
        // The search finds rows where there are some.
        wait_ssts(&cluster, from, &prefix, |size, found| found && size > BYTES * 3 / 4).await;
        cluster.move_no_wait(&client, shard, to).await;
        cluster.wait_settled(&client).await;
        // Only what the group notes about itself remains.
        wait_ssts(&cluster, from, &prefix, |size, found| !found && size < BYTES / 100).await;
        // The live rows, and those of a snapshot from before they were merged: two copies at most. (The log is B20's matter.)
        wait_ssts(&cluster, to, &prefix, |size, found| found && size < BYTES * 5 / 2).await;
    }
    assert_get_all(&client, &data).await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_shard_moves_without_blocking_writes() {
    const SHARDS: u32 = 4;
    const ROWS: usize = 8000;
    const BYTES: u64 = 64_000_000;
    let _permit = limiter::acquire(Weight::Heavy).await;
    let cluster = Cluster::builder().shards(SHARDS).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES), (2, CONTROLLER_NODES)]).await;
    let big = shards_of(&cluster.config(&client).await, 1)[0];
    let prefix = format!("{}row-", hashtag_for_shard(big, SHARDS));
    let mut data = random_rows(&prefix, ROWS, 8000);
    put_all(&client, &data).await;
    let mut traffic = Vec::new();
    for shard in 0..SHARDS {
        let key = format!("{}appended", hashtag_for_shard(shard, SHARDS));
        traffic.push(Appenders::start_on_keys(&cluster, [key], Duration::from_millis(10)).await);
    }
    cluster.move_no_wait(&client, big, 2).await;
    let before: Vec<u64> = traffic.iter().map(Appenders::acked).collect();
    cluster
        .wait_view("half of it has been copied", |view| {
            let status = view.shard(2, big).ok_or("it has not begun")?;
            let copied = status.moving.as_ref().map_or(0, |moving| moving.bytes_done);
            let is_early = status.phase() == ShardPhase::Pulling && copied < BYTES / 2;
            if is_early { Err(format!("{copied} bytes have been")) } else { Ok(()) }
        })
        .await;
    // The first rows are there already, and must travel again.
    let rewritten = random_rows(&prefix, 500, 8000);
    put_all(&client, &rewritten).await;
    data.extend(rewritten);
    cluster.wait_settled(&client).await;
    // Had a shard waited for the move, one append to it would have got through at the end.
    let during: Vec<u64> =
        traffic.iter().zip(before).map(|(appenders, before)| appenders.acked() - before).collect();
    assert!(during.iter().all(|appends| *appends >= 10), "appends to each shard during the move: {during:?}");
    for appenders in traffic {
        appenders.stop_and_verify(&client).await;
    }
    assert_scan(&client, &prefix, &data).await;
    cluster.finish().await;
}

/// F19.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: run by make test-long"]
async fn shard_with_a_million_keys_moves() {
    let _permit = limiter::acquire(Weight::Heavy).await;
    let cluster = Cluster::builder().shards(2).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, CONTROLLER_NODES), (2, CONTROLLER_NODES)]).await;
    let shard = shards_of(&cluster.config(&client).await, 1)[0];
    let prefix = hashtag_for_shard(shard, 2);
    let data = random_rows(&prefix, 1_000_000, 8);
    for rows in data.iter().collect::<Vec<_>>().chunks(1000) {
        let batch =
            rows.iter().fold(Batch::new(), |batch, (key, value)| batch.put(key.to_vec(), value.to_vec()));
        client.batch(batch).await.expect("a batch is written");
    }
    cluster.flotilla(&["ctl", "move", &shard.to_string(), "2", "--wait"]).await.expect(0, &[]);
    let next = client.put(format!("next{prefix}"), "one more").await.expect("it is served");
    assert_eq!(next.gid, 2, "--wait did not wait");
    assert_scan(&client, &prefix, &data).await;
    cluster.finish().await;
}

/// They write 100 000 times, ten rows in a batch.
const WRITERS: usize = 16;
const BATCHES: usize = 625;

/// Writes its ten rows again and again; gives what they hold in the end.
async fn rewrite_rows(client: Client, writer: usize) -> Rows {
    let mut rows = Rows::new();
    for _ in 0..BATCHES {
        rows = random_rows(&format!("{{writer-{writer}}}"), 10, 4096);
        let put = |batch: Batch, (key, value): (&Vec<u8>, &Vec<u8>)| batch.put(key.clone(), value.clone());
        let result = client.batch(rows.iter().fold(Batch::new(), put)).await;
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
    // Long enough for every round that a node makes by itself: the rarest ones, reports of loads, come every five seconds.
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
        let (log, data): (u64, u64) = (size("log"), size("data"));
        println!("node {node}: {written} bytes written, {log} in the log, {data} in rows");
        // A log is half a dozen files of 16 MiB, used in turn, and tables of what was not purged by then. If nothing were purged, these
        // would hold all that was written, and the files would come on top.
        assert!((1..written).contains(&log), "node {node}: {log} bytes of log after {written} were written");
        // 160 rows of 4 KiB. Each snapshot writes them out as a table, and up to eight of these wait to be merged.
        assert!((1..written / 20).contains(&data), "node {node}: {data} bytes for {} rows", rows.len());
    }
    assert_get_all(&client, &rows).await;
    cluster.finish().await;
}
