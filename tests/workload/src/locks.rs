//! Clients that contend for one lock.
//!
//! A clock fault or an outage may end any holder's term early, so the checks compare no durations:
//!
//! - A token exceeds those that were known before the client asked for the lock, and has only one holder.
//! - A release does not succeed if a later holder had the lock before it was called.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_checker::invariants::dump_consistency::LOCK_KEY;
use flotilla_client::{Client, LockOptions};
use flotilla_env::Rng;
use futures::future::try_join_all;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::context::WorkloadContext;
use crate::redis::lock;

const TTL: Duration = Duration::from_secs(2);
/// How long a client keeps the lock, even after losing it. Some terms outlast the TTL.
const TERM: Range<Duration> = Duration::ZERO..Duration::from_secs(3);
/// The delay before a client asks again, which lets a waiter take the lock.
const PAUSE: Duration = Duration::from_millis(500);

/// Lets the `clients` with these numbers take a lock in turns, until `stop` is cancelled and one of them has
/// held it until its release. Returns the number of such terms.
///
/// # Errors
/// Describes the first violation.
pub async fn contend_for_lock(
    context: &WorkloadContext,
    clients: Range<u64>,
    seed: u64,
    stop: &CancellationToken,
) -> Result<u64, String> {
    let tokens = Mutex::default();
    let terms = AtomicU64::new(0);
    let mut contenders = Vec::new();
    for number in clients {
        contenders.push(Box::pin(contend(context, number, seed, &tokens, &terms, stop)));
    }
    try_join_all(contenders).await?;
    Ok(terms.load(Ordering::Relaxed))
}

async fn contend(
    context: &WorkloadContext,
    number: u64,
    seed: u64,
    tokens: &Mutex<BTreeSet<u64>>,
    terms: &AtomicU64,
    stop: &CancellationToken,
) -> Result<(), String> {
    let never = CancellationToken::new();
    let Some(client) = context.connect_until(number, &never).await else { return Ok(()) };
    let rng = Rng::new(seed).fork("lock", number);
    while !stop.is_cancelled() || terms.load(Ordering::Relaxed) == 0 {
        let was_held = Box::pin(take_turn(&client, rng.duration(TERM), tokens)).await?;
        terms.fetch_add(u64::from(was_held), Ordering::Relaxed);
        sleep(PAUSE).await;
    }
    Ok(())
}

/// Returns whether the client got the lock, and still had it after `term`.
async fn take_turn(client: &Client, term: Duration, tokens: &Mutex<BTreeSet<u64>>) -> Result<bool, String> {
    let highest = || lock(tokens).last().copied().unwrap_or(0);
    let earlier = highest();
    let options = LockOptions { ttl: TTL, wait: Some(TTL), ..LockOptions::default() };
    let Ok(held) = Box::pin(client.lock(LOCK_KEY, options)).await else { return Ok(false) };
    let token = held.token();
    if token <= earlier || !lock(tokens).insert(token) {
        return Err(format!("token {token} was issued twice, or after token {earlier}"));
    }
    sleep(term).await;
    let latest = highest();
    let was_held = matches!(held.release().await, Ok(true));
    if was_held && latest > token {
        return Err(format!("token {token} still held the lock after token {latest} had acquired it"));
    }
    Ok(was_held)
}
