//! Runs a closure while holding a distributed lock, and lists the locks.
//!
//! A lock expires after its TTL regardless of what its holder is doing. The closure must therefore either
//! finish within the TTL or pass the fencing token to the resource it changes, which must reject lower tokens
//! (Kleppmann, "How to do distributed locking", 2016).

use std::time::Duration;

use flotilla_proto::ctrl_v1::{HeldLock, ListLocksRequest, ListLocksResponse};
use flotilla_proto::kv_v1::Consistency;
use futures::future::BoxFuture;

use crate::admin::{Admin, LockGrant};
use crate::attempt::{AttemptOutcome, redirect_to_leader};
use crate::context::ClientContext;
use crate::controller;
use crate::error::{ClientError, ErrorKind};
use crate::retry::AttemptTarget;
use crate::retry_loop::{RetryableRequest, call_with_retry, rpc};

/// Options for [`Admin::with_lock`].
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct LockOptions {
    /// How long each attempt waits for another holder to release the lock. Default: 1 second.
    pub timeout: Duration,
    /// The number of attempts after the first. Default: 4.
    pub retries: u32,
    /// The delay between attempts. Default: 1 second.
    pub retry_delay: Duration,
    /// The fraction, from 0 to 1, by which each delay is randomly shortened or lengthened. Default: 0.1.
    pub jitter: f64,
    /// The time after which the lock expires if it is not released, at most 1 hour. Default: 60 seconds.
    pub ttl: Duration,
}

impl Default for LockOptions {
    fn default() -> Self {
        let second = Duration::from_secs(1);
        Self { timeout: second, retries: 4, retry_delay: second, jitter: 0.1, ttl: Duration::from_secs(60) }
    }
}

impl LockOptions {
    /// Returns the retry delay with jitter applied. `random` is uniform in `0..=1000`.
    fn jittered_delay(&self, random: u64) -> Duration {
        let offset = self.jitter.clamp(0.0, 1.0) * (random as f64 / 500.0 - 1.0);
        self.retry_delay.mul_f64(1.0 + offset)
    }
}

/// The error of [`Admin::with_lock`]. `E` is the closure's error type.
#[derive(Debug, thiserror::Error)]
pub enum LockError<E> {
    /// The lock is held by another holder, or the request failed. The closure did not run.
    #[error("failed to acquire the lock: {0}")]
    NotAcquired(ClientError),
    /// The closure ran once and returned this error.
    #[error(transparent)]
    Work(E),
}

impl Admin {
    /// Acquires the lock `name`, runs `work` once, and releases the lock whether `work` succeeded or failed.
    ///
    /// The lock is not renewed, so it expires after `options.ttl` even if `work` is still running. It is also
    /// left to expire if the release fails, `work` panics or this future is dropped. Callers that pass the
    /// same `holder` do not exclude each other. [`Admin::lock`] describes the limits and the fencing token.
    ///
    /// # Errors
    /// * [`LockError::NotAcquired`] if the lock could not be acquired. If the inner error is indeterminate,
    ///   `holder` may hold the lock until it expires; calling again with the same `holder` is safe.
    /// * [`LockError::Work`] if `work` failed.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// use flotilla_client::{LockError, LockGrant, LockOptions};
    ///
    /// let work = async |grant: LockGrant| client.put("report:token", grant.token.to_string()).await;
    /// match client.admin().with_lock("report", "worker-1", LockOptions::default(), work).await {
    ///     Ok(_) => println!("done"),
    ///     Err(LockError::NotAcquired(error)) => println!("skipped: {error}"),
    ///     Err(LockError::Work(error)) => return Err(error),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn with_lock<T, E>(
        &self,
        name: &str,
        holder: &str,
        options: LockOptions,
        work: impl AsyncFnOnce(LockGrant) -> Result<T, E>,
    ) -> Result<T, LockError<E>> {
        let grant = self.acquire_with_retry(name, holder, options).await.map_err(LockError::NotAcquired)?;
        let result = work(grant).await;
        // If the release fails, the lock expires after its TTL.
        let _ = self.unlock(name, grant.token).await;
        result.map_err(LockError::Work)
    }

    /// Returns the locks that are held, in name order. To break one, pass its token to [`Admin::unlock`].
    ///
    /// # Errors
    /// Fails if the caller is not an admin. See also the [common errors](Admin#common-errors).
    pub fn locks(&self) -> BoxFuture<'_, Result<Vec<HeldLock>, ClientError>> {
        Box::pin(async move {
            let options = controller::call_options(Consistency::Linearizable, self.client.deadline());
            call_with_retry(self.client.context(), &ListCall, options).await
        })
    }

    async fn acquire_with_retry(
        &self,
        name: &str,
        holder: &str,
        options: LockOptions,
    ) -> Result<LockGrant, ClientError> {
        let mut attempt = 0;
        loop {
            let error = match self.lock(name, holder, options.ttl, options.timeout).await {
                Err(error) if attempt < options.retries && should_retry(&error) => error,
                result => return result,
            };
            attempt += 1;
            tracing::debug!(name, holder, attempt, %error, "failed to acquire the lock; retrying");
            tokio::time::sleep(options.jittered_delay(self.random_below(1001))).await;
        }
    }
}

/// The `ListLocks` RPC.
struct ListCall;

impl RetryableRequest for ListCall {
    type Response = Vec<HeldLock>;

    fn describe(&self) -> String {
        "the query for the locks".to_owned()
    }

    async fn attempt(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> AttemptOutcome<Vec<HeldLock>> {
        let send = async || {
            let mut client = context.connections.ctrl(&target.address)?;
            let request = context.connections.request(ListLocksRequest {}, target.remaining());
            rpc(target, client.list_locks(request)).await
        };
        match send().await {
            Ok(ListLocksResponse { leader: Some(leader), .. }) => redirect_to_leader(leader),
            Ok(ListLocksResponse { locks, .. }) => AttemptOutcome::Done(locks),
            Err(failure) => AttemptOutcome::Failed(failure),
        }
    }
}

fn should_retry(error: &ClientError) -> bool {
    error.kind() == ErrorKind::Admin(flotilla_proto::ctrl_v1::Code::Refused) || error.is_retryable()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_delays_stay_within_jitter() {
        let options = LockOptions::default();
        let delays = [0, 500, 1000].map(|random| options.jittered_delay(random).as_millis());
        assert_eq!(delays, [900, 1000, 1100]);
    }
}
