//! Locks with fencing tokens.
//!
//! A lock is an ordinary key with a TTL. Its value names the holder, and its version is the fencing token
//! (Kleppmann, "How to do distributed locking", 2016). A compare-and-set creates the key, a keep-alive of
//! that version renews it, and another compare-and-set deletes it. The shards know nothing of locks.
//! Before it creates the key, a contender waits for its turn at the leader; see [`LockWaiter`].

use std::time::Duration;

use flotilla_proto::kv_v1::LOCK_HOLDER_BYTES_MAX;
use flotilla_types::Bytes;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::client::deadline_after;
use crate::kv_request::display_key;
use crate::lock_waiter::{LockWaiter, check_holder};
use crate::{BACKOFF, CasResult, Client, ClientError, Code, ErrorKind, Expected};

/// The range of the TTL of a [`Lock`]. A shorter one could not be renewed in time.
const TTL_MIN: Duration = Duration::from_secs(1);
const TTL_MAX: Duration = Duration::from_secs(24 * 3600);
/// The delay after a failed renewal. It is shorter than the grace period that follows a freeze.
const RENEWAL_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Options for [`Client::lock`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LockOptions {
    /// A name for people who read the key, of 1 to 239 bytes. A random suffix makes it unique, so callers
    /// with the same name still exclude each other. Default: `client`.
    pub holder: String,
    /// How long the lock outlives a holder that has crashed, from 1 second to 1 day. The holder keeps the
    /// lock through an outage of less than half of this. Default: 30 seconds.
    pub ttl: Duration,
    /// How long to wait for another holder or for an unavailable shard. Default: `None`, which is no limit.
    pub wait: Option<Duration>,
}

impl Default for LockOptions {
    fn default() -> Self {
        Self { holder: "client".to_owned(), ttl: Duration::from_secs(30), wait: None }
    }
}

/// A lock that renews itself four times per TTL, returned by [`Client::lock`].
///
/// Dropping it releases the lock in the background. If that fails, or the process ends first, the lock
/// expires.
#[derive(Debug)]
#[must_use = "dropping the lock releases it"]
pub struct Lock {
    token: u64,
    loss: watch::Receiver<Option<LockLost>>,
    released: oneshot::Receiver<Result<bool, ClientError>>,
}

/// Why the holder of a [`Lock`] must stop working.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockLost {
    /// The key no longer has the token as its version. Another holder may have the lock already.
    #[error("its key was deleted, changed or has expired")]
    Broken,
    /// No renewal has succeeded for three quarters of the TTL, so the lock may expire in another quarter.
    /// The field is the last error, unless the only attempt was still in flight.
    #[error("it could not be renewed in time{}", describe_cause(.0.as_ref()))]
    NotRenewed(Option<ClientError>),
}

fn describe_cause(cause: Option<&ClientError>) -> String {
    cause.map(|error| format!(" ({error})")).unwrap_or_default()
}

impl Lock {
    /// Returns the fencing token, which is the key's version. Every later holder has a greater one.
    ///
    /// A process can be paused past the end of its lock. To be safe from that, make transactions conditional
    /// on [`Expected::Version`] of the key, and let other resources reject tokens below the greatest seen.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Waits until the holder can no longer rely on the lock. A lost lock is never renewed again.
    pub async fn lost(&self) -> LockLost {
        let mut receiver = self.loss.clone();
        let loss = receiver.wait_for(Option::is_some).await.ok().and_then(|loss| loss.clone());
        loss.unwrap_or(LockLost::NotRenewed(Some(ClientError::Stopped)))
    }

    /// Releases the lock, and returns whether it was held until now.
    ///
    /// # Errors
    /// The same as [`Client::unlock`]. The lock then expires.
    pub async fn release(self) -> Result<bool, ClientError> {
        drop(self.loss);
        self.released.await.unwrap_or(Err(ClientError::Stopped))
    }
}

