//! The cluster lock that a migration holds while it runs. No migration starts while another holder has it.

use std::time::Duration;

use flotilla_cloud_migration::Record;
use flotilla_shardctrler::api::command::{Kind, Lock, Unlock};
use flotilla_shardctrler::api::{Code, Command, Response};

use super::tasks::{Outcome, Owner, failure};

/// Its name.
const NAME: &str = "cloud-migration";
/// How long it outlives an owner: longer than finding a new one takes.
const TTL: Duration = Duration::from_secs(15);
/// How long a migration waits for somebody else to give it back, or for clocks that are trusted: longer than an earlier migration,
/// whose owner died, has it.
const PATIENCE: Duration = Duration::from_secs(20);

impl Owner {
    /// Takes the lock, or waits for it a while. None: the migration has it.
    pub(super) async fn take_lock(&self, record: &Record, waited: Duration) -> Option<Outcome> {
        match self.hold_lock().await {
            Ok(()) => None,
            Err(why) if waited < PATIENCE => Some(Outcome::Again(why)),
            Err(why) => {
                let message = format!("the lock for migrations was not to be had for {PATIENCE:?}: {why}");
                Some(Outcome::Fail(failure("locked", record, message, true)))
            }
        }
    }

    /// Takes the lock, or lets its time begin anew; not once it was given back: it would be taken for nobody.
    pub(super) async fn hold_lock(&self) -> Result<(), String> {
        match *self.lock_given_back.lock().await {
            true => Err("the migration is over".to_owned()),
            false => self.lock().await.map(drop),
        }
    }

    /// Answers its token.
    async fn lock(&self) -> Result<u64, String> {
        let ttl_ms = u64::try_from(TTL.as_millis()).unwrap_or(u64::MAX);
        // In the migration's name, so that the next owner goes on with it.
        let holder = format!("migration {}", self.id);
        let lock = Lock { name: NAME.to_owned(), holder, ttl_ms, again: false };
        self.lock_command(Kind::Lock(lock)).await.map(|response| response.token)
    }

    /// Gives it back, if the migration has it.
    pub(super) async fn release_lock(&self) {
        let mut given_back = self.lock_given_back.lock().await;
        *given_back = true;
        let released = async {
            let token = self.lock().await?;
            self.lock_command(Kind::Unlock(Unlock { name: NAME.to_owned(), token })).await
        };
        if let Err(why) = released.await {
            tracing::debug!(migration = self.id, why, "lock not given back: it runs out");
        }
    }

    async fn lock_command(&self, kind: Kind) -> Result<Response, String> {
        let group = self.replicas.controller().ok_or("this node has no controller any more")?;
        let now_ms = group.stamp().await;
        let command = Command { request_id: 0, now_ms, kind: Some(kind) };
        let response = group.propose(command).await.map_err(|error| error.to_string())?;
        if response.code() == Code::Ok { Ok(response) } else { Err(response.message) }
    }
}
