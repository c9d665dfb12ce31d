//! Clients that contend for one lock. The checks hold under any outage:
//!
//! - A token exceeds those that were known before the client asked for the lock, and has only one holder.
//! - A release does not succeed if a later holder had the lock before it was called.
//! - With correct clocks, no one takes the lock from a holder before its first TTL has passed.
//! - With exact clocks, holders never overlap, and a lock that is renewed in time does not end.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_checker::invariants::dump_consistency::LOCK_KEY;
use flotilla_client::{Client, Lock, LockLost, LockOptions};
use flotilla_env::Rng;
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::context::WorkloadContext;

const TTL: Duration = Duration::from_secs(2);
/// How long a client keeps the lock, even after losing it. Some terms outlast the TTL.
const TERM: Range<Duration> = Duration::ZERO..Duration::from_secs(5);
/// The delay before a client asks again, which lets a waiter take the lock.
const PAUSE: Duration = Duration::from_millis(500);

/// How far a [`LockWorkload`] can rely on time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Clocks {
    /// The nodes' clocks may jump, so the lock may expire early.
    Faulty,
    /// The clocks are correct, but a client may be slow to notice that it has lost the lock.
    Correct,
    /// Clients and nodes share the simulated clock, and no timer is late.
    Exact,
}

/// What the clients of the lock have seen.
#[derive(Debug)]
pub struct LockWorkload {
    seed: u64,
    clocks: Clocks,
    tokens: Mutex<BTreeSet<u64>>,
    /// The token of the client that relies on the lock now. It is tracked only with exact clocks.
    holder: Mutex<Option<u64>>,
    terms: AtomicU64,
}

impl LockWorkload {
    /// Returns a workload that has sent nothing yet.
    pub fn new(seed: u64, clocks: Clocks) -> Self {
        Self { seed, clocks, tokens: Mutex::default(), holder: Mutex::default(), terms: AtomicU64::new(0) }
    }

    /// Returns how often the lock was held until its release.
    pub fn terms(&self) -> u64 {
        self.terms.load(Ordering::Relaxed)
    }

    /// Lets the `clients` with these numbers take the lock in turns, until `stop` is cancelled and one of
    /// them has held it until its release. Returns the number of such terms.
    ///
    /// # Errors
    /// Describes the first violation.
    pub async fn run(
        self,
        context: WorkloadContext,
        clients: Range<u64>,
        stop: CancellationToken,
    ) -> Result<u64, String> {
        let mut contenders = Vec::new();
        for number in clients {
            contenders.push(Box::pin(self.connect_and_contend(&context, number, &stop)));
        }
        try_join_all(contenders).await?;
        Ok(self.terms())
    }

    async fn connect_and_contend(
        &self,
        context: &WorkloadContext,
        number: u64,
        stop: &CancellationToken,
    ) -> Result<(), String> {
        let never = CancellationToken::new();
        let Some(client) = context.connect_until(number, &never).await else { return Ok(()) };
        self.contend(&client, number, stop).await
    }

    /// Like [`Self::run`], for one contender that has a client already. `number` selects its random choices.
    ///
    /// # Errors
    /// Describes the first violation.
    pub async fn contend(
        &self,
        client: &Client,
        number: u64,
        stop: &CancellationToken,
    ) -> Result<(), String> {
        let rng = Rng::new(self.seed).fork("lock", number);
        while !stop.is_cancelled() || self.terms() == 0 {
            Box::pin(self.take_turn(client, rng.duration(TERM))).await?;
            sleep(PAUSE).await;
        }
        Ok(())
    }

    async fn take_turn(&self, client: &Client, term: Duration) -> Result<(), String> {
        let earlier = self.highest_token();
        let asked = Instant::now();
        let options = LockOptions { ttl: TTL, wait: Some(TTL), ..LockOptions::default() };
        let Ok(held) = Box::pin(client.lock(LOCK_KEY, options)).await else { return Ok(()) };
        let token = held.token();
        if token <= earlier || !self.tokens.lock().insert(token) {
            return Err(format!("token {token} was issued twice, or after token {earlier}"));
        }
        let end = Instant::now() + term;
        if self.clocks == Clocks::Exact {
            self.check_sole_holder(&held, end).await?;
        }
        sleep_until(end).await;
        let latest = self.highest_token();
        let may_have_expired = self.clocks == Clocks::Faulty || asked.elapsed() > TTL * 3 / 4;
        let was_held = matches!(held.release().await, Ok(true));
        if latest > token && (was_held || !may_have_expired) {
            return Err(format!("token {token} still held the lock after token {latest} had acquired it"));
        }
        self.terms.fetch_add(u64::from(was_held), Ordering::Relaxed);
        Ok(())
    }

    /// Relies on `held` until `end`, or until it cannot be renewed.
    async fn check_sole_holder(&self, held: &Lock, end: Instant) -> Result<(), String> {
        let token = held.token();
        if let Some(other) = self.holder.lock().replace(token) {
            return Err(format!("tokens {other} and {token} hold the lock at the same time"));
        }
        let latest = self.highest_token();
        if latest > token {
            return Err(format!("token {token} was issued after token {latest}"));
        }
        if let Ok(LockLost::Broken) = timeout_at(end, held.lost()).await {
            return Err(format!("the lock with token {token} ended although it was renewed in time"));
        }
        *self.holder.lock() = None;
        Ok(())
    }

    fn highest_token(&self) -> u64 {
        self.tokens.lock().last().copied().unwrap_or(0)
    }
}
