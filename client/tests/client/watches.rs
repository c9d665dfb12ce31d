//! Tests of watches: no gaps and no duplicates through resumes, moves and outages, and lists that merge with
//! the events.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_client::{
    Bytes, Client, ClientError, ClientOptions, ClusterId, Code, Environment, ErrorKind, ScanRange, ShardId,
    TopologyView, Watch, WatchCursor, WatchEvent, WatchEventKind, WatchItem, WatchOptions,
};
use flotilla_proto::kv_v1::ChangesResponse;
use flotilla_proto::kv_v1::feed::{Event, EventKind, ShardChanges};
use flotilla_types::shard_of_key;
use futures::{FutureExt, StreamExt};
use tokio::time::{sleep, timeout};
use tonic::Status;

use crate::fake::{FakeCluster, FakeNode, PollBehavior, SHARDS, connect, hinted, refuse};

/// Ends a test that would otherwise hang.
const TEST_TIMEOUT: Duration = Duration::from_secs(60);

fn from(cursor: Option<WatchCursor>) -> WatchOptions {
    WatchOptions { from: Some(cursor.expect("the watch has a cursor")), ..WatchOptions::default() }
}

fn frequent_progress() -> WatchOptions {
    WatchOptions { progress_interval: Duration::from_millis(20), ..WatchOptions::default() }
}

/// Returns a key of `shard`. Different values of `nth` give different keys.
fn key_in(shard: u32, nth: usize) -> Bytes {
    let keys = (0..).map(|n| Bytes::from(format!("key{n}")));
    keys.filter(|key| shard_of_key(key, SHARDS).get() == shard).nth(nth).unwrap()
}

async fn next(watch: &mut Watch) -> Result<WatchItem, ClientError> {
    timeout(TEST_TIMEOUT, watch.next()).await.expect("the watch returns an item")
}

/// Skips `Progress`, and panics on any other item that is not an event.
async fn next_event(watch: &mut Watch) -> Result<WatchEvent, ClientError> {
    let event = async {
        loop {
            match watch.next().await? {
                WatchItem::Event(event) => return Ok(event),
                item => assert_eq!(item, WatchItem::Progress),
            }
        }
    };
    timeout(TEST_TIMEOUT, event).await.expect("the watch returns an event")
}

/// Returns the events of all writes so far.
async fn drain(watch: &mut Watch) -> Vec<WatchEvent> {
    watch.sync().await.unwrap();
    let mut events = Vec::new();
    loop {
        match next(watch).await.unwrap() {
            WatchItem::Event(event) => events.push(event),
            WatchItem::Synced => return events,
            item => assert_eq!(item, WatchItem::Progress),
        }
    }
}

/// Drives a watch that has nothing to report until `node` has received a long poll.
async fn wait_for_long_poll(watch: &mut Watch, node: &FakeNode) {
    while !node.polls().iter().any(|poll| poll.wait_ms > 0) {
        if let Ok(item) = timeout(Duration::from_millis(5), watch.next()).await {
            assert_eq!(item.unwrap(), WatchItem::Progress);
        }
    }
}

/// Starts a cluster in which group 1 owns the even shards and group 2 the odd ones.
async fn two_groups() -> (Arc<FakeCluster>, FakeNode, FakeNode, Client) {
    let (cluster, one, two) = FakeCluster::pair().await;
    cluster.assign_shards(|shard| u64::from(1 + shard % 2));
    let client = connect(&[&one]).await;
    (cluster, one, two, client)
}

/// The state that the items of a watch add up to. It checks that no key repeats a version or goes back.
#[derive(Default)]
struct Cache {
    rows: BTreeMap<Bytes, Bytes>,
    versions: BTreeMap<Bytes, u64>,
    resets: Vec<ShardId>,
    /// The position at which each shard was reset.
    lost: BTreeMap<ShardId, u64>,
}

