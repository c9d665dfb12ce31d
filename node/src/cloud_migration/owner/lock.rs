//! The cluster lock that a migration holds while it runs. No migration starts while another holder has it.

use std::time::Duration;

use flotilla_cloud_migration::Job;
use flotilla_shardctrler::api::command::{Kind, Lock, Unlock};
use flotilla_shardctrler::api::{Code, Command, Response};

use super::tasks::{JobOwner, TaskOutcome, job_failure};

/// Its name.
const LOCK_NAME: &str = "cloud-migration";
/// How long it outlives an owner: longer than finding a new one takes.
const LOCK_TTL: Duration = Duration::from_secs(15);
/// How long a migration waits for somebody else to give it back, or for clocks that are trusted: longer than an earlier migration,
/// whose owner died, has it.
const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(20);

impl JobOwner {
    /// Takes the lock, or waits for it a while. None: the migration has it.
    pub(super) async fn acquire_lock(&self, job: &Job, waited: Duration) -> Option<TaskOutcome> {
        match self.renew_lock().await {
            Ok(()) => None,
            Err(reason) if waited < ACQUIRE_TIMEOUT => Some(TaskOutcome::Retry(reason)),
            Err(reason) => {
                let message =
                    format!("the lock for migrations was not to be had for {ACQUIRE_TIMEOUT:?}: {reason}");
                Some(TaskOutcome::Fail(job_failure("locked", job, message, true)))
            }
        }
    }

    /// Takes the lock, or lets its time begin anew; not once it was given back: it would be taken for nobody.
    pub(super) async fn renew_lock(&self) -> Result<(), String> {
        match *self.lock_released.lock().await {
            true => Err("the migration is over".to_owned()),
            false => self.propose_lock().await.map(drop),
        }
    }

    /// Answers its token.
    async fn propose_lock(&self) -> Result<u64, String> {
        let ttl_ms = u64::try_from(LOCK_TTL.as_millis()).unwrap_or(u64::MAX);
        // In the migration's name, so that the next owner goes on with it.
        let holder = format!("migration {}", self.id);
        let lock = Lock { name: LOCK_NAME.to_owned(), holder, ttl_ms, maybe_duplicate: false };
        self.propose_lock_command(Kind::Lock(lock)).await.map(|response| response.token)
    }

    /// Gives it back, if the migration has it.
    pub(super) async fn release_lock(&self) {
        let mut is_released = self.lock_released.lock().await;
        *is_released = true;
        let release = async {
            let token = self.propose_lock().await?;
            self.propose_lock_command(Kind::Unlock(Unlock { name: LOCK_NAME.to_owned(), token })).await
        };
        if let Err(reason) = release.await {
            tracing::debug!(migration = self.id, reason, "lock not given back: it runs out");
        }
    }

    async fn propose_lock_command(&self, kind: Kind) -> Result<Response, String> {
        let group = self.replicas.controller().ok_or("this node has no controller any more")?;
        let now_ms = group.command_timestamp().await;
        let command = Command { request_id: 0, now_ms, kind: Some(kind) };
        let response = group.propose(command).await.map_err(|error| error.to_string())?;
        if response.code() == Code::Ok { Ok(response) } else { Err(response.message) }
    }
}
