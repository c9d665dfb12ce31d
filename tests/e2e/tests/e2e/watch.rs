//! Watches on real processes: expiry, retention, lists, transactions and the limits of polls.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{
    Client, ClientOptions, ErrorKind, Ops, ScanRange, Watch, WatchEvent, WatchEventKind, WatchItem,
    WatchOptions,
};
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, key_in_shard, secure};
use flotilla_env::Environment;
use flotilla_proto::ctrl_v1::access::{Change, Grant, Permission, UserRole};
use flotilla_proto::kv_v1::feed::FeedPosition;
use flotilla_proto::kv_v1::{ChangesRequest, ChangesResponse, Code};
use futures::future::join_all;
use tokio::time::timeout;

const SHARDS: u32 = 4;

async fn watch(client: &Client, range: ScanRange) -> Watch {
    client.watch(range, WatchOptions::default()).await.unwrap()
}

async fn next(watch: &mut Watch) -> WatchItem {
    timeout(WAIT_TIMEOUT, watch.next()).await.expect("the watch is stuck").unwrap()
}

async fn next_event(watch: &mut Watch) -> WatchEvent {
    let event = async {
        loop {
            if let WatchItem::Event(event) = next(watch).await {
                return event;
            }
        }
    };
    timeout(WAIT_TIMEOUT, event).await.expect("no event arrived")
}

/// Returns the items up to the point where the watch has every write that was acknowledged before the call.
async fn catch_up(watch: &mut Watch) -> Vec<WatchItem> {
    watch.sync().await.unwrap();
    let mut items = Vec::new();
    loop {
        match next(watch).await {
            WatchItem::Synced => return items,
            item => items.push(item),
        }
    }
}

fn events(items: Vec<WatchItem>) -> impl Iterator<Item = WatchEvent> {
    items.into_iter().filter_map(|item| if let WatchItem::Event(event) = item { Some(event) } else { None })
}

/// Polls shard 0 of group 1 at `node`.
async fn poll(cluster: &Cluster, node: u64, after: Option<u64>, wait_ms: u32) -> ChangesResponse {
    let positions = vec![FeedPosition { shard: 0, after }];
    let request = ChangesRequest { gid: 1, positions, wait_ms, ..ChangesRequest::default() };
    Box::pin(only_response(cluster, node, request)).await
}

async fn only_response(cluster: &Cluster, node: u64, request: ChangesRequest) -> ChangesResponse {
    let mut responses = cluster.kv_client(node).changes(request).await.unwrap().into_inner();
    let response = responses.message().await.unwrap().unwrap();
    assert!(!response.more && responses.message().await.unwrap().is_none());
    response
}

