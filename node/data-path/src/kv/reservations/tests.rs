//! Tests of who waits for whom, and for how long.

use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Spawner;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Code, Contender, Delete, Holder, Op, ReserveRequest};
use flotilla_resources::memory::{MemoryBudget, Share};
use flotilla_types::GroupId;
use flotilla_types::shares::Account;
use tokio::time::{Instant, sleep};

use super::Reservations;
use super::table::LEASE_MAX;
use super::waiter::Waiter;

const USER: Account = 1;
const OTHER_USER: Account = 2;

/// Its methods return the milliseconds since the start of the test.
struct Fixture {
    reservations: Reservations,
    memory: MemoryBudget,
    started: Instant,
}

fn holder(time_ms: u64) -> Holder {
    Holder { time_ms, nonce: 0 }
}

fn contender(holder: Option<Holder>, account: Account) -> Contender {
    Contender { holder, account, age_ms: 0, timeout_ms: 2000 }
}

fn request(holder: Holder, account: Account, key: &'static str, lease_ms: u32) -> ReserveRequest {
    let contender = contender(Some(holder), account);
    ReserveRequest { gid: 1, contender, keys: vec![key.into()], lease_ms, ..ReserveRequest::default() }
}

impl Fixture {
    fn new() -> Self {
        let memory = MemoryBudget::default();
        Self { reservations: Reservations::new(Spawner::default()), memory, started: Instant::now() }
    }

    async fn acquire(&self, holder: Holder, account: Account, key: &'static str, lease_ms: u32) -> u128 {
        self.send(holder, request(holder, account, key, lease_ms)).await
    }

    async fn acquire_writable(&self, holder: Holder, account: Account, key: &'static str) -> u128 {
        self.send(holder, ReserveRequest { may_write: true, ..request(holder, account, key, 0) }).await
    }

    async fn send(&self, holder: Holder, request: ReserveRequest) -> u128 {
        self.reservations.acquire(&self.memory, holder, &request).await.expect("a grant");
        self.started.elapsed().as_millis()
    }

    async fn write(&self, contender: Contender, key: &'static str) -> Result<u128, Code> {
        let op = Op { kind: Some(Kind::Delete(Delete { key: key.into() })) };
        let waited = self.reservations.wait_to_write(&Waiter::new(&contender), GroupId(1), &op).await;
        waited.map(|()| self.started.elapsed().as_millis()).map_err(|refusal| refusal.code())
    }
}

#[tokio::test(start_paused = true)]
async fn holders_go_in_order_of_age_and_a_write_waits_for_one_lease_only() {
    let fixture = Fixture::new();
    fixture.acquire(holder(1), USER, "k", 0).await;
    sleep(Duration::from_millis(10)).await;
    let times = tokio::join!(
        fixture.acquire_writable(holder(3), USER, "k"),
        fixture.acquire_writable(holder(2), USER, "k"),
        fixture.write(contender(None, USER), "k"),
        fixture.write(contender(None, USER), "other"),
    );
    assert_eq!(times, (500, 250, Ok(250), Ok(10)));
    fixture.reservations.release(holder(3));
    assert!(fixture.reservations.table.lock().grants.is_empty());
    assert_eq!(fixture.memory.pool(Share::ThawWaits).used(), 0);
}

#[tokio::test(start_paused = true)]
async fn readers_share_a_key_but_wait_for_a_writer() {
    let fixture = Fixture::new();
    fixture.acquire(holder(1), USER, "k", 0).await;
    assert_eq!(fixture.acquire(holder(2), USER, "k", 0).await, 0);
    assert_eq!(fixture.acquire_writable(holder(3), OTHER_USER, "k").await, 250);
    assert_eq!(fixture.acquire(holder(4), USER, "k", 0).await, 500);
}

#[tokio::test(start_paused = true)]
async fn older_holder_takes_a_key_from_a_younger_one() {
    let fixture = Fixture::new();
    fixture.acquire(holder(2), USER, "k", 0).await;
    assert_eq!(fixture.acquire_writable(holder(1), USER, "k").await, 0);
    sleep(Duration::from_millis(10)).await;
    let may_prepare =
        |contender: Contender| fixture.reservations.check(&contender, [&Bytes::from("k")]).is_ok();
    assert!(may_prepare(contender(Some(holder(1)), USER)));
    assert!(!may_prepare(contender(Some(holder(2)), USER)));
    assert!(!may_prepare(contender(None, USER)));
    assert!(may_prepare(Contender { age_ms: 11, ..contender(None, USER) }), "it began before the grants");
}

