//! Work under a named lock: one at a time, in the whole cluster.
//!
//! A lock lasts for its time to live, whatever becomes of its holder. So the work either ends within that time, or hands the
//! lock's token on to whatever it changes, which refuses smaller ones.

use std::time::Duration;

use crate::admin::{Admin, LockGrant};
use crate::error::{ClientError, ErrorKind};

/// How long a lock is tried for, and held at most.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct LockOptions {
    /// How long one attempt waits for the lock.
    pub timeout: Duration,
    /// How many attempts follow the first one.
    pub retries: u32,
    /// Between two attempts.
    pub retry_delay: Duration,
    /// By how much of it a pause is longer or shorter, at random.
    pub jitter: f64,
    /// How long it is held if it is not given back.
    pub ttl: Duration,
}

impl Default for LockOptions {
    fn default() -> Self {
        let second = Duration::from_secs(1);
        Self { timeout: second, retries: 4, retry_delay: second, jitter: 0.1, ttl: Duration::from_secs(60) }
    }
}

impl LockOptions {
    /// A pause, for `random` of 0 to 1000.
    fn jittered_delay(&self, random: u64) -> Duration {
        let offset = self.jitter.clamp(0.0, 1.0) * (random as f64 / 500.0 - 1.0);
        self.retry_delay.mul_f64(1.0 + offset)
    }
}

/// Why work under a lock came to nothing.
#[derive(Debug, thiserror::Error)]
pub enum LockError<E> {
    /// Somebody else holds the lock, or the cluster does not answer: the work was not begun.
    #[error("lock not taken: {0}")]
    NotAcquired(ClientError),
    /// The work failed. It was begun once, and the lock was given back.
    #[error(transparent)]
    Work(E),
}

impl Admin {
    /// Takes a lock, does the work, and gives the lock back, whatever came of the work. `holder` is who works: two with the same
    /// name are one.
    pub async fn with_lock<T, E>(
        &self,
        name: &str,
        holder: &str,
        options: LockOptions,
        work: impl AsyncFnOnce(LockGrant) -> Result<T, E>,
    ) -> Result<T, LockError<E>> {
        let grant = self.acquire_with_retry(name, holder, options).await.map_err(LockError::NotAcquired)?;
        let result = work(grant).await;
        // Where it cannot be given back it runs out.
        let _ = self.unlock(name, grant.token).await;
        result.map_err(LockError::Work)
    }

    async fn acquire_with_retry(
        &self,
        name: &str,
        holder: &str,
        options: LockOptions,
    ) -> Result<LockGrant, ClientError> {
        let mut attempt = 0;
        loop {
            let refused = match self.lock(name, holder, options.ttl, options.timeout).await {
                Err(error) if attempt < options.retries && should_retry(&error) => error,
                result => return result,
            };
            attempt += 1;
            tracing::debug!(name, holder, attempt, %refused, "lock not taken yet");
            tokio::time::sleep(options.jittered_delay(self.random_below(1001))).await;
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
