//! Executes the actions of a shard group's leader, by passing each to the module that owns its subject.
//!
//! `config` fetches configs and reports them as settled, `freeze` logs freezes, and `restore` awaits the end
//! of a restore. Pulls belong to [`crate::shard_move`], and expiry and transactions to [`crate::kv`].

mod config;
mod freeze;
mod restore;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use flotilla_proto::kv_v1::{Chunk, TransferCursor, TransferPhase, TransferReply};
use flotilla_raft_store::Group;
use flotilla_shardkv::{Action, Outcome, ShardKv};
use flotilla_types::StateMachine;
use futures::future::BoxFuture;
use tokio::time::sleep;

use crate::NodeContext;
use crate::code_probe;
use crate::kv::command_handler::CommandHandler;
use crate::replica::reconciler::{ActionError, ActionExecutor, WorkId};
use crate::shard_move::MoveTarget;

/// The executor for one replica of one shard group.
#[derive(Clone)]
pub struct ShardKvExecutor(Arc<Inner>);

struct Inner {
    group: Group<ShardKv>,
    context: Arc<NodeContext>,
    target: MoveTarget,
    commands: CommandHandler,
    /// Whether the group was frozen when the reconciler last polled it.
    was_frozen: AtomicBool,
}

impl ShardKvExecutor {
    /// Creates the executor for the replica `group`.
    pub fn new(group: Group<ShardKv>, commands: CommandHandler) -> Self {
        let context = commands.context.clone();
        let target = MoveTarget::new(group.clone(), context.clone());
        let was_frozen = AtomicBool::new(group.machine().is_frozen());
        Self(Arc::new(Inner { group, context, target, commands, was_frozen }))
    }
}

impl ActionExecutor<ShardKv> for ShardKvExecutor {
    fn execute(&self, action: Action) -> BoxFuture<'static, Result<Outcome, ActionError>> {
        let inner = self.0.clone();
        Box::pin(async move {
            match action {
                Action::FetchConfig { num } => inner.fetch_config(num).await,
                Action::Pull { shard, config, from, cursor, seal } => {
                    inner.target.pull(shard, config, from, cursor, seal).await
                }
                Action::DeleteAtSource { shard, config, from } => {
                    inner.target.delete_at_source(shard, config, from).await
                }
                Action::Report { settled } => inner.report(settled).await,
                Action::Expire { shard } => inner.context.expiry.expire(&inner.group, shard).await,
                Action::AwaitFreezeExpiry { freeze, renewals, lease_ms } => {
                    sleep(Duration::from_millis(lease_ms)).await;
                    inner.log_freeze_expiry(freeze, renewals);
                    Ok(Outcome::LeaseExpired(inner.group.command_timestamp().await))
                }
                Action::ResolveTxns => {
                    inner.commands.resolve_txns(&inner.group).await;
                    Ok(Outcome::Nothing)
                }
                Action::AwaitRestore { restore } => inner.await_restore(restore).await,
            }
        })
    }

    fn actions(&self, machine: &ShardKv, mut failed: &mut dyn Iterator<Item = &Action>) -> Vec<Action> {
        match Iterator::any(&mut failed, |action| matches!(action, Action::Pull { .. })) {
            true => machine.actions(),
            false => machine.first_actions(),
        }
    }

    fn work_id(&self, action: &Action) -> WorkId {
        match *action {
            Action::FetchConfig { num } => ("fetch", num.get(), 0),
            Action::Pull { shard, config, .. } => ("pull", shard.get().into(), config.get()),
            Action::DeleteAtSource { shard, config, .. } => ("delete", shard.get().into(), config.get()),
            Action::Report { settled } => ("report", settled.get(), 0),
            Action::Expire { shard } => ("expire", shard.get().into(), 0),
            Action::AwaitFreezeExpiry { freeze, renewals, .. } => ("freeze", freeze, renewals),
            Action::ResolveTxns => ("resolve", 0, 0),
            Action::AwaitRestore { restore } => ("restore", restore, 0),
        }
    }

    // Pipelining is safe because a chunk is installed only if it starts at the shard's cursor.
    fn next_action(&self, action: &Action, outcome: &Outcome) -> Option<Action> {
        let (&Action::Pull { shard, config, from, .. }, Outcome::Transfer(TransferReply::Chunk(chunk))) =
            (action, outcome)
        else {
            return None;
        };
        let cursor = self.0.target.pipelined_cursor(chunk)?;
        Some(Action::Pull { shard, config, from, cursor, seal: false })
    }

    fn is_repeatable(&self, action: &Action) -> bool {
        matches!(action, Action::Expire { .. })
    }

    fn probe(&self, action: &Action, outcome: &Outcome) -> Option<&'static str> {
        match (action, outcome) {
            (Action::FetchConfig { .. }, Outcome::Config(Some(_))) => Some(code_probe::CONFIG_APPLIED),
            (Action::Pull { cursor, .. }, Outcome::Transfer(TransferReply::Chunk(chunk))) => {
                Some(chunk_probe(cursor, chunk))
            }
            (Action::DeleteAtSource { .. }, Outcome::SourceDeleted) => Some(code_probe::MOVE_ACKNOWLEDGED),
            _ => None,
        }
    }

    fn on_proposed(&self, action: &Action) -> Option<Box<dyn Send>> {
        match *action {
            Action::Pull { shard, .. } => Some(Box::new(self.0.target.begin_handoff(shard)?)),
            Action::Expire { shard } => Some(Box::new(self.0.context.expiry.on_proposed(shard)?)),
            _ => None,
        }
    }

    fn on_committed(&self, action: &Action) {
        match *action {
            Action::Pull { shard, config, .. } => self.0.target.chunk_committed(shard, config),
            Action::DeleteAtSource { shard, config, .. } => self.0.target.delete_committed(shard, config),
            _ => {}
        }
    }

    fn on_polled(&self) {
        self.0.log_freeze_change();
    }

    fn on_failed(&self, action: &Action, failure: &ActionError) {
        match *action {
            Action::Pull { shard, config, .. } => self.0.target.chunk_failed(shard, config, failure),
            Action::DeleteAtSource { shard, config, from } => {
                self.0.target.delete_failed(shard, config, from, failure);
            }
            _ => {}
        }
    }
}

// Returns the code probe for the step of the move that `chunk` belongs to.
fn chunk_probe(cursor: &TransferCursor, chunk: &Chunk) -> &'static str {
    match cursor.phase() {
        _ if chunk.last.is_some() => code_probe::MOVE_INSTALLED,
        TransferPhase::Delta => code_probe::MOVE_DELTA,
        TransferPhase::Rows if cursor.key.is_empty() => code_probe::MOVE_FIRST_CHUNK,
        TransferPhase::Rows | TransferPhase::Sessions => code_probe::MOVE_MID_COPY,
    }
}
