//! Lets the keys expire that a read has found due, so that every later read sees their expiry too.

use bytes::Bytes;
use flotilla_proto::kv_v1::{Code, Command, Contender, Reply, command};
use flotilla_raft_store::Group;
use flotilla_shardkv::ShardKv;
use flotilla_types::ShardId;
use futures::future::BoxFuture;
use tokio::time::Instant;

use crate::kv::lock_queue::hide_key_locked;
use crate::kv::reply::propose_refusal;
use crate::kv::reservations::{Reservations, end_holds};

/// What one read has done so far about the keys that it has found due.
#[derive(Default)]
pub struct DueKeys {
    held_since: Option<Instant>,
    committed: Vec<Command>,
}

impl DueKeys {
    /// Advances `shards` to the read's time `now_ms`. Once is enough, because their times never go back.
    ///
    /// # Errors
    /// Returns the refusal for the client if the group does not commit the change.
    pub fn tick<'a>(
        &'a mut self,
        group: &'a Group<ShardKv>,
        shards: Vec<ShardId>,
        now_ms: u64,
    ) -> BoxFuture<'a, Result<(), Reply>> {
        let tick = |shard: ShardId| Command {
            kind: Some(command::Kind::Tick(command::Tick { shard: shard.get(), now_ms })),
        };
        let commands: Vec<Command> = shards.into_iter().map(tick).collect();
        Box::pin(self.commit(group, commands))
    }

    /// Ends the holds of `holder`, who holds `key`. A `contender` first waits for that holder.
    pub(in crate::kv) async fn end_hold(
        &mut self,
        reservations: &Reservations,
        group: &Group<ShardKv>,
        contender: Option<Contender>,
        key: &Bytes,
        holder: u64,
    ) -> Result<(), Reply> {
        let gid = group.id().gid;
        if let Some(contender) = contender {
            // The waits for several holds share one limit.
            let held_for = self.held_since.get_or_insert_with(Instant::now).elapsed();
            let held_ms = u32::try_from(held_for.as_millis()).unwrap_or(u32::MAX);
            let contender = Contender { age_ms: contender.age_ms.saturating_add(held_ms), ..contender };
            let waited = reservations.wait_to_expire(gid, &contender, key).await;
            waited.map_err(|refusal| Reply { gid: gid.get(), ..hide_key_locked(refusal) })?;
        }
        self.commit(group, vec![end_holds(holder)]).await
    }

    async fn commit(&mut self, group: &Group<ShardKv>, commands: Vec<Command>) -> Result<(), Reply> {
        let gid = group.id().gid;
        // Commands that had no effect must not fill the log.
        if commands == self.committed {
            let message = "the expiry of a key could not be committed: retry";
            return Err(Reply { gid: gid.get(), ..Reply::refused(Code::NotReady, message) });
        }
        self.committed.clone_from(&commands);
        group.propose_many(commands).await.map_err(|error| propose_refusal(gid, error))?;
        Ok(())
    }
}
