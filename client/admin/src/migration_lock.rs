//! Runs a closure while holding the cluster lock of cloud migrations.

use std::time::Duration;

use flotilla_client::{Admin, ClientError, ErrorKind, MigrationLockGrant};

/// Options for [`with_migration_lock`].
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct MigrationLockOptions {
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

impl Default for MigrationLockOptions {
    fn default() -> Self {
        let second = Duration::from_secs(1);
        Self { timeout: second, retries: 4, retry_delay: second, jitter: 0.1, ttl: Duration::from_secs(60) }
    }
}

impl MigrationLockOptions {
    /// Returns the retry delay with jitter applied. `random` is uniform in `0..=1000`.
    fn jittered_delay(&self, random: u64) -> Duration {
        let offset = self.jitter.clamp(0.0, 1.0) * (random as f64 / 500.0 - 1.0);
        self.retry_delay.mul_f64(1.0 + offset)
    }
}

/// The error of [`with_migration_lock`]. `E` is the closure's error type.
#[derive(Debug, thiserror::Error)]
pub enum MigrationLockError<E> {
    /// The lock is held by another holder, or the request failed. The closure did not run.
    #[error("failed to acquire the lock: {0}")]
    NotAcquired(ClientError),
    /// The closure ran once and returned this error.
    #[error(transparent)]
    Work(E),
}

/// Acquires the migration lock, runs `work` once, and releases the lock whether or not `work` succeeded.
///
/// The lock is not renewed, so it expires after `options.ttl` even if `work` is still running. It is also
/// left to expire if the release fails, `work` panics or this future is dropped.
///
/// # Errors
/// Fails like [`Admin::lock_migrations`], or with the error of `work`.
pub async fn with_migration_lock<T, E>(
    admin: &Admin,
    holder: &str,
    options: MigrationLockOptions,
    work: impl AsyncFnOnce(MigrationLockGrant) -> Result<T, E>,
) -> Result<T, MigrationLockError<E>> {
    let grant = acquire_with_retry(admin, holder, options).await.map_err(MigrationLockError::NotAcquired)?;
    let result = work(grant).await;
    // If the release fails, the lock expires after its TTL.
    let _ = admin.unlock_migrations(grant.token).await;
    result.map_err(MigrationLockError::Work)
}

async fn acquire_with_retry(
    admin: &Admin,
    holder: &str,
    options: MigrationLockOptions,
) -> Result<MigrationLockGrant, ClientError> {
    let mut attempt = 0;
    loop {
        let error = match admin.lock_migrations(holder, options.ttl, options.timeout).await {
            Err(error) if attempt < options.retries && should_retry(&error) => error,
            result => return result,
        };
        attempt += 1;
        tracing::debug!(holder, attempt, %error, "failed to acquire the lock; retrying");
        tokio::time::sleep(options.jittered_delay(admin.environment().random.below(1001))).await;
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
        let options = MigrationLockOptions::default();
        let delays = [0, 500, 1000].map(|random| options.jittered_delay(random).as_millis());
        assert_eq!(delays, [900, 1000, 1100]);
    }
}
