//! Follows `wiki/Move-a-cluster.md` from 64 to 256 shards and to another CA, while bank transfers and the
//! [other applications](super::applications) run. None of them is restarted or given a new address. The
//! controllers' leaders, which also host every group, are killed in each step.

#![allow(clippy::unwrap_used, reason = "a helper that fails should fail its test")]

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_client::access::{Grant, Permission};
use flotilla_client::{Client, ClientOptions, Environment, Ops, Tls};
use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::{Cluster, eventually, secure};
use flotilla_e2e::datasets::Rows;
use flotilla_e2e::migration_fixture::{THREE_GROUPS, TIMEOUT, TestStore, row};
use flotilla_e2e::raw_requests::{append, get, now_ms, write_id};
use flotilla_e2e::rows::{assert_get_all, assert_scan, put_all};
use flotilla_proto::kv_v1::Code;
use futures::future::join_all;
use tokio::time::sleep;

use super::applications::Applications;
use super::how_to::HowTo;

const PAGE: &str = include_str!("../../../../../../wiki/Move-a-cluster.md");
const GIDS: &[u64] = &[1, 2, 3];
const ACCOUNTS: u64 = 50;
const WRITERS: usize = 4;
/// The pause before each transfer, which leaves CPU time for the migration.
const PAUSE: Duration = Duration::from_millis(50);
const DAY: Duration = Duration::from_secs(86_400);