impl Cache {
    async fn apply_until(&mut self, watch: &mut Watch, last: WatchItem) {
        loop {
            let item = next(watch).await.unwrap();
            let (key, value, version) = match item {
                _ if item == last => return,
                WatchItem::Listed(row) => {
                    let shard = watch.shard_of(&row.key);
                    let position = watch.cursor().map(|cursor| cursor.positions()[&shard]);
                    assert_eq!(
                        position,
                        self.lost.get(&shard).copied(),
                        "the cursor would skip the rest of the list"
                    );
                    (row.key, Some(row.found.value), row.found.version)
                }
                WatchItem::Event(WatchEvent { kind, key, value, version, .. }) => {
                    (key, (kind == WatchEventKind::Put).then_some(value), version)
                }
                WatchItem::Reset { shard } => {
                    self.rows.retain(|key, _| watch.shard_of(key) != shard);
                    self.versions.retain(|key, _| watch.shard_of(key) != shard);
                    self.resets.push(shard);
                    self.lost.extend(watch.cursor().map(|cursor| (shard, cursor.positions()[&shard])));
                    continue;
                }
                _ => continue,
            };
            let previous = self.versions.insert(key.clone(), version);
            assert!(previous < Some(version), "{key:?} went from version {previous:?} to {version}");
            match value {
                Some(value) => self.rows.insert(key, value),
                None => self.rows.remove(&key),
            };
        }
    }

    async fn assert_converges(&mut self, watch: &mut Watch, cluster: &FakeCluster) {
        watch.sync().await.unwrap();
        self.apply_until(watch, WatchItem::Synced).await;
        assert_eq!(self.rows, *cluster.rows.lock());
    }
}

#[tokio::test]
async fn watch_reports_later_changes_in_its_range() {
    let (cluster, _one, _two, client) = two_groups().await;
    cluster.put("a/key", "before");
    let mut watch = client.watch(ScanRange::Prefix("a/".into()), WatchOptions::default()).await.unwrap();
    let keys_only = WatchOptions { keys_only: true, ..WatchOptions::default() };
    let mut keys = client.watch(ScanRange::All, keys_only).await.unwrap();
    cluster.put("a/key", "1");
    assert_eq!(next_event(&mut keys).await.unwrap().value, "");
    cluster.write(EventKind::Delete, "a/key", "");
    cluster.put("a/key", "2");
    cluster.write(EventKind::Expired, "a/key", "");
    cluster.put("a0", "outside");
    let events = drain(&mut watch).await;
    let seen: Vec<_> = events.iter().map(|event| (event.kind, &event.value[..], event.version)).collect();
    use WatchEventKind::{Delete, Expired, Put};
    assert_eq!(seen, [(Put, &b"1"[..], 2), (Delete, b"", 3), (Put, b"2", 4), (Expired, b"", 5)]);
    assert!(events.iter().all(|event| event.key == "a/key" && event.shard == watch.shard_of(b"a/key")));
}

