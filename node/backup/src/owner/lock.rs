//! The cluster lock that a migration holds while it runs. No migration starts while another holder has it.

use std::time::Duration;

use flotilla_cloud_migration::Job;
use flotilla_shardctrler::api::command::{Kind, Lock, Unlock};
use flotilla_shardctrler::api::{Code, Command, Response};

use super::tasks::{JobOwner, TaskOutcome, retryable_failure};

/// The lock's time to live. It is longer than a job owner failover, so the migration keeps the lock across
/// one.
const LOCK_TTL: Duration = Duration::from_secs(15);
/// How long a migration waits for the lock. The controller also refuses locks while it detects clock skew.
/// This is longer than [`LOCK_TTL`], so a lock left by an earlier migration whose owner died expires in time.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(20);

impl JobOwner {
    /// Tries once to acquire the lock. Returns `None` on success. Otherwise returns `Retry`, or `Fail` once
    /// `waited` has reached [`ACQUIRE_TIMEOUT`].
    pub(super) async fn acquire_lock(&self, job: &Job, waited: Duration) -> Option<TaskOutcome> {
        match self.renew_lock().await {
            Ok(()) => None,
            Err(reason) if waited < ACQUIRE_TIMEOUT => Some(TaskOutcome::Retry(reason)),
            Err(reason) => {
                let message =
                    format!("could not acquire the migration lock within {ACQUIRE_TIMEOUT:?}: {reason}");
                Some(TaskOutcome::Fail(retryable_failure("locked", job, message)))
            }
        }
    }

    /// Acquires the lock or restarts its time to live.
    ///
    /// # Errors
    /// Fails if the controller does not grant the lock. Also fails after [`Self::release_lock`], so that a
    /// late renewal cannot reacquire the lock for a finished migration.
    pub(super) async fn renew_lock(&self) -> Result<(), String> {
        match *self.lock_released.lock().await {
            true => Err("the migration has ended".to_owned()),
            false => self.propose_lock().await.map(drop),
        }
    }

    /// Acquires or renews the lock, and returns its fencing token.
    async fn propose_lock(&self) -> Result<u64, String> {
        let ttl_ms = u64::try_from(LOCK_TTL.as_millis()).unwrap_or(u64::MAX);
        // The holder is the migration and not this node, so that the next owner can renew the lock.
        let holder = format!("migration {}", self.id);
        let lock = Lock { holder, ttl_ms, maybe_duplicate: false };
        self.propose_lock_command(Kind::Lock(lock)).await.map(|response| response.token)
    }

    /// Releases the lock if the migration holds it. Renews it first, to learn the token that unlocking needs.
    pub(super) async fn release_lock(&self) {
        let mut is_released = self.lock_released.lock().await;
        *is_released = true;
        let release = async {
            let token = self.propose_lock().await?;
            self.propose_lock_command(Kind::Unlock(Unlock { token })).await
        };
        if let Err(reason) = release.await {
            tracing::debug!(migration = self.id, reason, "cannot release the migration lock; it will expire");
        }
    }

    async fn propose_lock_command(&self, kind: Kind) -> Result<Response, String> {
        let group =
            self.context.replicas.controller().ok_or("this node no longer hosts a controller replica")?;
        let now_ms = group.command_timestamp().await;
        let command = Command { request_id: 0, now_ms, kind: Some(kind) };
        let response = group.propose(command).await.map_err(|error| error.to_string())?;
        if response.code() == Code::Ok { Ok(response) } else { Err(response.message) }
    }
}
