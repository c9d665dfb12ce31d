//! Decides which writes of a batch are proposed. The others are refused without a Raft round trip.
//!
//! The checks for a handoff and a freeze do not wait for the disk. If they would have to, the write is
//! proposed, and the state machine refuses it.

use flotilla_proto::kv_v1::op::Kind as OpKind;
use flotilla_proto::kv_v1::{Command, Reply, ShardPhase, command};
use flotilla_raft_store::Group;
use flotilla_resources::resource::Permit;
use flotilla_shardkv::ShardKv;
use flotilla_shardkv::api::{LockMode, Query, QueryResult};
use flotilla_types::shares::UNMETERED;

use super::command_handler::{CommandHandler, RoutedCommand};
use super::shares::charge_write;
use crate::disk::{op_refusal, write_refusal};
use crate::load::counters::{Access, value_bytes};

/// The writes of a batch that may be proposed.
pub(super) struct Admitted {
    pub commands: Vec<Command>,
    /// What they take of their users' shares until they are applied.
    pub _charges: Vec<Permit>,
}

impl CommandHandler {
    /// Stores its refusal in each write that cannot succeed, and returns the commands of the others.
    pub(super) fn admit_writes(
        &self,
        group: &Group<ShardKv>,
        writes: &mut [RoutedCommand],
        now_ms: u64,
    ) -> Admitted {
        let mut commands = Vec::with_capacity(writes.len());
        let mut charges = Vec::new();
        let machine = group.machine();
        let is_leader = group.is_leader();
        let disk_full = write_refusal(group);
        let reservations = self.context.transactions.reservations();
        for routed in writes {
            let write = routed.to_write(reservations.timestamp(routed.gid(), routed.holder, now_ms));
            routed.reply = self
                .handoff_refusal(&machine, routed)
                .or_else(|| freeze_refusal(&machine, routed, &write))
                .or_else(|| op_refusal(group, disk_full.as_ref()?, routed.shard, &routed.op))
                .or_else(|| self.charge_user(routed).map(|charge| charges.extend(charge)).err());
            self.hooks.before_propose(routed);
            self.context.lock_waiters.before_propose(routed);
            if routed.reply.is_some() {
                continue;
            }
            // Under overload, many writes time out before they are applied. They must count too.
            if is_leader && machine.serves(routed.shard) {
                self.record_load(routed);
            }
            commands.push(Command { kind: Some(command::Kind::Write(write)) });
        }
        Admitted { commands, _charges: charges }
    }

    /// Charges a write to its user's share of the proposals, unless the user has no limit.
    fn charge_user(&self, routed: &RoutedCommand) -> Result<Option<Permit>, Reply> {
        if routed.account == UNMETERED {
            return Ok(None);
        }
        let charge = charge_write(&self.context.env.memory, routed.account, routed.op.footprint());
        charge.map(Some).map_err(|refusal| Reply { gid: routed.gid().get(), ..refusal })
    }

    fn record_load(&self, RoutedCommand { shard, op, .. }: &RoutedCommand) {
        let counters = &self.context.loads.counters;
        if let Some(OpKind::Txn(txn)) = &op.kind {
            counters.record_txn(txn, self.context.topology.shard_count(), Access::Write);
        } else if let Some(key) = op.key() {
            counters.record_op(*shard, key, Access::Write, value_bytes(op));
        }
    }

    /// During a handoff, rejects a write from the applied state to save a Raft round trip.
    ///
    /// The write is proposed anyway if the shard's final chunk is already queued, because it will be applied
    /// after that chunk; or if this replica's leadership is uncertain, because its state may be stale.
    fn handoff_refusal(&self, machine: &ShardKv, routed: &RoutedCommand) -> Option<Reply> {
        let group = &routed.group;
        let shard = routed.shard;
        let moving = matches!(machine.phase(shard), ShardPhase::Pulling | ShardPhase::Sealed);
        if !moving || self.context.moves.handoffs.contains(routed.gid(), shard) {
            return None;
        }
        let is_leader = group.is_leader() && group.leader().is_some();
        let key = routed.op.primary_key().filter(|_| is_leader)?.clone();
        match group.read_from_memory(Query::Get { shard, key, now_ms: 0, locks: LockMode::Ignore })? {
            (QueryResult::Reply(reply), _) if !reply.is_outcome() => Some(reply),
            _ => None,
        }
    }
}

/// Rejects a write to a frozen group without proposing it. Only the leader does so: a follower may not have
/// applied the thaw yet, and redirects to the leader as usual. The same holds for a leader that has lost its
/// quorum, on which a write would otherwise wait for a thaw that it never learns of.
fn freeze_refusal(machine: &ShardKv, routed: &RoutedCommand, write: &command::Write) -> Option<Reply> {
    if !machine.is_frozen() || !routed.group.is_leader() || routed.group.leader().is_none() {
        return None;
    }
    match routed.group.read_from_memory(Query::PrecheckWrite(write.clone()))? {
        (QueryResult::Reply(refusal), _) => {
            log_refused_keep_alive(machine, write, &refusal);
            Some(refusal)
        }
        _ => None,
    }
}

/// Logs an event if `reply` refuses a keep-alive because of the limits of a frozen group.
pub(super) fn log_refused_keep_alive(machine: &ShardKv, write: &command::Write, reply: &Reply) {
    if machine.is_deferral_refusal(write, reply) {
        let gid = reply.gid;
        tracing::warn!(
            event = "keep_alive_refused",
            gid,
            "a lock in group {gid} may be lost: {}",
            reply.message
        );
    }
}