#[tokio::test]
async fn key_or_hashtag_prefix_needs_one_shard() {
    let (cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await;
    let longest = Bytes::from(vec![b'k'; 4096]);
    let ranges = [
        (ScanRange::Key("key".into()), Bytes::from("key")),
        (ScanRange::Key(longest.clone()), longest),
        (ScanRange::Prefix("cart:{42}".into()), Bytes::from("cart:{42}:item")),
    ];
    for (range, key) in ranges {
        let mut watch = client.watch(range, WatchOptions::default()).await.unwrap();
        cluster.put("key\0", "outside");
        cluster.put(key.clone(), "inside");
        let keys: Vec<Bytes> = drain(&mut watch).await.into_iter().map(|event| event.key).collect();
        assert_eq!(keys, [key]);
    }
    assert!(node.polls().iter().all(|poll| poll.positions.len() == 1 && poll.end.len() <= 4096));
    assert_eq!(node.polls()[0].end, "key\0");
}

#[tokio::test]
async fn cursor_after_any_item_resumes_with_exactly_the_remaining_events() {
    let (cluster, _one, _two, client) = two_groups().await;
    let range = || ScanRange::Prefix("key".into());
    let mut watch = client.watch(range(), WatchOptions::default()).await.unwrap();
    for round in 0..7 {
        for shard in 0..3 {
            cluster.put(key_in(shard, round), "inside");
            cluster.put(format!("other{round}{shard}"), "outside");
        }
    }
    let mut remaining: BTreeSet<Bytes> = (0..21).map(|n| key_in(n % 3, n as usize / 3)).collect();
    let mut cursor = watch.cursor();
    while !remaining.is_empty() {
        // A call that is dropped may have received a response, but has returned nothing.
        let item = match watch.next().now_or_never() {
            Some(item) => item.unwrap(),
            None => {
                assert_eq!(watch.cursor(), cursor);
                next(&mut watch).await.unwrap()
            }
        };
        if let WatchItem::Event(event) = item {
            assert!(remaining.remove(&event.key), "{event:?} is a duplicate");
        }
        cursor = watch.cursor();
        let stored = cursor.as_ref().map(|cursor| cursor.to_string().parse().unwrap());
        let mut resumed = client.watch(range(), from(stored)).await.unwrap();
        let mut keys: Vec<Bytes> = drain(&mut resumed).await.into_iter().map(|event| event.key).collect();
        keys.sort();
        assert_eq!(keys, Vec::from_iter(remaining.clone()));
    }
}

#[tokio::test]
async fn progress_moves_the_cursor_past_other_keys() {
    let (cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await;
    let mut watch = client.watch(ScanRange::Key(key_in(3, 0)), frequent_progress()).await.unwrap();
    cluster.put(key_in(3, 1), "outside");
    assert_eq!(next(&mut watch).await.unwrap(), WatchItem::Progress);
    assert_eq!(watch.cursor().unwrap().positions(), BTreeMap::from([(ShardId(3), 1)]));
    assert_eq!(next(&mut watch).await.unwrap(), WatchItem::Progress, "an idle shard reports progress too");
}

#[tokio::test]
async fn events_that_a_node_repeats_are_dropped() {
    let (cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await;
    let key = key_in(0, 0);
    let mut watch = client.watch(ScanRange::Key(key.clone()), WatchOptions::default()).await.unwrap();
    let event =
        |version| Event { kind: EventKind::Put.into(), key: key.clone(), version, ..Event::default() };
    let changes = |shard| ShardChanges { shard, events: [1, 1, 2].map(event).into(), ..Default::default() };
    let response =
        ChangesResponse { refusal: None, shards: vec![changes(0), changes(0), changes(5)], more: false };
    node.on_poll(
        move |nth| if nth < 3 { PollBehavior::Respond(response.clone()) } else { PollBehavior::Serve },
    );
    (0..3).for_each(|_| cluster.put(key.clone(), ""));
    for version in 1..=3 {
        assert_eq!(next_event(&mut watch).await.unwrap().version, version);
    }
}

#[tokio::test]
async fn poll_that_breaks_after_several_responses_is_retried_from_the_latest() {
    let (cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await;
    let key = key_in(0, 0);
    let mut watch = client.watch(ScanRange::Key(key.clone()), WatchOptions::default()).await.unwrap();
    let responses = [1, 2, 3].map(|version| {
        let event = Event { kind: EventKind::Put.into(), key: key.clone(), version, ..Event::default() };
        let changes = ShardChanges { events: vec![event], through: version, ..Default::default() };
        ChangesResponse { refusal: None, shards: vec![changes], more: true }
    });
    let opened = node.polls().len();
    node.on_poll(
        move |nth| if nth == opened { PollBehavior::Stream(responses.to_vec()) } else { PollBehavior::Serve },
    );
    (0..4).for_each(|_| cluster.put(key.clone(), ""));
    for version in 1..=4 {
        assert_eq!(next_event(&mut watch).await.unwrap().version, version);
    }
    let polls: Vec<_> = node.polls().iter().map(|poll| (poll.positions[0].after, poll.follow)).collect();
    assert_eq!(polls[opened..], [(Some(0), true), (Some(3), false)]);
    assert_eq!(watch.buffered_bytes(), 0);
}

#[tokio::test]
async fn paused_consumer_causes_no_polls() {
    let (cluster, one, two, client) = two_groups().await;
    let mut watch = client.watch(ScanRange::All, frequent_progress()).await.unwrap();
    (0..400).for_each(|n| cluster.put(format!("key{n}"), "value"));
    next_event(&mut watch).await.unwrap();
    sleep(Duration::from_millis(200)).await;
    assert!(one.polls().len() <= 2 && two.polls().len() <= 2, "one poll to open, and one for events");
    assert!((1..2000).contains(&watch.buffered_bytes()), "{} bytes", watch.buffered_bytes());
    assert_eq!(drain(&mut watch).await.len(), 399);
}

#[tokio::test]
async fn moved_shard_joins_the_waiting_poll_of_its_new_group() {
    let (cluster, one, two, client) = two_groups().await;
    let mut watch = client.watch(ScanRange::All, WatchOptions::default()).await.unwrap();
    wait_for_long_poll(&mut watch, &one).await;
    wait_for_long_poll(&mut watch, &two).await;
    for (version, gid) in (1..).zip([2, 1, 2]) {
        cluster.update_shard(ShardId(0), |shard| shard.served_by = Some(gid));
        cluster.put(key_in(0, 0), "value");
        assert_eq!(next_event(&mut watch).await.unwrap().version, version);
    }
    assert_eq!(two.polls().last().unwrap().positions.len(), 5, "one poll has all shards of the group");
    assert_eq!(drain(&mut watch).await, []);
    for node in [one, two] {
        assert_eq!(node.state.expired_waits.load(Ordering::SeqCst), 0, "the shard waited for a poll to end");
    }
}

#[tokio::test]
async fn watch_follows_the_leader_through_redirects_errors_and_silence() {
    let (cluster, one, two) = FakeCluster::replicated().await;
    let redirect = |to: &FakeNode| {
        let refusal = hinted(Code::WrongLeader, 1, to.hint(1));
        move |_| PollBehavior::refuse(refusal.clone())
    };
    two.on_poll(redirect(&one));
    let mut watch = connect(&[&one]).await.watch(ScanRange::All, frequent_progress()).await.unwrap();

    one.on_poll(|_| PollBehavior::Fail(Status::unavailable("stream broken by the test")));
    two.on_poll(|_| PollBehavior::Serve);
    cluster.put("key", "1");
    assert_eq!(next_event(&mut watch).await.unwrap().value, "1");

    two.on_poll(|_| PollBehavior::Hang);
    one.on_poll(|_| PollBehavior::Serve);
    one.state.led_gids.lock().push(1);
    cluster.put("key", "2");
    assert_eq!(next_event(&mut watch).await.unwrap().value, "2");
    assert!(one.state.list_leaders_calls.load(Ordering::SeqCst) > 0, "the silent leader was not probed");
}

#[tokio::test]
async fn unavailable_group_delays_only_its_own_events() {
    let (cluster, _one, two, client) = two_groups().await;
    let cursor = client.watch(ScanRange::All, WatchOptions::default()).await.unwrap().cursor();
    let client = client.with_timeout(Duration::from_millis(1));
    let mut watch = client.watch(ScanRange::All, from(cursor)).await.unwrap();
    // The first code is retried within a request, and the second fails it.
    let codes = [Code::NotReady, Code::DiskFull];
    two.on_poll(move |nth| PollBehavior::refuse(refuse(codes[nth % 2], 2)));
    cluster.put(key_in(1, 0), "delayed");
    while two.polls().len() < 10 {
        cluster.put(key_in(0, 0), "prompt");
        assert_eq!(next_event(&mut watch).await.unwrap().value, "prompt");
        sleep(Duration::from_millis(5)).await;
    }
    two.on_poll(|_| PollBehavior::Serve);
    assert_eq!(next_event(&mut watch).await.unwrap().value, "delayed");
}

#[tokio::test]
async fn fail_when_unavailable_reports_an_outage_and_checks_the_cursor_at_once() {
    let (cluster, _one, two, client) = two_groups().await;
    let cursor = client.watch(ScanRange::All, WatchOptions::default()).await.unwrap().cursor();
    let options = WatchOptions { from: cursor, fail_when_unavailable: true, ..frequent_progress() };
    let impatient = client.with_timeout(Duration::from_secs(1));
    let mut watch = impatient.watch(ScanRange::All, options.clone()).await.unwrap();
    two.on_poll(|_| PollBehavior::refuse(refuse(Code::NotReady, 2)));
    let error = next_event(&mut watch).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("injected refusal"), "{error}");

    two.on_poll(|_| PollBehavior::Serve);
    cluster.put(key_in(1, 0), "lost");
    cluster.update_shard(ShardId(1), |shard| shard.compacted = Some(shard.counter));
    assert_eq!(client.watch(ScanRange::All, options).await.unwrap_err().kind(), ErrorKind::Compacted);
}

#[tokio::test]
async fn pause_of_the_watching_process_is_not_an_outage() {
    let (cluster, one, _two, client) = two_groups().await;
    let options = WatchOptions { fail_when_unavailable: true, ..WatchOptions::default() };
    // The second pause is longer than any deadline can be postponed.
    for seconds in [25, 3600] {
        let mut watch = client.watch(ScanRange::Key(key_in(0, 0)), options.clone()).await.unwrap();
        let polls = one.polls().len();
        one.on_poll(|_| PollBehavior::Hang);
        while one.polls().len() == polls {
            assert!(timeout(Duration::from_millis(5), watch.next()).await.is_err());
        }
        one.on_poll(|_| PollBehavior::Serve);
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(seconds)).await;
        tokio::time::resume();
        cluster.put(key_in(0, 0), "after the pause");
        assert_eq!(next_event(&mut watch).await.unwrap().value, "after the pause");
    }
}

#[tokio::test]
async fn permanent_error_ends_the_watch_and_keeps_its_cursor() {
    let (cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await;
    let changes = |changes| ChangesResponse { refusal: None, shards: vec![changes], more: false };
    let refused = |code| changes(ShardChanges { refusal: Some(refuse(code, 1)), ..Default::default() });
    let denied = ChangesResponse { refusal: Some(refuse(Code::PermissionDenied, 1)), ..Default::default() };
    let events = vec![Event { kind: 99, version: 99, ..Event::default() }];
    for (response, kind) in [
        (denied, ErrorKind::Denied),
        (refused(Code::Compacted), ErrorKind::Compacted),
        (refused(Code::Invalid), ErrorKind::Refused(Code::Invalid)),
        (changes(ShardChanges { events, ..Default::default() }), ErrorKind::Incompatible),
    ] {
        let mut watch = client.watch(ScanRange::All, WatchOptions::default()).await.unwrap();
        let cursor = watch.cursor();
        node.on_poll(move |_| PollBehavior::Respond(response.clone()));
        assert_eq!(next(&mut watch).await.unwrap_err().kind(), kind);
        node.on_poll(|_| PollBehavior::Serve);
        cluster.put("key", "value");
        assert_eq!(watch.cursor(), cursor);
        let rest: Vec<_> = watch.into_stream().map(|item| item.unwrap_err().kind()).collect().await;
        assert_eq!(rest, [kind]);
    }
}

#[tokio::test]
async fn sync_does_not_wait_for_a_long_poll_but_for_open_transactions() {
    let (cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await.with_timeout(Duration::from_secs(1));
    let mut watch = client.watch(ScanRange::Key(key_in(0, 0)), WatchOptions::default()).await.unwrap();
    wait_for_long_poll(&mut watch, &node).await;
    cluster.put(key_in(0, 1), "outside");
    assert_eq!(drain(&mut watch).await, []);
    assert_eq!(watch.cursor().unwrap().positions()[&ShardId(0)], 1);
    assert_eq!(node.state.expired_waits.load(Ordering::SeqCst), 0);

    cluster.update_shard(ShardId(0), |shard| shard.has_intent = true);
    let error = watch.sync().await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("has not finished"), "{error}");
    cluster.update_shard(ShardId(0), |shard| shard.has_intent = false);
    cluster.put(key_in(0, 0), "committed");
    assert_eq!(drain(&mut watch).await.len(), 1, "a failed sync does not end the watch");
}

#[tokio::test]
async fn unusable_range_option_or_cursor_is_rejected() {
    let (_cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await;
    let one_key = || ScanRange::Key("key".into());
    let narrow = client.watch(one_key(), WatchOptions::default()).await.unwrap().cursor();
    let wide = client.watch(ScanRange::All, WatchOptions::default()).await.unwrap().cursor();
    assert_eq!(client.watch(one_key(), from(wide)).await.unwrap().cursor(), narrow);
    for (range, options) in [
        (ScanRange::All, from(narrow)),
        (ScanRange::Key("".into()), WatchOptions::default()),
        (ScanRange::Range { start: "b".into(), end: "b".into() }, WatchOptions::default()),
        (ScanRange::All, WatchOptions { progress_interval: Duration::ZERO, ..WatchOptions::default() }),
    ] {
        assert_eq!(client.watch(range, options).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
    let too_long = ScanRange::Prefix(vec![0; 4097].into());
    let error = client.watch(too_long, WatchOptions::default()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Invalid);
    assert!(error.to_string().contains("prefix of 4097 bytes"), "{error}");
}

#[tokio::test]
async fn cursor_is_compact_and_detects_every_truncation_and_bit_flip() {
    let (cluster, node) = FakeCluster::single().await;
    (0..SHARDS).for_each(|shard| cluster.update_shard(ShardId(shard), |shard| shard.counter = 1 << 20));
    let watch = connect(&[&node]).await.watch(ScanRange::All, WatchOptions::default()).await.unwrap();
    let cursor = watch.cursor().unwrap();
    // Applications store cursors, so their encoding must not change.
    assert_eq!(cursor.to_string(), "AQoQAAAAAAAAAAAAAAAAAADxByIYgIBAgIBAgIBAgIBAgIBAgIBAgIBAgIBAeoG6DA");
    let bytes = cursor.to_bytes();
    assert_eq!(WatchCursor::from_bytes(&bytes).unwrap(), cursor);
    for bit in 0..8 * bytes.len() {
        let mut flipped = bytes.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        assert!(WatchCursor::from_bytes(&flipped).is_err(), "bit {bit}");
        assert!(WatchCursor::from_bytes(&bytes[..bit / 8]).is_err(), "{} bytes", bit / 8);
    }
    assert_eq!("not a cursor".parse::<WatchCursor>().unwrap_err().kind(), ErrorKind::Invalid);
}

#[tokio::test]
async fn cursor_of_another_cluster_is_compacted_or_resets_every_shard() {
    let (_old, node) = FakeCluster::single().await;
    let cursor =
        connect(&[&node]).await.watch(ScanRange::All, WatchOptions::default()).await.unwrap().cursor();
    let same_id = FakeCluster::new();
    same_id.topology.send_modify(|(_, registry)| registry.bootstrap = 7);
    for cluster in [FakeCluster::with_id(ClusterId(2)), same_id] {
        let node = cluster.start_node(1).await;
        cluster.add_group(1, &[&node]);
        cluster.assign_all_shards(1);
        cluster.put("restored", "value");
        let client = connect(&[&node]).await;
        let error = client.watch(ScanRange::All, from(cursor.clone())).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Compacted, "{error}");

        let mut watch = client.list_and_watch(ScanRange::All, from(cursor.clone())).await.unwrap();
        let mut cache =
            Cache { rows: BTreeMap::from([("stale".into(), "value".into())]), ..Cache::default() };
        cache.assert_converges(&mut watch, &cluster).await;
        assert_eq!(cache.resets.len(), SHARDS as usize);
    }
}

#[tokio::test]
async fn key_that_expires_right_after_it_was_listed_is_reported() {
    let (cluster, node) = FakeCluster::single().await;
    cluster.put("key", "value");
    // If the list began before the feed was on, this expiry would leave no trace.
    node.after_scan(|cluster| cluster.write(EventKind::Expired, "key", ""));
    let client = connect(&[&node]).await;
    let mut watch =
        client.list_and_watch(ScanRange::Key("key".into()), WatchOptions::default()).await.unwrap();
    let mut cache = Cache::default();
    cache.apply_until(&mut watch, WatchItem::ListDone).await;
    assert_eq!(cache.rows.len(), 1);
    cache.assert_converges(&mut watch, &cluster).await;
}

#[tokio::test]
async fn list_under_concurrent_writes_shows_each_change_once() {
    let (cluster, one, two, client) = two_groups().await;
    let key = |n: usize| format!("key{}", n * 37 % 120);
    (0..120).step_by(2).for_each(|n| cluster.put(key(n), "first"));
    let writes = Arc::new(AtomicUsize::new(0));
    for node in [&one, &two] {
        node.state.page_rows_max.store(2, Ordering::SeqCst);
        let writes = writes.clone();
        node.after_scan(move |cluster| {
            let first = writes.fetch_add(23, Ordering::SeqCst);
            for n in first..first + 23 {
                let kind = if n % 7 < 2 { EventKind::Delete } else { EventKind::Put };
                cluster.write(kind, key(n), n.to_string());
            }
        });
    }
    let mut watch = client.list_and_watch(ScanRange::All, WatchOptions::default()).await.unwrap();
    (0..120).step_by(5).for_each(|n| cluster.put(key(n), "second"));
    let mut cache = Cache::default();
    cache.apply_until(&mut watch, WatchItem::ListDone).await;
    assert!(writes.load(Ordering::SeqCst) > 20 * 23, "the list had few pages");

    // The cursor alone is enough to go on, although it does not hold the versions of the pages.
    let scans = || one.state.scans.lock().len() + two.state.scans.lock().len();
    let scans_before = scans();
    let mut resumed = client.list_and_watch(ScanRange::All, from(watch.cursor())).await.unwrap();
    cache.assert_converges(&mut resumed, &cluster).await;
    assert_eq!(scans(), scans_before);
}

#[tokio::test]
async fn compacted_shard_alone_is_reset_and_listed_again() {
    let (cluster, node) = FakeCluster::single().await;
    (0..SHARDS).for_each(|shard| (0..3).for_each(|n| cluster.put(key_in(shard, n), "first")));
    let client = connect(&[&node]).await;
    let mut watch = client.list_and_watch(ScanRange::All, WatchOptions::default()).await.unwrap();
    let mut cache = Cache::default();
    cache.apply_until(&mut watch, WatchItem::ListDone).await;
    node.state.scans.lock().clear();

    cluster.write(EventKind::Delete, key_in(2, 0), "");
    cluster.put(key_in(2, 1), "second");
    cluster.put(key_in(3, 1), "second");
    cluster.update_shard(ShardId(2), |shard| shard.compacted = Some(shard.counter));
    cache.apply_until(&mut watch, WatchItem::ListDone).await;
    assert_eq!(cache.resets, [ShardId(2)]);
    assert!(node.state.scans.lock().iter().all(|scan| scan.shards == [2]));
    cache.assert_converges(&mut watch, &cluster).await;
}

#[tokio::test]
async fn watch_that_is_cut_off_while_a_shard_is_listed_again_repeats_no_event() {
    let (cluster, node) = FakeCluster::single().await;
    let client = connect(&[&node]).await;
    let start = client.watch(ScanRange::All, WatchOptions::default()).await.unwrap().cursor();
    cluster.put(key_in(2, 0), "lost");
    cluster.put(key_in(3, 0), "once");
    cluster.update_shard(ShardId(2), |shard| shard.compacted = Some(shard.counter));
    let mut watch = client.list_and_watch(ScanRange::All, from(start)).await.unwrap();
    let reset = WatchItem::Reset { shard: ShardId(2) };
    assert_eq!(next(&mut watch).await.unwrap(), reset);
    assert_eq!(next_event(&mut watch).await.unwrap().key, key_in(3, 0));
    assert!(matches!(next(&mut watch).await.unwrap(), WatchItem::Listed(_)) && watch.is_listing());

    let mut resumed = client.list_and_watch(ScanRange::All, from(watch.cursor())).await.unwrap();
    assert_eq!(next(&mut resumed).await.unwrap(), reset);
    assert!(matches!(next(&mut resumed).await.unwrap(), WatchItem::Listed(_)));
    assert_eq!(next(&mut resumed).await.unwrap(), WatchItem::ListDone);
    assert!(drain(&mut resumed).await.is_empty());
}

#[tokio::test]
async fn embedded_client_watches_in_a_spawned_task_until_it_is_stopped() {
    let (cluster, node) = FakeCluster::single().await;
    let connected = connect(&[&node]).await;
    let env = Environment::real();
    let client = Client::embedded(&ClientOptions::default(), &env);
    client.set_topology(&TopologyView { config: connected.config(), registry: connected.registry() });
    let cursor = connected.watch(ScanRange::All, WatchOptions::default()).await.unwrap().cursor();
    cluster.put("key", "value");
    let task = tokio::spawn(async move {
        let mut watch = client.watch(ScanRange::All, from(cursor)).await.unwrap();
        assert_eq!(drain(&mut watch).await.len(), 1);
        env.spawner.stop().await;
        next_event(&mut watch).await.unwrap_err().kind()
    });
    assert_eq!(task.await.unwrap(), ErrorKind::Stopped);
}
