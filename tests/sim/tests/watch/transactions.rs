//! What a cache shows of the transactions in one hashtag, while their shard moves and its leaders fail.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_client::{Bytes, Client, GroupId, Ops, ScanRange, ShardId, WatchItem, WatchOptions};
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::{self, event::Kind};
use flotilla_sim::host::Crash;
use flotilla_sim::net::{address, connect};
use flotilla_sim::world::World;
use tokio::time::{sleep, timeout};

use super::{NODES, TIMEOUT, simulate};
use crate::scripted::leader;

const PREFIX: &str = "{config}/";
const ROUNDS: u8 = 60;

/// Keys, each with the round that last wrote it.
#[derive(Default)]
struct Cache(BTreeMap<Bytes, u8>);

impl Cache {
    /// Returns the round of all keys. Every transaction writes all of them.
    fn round(&self, keys: usize) -> Option<u8> {
        let rounds: BTreeSet<u8> = self.0.values().copied().collect();
        assert!(rounds.len() <= 1 && [0, keys].contains(&self.0.len()), "half of a transaction: {rounds:?}");
        rounds.first().copied()
    }
}

async fn write_rounds(world: &Arc<World>, client: &Client, keys: usize, value_bytes: usize, rounds: u8) {
    for round in 1..=rounds {
        let put = |ops: Ops, key| ops.put(format!("{PREFIX}{key}"), vec![round; value_bytes]);
        // The transaction's last event is outside the watched range.
        let ops = (0..keys).fold(Ops::new(), put).put("{config}revision", vec![round; value_bytes]);
        client.txn(ops).await.expect("a transaction");
        let gid = client.put("other", "value").await.expect("a write").gid;
        if round == rounds / 3 {
            client.admin().move_shard(ShardId(0), GroupId(3 - gid)).await.expect("a move");
        } else if round == rounds * 2 / 3 {
            let node = leader(world, gid);
            world.crash(node, Crash::Kill);
            world.start(node);
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// Follows the gateway slowly, and changes to another node now and then. Returns the number of responses that
/// ended inside a transaction.
async fn follow_gateway(world: &World, keys: usize, rounds: u8) -> usize {
    let mut request = v1::WatchRequest { prefix: PREFIX.into(), list: true, ..Default::default() };
    let mut cache = Cache::default();
    let mut is_listed = false;
    let mut is_inside = false;
    let mut divided = 0;
    for node in NODES.into_iter().cycle() {
        sleep(Duration::from_millis(if is_listed { 700 } else { 1 })).await;
        let mut kv = KvClient::new(connect(&world.client_env(1), &address(node)));
        let Ok(mut stream) = kv.watch(request.clone()).await.map(tonic::Response::into_inner) else {
            continue;
        };
        let mut responses = 0;
        while responses < 4 || !is_listed {
            responses += 1;
            let Ok(Some(response)) = stream.message().await else { break };
            for event in &response.events {
                match event.kind() {
                    Kind::Put | Kind::Listed => _ = cache.0.insert(event.key.clone(), event.value[0]),
                    Kind::ResetAll => cache.0.clear(),
                    Kind::ListDone => is_listed = true,
                    kind => panic!("an unexpected event {kind:?}"),
                }
                is_inside = if event.kind() == Kind::Put { event.more } else { is_inside };
            }
            request.cursor = response.cursor;
            divided += usize::from(is_inside);
            if is_listed && !is_inside && cache.round(keys) == Some(rounds) {
                return divided;
            }
        }
    }
    unreachable!("the nodes take turns for ever")
}

/// Keeps the cache of the client guide.
async fn follow_client(client: &Client, keys: usize, rounds: u8) {
    sleep(Duration::from_millis(120)).await;
    let watch = client.list_and_watch(ScanRange::Prefix(PREFIX.into()), WatchOptions::default());
    let mut watch = Box::pin(watch).await.expect("a watch");
    let mut cache = Cache::default();
    loop {
        match watch.next().await.expect("an item") {
            WatchItem::Listed(row) => _ = cache.0.insert(row.key, row.found.value[0]),
            WatchItem::Event(event) => _ = cache.0.insert(event.key, event.value[0]),
            _ => {}
        }
        if !watch.is_partial() && cache.round(keys) == Some(rounds) {
            return;
        }
    }
}

/// Returns whether the gateway has divided a transaction.
async fn run(world: &Arc<World>, client: &Client, keys: usize, value_bytes: usize, rounds: u8) -> bool {
    let all = async {
        tokio::join!(
            Box::pin(follow_gateway(world, keys, rounds)),
            Box::pin(follow_client(client, keys, rounds)),
            Box::pin(write_rounds(world, client, keys, value_bytes, rounds)),
        )
    };
    timeout(2 * TIMEOUT, all).await.expect("both caches reach the last round").0 > 0
}

#[test]
fn response_of_a_watcher_that_is_behind_ends_with_a_transaction() {
    simulate(async |world, client| assert!(!Box::pin(run(&world, &client, 7, 20_000, ROUNDS)).await));
}

#[test]
fn transaction_that_exceeds_a_response_is_marked_until_its_last_event() {
    simulate(async |world, client| assert!(Box::pin(run(&world, &client, 7, 400_000, 6)).await));
}