#[tokio::test(flavor = "multi_thread")]
async fn no_transfer_is_lost_or_doubled_while_a_cluster_moves() {
    Box::pin(migrate(3, TIMEOUT)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes, and disk space for seven copies of the data: make test-large"]
async fn two_gigabytes_move_without_a_lost_or_doubled_transfer() {
    Box::pin(migrate(2000, 20 * TIMEOUT)).await;
}

/// Writers that share one Rust client, and must not see any error.
struct Bank {
    client: Client,
    /// The values that the acknowledged transfers add up to.
    expected: RefCell<BTreeMap<String, i64>>,
    /// The number of acknowledged transfers of each writer.
    transfers: [Cell<u64>; WRITERS],
    stop: Cell<bool>,
}

/// Returns the increments of a transfer. Its own key shows whether it was lost or doubled.
fn increments(writer: usize, number: u64) -> [(String, i64); 3] {
    let account = |index: u64| format!("bank/account/{}", index % ACCOUNTS);
    let from = writer as u64 * 13 + number * 7;
    let amount = 1 + (number % 100) as i64;
    let to = from + 1 + number % (ACCOUNTS - 1);
    [(account(from), -amount), (account(to), amount), (format!("bank/transfer/{writer}/{number}"), 1)]
}

impl Bank {
    async fn transfer(&self, writer: usize, number: u64) {
        let increments = increments(writer, number).into_iter();
        let ops = increments.fold(Ops::new(), |ops, (key, delta)| ops.increment(key, delta));
        // Odd writers rely on the client's own session.
        let client = match writer % 2 {
            0 => self.client.with_idempotency_key(format!("{writer}/{number}")),
            _ => self.client.clone(),
        };
        client.txn(ops).await.unwrap();
    }

    async fn write(&self, writer: usize) {
        while !self.stop.get() {
            sleep(PAUSE).await;
            let number = self.transfers[writer].get();
            self.transfer(writer, number).await;
            for (key, delta) in increments(writer, number) {
                *self.expected.borrow_mut().entry(key).or_default() += delta;
            }
            self.transfers[writer].set(number + 1);
        }
    }

    async fn wait_for_transfers(&self) {
        let before = self.transfers.clone();
        eventually("every writer makes transfers", TIMEOUT, async || {
            let advanced = self.transfers.iter().zip(&before).all(|(now, then)| now.get() >= then.get() + 3);
            advanced.then_some(()).ok_or(format!("{before:?} became {:?}", self.transfers))
        })
        .await;
    }
}

fn megabyte(index: u64) -> Rows {
    let value = |first: u64| (first..first + 10).map(|number| row(number).1).collect::<String>();
    let numbers = (index * 1000..(index + 1) * 1000).step_by(10);
    numbers.map(|first| (row(first).0.into(), value(first).into())).collect()
}

async fn crash(cluster: &Cluster, node: u64) {
    cluster.kill9(&[node]);
    cluster.wait_leader_other_than(0, node).await;
    cluster.restart(&[node]);
}

async fn crash_controller_leader(cluster: &Cluster) {
    crash(cluster, cluster.wait_leader(0).await).await;
}

async fn migrate(megabytes: u64, timeout: Duration) {
    let store = TestStore::seaweed();
    let mut page = HowTo::new(PAGE, &store, timeout);
    let builder = page.cluster().secure().http().redis();
    let old = builder.clone().shards(64).weight(Weight::Heavy).start().await;
    let client = old.client().await;
    old.join(&client, THREE_GROUPS).await;
    for index in 0..megabytes {
        put_all(&client, &megabyte(index)).await;
    }
    let new = builder.shards(256).start_uninitialised().await;
    page.set("NEW", new.endpoints().join(","));
    page.set("CERTS", new.certs_dir().display().to_string());
    let ca_cert = page.dir().join("ca.crt");
    std::fs::copy(old.certs_dir().join("ca.crt"), &ca_cert).unwrap();
    let grants = [Permission::Read, Permission::Write].map(|permission| Grant::new(permission, ""));
    let token = secure::add_user(&client, "application", grants.into()).await;
    let options = ClientOptions::new(old.endpoints()).timeout(TIMEOUT).token(token.parse().unwrap());
    let options = options.tls(Tls::client(&ca_cert, None).unwrap());
    let bank = Bank {
        client: Client::connect_with(options, &Environment::real()).await.unwrap(),
        expected: RefCell::default(),
        transfers: Default::default(),
        stop: Cell::new(false),
    };
    let writers = join_all((0..WRITERS).map(|writer| bank.write(writer)));
    tokio::join!(Box::pin(follow_page(&page, &old, &new, &bank, &token)), writers);

    let client = new.client().await;
    let expected = bank.expected.take().into_iter().map(|(key, sum)| (key.into(), sum.to_string().into()));
    assert_scan(&client, "bank/", &expected.collect()).await;
    for index in 0..megabytes {
        assert_get_all(&client, &megabyte(index)).await;
    }
    assert_eq!(old.command(GIDS, &get("key0")).await.code(), Code::Fenced);
    for path in ["/", "/metrics", "/readyz"] {
        eventually(path, TIMEOUT, async || {
            let (status, text) = old.http(1, &format!("GET {path}"), "").await;
            (status == 200).then_some(()).ok_or(text)
        })
        .await;
    }
    println!("transfers by writer: {:?}", bank.transfers);
    old.finish_within(timeout).await;
    drop(old);
    new.check_digests_within(timeout).await;
    page.run(&new, "schedule").await.expect(0, &[]);
    page.finish();
    new.check_process_health();
}

/// Moves the cluster, and checks that users, expiry times and sessions arrive.
async fn follow_page(page: &HowTo, old: &Cluster, new: &Cluster, bank: &Bank, token: &str) {
    let add_user = async |name: &str| {
        let added = old.flotilla(&["user", "add", name, "--role", "editor"]).await.expect(0, &[]);
        added.stdout.trim_end().to_owned()
    };
    old.flotilla(&["role", "add", "editor", "--write", "notes/"]).await.expect(0, &[]);
    let kept = add_user("kept").await;
    let deleted = add_user("deleted").await;
    bank.client.put_with_ttl("ttl/base", "x", DAY).await.unwrap();
    bank.wait_for_transfers().await;

    Box::pin(start_standby(page, old, new, bank)).await;
    page.run(old, "ca.crt").await.expect(0, &[]);
    let leader = old.wait_leader(0).await;
    let applications = Box::pin(Applications::start(page.dir(), token, old, new, leader)).await;

    let added = add_user("added").await;
    old.flotilla(&["user", "delete", "deleted"]).await.expect(0, &[]);
    bank.client.put_with_ttl("ttl/increment", "x", DAY).await.unwrap();
    bank.client.put_with_ttl("ttl/short", "x", Duration::from_secs(8)).await.unwrap();
    let expiry_times = read_expiry_times(&bank.client).await;
    let request = append(write_id(7, 1), "once", "x");
    assert_eq!(old.command(GIDS, &request).await.code(), Code::Ok);

    let acknowledged = bank.transfers[0].get() - 1;
    let wait_for_status = async |expected: u16| {
        eventually("the load balancer's check changes", TIMEOUT, async || {
            let (status, text) = old.http(leader, "GET /readyz?check=serving", "").await;
            (status == expected).then_some(()).ok_or(text)
        })
        .await;
    };
    wait_for_status(200).await;
    let crashes = async {
        wait_for_status(503).await;
        tokio::join!(crash(old, leader), crash_controller_leader(new));
    };
    tokio::join!(page.run_until(old, "cutover", "the standby is serving"), Box::pin(crashes));
    bank.wait_for_transfers().await;
    // Act as if an acknowledgement of the old cluster had been lost.
    bank.transfer(0, acknowledged).await;
    let client = &new.client().await;
    applications.finish(client).await;
    bank.stop.set(true);

    let arrived = client.get("once").await.unwrap();
    assert_eq!(new.command(GIDS, &request).await.code(), Code::Ok);
    assert!(arrived.is_some() && client.get("once").await.unwrap() == arrived, "the retry was applied");
    assert_eq!(read_expiry_times(client).await, expiry_times);
    eventually("the short TTL ends", TIMEOUT, async || {
        client.get("ttl/short").await.unwrap().map_or(Ok(()), |found| Err(format!("{found:?}")))
    })
    .await;
    for (token, key, is_allowed) in [
        (&kept, "notes/1", true),
        (&added, "notes/1", true),
        (&kept, "key0", false),
        (&deleted, "notes/1", false),
    ] {
        let output = new.flotilla_as(&["--token", token], &["put", key, "x"]).await;
        assert_eq!(output.exit_code == 0, is_allowed, "{output:?}");
    }
}

async fn read_expiry_times(client: &Client) -> Vec<u64> {
    let reads = ["ttl/base", "ttl/increment"].map(|key| client.read(key));
    join_all(reads).await.into_iter().map(|read| read.unwrap().expires_at_ms.unwrap()).collect()
}

/// Runs the page until the standby follows, with crashes during the dump, the load and the following.
async fn start_standby(page: &HowTo, old: &Cluster, new: &Cluster, bank: &Bank) {
    page.run(old, "schedule").await.expect(0, &[]);
    page.wait_for(old, "the dump starts", |it| !it["running"].is_null() || !it["last_good"].is_null()).await;
    crash_controller_leader(old).await;
    page.run_until(old, "status", "the last restorable point is").await;
    old.flotilla(&["migration", "status"]).await.expect(0, &["encrypted with key"]);

    page.run(new, "init").await.expect(0, &[]);
    assert_eq!(new.config(&new.client().await).await.owners().count(), 256);
    let crash = async {
        page.wait_for(new, "the base is loading", |it| it["standby"]["base_bytes"].as_u64() > Some(0)).await;
        crash_controller_leader(new).await;
    };
    tokio::join!(page.run_until(new, "--follow", "has caught up"), Box::pin(crash));

    tokio::join!(crash_controller_leader(old), crash_controller_leader(new));
    let crashed_ms = now_ms();
    bank.wait_for_transfers().await;
    page.wait_for(new, "it follows again", |it| it["standby"]["point_at"].as_u64() > Some(crashed_ms)).await;
}