impl Client {
    /// Acquires the lock `key`, and renews it until the result is released or dropped.
    ///
    /// Waiters get the lock in order of arrival, except after a failover, a shard move or a cutover.
    /// The caller needs read and write permission on the key. Deleting or writing the key breaks the lock.
    ///
    /// # Errors
    /// [`ClientError::LockHeld`] if another holder still has the lock after the wait, and otherwise the same
    /// as [`Client::put`]. An attempt with an unknown outcome, like a dropped call, may leave the key to
    /// expire.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn write_report(_: u64) {}
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// let lock = client.lock("locks/report", flotilla_client::LockOptions::default()).await?;
    /// tokio::select! {
    ///     () = write_report(lock.token()) => {}
    ///     cause = lock.lost() => eprintln!("the lock was lost, because {cause}"),
    /// }
    /// lock.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lock(&self, key: impl Into<Bytes>, options: LockOptions) -> Result<Lock, ClientError> {
        let key = key.into();
        let LockOptions { holder, ttl, wait } = options;
        if !(TTL_MIN..=TTL_MAX).contains(&ttl) {
            return Err(ClientError::Invalid(format!("the lock's TTL is {ttl:?}: use 1 second to 1 day")));
        }
        let random = &self.context().env.random;
        let suffix = format!("/{:016x}", random.next_u64());
        check_holder(&holder, LOCK_HOLDER_BYTES_MAX - suffix.len())?;
        let wait_until = deadline_after(wait.unwrap_or(Duration::MAX));
        let mut waiter = LockWaiter::new(key, holder + &suffix, ttl, wait_until)?;
        let mut backoff = BACKOFF;
        let mut unknown = None;
        loop {
            let error = match Box::pin(self.acquire_lease(&mut waiter)).await {
                Ok(lease) => return Ok(lease.into_lock()),
                Err(error) => error,
            };
            // After an unknown outcome, the next attempt recognises the key by its holder.
            match &error {
                ClientError::Unknown { .. } => unknown = Some(error.clone()),
                ClientError::LockHeld { .. } => unknown = None,
                _ => {}
            }
            // A full disk needs an operator, so the caller must hear of it.
            let is_transient = (error.is_retryable() || error.is_indeterminate())
                && error.kind() != ErrorKind::Refused(Code::DiskFull);
            if !is_transient || Instant::now() >= wait_until {
                return Err(unknown.unwrap_or(error));
            }
            sleep_until(wait_until.min(Instant::now() + backoff.next_delay(&**random))).await;
        }
    }

    /// Acquires a lock that has at least half of its TTL left.
    async fn acquire_lease(&self, waiter: &mut LockWaiter) -> Result<Lease, ClientError> {
        let client = self.without_idempotency_key();
        let key = waiter.key.clone();
        let ttl = waiter.ttl;
        let mut first_sent_at = None;
        loop {
            let Some(turn) = waiter.poll(&client).await? else { continue };
            let renewed_at = Instant::now();
            let Some(token) = waiter.acquire(&client, turn).await? else { continue };
            if renewed_at.elapsed() < ttl / 2 {
                return Ok(Lease { client, key, token, ttl, renewed_at });
            }
            let started = *first_sent_at.get_or_insert(renewed_at);
            if started.elapsed() >= self.timeout() {
                client.unlock(key.clone(), token).await?;
                return Err(ClientError::Timeout {
                    operation: format!("locking \"{}\"", display_key(&key)),
                    after: started.elapsed(),
                    last_error: "each attempt took more than half of the TTL".to_owned(),
                    no_quorum: false,
                });
            }
        }
    }

    /// Acquires the lock `key` for `ttl` without waiting, and returns its fencing token. Unlike with
    /// [`Client::lock`], the caller renews it, by passing the token to [`Client::keep_alive`].
    ///
    /// `holder` has 1 to 256 bytes and must be unique among the contenders. If it has the lock already, the
    /// call renews the lock and returns the same token, so it is safe to repeat after an unknown outcome.
    ///
    /// # Errors
    /// [`ClientError::LockHeld`] if the key exists with another value or without a TTL, or if others wait
    /// for it. Otherwise the same as [`Client::put_with_ttl`].
    pub async fn try_lock(
        &self,
        key: impl Into<Bytes>,
        holder: &str,
        ttl: Duration,
    ) -> Result<u64, ClientError> {
        let mut waiter = LockWaiter::new(key.into(), holder.to_owned(), ttl, Instant::now())?;
        let deadline = self.deadline();
        let client = || {
            self.without_idempotency_key().with_timeout(deadline.saturating_duration_since(Instant::now()))
        };
        loop {
            if let Some(turn) = waiter.poll(&client()).await?
                && let Some(token) = waiter.acquire(&client(), turn).await?
            {
                return Ok(token);
            }
        }
    }

    /// Releases the lock `key` if it is held with `token`, and returns whether it was.
    ///
    /// # Errors
    /// The same as [`Client::delete`], and [`ClientError::Invalid`] if `token` is 0. It is safe to repeat.
    pub async fn unlock(&self, key: impl Into<Bytes>, token: u64) -> Result<bool, ClientError> {
        if token == 0 {
            return Err(ClientError::Invalid("the token is 0: pass the token of the lock".to_owned()));
        }
        let deleted = self.compare_and_set(key, Expected::Version(token), None).await?;
        Ok(matches!(deleted, CasResult::Done(_)))
    }
}

/// The state of the task that renews a [`Lock`].
struct Lease {
    client: Client,
    key: Bytes,
    token: u64,
    ttl: Duration,
    /// When the latest successful renewal was sent. The shard started the TTL no earlier.
    renewed_at: Instant,
}

impl Lease {
    fn into_lock(mut self) -> Lock {
        let (loss_sender, loss) = watch::channel(None);
        let (released_sender, released) = oneshot::channel();
        let lock = Lock { token: self.token, loss, released };
        let spawner = self.client.context().env.spawner.clone();
        spawner.spawn(async move {
            tokio::select! {
                biased;
                () = loss_sender.closed() => {}
                cause = self.renew_until_lost() => drop(loss_sender.send_replace(Some(cause))),
            }
            // After a loss the holder may need the rest of the TTL to stop.
            loss_sender.closed().await;
            let _ = released_sender.send(self.client.unlock(self.key.clone(), self.token).await);
        });
        lock
    }

    async fn renew_until_lost(&mut self) -> LockLost {
        let mut last_error = None;
        loop {
            sleep_until(self.renewed_at + self.ttl / 4).await;
            let lost_at = self.renewed_at + self.ttl * 3 / 4;
            let sent_at = Instant::now();
            if sent_at >= lost_at {
                return LockLost::NotRenewed(last_error);
            }
            let renewal = self.client.keep_alive(self.key.clone(), self.ttl, Some(self.token));
            match timeout_at(lost_at, renewal).await {
                Ok(Ok(Some(_))) => {
                    self.renewed_at = sent_at;
                    last_error = None;
                }
                Ok(Ok(None)) => return LockLost::Broken,
                Ok(Err(error)) => {
                    last_error = Some(error);
                    sleep(RENEWAL_RETRY_DELAY.min(lost_at.saturating_duration_since(Instant::now()))).await;
                }
                Err(_) => return LockLost::NotRenewed(last_error),
            }
        }
    }
}
