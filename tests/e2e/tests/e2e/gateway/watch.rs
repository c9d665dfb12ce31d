//! `Watch`: what it selects, how it resumes, and how it ends.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_proto::v1::event::Kind;
use flotilla_proto::v1::{self, ErrorReason};
use tokio::time::timeout;
use tonic::{Response, Status, Streaming};

use super::{Kv, ok, put, refused};

/// A watch, and the cursor of the last response that had one.
#[derive(Debug)]
pub struct Reader {
    stream: Streaming<v1::WatchResponse>,
    cursor: String,
}

impl Reader {
    pub async fn open(kv: &mut Kv, request: v1::WatchRequest) -> Self {
        let mut reader = Self { stream: ok(kv.watch(request).await), cursor: String::new() };
        assert_eq!(reader.next().await.expect("a first response"), []);
        reader
    }

    async fn next(&mut self) -> Result<Vec<v1::Event>, Status> {
        let response = self.stream.message().await?.expect("a watch ends only with an error");
        if !response.cursor.is_empty() {
            self.cursor = response.cursor;
        }
        Ok(response.events)
    }

    /// Reads responses until `is_done` holds for their events.
    async fn until(&mut self, is_done: impl Fn(&[v1::Event]) -> bool) -> Vec<v1::Event> {
        let mut events = Vec::new();
        let reading = async {
            while !is_done(&events) {
                events.extend(self.next().await.expect("the watch continues"));
            }
        };
        assert!(timeout(WAIT_TIMEOUT, reading).await.is_ok(), "only {:?} arrived", summary(&events));
        events
    }

    pub async fn take(&mut self, count: usize) -> Vec<String> {
        summary(&self.until(|events| events.len() >= count).await)
    }

    /// Returns the error that ends the watch. No event may precede it.
    pub async fn end(&mut self) -> Result<Response<()>, Status> {
        let reading = async {
            loop {
                assert_eq!(self.next().await?, []);
            }
        };
        timeout(WAIT_TIMEOUT, reading).await.expect("the watch ends")
    }
}

/// Returns each event as `KIND key value`, with the start of its value.
fn summary(events: &[v1::Event]) -> Vec<String> {
    let describe = |event: &v1::Event| {
        let key = event.key.escape_ascii();
        let value = String::from_utf8_lossy(&event.value);
        format!("{} {key} {value:.8}", event.kind().as_str_name()).trim_end().to_owned()
    };
    events.iter().map(describe).collect()
}

