//! Tests of the table and the outboxes. A list of events stands in for the keyspace, and each test decides
//! when the feed reads, when a session reads, and when a client does.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::Keyspace;
use flotilla_etcd_messages::mvcc::event::EventType;
use flotilla_etcd_messages::mvcc::{Event, KeyValue};
use flotilla_etcd_messages::rpc::watch_create_request::FilterType;
use flotilla_etcd_messages::rpc::{ResponseHeader, WatchCreateRequest, WatchResponse};
use flotilla_keyspace::contains;
use flotilla_server::quota::ClientQuota;
use proptest::prelude::*;
use prost::Message;

use super::outbox::{FRAGMENT_BYTES_MAX, OUTBOX_BYTES_MAX};
use super::read::{History, detach, revision_of};
use super::table::{StreamId, Table};
use super::watcher::Scope;
use crate::uncreated::UNCREATED_ID;

const ALL: i64 = 1 << 30;
static VALUE: [u8; 700_000] = [0; _];

struct World {
    table: Table,
    keyspace: Keyspace,
    events: Vec<Event>,
    quota: ClientQuota,
}

fn watch(key: &'static str, range_end: &'static str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { key: key.into(), range_end: range_end.into(), start_revision, ..Default::default() }
}

/// Describes a response in one line.
fn show(response: &WatchResponse) -> String {
    let revision = response.header.map_or(-1, |header| header.revision);
    let mut line = format!("{}@{revision}", response.watch_id);
    let flags =
        [(response.created, " created"), (response.canceled, " canceled"), (response.fragment, " more")];
    line.extend(flags.iter().filter(|(is_set, _)| *is_set).map(|(_, name)| *name));
    line.extend(
        (response.compact_revision != 0).then(|| format!(" compacted {}", response.compact_revision)),
    );
    line.extend((!response.cancel_reason.is_empty()).then(|| format!(": {}", response.cancel_reason)));
    for event in &response.events {
        let key = event.kv.as_ref().map(|kv| String::from_utf8_lossy(&kv.key)).unwrap_or_default();
        line +=
            &format!(" {key}{}{}", revision_of(event), if event.prev_kv.is_some() { "+prev" } else { "" });
    }
    line
}

impl World {
    fn new() -> (Self, StreamId) {
        let keyspace = Keyspace { id: 1, revision: 1, ..Keyspace::default() };
        let mut world =
            Self { table: Table::default(), keyspace, events: Vec::new(), quota: ClientQuota::standalone() };
        let stream = world.open();
        (world, stream)
    }

    fn open(&mut self) -> StreamId {
        self.table.open(self.quota.clone(), Arc::default())
    }

