//! A dump taken under concurrent writes is a consistent cut across all groups.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_client::{Client, ErrorKind, Expected, Ops, Txn};
use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::migration_fixture::{FIVE_GROUPS, MigrationFixture, THREE_GROUPS, TestStore, row};
use flotilla_proto::kv_v1::Code;
use serde_json::Value;

const WRITERS: usize = 8;
const ACCOUNTS: usize = 6;
const INITIAL_BALANCE: u64 = 100;
/// Forces multipart uploads, and slows the dump so that the writers run into the freeze. A freeze that lasts
/// through the upload refuses writes instead of delaying them, which tells each writer where the cut is.
const SMALL_DUMP_ARGS: &[&str] =
    &["--multipart-bytes=1000", "--dump-bytes-per-second=1000000", "--freeze-until=done"];
const LARGE_DUMP_ARGS: &[&str] = &["--multipart-bytes=1000", "--freeze-until=done"];

/// The history of one writer, which writes increasing numbers to its own key, one at a time.
#[derive(Debug, Default)]
struct WriterLog {
    /// The last number that was acknowledged before the first refusal.
    last_before_freeze: u64,
    /// The first number that was refused because of the freeze, if any.
    first_refused: Option<u64>,
    /// The last number that was acknowledged at all.
    last_acked: u64,
}