pub fn prefix(prefix: &'static str) -> v1::WatchRequest {
    v1::WatchRequest { prefix: prefix.into(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_reports_each_change_once_and_resumes_on_another_node_after_a_shutdown() {
    let cluster = Cluster::builder().controllers(1).shards(4).http().weight(Weight::Medium).start().await;
    let client = cluster.client().await;
    cluster.join(&client, &[(1, &[1]), (2, &[2])]).await;
    let mut leader = cluster.gateway(1);
    let mut outsider = cluster.gateway(3);
    invalid_requests(&mut outsider).await;
    selections(&mut outsider, &mut leader).await;
    slow_reader(&mut cluster.gateway(3), &mut leader).await;
    list(&mut outsider).await;
    eventually("the node has ended the watches whose readers left", WAIT_TIMEOUT, async || {
        let open = cluster.metric(3, "gateway_watches").await;
        if open == 0.0 { Ok(()) } else { Err(format!("{open} are open")) }
    })
    .await;

    let mut first = Reader::open(&mut outsider, prefix("r/")).await;
    assert_eq!(cluster.metric(3, "gateway_watches").await, 1.0);
    ok(leader.put(put("r/seen", "1")).await);
    assert_eq!(first.take(1).await, ["PUT r/seen 1"]);
    let (ended, ()) = tokio::join!(first.end(), cluster.stop(&[3]));
    refused(ended, ErrorReason::ShuttingDown);
    let missed: Vec<_> = (0..8).map(|index| format!("r/{index}")).collect();
    for key in &missed {
        ok(leader.put(put(key, "")).await);
    }
    cluster.leave(&client, &[2]).await;
    let mut second =
        Reader::open(&mut leader, v1::WatchRequest { cursor: first.cursor, ..prefix("r/") }).await;
    let mut events = second.take(missed.len()).await;
    events.sort();
    assert_eq!(events, missed.iter().map(|key| format!("PUT {key}")).collect::<Vec<_>>());
    cluster.restart(&[3]);
    cluster.finish().await;
}

async fn invalid_requests(kv: &mut Kv) {
    for (request, text) in [
        (v1::WatchRequest { key: "k".into(), ..prefix("k") }, "choose one"),
        (v1::WatchRequest { start: "b".into(), ..prefix("a") }, "selects no key"),
        (v1::WatchRequest { end: vec![b'z'; 4097].into(), ..prefix("") }, "limit of 4096 bytes"),
        (v1::WatchRequest { cursor: "not a cursor".into(), ..prefix("") }, "cursor"),
    ] {
        let message = refused(kv.watch(request).await, ErrorReason::InvalidArgument);
        assert!(message.contains(text), "{message}");
    }
}

/// All keys have one hashtag, so their events have one order.
async fn selections(kv: &mut Kv, writer: &mut Kv) {
    ok(writer.put(put("{s}a", "before")).await);
    let range = v1::WatchRequest { start: "{s}ab".into(), end: "{s}c".into(), keys_only: true, ..prefix("") };
    let mut key = Reader::open(kv, v1::WatchRequest { key: "{s}a".into(), ..prefix("") }).await;
    let mut range = Reader::open(kv, range).await;
    let mut all = Reader::open(kv, prefix("")).await;
    let mut quiet = Reader::open(kv, prefix("{s}quiet")).await;
    for key in ["{s}c", "{s}ab", "{s}a"] {
        ok(writer.put(put(key, "1")).await);
    }
    ok(writer.delete(v1::DeleteRequest { key: "{s}a".into(), ..Default::default() }).await);
    let version = ok(writer.put(v1::PutRequest { ttl_ms: 1, ..put("{s}b", "2") }).await).version;
    assert_eq!(key.take(2).await, ["PUT {s}a 1", "DELETE {s}a"]);
    assert_eq!(range.take(3).await, ["PUT {s}ab", "PUT {s}b", "EXPIRED {s}b"]);
    let events = all.until(|events| events.len() >= 6).await;
    let expected = ["PUT {s}c 1", "PUT {s}ab 1", "PUT {s}a 1", "DELETE {s}a", "PUT {s}b 2", "EXPIRED {s}b"];
    assert_eq!(summary(&events), expected);
    let shard = flotilla_types::shard_of_key(b"{s}", 4).get();
    assert!(
        matches!(&events[4], put if put.version == version && put.expires_at_ms > 0 && put.shard == shard)
    );

    let start = quiet.cursor.clone();
    let progress = async {
        while quiet.cursor == start {
            assert_eq!(quiet.next().await.expect("a progress response"), []);
        }
    };
    timeout(WAIT_TIMEOUT, progress).await.expect("the cursor of a quiet watch advances");
}

/// The values exceed the flow control window, so the gateway pauses the watch until the reader returns.
async fn slow_reader(kv: &mut Kv, writer: &mut Kv) {
    let mut reader = Reader::open(kv, v1::WatchRequest { key: "large".into(), ..prefix("") }).await;
    let mut expected = Vec::new();
    for index in 0..12 {
        ok(writer.put(put("large", format!("{index:08}").repeat(128 * 1024))).await);
        expected.push(format!("PUT large {index:08}"));
    }
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    assert_eq!(reader.take(expected.len()).await, expected);
}

/// One value is larger than those that a leader includes in the pages of the gateway's scans.
async fn list(kv: &mut Kv) {
    let row = |index: usize| (Bytes::from(format!("l/{index}")), Bytes::from(vec![b'v'; index * 1000]));
    let rows: BTreeMap<_, _> = (0..8).map(row).collect();
    for (key, value) in rows.clone() {
        ok(kv.put(v1::PutRequest { key, value, ..Default::default() }).await);
    }
    let mut reader = Reader::open(kv, v1::WatchRequest { list: true, ..prefix("l/") }).await;
    assert_eq!(reader.cursor, "", "an incomplete list has no cursor");
    let events = reader.until(is_listed).await;
    assert_eq!((events[0].kind(), events.len()), (Kind::ResetAll, rows.len() + 2), "{:?}", summary(&events));
    let listed = events.into_iter().filter(|event| event.kind() == Kind::Listed);
    assert!(listed.map(|event| (event.key, event.value)).collect::<BTreeMap<_, _>>() == rows);
    ok(kv.put(put("l/new", "1")).await);
    let resume = v1::WatchRequest { list: true, cursor: reader.cursor, ..prefix("l/") };
    assert_eq!(Reader::open(kv, resume).await.take(1).await, ["PUT l/new 1"]);
}

fn is_listed(events: &[v1::Event]) -> bool {
    events.iter().any(|event| event.kind() == Kind::ListDone)
}

#[tokio::test(flavor = "multi_thread")]
async fn old_cursor_is_compacted_unless_the_watch_lists_again() {
    let cluster = Cluster::single_node().shards(4).http().start().await;
    let client = cluster.client().await;
    cluster.flotilla(&["ctl", "settings", "watch-keep-bytes=1000"]).await.expect(0, &[]);
    cluster.join(&client, &[(1, &[1])]).await;
    let mut kv = cluster.gateway(1);
    let cursor = Reader::open(&mut kv, prefix("c/")).await.cursor;
    for round in 0..10 {
        ok(kv.put(put("c/key", round.to_string().repeat(1000))).await);
    }
    let resume = v1::WatchRequest { cursor: cursor.clone(), ..prefix("c/") };
    refused(kv.watch(resume.clone()).await, ErrorReason::Compacted);
    let (status, body) = cluster.http(1, &format!("GET /v1/watch?prefix=c/&cursor={cursor}"), "").await;
    assert!(status == 410 && body.contains("COMPACTED"), "{status}: {body}");
    cluster.flotilla(&["watch", "c/", "--cursor", &cursor]).await.expect(1, &["--list"]);

    let events =
        Reader::open(&mut kv, v1::WatchRequest { list: true, ..resume }).await.until(is_listed).await;
    assert_eq!(summary(&events), ["RESET_SHARD", "LISTED c/key 99999999", "LIST_DONE"]);
    let shard = flotilla_types::shard_of_key(b"c/key", 4).get();
    assert_eq!([events[0].shard, events[1].shard], [shard; 2]);
    cluster.finish().await;
}