    /// Writes one revision, which changes each character of `keys` as a key.
    fn write(&mut self, keys: &str, kind: EventType, value_bytes: usize) {
        self.keyspace.revision += 1;
        for key in keys.bytes() {
            let value = Bytes::from_static(&VALUE[..value_bytes]);
            let mod_revision = self.keyspace.revision;
            let kv = KeyValue { key: vec![key].into(), value, mod_revision, ..KeyValue::default() };
            self.events.push(Event { r#type: kind.into(), kv: Some(kv), prev_kv: Some(KeyValue::default()) });
        }
    }

    fn put(&mut self, keys: &str) {
        self.write(keys, EventType::Put, 1);
    }

    fn read(&self, from: i64, scope: &Scope, revisions_max: i64) -> History {
        if from < self.keyspace.purged {
            return History::Compacted;
        }
        let next = (from + revisions_max).min(self.keyspace.revision + 1).max(from);
        let end = if scope.range.end.is_empty() { &[0][..] } else { &scope.range.end };
        let is_read = |event: &&Event| {
            (from..next).contains(&revision_of(event))
                && event.kv.as_ref().is_some_and(|kv| contains(&scope.range.start, end, &kv.key))
        };
        let mut events: Vec<_> = self.events.iter().filter(is_read).cloned().collect();
        events.iter_mut().filter(|_| !scope.has_prev_kv).for_each(|event| event.prev_kv = None);
        History::Events { events, next }
    }

    /// Completes a read of the feed that began when the table had `scope`.
    fn finish_feed(&mut self, scope: Option<Scope>, revisions_max: i64) {
        let read = scope.map(|scope| (self.read(self.table.next, &scope, revisions_max), scope));
        let header = ResponseHeader { revision: self.keyspace.revision, ..ResponseHeader::default() };
        self.table.observe(&self.keyspace, header, Arc::default);
        if let Some((history, scope)) = read {
            self.table.publish(&scope, history);
        }
    }

    fn feed(&mut self, revisions_max: i64) {
        self.finish_feed(self.table.scope.clone(), revisions_max);
    }

    fn create(&mut self, stream: StreamId, request: &WatchCreateRequest) {
        self.feed(1);
        self.table.create(stream, request);
    }

    fn catch_up(&mut self, stream: StreamId, revisions_max: i64) {
        if let Some(plan) = self.table.plan(stream, usize::MAX) {
            let history = self.read(plan.from, &plan.scope, revisions_max);
            self.table.catch_up(stream, &plan, Some((self.keyspace.clone(), history)));
        }
    }

    fn take(&mut self, stream: StreamId) -> Vec<WatchResponse> {
        self.table.streams.get_mut(&stream).expect("the stream is open").outbox.take().collect()
    }

    fn lines(&mut self, stream: StreamId) -> Vec<String> {
        self.take(stream).iter().map(show).collect()
    }
}

#[test]
fn requests_get_the_ids_and_refusals_of_etcd() {
    let (mut world, stream) = World::new();
    for watch_id in [0, 1, 0, 1] {
        world.create(stream, &WatchCreateRequest { watch_id, ..watch("a", "", 0) });
    }
    for request in [watch("b", "b", 0), watch("b", "a", 0), watch("a", "", -1), watch("", "\0", 0)] {
        world.create(stream, &request);
    }
    [1, 1, 9].into_iter().for_each(|id| world.table.cancel(stream, id));
    let expected = [
        "0@1 created",
        "1@1 created",
        "2@1 created",
        "-1@1 created canceled: mvcc: duplicate watch ID provided on the WatchStream",
        "-1@1 created canceled: mvcc: watcher range is empty",
        "-1@1 created canceled: mvcc: watcher range is empty",
        "-1@1 created canceled: etcdserver: mvcc: required revision has been compacted",
        "3@1 created",
        "1@1 canceled",
    ];
    assert_eq!(world.lines(stream), expected);
}

#[test]
fn synced_watcher_gets_a_response_for_each_revision_and_a_late_one_gets_them_together() {
    let (mut world, stream) = World::new();
    world.create(stream, &watch("a", "c", 0));
    ["abc", "c", "b"].into_iter().for_each(|keys| world.put(keys));
    world.feed(ALL);
    world.put("c");
    world.create(stream, &watch("a", "c", 1));
    world.catch_up(stream, ALL);
    assert_eq!(world.lines(stream), ["0@1 created", "0@2 a2 b2", "0@4 b4", "1@5 created", "1@5 a2 b2 b4"]);
}

#[test]
fn page_of_a_late_watcher_has_the_last_revision_that_it_covers() {
    let (mut world, stream) = World::new();
    ["a", "b", "a", "b"].into_iter().for_each(|keys| world.put(keys));
    world.create(stream, &watch("a", "", 2));
    world.catch_up(stream, 2);
    world.catch_up(stream, 2);
    assert_eq!(world.lines(stream), ["0@5 created", "0@3 a2", "0@5 a4"]);
}

#[test]
fn detached_events_release_their_page() {
    let page = Bytes::from(b"keyvalue".to_vec());
    let kv = KeyValue { key: page.slice(..3), value: page.slice(3..), ..KeyValue::default() };
    let mut events = [Event { kv: Some(kv.clone()), prev_kv: Some(kv), ..Event::default() }];
    let encoded = events[0].encode_to_vec();
    assert!(!page.is_unique());
    detach(&mut events);
    assert!(page.is_unique());
    assert_eq!(events[0].encode_to_vec(), encoded);
}

#[test]
fn events_of_a_late_watcher_count_against_its_connection_until_they_are_taken() {
    let (mut world, stream) = World::new();
    world.write(&"a".repeat(50), EventType::Put, VALUE.len());
    world.create(stream, &watch("a", "", 2));
    world.catch_up(stream, ALL);
    assert!(!world.quota.has_memory(0));
    world.take(stream);
    assert!(world.quota.has_memory(0));
}

#[test]
fn compaction_cancels_only_watchers_that_are_behind_it() {
    let (mut world, stream) = World::new();
    let with_prev_kv = |start| WatchCreateRequest { prev_kv: true, ..watch("a", "", start) };
    world.create(stream, &with_prev_kv(0));
    ["a", "a", "a"].into_iter().for_each(|keys| world.put(keys));
    world.keyspace.compacted = 3;
    world.feed(ALL);
    assert_eq!(world.lines(stream), ["0@1 created", "0@2 a2+prev", "0@3 a3+prev", "0@4 a4+prev"]);
    world.create(stream, &with_prev_kv(2));
    world.create(stream, &with_prev_kv(3));
    world.catch_up(stream, ALL);
    assert_eq!(
        world.lines(stream),
        ["1@4 created", "1@0 canceled compacted 3", "2@4 created", "2@4 a3 a4+prev"]
    );
}

#[test]
fn raised_revision_cancels_synced_watchers() {
    let (mut world, stream) = World::new();
    world.create(stream, &watch("a", "", 0));
    world.keyspace = Keyspace { revision: 9000, compacted: 9000, purged: 9000, ..world.keyspace };
    world.feed(ALL);
    world.catch_up(stream, ALL);
    assert_eq!(world.lines(stream), ["0@1 created", "0@0 canceled compacted 9000"]);
}

#[test]
fn watcher_of_the_uncreated_default_gets_the_first_write_or_learns_of_a_restore() {
    for (revision, compacted, expected) in [(1, -1, "0@2 a2"), (9000, 9000, "0@0 canceled compacted 9000")] {
        let (mut world, stream) = World::new();
        world.keyspace.id = UNCREATED_ID;
        world.create(stream, &watch("a", "", 0));
        world.keyspace = Keyspace { id: 2, revision, compacted, purged: compacted, ..Keyspace::default() };
        world.put("a");
        world.feed(ALL);
        world.catch_up(stream, ALL);
        assert_eq!(world.lines(stream), ["0@1 created", expected]);
    }
}

#[test]
fn new_keyspace_cancels_the_watchers_of_its_predecessor_and_those_that_resume() {
    let (mut world, stream) = World::new();
    world.keyspace.revision = 500;
    world.create(stream, &watch("a", "", 0));
    world.keyspace = Keyspace { id: 2, revision: 1, ..Keyspace::default() };
    [501, 502, 10].into_iter().for_each(|start| world.create(stream, &watch("a", "", start)));
    let ended = "canceled compacted 1: the keyspace has been deleted or replaced: read the keys again";
    let (first, second) = (format!("0@0 {ended}"), format!("1@0 {ended}"));
    assert_eq!(
        world.lines(stream),
        ["0@500 created", &first, "1@1 created", &second, "2@1 created", "3@1 created"]
    );
}

#[test]
fn progress_follows_the_events_of_every_watcher_and_never_precedes_a_start() {
    let (mut world, stream) = World::new();
    world.feed(ALL);
    world.table.request_progress(stream);
    world.put("a");
    world.create(stream, &watch("a", "", 1));
    world.table.request_progress(stream);
    assert_eq!(world.lines(stream), ["0@2 created"]);
    world.catch_up(stream, ALL);
    assert_eq!(world.lines(stream), ["0@2 a2", "-1@2"]);
    world.create(stream, &watch("a", "", 3));
    world.table.request_progress(stream);
    world.put("b");
    world.feed(ALL);
    assert_eq!(world.lines(stream), ["1@2 created"]);
}

#[test]
fn periodic_progress_goes_to_watchers_without_events() {
    let (mut world, stream) = World::new();
    let notified = WatchCreateRequest { progress_notify: true, ..watch("a", "", 0) };
    world.create(stream, &notified);
    world.create(stream, &WatchCreateRequest { filters: vec![FilterType::Noput.into()], ..notified });
    world.create(stream, &watch("b", "", 0));
    world.take(stream);
    world.put("a");
    world.feed(ALL);
    world.table.notify_progress(stream);
    world.table.notify_progress(stream);
    assert_eq!(world.lines(stream), ["0@2 a2", "1@2", "0@2", "1@2"]);
}

#[test]
fn revision_is_split_only_for_a_watcher_that_allows_fragments() {
    let (mut world, stream) = World::new();
    world.create(stream, &watch("a", "z", 0));
    world.create(stream, &WatchCreateRequest { fragment: true, ..watch("a", "z", 0) });
    world.take(stream);
    world.write("abcde", EventType::Put, VALUE.len());
    world.feed(ALL);
    let responses = world.take(stream);
    assert!(responses[1..].iter().all(|response| response.encoded_len() < FRAGMENT_BYTES_MAX));
    let lines: Vec<_> = responses.iter().map(show).collect();
    assert_eq!(lines, ["0@2 a2 b2 c2 d2 e2", "1@2 more a2 b2", "1@2 more c2 d2", "1@2 e2"]);
}

#[test]
fn client_that_does_not_read_holds_bounded_memory_and_delays_no_other() {
    let (mut world, stalled) = World::new();
    let reading = world.open();
    for stream in [stalled, reading] {
        world.create(stream, &watch("a", "", 0));
        world.take(stream);
    }
    for _ in 0..20 {
        world.write("a", EventType::Put, VALUE.len());
        world.feed(ALL);
        assert_eq!(world.take(reading).len(), 1);
    }
    let queued = world.take(stalled).len();
    assert_eq!(queued, OUTBOX_BYTES_MAX.div_ceil(VALUE.len()));
    world.catch_up(stalled, ALL);
    assert_eq!(world.take(stalled)[0].events.len(), 20 - queued);
}

#[test]
fn streams_of_a_connection_share_its_limit_of_watchers() {
    let (mut world, first) = World::new();
    let second = world.open();
    let large = WatchCreateRequest { key: Bytes::from_static(&VALUE), ..WatchCreateRequest::default() };
    (0..11).for_each(|_| world.create(first, &large));
    world.create(second, &large);
    assert!(world.take(first).iter().all(|response| !response.canceled));
    assert!(world.take(second)[0].cancel_reason.contains("limit"));
    world.table.close(first);
    world.create(second, &large);
    assert_eq!(world.lines(second), ["0@1 created"]);
}

/// One watcher as its client sees it.
struct Seen {
    request: WatchCreateRequest,
    start: i64,
    events: Vec<Event>,
}

impl Seen {
    fn expected(&self, events: &[Event], revision: i64) -> Vec<Event> {
        let WatchCreateRequest { key, range_end, filters, prev_kv, .. } = &self.request;
        let is_wanted = |event: &&Event| {
            (self.start..=revision).contains(&revision_of(event))
                && !filters.contains(&event.r#type)
                && event.kv.as_ref().is_some_and(|kv| contains(key, range_end, &kv.key))
        };
        let view =
            |event: &Event| Event { prev_kv: event.prev_kv.clone().filter(|_| *prev_kv), ..event.clone() };
        events.iter().filter(is_wanted).map(view).collect()
    }
}

/// Gives the client its responses, and checks that each progress reply follows exactly the events up to it.
fn receive(
    world: &mut World,
    stream: StreamId,
    requests: &[WatchCreateRequest],
    seen: &mut BTreeMap<i64, Seen>,
) {
    for response in world.take(stream) {
        let revision = response.header.unwrap_or_default().revision;
        if response.created {
            let request = requests[seen.len()].clone();
            let start = if request.start_revision == 0 { revision + 1 } else { request.start_revision };
            seen.insert(response.watch_id, Seen { request, start, events: Vec::new() });
            continue;
        }
        let is_progress = response.events.is_empty();
        for (id, watcher) in seen.iter_mut().filter(|(id, _)| [**id, -1].contains(&response.watch_id)) {
            watcher.events.extend(response.events.clone());
            assert!(
                !is_progress || watcher.events == watcher.expected(&world.events, revision),
                "watcher {id}"
            );
        }
    }
}

proptest! {
    #[test]
    fn watchers_get_each_event_once_and_in_order_under_any_schedule(
        steps in prop::collection::vec((0..10u8, 0..60usize), 0..80),
    ) {
        let (mut world, stream) = World::new();
        let (mut requests, mut seen) = (Vec::new(), BTreeMap::new());
        let mut feed_scope = None;
        for (step, choice) in steps {
            let revisions = [1, 2, ALL][choice % 3];
            let kind = [EventType::Put, EventType::Delete][choice % 2];
            let keys = ["a", "b", "c", "ab", "cba"][choice % 5];
            match step {
                0..=2 => world.write(keys, kind, [1, 1, 400_000][choice % 3]),
                3 => {
                    let (key, end) = [("a", ""), ("b", ""), ("a", "c"), ("b", "\0")][choice % 4];
                    let request = WatchCreateRequest {
                        prev_kv: choice % 5 == 0,
                        progress_notify: true,
                        filters: [vec![], vec![], vec![0], vec![1]][choice / 15].clone(),
                        ..watch(key, end, [0, 1, world.keyspace.revision + 2][choice % 3])
                    };
                    world.create(stream, &request);
                    requests.push(request);
                }
                4 => {
                    world.finish_feed(feed_scope.take(), revisions);
                    feed_scope = world.table.scope.clone();
                }
                5 => world.feed(revisions),
                6 => world.catch_up(stream, revisions),
                7 => world.table.notify_progress(stream),
                8 => {
                    world.feed(1);
                    world.table.request_progress(stream);
                }
                _ => receive(&mut world, stream, &requests, &mut seen),
            }
        }
        world.feed(ALL);
        world.catch_up(stream, ALL);
        receive(&mut world, stream, &requests, &mut seen);
        for (id, watcher) in &seen {
            prop_assert!(watcher.events == watcher.expected(&world.events, ALL), "watcher {}", id);
        }
    }
}
