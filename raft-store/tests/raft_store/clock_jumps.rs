//! A node distrusts a wall clock that has jumped forward against the monotonic clock, but not forever.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_env::{Clock, Environment};
use flotilla_raft_store::{Store, StoreOptions};
use flotilla_types::NodeId;
use tokio::time::{Instant, advance};

use crate::common::CLUSTER;

const DAY: u64 = 86_400_000;
const START: u64 = 1000 * DAY;

struct SettableClock {
    started: Instant,
    started_ms: AtomicU64,
    suspended_ms: AtomicU64,
}

impl SettableClock {
    fn new() -> Arc<Self> {
        Arc::new(Self { started: Instant::now(), started_ms: START.into(), suspended_ms: DAY.into() })
    }
}

impl Clock for SettableClock {
    fn now_ms(&self) -> u64 {
        self.started_ms.load(Ordering::Relaxed) + self.started.elapsed().as_secs() * 1000
    }

    fn suspended_ms(&self) -> u64 {
        self.suspended_ms.load(Ordering::Relaxed)
    }
}

#[tokio::test(start_paused = true)]
async fn forward_jump_is_trusted_only_after_it_has_lasted_a_minute() {
    let dir = tempfile::tempdir().expect("a directory");
    let clock = SettableClock::new();
    let env = Environment { clock: clock.clone(), ..Environment::real() };
    let store = Store::open(StoreOptions::new(dir.path(), CLUSTER, NodeId(1)), &env).expect("a new store");
    for (started_ms, wait_seconds, is_trusted, step) in [
        (START + 30_000, 1, true, "a small step"),
        (START + DAY, 1, false, "a clock jump begins"),
        (START + DAY, 59, false, "it continues"),
        (START, 1, true, "it ends"),
        (START - DAY, 1, true, "a jump backwards"),
        (START, 10, true, "its correction is no jump forward"),
        (START + DAY, 1, false, "a lasting jump begins"),
        (START + DAY, 60, true, "it is accepted"),
        (START, 1, true, "a late correction"),
    ] {
        clock.started_ms.store(started_ms, Ordering::Relaxed);
        advance(Duration::from_secs(wait_seconds)).await;
        assert_eq!(store.trusted_clock_ms(), is_trusted.then(|| clock.now_ms()), "{step}");
    }
}

#[tokio::test(start_paused = true)]
async fn sleep_of_the_host_is_no_jump_and_hides_none() {
    let dir = tempfile::tempdir().expect("a directory");
    let clock = SettableClock::new();
    let env = Environment { clock: clock.clone(), ..Environment::real() };
    let store = Store::open(StoreOptions::new(dir.path(), CLUSTER, NodeId(1)), &env).expect("a new store");
    for (ahead_ms, slept_ms, is_trusted) in [(DAY, DAY, true), (DAY, DAY, true), (2 * DAY, DAY, false)] {
        clock.started_ms.fetch_add(ahead_ms, Ordering::Relaxed);
        clock.suspended_ms.fetch_add(slept_ms, Ordering::Relaxed);
        assert_eq!(store.trusted_clock_ms().is_some(), is_trusted, "{ahead_ms} ms ahead");
    }
}