async fn wait_for_polls(cluster: &Cluster, node: u64, expected: f64) {
    eventually("the polls wait", WAIT_TIMEOUT, async || {
        let waiting = cluster.metric(node, "watch_waiting_polls").await;
        if waiting == expected { Ok(()) } else { Err(format!("{waiting} polls instead of {expected}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_expiry_transactions_and_only_its_own_keys() {
    let (cluster, client) =
        Cluster::single_node().shards(SHARDS).http().start_with_groups(&[(1, &[1]), (2, &[1])]).await;
    let mut lease = watch(&client, ScanRange::Key("lease".into())).await;
    client.put("lease2", "other").await.unwrap();
    client.txn(Ops::new().put_with_ttl("lease", "me", Duration::from_millis(100))).await.unwrap();
    let put = next_event(&mut lease).await;
    let expired = next_event(&mut lease).await;
    assert_eq!(
        (put.kind, &put.value[..], put.expires_at_ms.is_some()),
        (WatchEventKind::Put, &b"me"[..], true)
    );
    assert_eq!((expired.kind, &expired.key[..]), (WatchEventKind::Expired, &b"lease"[..]));
    drop(lease);

    // Participants apply a transaction after it is acknowledged, and `sync` waits for them.
    let keys: Vec<_> = (0..SHARDS).map(|shard| key_in_shard(shard, SHARDS, 0)).collect();
    let mut all = watch(&client, ScanRange::All).await;
    for round in 0..20 {
        let value = round.to_string();
        client
            .txn(keys.iter().fold(Ops::new(), |ops, key| ops.put(key.clone(), value.clone())))
            .await
            .unwrap();
        let values: Vec<_> = events(catch_up(&mut all).await).map(|event| event.value).collect();
        assert_eq!(values, vec![Bytes::from(value); keys.len()]);
    }

    // A consumer that stops after any event resumes with the next one.
    let mut from = all.cursor();
    client.txn((0..8).fold(Ops::new(), |ops, index| ops.put(format!("resumed/{index}"), "v"))).await.unwrap();
    let written: BTreeSet<_> = events(catch_up(&mut all).await).map(|event| event.key).collect();
    let mut replayed = BTreeSet::new();
    for _ in 0..8 {
        let options = WatchOptions { from, ..WatchOptions::default() };
        let mut resumed = client.watch(ScanRange::All, options).await.unwrap();
        replayed.insert(next_event(&mut resumed).await.key);
        from = Some(resumed.cursor().unwrap().to_string().parse().unwrap());
    }
    assert_eq!(replayed, written);
    drop(all);

    // One read of the new events serves many waiting polls, and each gets only its own key.
    let names: Vec<Bytes> = (0..300).map(|index| format!("many/{index}").into()).collect();
    let mut watches = join_all(names.iter().map(|key| watch(&client, ScanRange::Key(key.clone())))).await;
    let writes = async {
        wait_for_polls(&cluster, 1, 300.0).await;
        join_all(names.iter().map(async |key| client.put(key.clone(), key.clone()).await.unwrap())).await;
    };
    let (received, ()) = tokio::join!(join_all(watches.iter_mut().map(next_event)), writes);
    assert_eq!(received.into_iter().map(|event| event.value).collect::<Vec<_>>(), names);
    drop(watches);
    wait_for_polls(&cluster, 1, 0.0).await;
    assert!(cluster.metric(1, "watch_events_total").await >= 382.0);
    cluster.finish().await;
}

/// Applies the items of `list_and_watch` to `cache`, and returns the number of resets among them.
fn update_cache(cache: &mut BTreeMap<Bytes, Bytes>, watch: &Watch, items: Vec<WatchItem>) -> usize {
    let resets = items.iter().filter(|item| matches!(item, WatchItem::Reset { .. })).count();
    for item in items {
        match item {
            WatchItem::Listed(row) => drop(cache.insert(row.key, row.found.value)),
            WatchItem::Event(event) if event.kind == WatchEventKind::Put => {
                drop(cache.insert(event.key, event.value))
            }
            WatchItem::Event(event) => drop(cache.remove(&event.key)),
            WatchItem::Reset { shard } => cache.retain(|key, _| watch.shard_of(key) != shard),
            WatchItem::Progress | WatchItem::ListDone | WatchItem::Synced => {}
        }
    }
    resets
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_consumer_holds_nothing_back_and_hears_compacted_or_lists_again() {
    let cluster = Cluster::single_node().shards(1).http().start().await;
    let client = cluster.client().await;
    cluster.flotilla(&["ctl", "settings", "watch-keep-bytes=4000"]).await.expect(0, &[]);
    cluster.join(&client, &[(1, &[1])]).await;
    client.txn(Ops::new().put("deleted", "1").put("kept", "2")).await.unwrap();
    let mut stalled = watch(&client, ScanRange::All).await;
    let mut cached = client.list_and_watch(ScanRange::All, WatchOptions::default()).await.unwrap();
    let mut cache = BTreeMap::new();
    let items = catch_up(&mut cached).await;
    assert_eq!((update_cache(&mut cache, &cached, items), cache.len()), (0, 2));

    // The watcher of a quiet key keeps up, although the shard discards its events many times over.
    let after = client.delete("deleted").await.unwrap().map(|written| written.version);
    wait_for_polls(&cluster, 1, 0.0).await;
    let positions = vec![FeedPosition { shard: 0, after }];
    let quiet =
        ChangesRequest { gid: 1, positions, start: "q".into(), wait_ms: 60_000, ..ChangesRequest::default() };
    let writes = async {
        wait_for_polls(&cluster, 1, 1.0).await;
        for _ in 0..200 {
            client.put("busy", vec![b'v'; 48]).await.unwrap();
        }
        client.put("quiet", "3").await.unwrap();
    };
    let response = tokio::join!(Box::pin(only_response(&cluster, 1, quiet)), writes).0;
    assert!(matches!(&response.shards[0].events[..], [event] if event.value == "3"), "{response:?}");
    let retained = cluster.view().await.shard(1, 0).unwrap().feed_events;
    assert!(retained.is_some_and(|events| events <= 82), "{retained:?} events of about 100 bytes");

    let error = loop {
        match timeout(WAIT_TIMEOUT, stalled.next()).await.unwrap() {
            Ok(WatchItem::Event(event)) => assert_ne!(event.key, "quiet", "the watch skipped events"),
            Ok(_) => {}
            Err(error) => break error,
        }
    };
    assert_eq!(error.kind(), ErrorKind::Compacted, "{error}");
    let items = catch_up(&mut cached).await;
    assert_eq!(update_cache(&mut cache, &cached, items), 1);
    assert_eq!(cache.keys().collect::<Vec<_>>(), ["busy", "kept", "quiet"]);
    assert!(cluster.metric(1, "watch_compacted_total").await >= 2.0);
    drop((stalled, cached));

    // A feed that no client polls ends by itself, also in an idle shard.
    cluster.flotilla(&["ctl", "settings", "watch-keep=1s"]).await.expect(0, &[]);
    eventually("the feed has the new limits", WAIT_TIMEOUT, async || {
        let now = poll(&cluster, 1, None, 0).await.shards[0].through;
        // The wait is capped at half of the retention.
        timeout(Duration::from_secs(2), poll(&cluster, 1, Some(now), 60_000))
            .await
            .map_err(|it| it.to_string())
    })
    .await;
    eventually("the feed has ended", WAIT_TIMEOUT, async || {
        match cluster.view().await.shard(1, 0).and_then(|shard| shard.feed_events) {
            None => Ok(()),
            Some(events) => Err(format!("it has {events} events")),
        }
    })
    .await;
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn poll_ends_when_its_leader_stops_or_loses_its_quorum() {
    let cluster = Cluster::builder().nodes(3).shards(1).http().start().await;
    cluster.join(&cluster.client().await, &[(1, &[1, 2, 3])]).await;
    let code = |response: ChangesResponse| response.refusal.map(|refusal| refusal.code());
    let first = cluster.wait_leader(1).await;
    assert_eq!(code(poll(&cluster, first % 3 + 1, None, 0).await), Some(Code::WrongLeader));
    let future = poll(&cluster, first, Some(9), 60_000).await;
    assert_eq!(future.shards[0].refusal.as_ref().map(|refusal| refusal.code()), Some(Code::Invalid));
    for positions in [vec![], vec![FeedPosition::default(); 2]] {
        let request = ChangesRequest { gid: 1, positions, ..ChangesRequest::default() };
        assert_eq!(code(only_response(&cluster, first, request).await), Some(Code::Invalid));
    }

    let stop = async {
        wait_for_polls(&cluster, first, 1.0).await;
        cluster.stop(&[first]).await;
    };
    let (stopped, ()) = tokio::join!(poll(&cluster, first, Some(0), 60_000), stop);
    assert_eq!(code(stopped), Some(Code::WrongLeader));

    let second = cluster.wait_leader_other_than(1, first).await;
    assert_eq!(poll(&cluster, second, Some(0), 10).await, ChangesResponse::default());
    cluster.kill9(&[6 - first - second]);
    let isolated = code(poll(&cluster, second, Some(0), 10).await);
    assert!(matches!(isolated, Some(Code::Timeout | Code::WrongLeader)), "{isolated:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_needs_read_permission_on_its_whole_range_for_as_long_as_it_runs() {
    let cluster = Cluster::single_node().shards(1).secure().start().await;
    let root = cluster.client().await;
    cluster.join(&root, &[(1, &[1])]).await;
    let token = secure::add_user(&root, "ada", vec![Grant::new(Permission::Read, "a/")]).await;
    let options = ClientOptions::new(cluster.endpoints()).tls(cluster.anonymous_tls());
    let ada =
        Client::connect_with(options.token(token.parse().unwrap()), &Environment::real()).await.unwrap();
    let wider = ada.watch(ScanRange::Prefix("a".into()), WatchOptions::default()).await;
    assert_eq!(wider.err().map(|error| error.kind()), Some(ErrorKind::Denied));

    let mut own = watch(&ada, ScanRange::Prefix("a/".into())).await;
    root.txn(Ops::new().put("b/1", "secret").put("a/1", "shared")).await.unwrap();
    assert_eq!(next_event(&mut own).await.value, "shared");
    let revoke = async {
        secure::change_access(&root, Change::RevokeRole(UserRole { user: "ada".into(), role: "ada".into() }))
            .await;
        root.put("a/2", "secret").await.unwrap();
    };
    let end = async {
        loop {
            match timeout(WAIT_TIMEOUT, own.next()).await.unwrap() {
                Ok(item) => assert_eq!(item, WatchItem::Progress),
                Err(error) => return error,
            }
        }
    };
    assert_eq!(tokio::join!(end, revoke).0.kind(), ErrorKind::Denied);
    cluster.finish().await;
}
