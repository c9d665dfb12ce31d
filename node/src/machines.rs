//! What each kind of machine is given when a replica of it opens.

use flotilla_raft_store::{GroupLimits, GroupOptions, RaftTimings, ReplicaId};
use flotilla_shardctrler::ShardCtrler;
use flotilla_shardkv::ShardKv;
use flotilla_types::StateMachine;
use futures::future::BoxFuture;

use crate::options::Settings;
use crate::reconcile::{ActionExecutor, Failure};
use crate::replicas::Local;

/// The controller's machine has no I/O to do.
pub struct Idle;

impl ActionExecutor<ShardCtrler> for Idle {
    fn execute(
        &self,
        action: <ShardCtrler as StateMachine>::Action,
    ) -> BoxFuture<'static, Result<<ShardCtrler as StateMachine>::Outcome, Failure>> {
        match action {}
    }
}

/// The controller's options.
pub fn controller_options(_node: &Local) -> <ShardCtrler as StateMachine>::Options {
    flotilla_shardctrler::Options::default()
}

/// A shard group's options; none as long as nobody said how many shards there are.
pub fn shard_options(node: &Local, replica: ReplicaId) -> Option<<ShardKv as StateMachine>::Options> {
    let shards = node.topology.now().directory.shards;
    let (ReplicaId { gid, incarnation, .. }, limits) = (replica, node.options.settings.kv_limits);
    (shards > 0).then_some(flotilla_shardkv::Options { gid, incarnation, shards, limits })
}

/// A group's options from the node's settings.
pub fn group_options<M: StateMachine>(
    settings: &Settings,
    replica: ReplicaId,
    machine: M::Options,
) -> GroupOptions<M> {
    let mut options = GroupOptions::new(replica, machine);
    options.timings = RaftTimings {
        heartbeat_ms: settings.heartbeat_ms,
        election_ms_min: settings.election_min_ms,
        election_ms_max: settings.election_max_ms,
        linger_ms_max: settings.linger_ms,
        ..RaftTimings::default()
    };
    // No more is kept than a snapshot would cover, so that small settings (in tests) mean what they say.
    options.limits = GroupLimits {
        snapshot_entries: settings.snapshot_log_entries,
        snapshot_log_bytes: settings.snapshot_log_bytes,
        bulk_bytes_min: settings.bulk_bytes_min,
        keep_entries: GroupLimits::default().keep_entries.min(settings.snapshot_log_entries / 10),
        ..GroupLimits::default()
    };
    options
}