async fn count_up(client: Client, key: String, stop: &AtomicBool) -> WriterLog {
    let mut log = WriterLog::default();
    let mut next = 1;
    while !stop.load(Ordering::Relaxed) {
        match client.put(key.clone(), next.to_string()).await {
            Ok(_) => {
                log.last_acked = next;
                if log.first_refused.is_none() {
                    log.last_before_freeze = next;
                }
                next += 1;
            }
            Err(error) if error.kind() == ErrorKind::Refused(Code::ReadOnly) => {
                log.first_refused.get_or_insert(next);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Err(error) => panic!("{key}: {error}"),
        }
    }
    log
}

fn account(number: usize) -> String {
    format!("{{bank}}.{number}")
}

/// Transfers money between accounts with a transaction, which fails if a balance has changed since it was
/// read. Returns the number of transfers.
async fn transfer(client: Client, seed: usize, stop: &AtomicBool) -> u64 {
    let mut done = 0;
    let mut iteration = seed;
    while !stop.load(Ordering::Relaxed) {
        iteration += 1;
        let from = account(iteration % ACCOUNTS);
        let to = account((iteration / ACCOUNTS + iteration + 1) % ACCOUNTS);
        if from == to {
            continue;
        }
        let mut found = Vec::new();
        for key in [&from, &to] {
            found.push(client.get(key.clone()).await.expect("reads succeed").expect("the account exists"));
        }
        let parse_balance =
            |value: &[u8]| std::str::from_utf8(value).expect("text").parse::<u64>().expect("a number");
        let from_balance = parse_balance(&found[0].value);
        let to_balance = parse_balance(&found[1].value);
        if from_balance == 0 {
            continue;
        }
        let debit = Ops::new().put(from.clone(), (from_balance - 1).to_string());
        let txn = Txn::new()
            .when(from, Expected::Version(found[0].version))
            .when(to.clone(), Expected::Version(found[1].version))
            .then(debit.put(to, (to_balance + 1).to_string()));
        match client.txn(txn).await {
            Ok(result) => done += u64::from(result.succeeded),
            Err(error) if error.kind() == ErrorKind::Refused(Code::ReadOnly) => {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Err(error) => panic!("{error}"),
        }
    }
    done
}

#[tokio::test(flavor = "multi_thread")]
async fn dump_under_load_is_a_consistent_cut() {
    let store = TestStore::seaweed();
    dump_and_restore_under_load(store, 1000, SMALL_DUMP_ARGS).await;
}

/// Unlike the in-memory server, SeaweedFS checks the migration store's signatures.
#[tokio::test(flavor = "multi_thread")]
async fn dump_via_migration_store_is_a_consistent_cut() {
    let store = TestStore::seaweed();
    dump_and_restore_under_load(store.behind_migration_store(), 1000, SMALL_DUMP_ARGS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes, 15 GB of disk and 8 GB of memory: make test-large"]
async fn two_gigabytes_round_trip_via_bucket() {
    let _permit = limiter::acquire(Weight::Heavy).await;
    let store = TestStore::seaweed();
    dump_and_restore_under_load(store, 2_000_000, LARGE_DUMP_ARGS).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes, 15 GB of disk and 8 GB of memory: make test-large"]
async fn two_gigabytes_round_trip_via_migration_store() {
    let _permit = limiter::acquire(Weight::Heavy).await;
    let store = TestStore::seaweed();
    dump_and_restore_under_load(store.behind_migration_store(), 2_000_000, LARGE_DUMP_ARGS).await;
}

/// Dumps a cluster of three groups with `rows` rows under load, then restores it into a cluster with five
/// groups and a different number of shards.
async fn dump_and_restore_under_load(store: TestStore, rows: u64, options: &[&str]) {
    let fixture = MigrationFixture::empty(store, 8, THREE_GROUPS).await;
    fixture.fill(rows).await;
    let client = fixture.cluster.client().await;
    for number in 0..ACCOUNTS {
        client.put(account(number), INITIAL_BALANCE.to_string()).await.expect("opens an account");
    }
    let stop = AtomicBool::new(false);
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        writers.push(count_up(fixture.cluster.client().await, format!("writer{writer}"), &stop));
    }
    let transfer_tasks = (0..2).map(|seed| transfer(client.clone(), seed, &stop));
    let migrating = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        fixture.start("cut", options).await;
        let status = fixture.wait_finished().await;
        tokio::time::sleep(Duration::from_millis(500)).await;
        stop.store(true, Ordering::Relaxed);
        status
    };
    let (status, logs, transfers) = tokio::join!(
        migrating,
        futures::future::join_all(writers),
        futures::future::join_all(transfer_tasks)
    );
    assert_eq!(status["state"], "done", "{status}");
    println!("{} bytes in {} files; freeze: {}", status["bytes_dumped"], status["files"], status["freeze"]);
    assert!(transfers.iter().all(|done| *done > 0), "a task made no transfer: {transfers:?}");
    fixture.verify("cut").await;
    let sums = fixture.store.manifest("cut").await["sums"].clone();

    let MigrationFixture { store, cluster } = fixture;
    drop((cluster, client));
    let fixture = MigrationFixture::empty(store, 11, FIVE_GROUPS).await;
    fixture.restore("cut").await.expect(0, &["the cluster is serving"]);
    let found = fixture.export().await;
    verify_cut(&logs, &found);
    let mismatch = (0..rows).map(row).find(|(key, value)| found.get(key) != Some(value));
    assert_eq!((mismatch, found.len()), (None, rows as usize + WRITERS + ACCOUNTS));
    let total_balance: u64 =
        (0..ACCOUNTS).map(|number| found[&account(number)].parse::<u64>().expect("a number")).sum();
    assert_eq!(total_balance, INITIAL_BALANCE * ACCOUNTS as u64, "the total balance changed");
    assert_digests_equal(&fixture, &sums).await;
}

/// Asserts that the restored data contains every write acknowledged before the freeze and none after it.
fn verify_cut(logs: &[WriterLog], found: &BTreeMap<String, String>) {
    assert!(
        logs.iter().filter(|log| log.first_refused.is_some()).count() > WRITERS / 2,
        "too few writers saw the freeze: {logs:?}"
    );
    for (writer, log) in logs.iter().enumerate() {
        let restored: u64 = found[&format!("writer{writer}")].parse().expect("a number");
        assert!(
            log.last_acked > log.last_before_freeze || log.first_refused.is_none(),
            "no write succeeded after the thaw: {log:?}"
        );
        match log.first_refused {
            Some(refused) => {
                assert_eq!(log.last_before_freeze + 1, refused);
                assert_eq!(restored, log.last_before_freeze, "writer {writer}: {log:?}");
            }
            // This writer never saw a refusal, because one write was in flight for the whole freeze.
            None => assert!((1..=log.last_acked).contains(&restored), "writer {writer}: {log:?}"),
        }
    }
}

/// Dumps the restored cluster and asserts that its digest of keys, versions, expiry times and values equals
/// that of the original dump.
async fn assert_digests_equal(fixture: &MigrationFixture, sums: &Value) {
    fixture.start("again", &[]).await;
    assert_eq!(fixture.wait_finished().await["state"], "done");
    let new_sums = fixture.store.manifest("again").await["sums"].clone();
    assert_eq!(new_sums["data"], sums["data"], "the restored rows differ");
}
