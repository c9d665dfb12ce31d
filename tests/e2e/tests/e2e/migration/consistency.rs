//! A dump taken under concurrent writes is a consistent snapshot (scenario 4).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_client::{Batch, BatchResult, Client, Expected, Kind};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_proto::kv_v1::Code;
use serde_json::Value;

use super::fixture::{FIVE, Fixture, Store, THREE, row};

const WRITERS: usize = 8;
const ACCOUNTS: usize = 6;
const MONEY: u64 = 100;
/// Files go in parts, and even a small dump takes long enough for writers to meet the freeze.
const SMALL: &[&str] = &["--multipart-bytes=1000", "--dump-bytes-per-second=1000000"];
const LARGE: &[&str] = &["--multipart-bytes=1000"];

/// What one writer knows: it counts up under a key of its own, one write at a time.
#[derive(Debug, Default)]
struct Heard {
    /// The last number that was acknowledged before the first refusal.
    before: u64,
    /// The number that was refused first; none: it never was.
    refused: Option<u64>,
    /// The last number that was acknowledged at all.
    last: u64,
}

async fn count_up(client: Client, key: String, over: &AtomicBool) -> Heard {
    let mut heard = Heard::default();
    let mut next = 1;
    while !over.load(Ordering::Relaxed) {
        match client.put(key.clone(), next.to_string()).await {
            Ok(_) => {
                heard.last = next;
                if heard.refused.is_none() {
                    heard.before = next;
                }
                next += 1;
            }
            Err(error) if error.kind() == Kind::Refused(Code::ReadOnly) => {
                heard.refused.get_or_insert(next);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Err(error) => panic!("{key}: {error}"),
        }
    }
    heard
}

fn account(number: usize) -> String {
    format!("{{bank}}.{number}")
}

/// Moves money about, from reads that may be old to writes that notice.
async fn transfer(client: Client, seed: usize, over: &AtomicBool) -> u64 {
    let (mut done, mut turn) = (0, seed);
    while !over.load(Ordering::Relaxed) {
        turn += 1;
        let (from, to) = (account(turn % ACCOUNTS), account((turn / ACCOUNTS + turn + 1) % ACCOUNTS));
        if from == to {
            continue;
        }
        let mut found = Vec::new();
        for key in [&from, &to] {
            found.push(client.get(key.clone()).await.expect("reads go on").expect("an account stays"));
        }
        let money =
            |value: &[u8]| std::str::from_utf8(value).expect("text").parse::<u64>().expect("a number");
        let (has, other) = (money(&found[0].value), money(&found[1].value));
        if has == 0 {
            continue;
        }
        let swap = |batch: Batch, key: &String, version, now: u64| {
            batch.compare_and_set(key.clone(), Expected::Version(version), Some(now.to_string().into()))
        };
        let batch = swap(Batch::new(), &from, found[0].version, has - 1);
        let batch = swap(batch, &to, found[1].version, other + 1);
        match client.batch(batch).await {
            Ok(BatchResult::Done { .. }) => done += 1,
            Ok(BatchResult::Failed { .. }) => {}
            Err(error) if error.kind() == Kind::Refused(Code::ReadOnly) => {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
    done
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_is_one_moment_of_a_cluster_in_use() {
    let Some(store) = Store::start() else { return };
    there_and_back(store, 1000, SMALL).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dump_is_one_moment_through_a_migration_store() {
    let Some(store) = Store::start() else { return };
    there_and_back(store.behind_migration_store(), 1000, SMALL).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes, 15 GB of disk and 8 GB of memory: make test-large"]
async fn two_gigabytes_go_to_a_bucket_and_back() {
    let _permit = limiter::acquire(Weight::Heavy).await;
    let Some(store) = Store::start() else { return };
    there_and_back(store, 2_000_000, LARGE).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes, 15 GB of disk and 8 GB of memory: make test-large"]
async fn two_gigabytes_go_through_a_migration_store_and_back() {
    let _permit = limiter::acquire(Weight::Heavy).await;
    let Some(store) = Store::start() else { return };
    there_and_back(store.behind_migration_store(), 2_000_000, LARGE).await;
}

/// Three groups with so many rows are dumped while they are written, and come back as five, with other shards.
async fn there_and_back(store: Store, rows: u64, options: &[&str]) {
    let fixture = Fixture::empty(store, 8, THREE).await;
    fixture.fill(rows).await;
    let client = fixture.cluster.client().await;
    for number in 0..ACCOUNTS {
        client.put(account(number), MONEY.to_string()).await.expect("opens an account");
    }
    let over = AtomicBool::new(false);
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        writers.push(count_up(fixture.cluster.client().await, format!("writer{writer}"), &over));
    }
    let bankers = (0..2).map(|seed| transfer(client.clone(), seed, &over));
    let migrating = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        fixture.start("cut", options).await;
        let status = fixture.over().await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        over.store(true, Ordering::Relaxed);
        status
    };
    let (status, heard, transfers) =
        tokio::join!(migrating, futures::future::join_all(writers), futures::future::join_all(bankers));
    assert_eq!(status["state"], "done", "{status}");
    println!("{} bytes in {} files; freeze: {}", status["bytes_dumped"], status["files"], status["freeze"]);
    assert!(transfers.iter().all(|done| *done > 0), "no money moved: {transfers:?}");
    fixture.verify("cut").await;
    let sums = fixture.store.manifest("cut")["sums"].clone();

    let Fixture { store, cluster } = fixture;
    drop((cluster, client));
    let fixture = Fixture::empty(store, 11, FIVE).await;
    fixture.restore("cut").await.expect(0, &["the cluster serves"]);
    let found = fixture.export().await;
    judge(&heard, &found);
    let wrong = (0..rows).map(row).find(|(key, value)| found.get(key) != Some(value));
    assert_eq!((wrong, found.len()), (None, rows as usize + WRITERS + ACCOUNTS));
    let bank: u64 =
        (0..ACCOUNTS).map(|number| found[&account(number)].parse::<u64>().expect("a number")).sum();
    assert_eq!(bank, MONEY * ACCOUNTS as u64, "money came or went");
    digests_equal(&fixture, &sums).await;
}

/// All that was acknowledged before the freeze is in it, and nothing that was acknowledged after.
fn judge(heard: &[Heard], found: &BTreeMap<String, String>) {
    assert!(
        heard.iter().filter(|heard| heard.refused.is_some()).count() > WRITERS / 2,
        "hardly frozen: {heard:?}"
    );
    for (writer, heard) in heard.iter().enumerate() {
        let held: u64 = found[&format!("writer{writer}")].parse().expect("a number");
        assert!(heard.last > heard.before || heard.refused.is_none(), "nothing was written after: {heard:?}");
        match heard.refused {
            Some(refused) => {
                assert_eq!(heard.before + 1, refused);
                assert_eq!(held, heard.before, "writer {writer}: {heard:?}");
            }
            // It was busy with one write for the whole freeze.
            None => assert!((1..=heard.last).contains(&held), "writer {writer}: {heard:?}"),
        }
    }
}

/// Dumped again, the restored cluster has the same rows: keys, versions, expiries and values.
async fn digests_equal(fixture: &Fixture, sums: &Value) {
    fixture.start("again", &[]).await;
    assert_eq!(fixture.over().await["state"], "done");
    let again = fixture.store.manifest("again")["sums"].clone();
    assert_eq!(again["data"], sums["data"], "the rows are others");
}