#[tokio::test(start_paused = true)]
async fn other_users_wait_in_full_only_for_keys_that_the_holder_may_write() {
    let fixture = Fixture::new();
    fixture.acquire(holder(1), USER, "readable", 1000).await;
    fixture.acquire_writable(holder(1), USER, "writable").await;
    sleep(Duration::from_millis(10)).await;
    let times = tokio::join!(
        fixture.write(contender(None, OTHER_USER), "readable"),
        fixture.write(contender(None, OTHER_USER), "writable"),
    );
    assert_eq!(times, (Ok(500), Ok(1000)));
}

#[tokio::test(start_paused = true)]
async fn pause_fixes_the_time_of_its_holder_and_stops_only_the_users_of_its_keys() {
    let fixture = Fixture::new();
    let reservations = &fixture.reservations;
    let gid = GroupId(1);
    let is_stopped = |contender: Contender, key: &'static str| {
        reservations.check_holds(gid, &contender, [&Bytes::from(key)]).is_err()
    };
    fixture.acquire(holder(1), USER, "k", u32::MAX).await;
    fixture.acquire(holder(2), USER, "other", u32::MAX).await;
    for clock_ms in [1, 2] {
        assert_eq!(reservations.table.lock().pause(gid, holder(1), clock_ms).is_some(), clock_ms == 1);
    }
    sleep(Duration::from_millis(400)).await;
    for account in [USER, OTHER_USER] {
        let request = contender(None, account);
        assert!(is_stopped(request, "k") && !is_stopped(request, "other"));
        assert_eq!(is_stopped(Contender { age_ms: 300, timeout_ms: 600, ..request }, "k"), account == USER);
    }
    assert!(!is_stopped(contender(Some(holder(1)), USER), "k"));
    let times = || [Some(holder(1)), Some(holder(2)), None].map(|it| reservations.timestamp(gid, it, 99));
    assert_eq!(times(), [1, 99, 99]);
    assert_eq!(reservations.timestamp(gid, Some(holder(1)), 0), 0, "an untrusted clock");
    reservations.release(holder(1));
    assert_eq!(times(), [99; 3]);
    assert!(!is_stopped(contender(None, USER), "k"));
}

#[tokio::test(start_paused = true)]
async fn prefix_delays_only_the_writes_of_its_keys() {
    let fixture = Fixture::new();
    let prefix = ReserveRequest { prefixes: vec!["a:".into()], ..request(holder(1), USER, "a:", 1000) };
    fixture.send(holder(1), prefix).await;
    fixture.acquire(holder(2), USER, "b:", 0).await;
    sleep(Duration::from_millis(10)).await;
    let times = tokio::join!(
        fixture.write(contender(None, USER), "a:"),
        fixture.write(contender(None, USER), "a:1"),
        fixture.write(contender(None, OTHER_USER), "a:1"),
        fixture.write(contender(None, USER), "a"),
        fixture.write(contender(None, USER), "b:1"),
    );
    assert_eq!(times, (Ok(1000), Ok(1000), Ok(500), Ok(10), Ok(10)));
    assert!(fixture.reservations.table.lock().prefix_lengths.is_empty());
}

#[tokio::test(start_paused = true)]
async fn long_lease_delays_other_users_only_briefly() {
    let fixture = Fixture::new();
    fixture.acquire(holder(1), USER, "k", u32::MAX).await;
    sleep(Duration::from_millis(10)).await;
    let times = tokio::join!(
        fixture.acquire_writable(holder(2), OTHER_USER, "k"),
        fixture.write(contender(None, OTHER_USER), "k"),
        fixture.write(Contender { timeout_ms: 100, ..contender(None, OTHER_USER) }, "k"),
        fixture.write(contender(None, USER), "k"),
        fixture.write(Contender { timeout_ms: 60_000, ..contender(None, USER) }, "k"),
    );
    assert_eq!(times, (500, Ok(500), Ok(60), Err(Code::KeyReserved), Ok(LEASE_MAX.as_millis())));
}
