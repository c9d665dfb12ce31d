//! Clients that contend for one lock. The checks hold under any outage:
//!
//! - A token exceeds those that were known before the client asked for the lock, and has only one holder.
//! - A release does not succeed if a later holder had the lock before it was called.
//! - With correct clocks, no one takes the lock from a holder before its first TTL has passed.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_checker::invariants::dump_consistency::LOCK_KEY;
use flotilla_client::{Client, LockOptions};
use flotilla_env::Rng;
use futures::future::try_join_all;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::context::WorkloadContext;
use crate::redis::lock;

const TTL: Duration = Duration::from_secs(2);
/// How long a client keeps the lock, even after losing it. Some terms outlast the TTL.
const TERM: Range<Duration> = Duration::ZERO..Duration::from_secs(3);
/// The delay before a client asks again, which lets a waiter take the lock.
const PAUSE: Duration = Duration::from_millis(500);

/// What the clients of the lock have seen.
#[derive(Debug)]
pub struct LockWorkload {
    seed: u64,
    has_clock_faults: bool,
    tokens: Mutex<BTreeSet<u64>>,
    /// How often the lock was held until its release.
    terms: AtomicU64,
}

impl LockWorkload {
    /// Returns a workload that has sent nothing yet. With clock faults, the lock may expire early.
    pub fn new(seed: u64, has_clock_faults: bool) -> Self {
        Self { seed, has_clock_faults, tokens: Mutex::default(), terms: AtomicU64::new(0) }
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
            contenders.push(Box::pin(self.contend(&context, number, &stop)));
        }
        try_join_all(contenders).await?;
        Ok(self.terms.load(Ordering::Relaxed))
    }

    async fn contend(
        &self,
        context: &WorkloadContext,
        number: u64,
        stop: &CancellationToken,
    ) -> Result<(), String> {
        let never = CancellationToken::new();
        let Some(client) = context.connect_until(number, &never).await else { return Ok(()) };
        let rng = Rng::new(self.seed).fork("lock", number);
        while !stop.is_cancelled() || self.terms.load(Ordering::Relaxed) == 0 {
            Box::pin(self.take_turn(&client, rng.duration(TERM))).await?;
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
        if token <= earlier || !lock(&self.tokens).insert(token) {
            return Err(format!("token {token} was issued twice, or after token {earlier}"));
        }
        sleep(term).await;
        let latest = self.highest_token();
        let may_have_expired = self.has_clock_faults || asked.elapsed() > TTL * 3 / 4;
        let was_held = matches!(held.release().await, Ok(true));
        if latest > token && (was_held || !may_have_expired) {
            return Err(format!("token {token} still held the lock after token {latest} had acquired it"));
        }
        self.terms.fetch_add(u64::from(was_held), Ordering::Relaxed);
        Ok(())
    }

    fn highest_token(&self) -> u64 {
        lock(&self.tokens).last().copied().unwrap_or(0)
    }
}
