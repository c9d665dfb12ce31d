//! A scan of one page and a count are of one instant, and answer beside busy writers and expiring keys.

use std::cell::Cell;
use std::time::Duration;

use flotilla_client::{Client, Ops, ScanOptions, ScanRange};
use flotilla_env::Clock;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::v1;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_sim::net::address;
use futures::future::{join, join_all};
use tokio::time::{Instant, sleep};

use super::{KEYS, scan, simulate};
use crate::scripted;

/// Runs `read` beside `writers` loops of `write`, which gets the writer and its step. Returns the duration of
/// the slowest write.
async fn beside(
    writers: usize,
    write: impl Fn(usize, usize) -> Ops,
    client: &Client,
    read: impl Future,
) -> Duration {
    let is_done = &Cell::new(false);
    let write = &write;
    let writer = async |writer: usize| {
        let mut slowest = Duration::ZERO;
        for step in (0..).take_while(|_| !is_done.get()) {
            let started = Instant::now();
            Box::pin(client.txn(write(writer, step))).await.expect("a write");
            slowest = slowest.max(started.elapsed());
        }
        slowest
    };
    let read = async {
        Box::pin(read).await;
        is_done.set(true);
    };
    join(join_all((0..writers).map(writer)), read).await.0.into_iter().max().expect("a writer")
}

async fn scan_prefix(
    client: &Client,
    prefix: &'static str,
) -> Vec<(bytes::Bytes, flotilla_client::VersionedValue)> {
    scan(client, ScanRange::Prefix(prefix.into()), ScanOptions::default(), Duration::ZERO).await
}

#[test]
fn renamed_keys_are_seen_once_and_their_writers_wait_only_briefly() {
    const WRITERS: usize = 8;
    simulate(async |_, client| {
        let name = |writer: usize, step: usize| format!("job{step}:{writer}");
        let first = (0..WRITERS).fold(Ops::new(), |ops, writer| ops.put(name(writer, 0), "v"));
        client.txn(first).await.expect("the writes");
        let rename = |writer, step| Ops::new().delete(name(writer, step)).put(name(writer, step + 1), "v");
        let read = async {
            for _ in 0..5 {
                assert_eq!(scan_prefix(&client, "job").await.len(), WRITERS);
                assert_eq!(client.count("job").await.expect("a count"), WRITERS as u64);
                assert_eq!(client.count("").await.expect("a count"), (KEYS + WRITERS) as u64);
                // The keys that come and go are outside of this range.
                assert_eq!(scan_prefix(&client, "key").await.len(), KEYS);
                assert_eq!(client.count("key").await.expect("a count"), KEYS as u64);
            }
        };
        let slowest = Box::pin(beside(WRITERS, rename, &client, read)).await;
        assert!(slowest < Duration::from_millis(250), "a hold has lapsed: {slowest:?}");
    });
}

#[test]
fn gateway_reads_large_values_at_the_instant_of_their_keys() {
    const COPIES: usize = 6;
    simulate(async |world, client| {
        let channel = world.client_env(9).network.connect(&address(1), ConnectionClass::Client);
        let mut gateway = KvClient::new(channel.expect("a valid address"));
        // A hashtag is in one shard. A leader includes the smaller values in its page, and omits the others.
        for (prefix, bytes) in [("copy", 5000), ("{copy}", 5000), ("large", 132_000), ("{large}", 132_000)] {
            let write = |_, step: usize| {
                let value = bytes::Bytes::from(format!("{step:010}").repeat(bytes / 10));
                (0..COPIES).fold(Ops::new(), |ops, n| ops.put(format!("{prefix}{n}"), value.clone()))
            };
            client.txn(write(0, 0)).await.expect("the writes");
            let read = async {
                for _ in 0..8 {
                    let request =
                        v1::ScanRequest { prefix: prefix.into(), limit: COPIES as u64, ..Default::default() };
                    let mut pages = gateway.scan(request).await.expect("a stream").into_inner();
                    let page = pages.message().await.expect("a page").expect("keys");
                    let steps: Vec<_> = page.entries.iter().map(|entry| entry.value.slice(..10)).collect();
                    assert!(!page.more && steps == vec![steps[0].clone(); COPIES], "{steps:?}");
                }
            };
            Box::pin(beside(1, write, &client, read)).await;
        }
    });
}

#[test]
fn keys_expire_in_the_order_of_their_deadlines_although_a_clock_is_ahead() {
    /// This many keys share each deadline, and the deadlines are 5 ms apart.
    const TOGETHER: usize = 6;
    const DEADLINES: usize = 100;
    simulate(async |world, client| {
        for gid in 1..=3 {
            Box::pin(scripted::place_leader(&world, &client, gid, gid)).await;
        }
        world.host(2).clock.jump(40);
        let start_ms = world.host(1).clock.now_ms() + 500;
        let put = |ops: Ops, n: usize| {
            ops.put_until(format!("ttl{n:04}"), "v", start_ms + (n / TOGETHER * 5) as u64)
        };
        client.txn((0..TOGETHER * DEADLINES).fold(Ops::new(), put)).await.expect("the writes");
        sleep(Duration::from_millis(400)).await;
        let mut counts = Vec::new();
        while counts.last() != Some(&0) {
            let rows = scan_prefix(&client, "ttl").await;
            let first = format!("ttl{:04}", TOGETHER * DEADLINES - rows.len());
            assert!(rows.first().is_none_or(|(key, _)| *key == first), "{first}: {rows:?}");
            counts.extend([rows.len(), client.count("ttl").await.expect("a count") as usize]);
        }
        assert!(counts.iter().all(|count| count % TOGETHER == 0), "{counts:?}");
        assert!(
            counts.iter().filter(|count| (1..TOGETHER * DEADLINES).contains(*count)).count() >= 4,
            "{counts:?}"
        );
    });
}

#[test]
fn first_page_of_a_longer_scan_takes_one_round() {
    simulate(async |world, client| {
        let before = scripted::messages(&world, "Scan");
        let puts = (0..700).fold(Ops::new(), |ops, n| ops.put(format!("key-{n}"), "v"));
        client.txn(puts).await.expect("the writes");
        let mut scan = client.scan(ScanRange::All, ScanOptions { page: 800, ..ScanOptions::default() });
        assert_eq!(scan.next_page().await.expect("a page").map(|page| page.len()), Some(800));
        assert_eq!(scripted::messages(&world, "Scan") - before, 2 * 3);
    });
}
