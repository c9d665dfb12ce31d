//! Scripted runs of scans over three groups: how many requests they take, and what they return while shards
//! move and nodes crash.

mod one_instant;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Client, ScanOptions, ScanRange, VersionedValue};
use flotilla_sim::host::Crash;
use flotilla_sim::world::World;
use flotilla_types::{GroupId, ShardId, shard_of_key};
use futures::future::try_join_all;
use tokio::time::sleep;

use crate::scripted;

const SHARDS: u32 = 12;
const KEYS: usize = 120;

fn key(number: usize) -> Bytes {
    format!("key{number:03}").into()
}

/// Runs `script` on three nodes with three groups, which hold `KEYS` keys.
fn simulate(script: impl AsyncFnOnce(Arc<World>, Client)) {
    let plan = scripted::plan(3, SHARDS, (1..=3).map(|gid| (gid, vec![1, 2, 3])).collect());
    scripted::with_cluster(plan, async |world, client| {
        let client = client.with_timeout(Duration::from_secs(30));
        try_join_all((0..KEYS).map(|number| client.put(key(number), "value"))).await.expect("the writes");
        sleep(Duration::from_secs(1)).await;
        script(world, client).await;
    });
}

/// Reads a whole scan, and waits for `pause` after each page.
async fn scan(
    client: &Client,
    range: ScanRange,
    options: ScanOptions,
    pause: Duration,
) -> Vec<(Bytes, VersionedValue)> {
    let mut scan = client.scan(range, options);
    let mut rows = Vec::new();
    while let Some(page) = Box::pin(scan.next_page()).await.expect("a page") {
        rows.extend(page);
        sleep(pause).await;
    }
    assert_eq!(scan.missing_shards(), []);
    rows
}

#[test]
fn whole_scan_asks_each_group_twice_and_a_hashtag_only_one_once() {
    simulate(async |world, client| {
        client.put("{tag}1", "value").await.expect("a write");
        let messages = || scripted::messages(&world, "Scan");
        for (prefix, stale, rows, requests) in
            [("key", false, KEYS, 2 * 3), ("key", true, 10, 3), ("{tag}", false, 1, 1)]
        {
            let before = messages();
            let options = ScanOptions { limit: stale.then_some(10), stale, ..ScanOptions::default() };
            let found = scan(&client, ScanRange::Prefix(prefix.into()), options, Duration::ZERO).await;
            assert_eq!((found.len(), messages() - before), (rows, 2 * requests), "{prefix}, stale: {stale}");
        }
    });
}

#[test]
fn limited_scan_asks_each_group_once_on_the_command_streams() {
    simulate(async |world, client| {
        let messages = || ["Scan", "CommandStream"].map(|method| scripted::messages(&world, method));
        let [unary_before, streamed_before] = messages();
        let options = ScanOptions { limit: Some(10), ..ScanOptions::default() };
        assert_eq!(scan(&client, ScanRange::Prefix("key".into()), options, Duration::ZERO).await.len(), 10);
        let [unary, streamed] = messages();
        assert_eq!(unary, unary_before);
        // Groups with the same leader may share a message.
        assert!((2..=2 * 3).contains(&(streamed - streamed_before)), "{streamed_before} to {streamed}");
    });
}

#[test]
fn scans_return_every_key_once_and_see_earlier_writes_while_shards_move_and_nodes_crash() {
    simulate(async |world, client| {
        let is_done = Cell::new(false);
        let disturb = async {
            let rng = world.rng.fork("scan moves", 0);
            for round in 0u64.. {
                let shard = ShardId(rng.below(SHARDS.into()) as u32);
                let gid = GroupId(1 + rng.below(3));
                // The controller may refuse a move. The scans check that enough of them happen.
                let _ = Box::pin(client.admin().move_shard(shard, gid)).await;
                let crashed = (round % 10 == 9)
                    .then(|| 1 + rng.below(3))
                    .filter(|node| world.crash(*node, Crash::Kill));
                sleep(Duration::from_millis(150)).await;
                crashed.into_iter().for_each(|node| world.start(node));
                if is_done.get() {
                    break;
                }
            }
        };
        let check = async {
            // The number of times that one scan read a shard from two groups, by whether it was stale.
            let mut followed = BTreeMap::from([(false, 0), (true, 0)]);
            for round in 0..12 {
                let stale = round % 3 == 2;
                let written = (round..KEYS).step_by(10);
                let writes = try_join_all(written.clone().map(|number| client.put(key(number), "new"))).await;
                let options = ScanOptions { page: 3 + round, stale, ..ScanOptions::default() };
                let rows = scan(&client, ScanRange::All, options, Duration::from_millis(80)).await;
                let keys: Vec<Bytes> = rows.iter().map(|(key, _)| key.clone()).collect();
                assert_eq!(keys, (0..KEYS).map(key).collect::<Vec<_>>(), "round {round}");
                for (number, write) in written.zip(writes.expect("the writes")) {
                    assert!(stale || rows[number].1.version == write.version, "{:?}", rows[number]);
                }
                let places: BTreeSet<_> =
                    rows.iter().map(|(key, row)| (shard_of_key(key, SHARDS), row.gid)).collect();
                let shards: BTreeSet<_> = places.iter().map(|(shard, _)| shard).collect();
                *followed.entry(stale).or_default() += places.len() - shards.len();
            }
            is_done.set(true);
            assert!(followed.values().all(|moves| *moves > 0), "too few moves during scans: {followed:?}");
        };
        Box::pin(async { tokio::join!(disturb, check) }).await;
    });
}

#[test]
fn keys_that_expire_together_in_all_shards_vanish_with_at_most_one_retry() {
    simulate(async |world, client| {
        let ttl = Duration::from_millis(500);
        let puts = (0..KEYS).map(|number| client.put_with_ttl(format!("ttl{number}"), "value", ttl));
        try_join_all(puts).await.expect("the writes");
        let messages = || scripted::messages(&world, "Scan");
        let mut counts = Vec::new();
        while counts.last() != Some(&0) {
            let before = messages();
            let range = ScanRange::Prefix("ttl".into());
            counts.push(scan(&client, range, ScanOptions::default(), Duration::from_millis(20)).await.len());
            assert!(messages() - before <= 3 * 2 * 3, "{counts:?}");
        }
        assert!(counts[0] == KEYS && counts.is_sorted_by(|earlier, later| earlier >= later), "{counts:?}");
    });
}
