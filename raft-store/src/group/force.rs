//! Forces a new membership on the survivor of a group that has lost its quorum for good.
//!
//! This breaks Raft's guarantees on purpose: entries that only the lost members had are gone. The survivor
//! appends two entries to its own log, in a new term and in one write: a membership of which it is the only
//! voter, and a command that tells the state machine what has happened. It then elects itself.
//!
//! * **The uncommitted tail is kept and commits.** It may hold acknowledged writes, because a follower learns
//!   of a commit only later. Membership entries in the tail are superseded by the forced one.
//! * **Old members are rejected by member id,** durably and in the same write. A higher term would not be
//!   enough: two old members that return can elect each other in any term.

use flotilla_proto::raft_v1 as pb;
use flotilla_types::{MemberId, StateMachine, Wire};
use openraft::async_runtime::watch::WatchReceiver;
use prost::Message;

use super::Group;
use crate::convert;
use crate::error::StoreError;
use crate::ids::{Peer, ReplicaId};
use crate::log::record::ForcedRecovery;
use crate::log::replica_log::{ReplicaLog, next_index};
use crate::raft_types::{Commands, Entry, Membership, Payload, Vote};

/// How far the survivor raises its term, so that it reuses no term of a lost leader.
const TERM_STEP: u64 = 1_000_000;

/// Makes a replica the only voter of its group; see [`GroupOptions::forced`](crate::GroupOptions::forced).
#[derive(Clone, Debug)]
pub struct ForcedMembership<C> {
    /// The recovery id. The membership is forced only if this exceeds [`crate::Group::forced_recovery`].
    pub recovery: u64,
    /// The lowest member id that may send Raft messages to the replica from now on.
    pub first_new_member: MemberId,
    /// The replica's own node and address.
    pub peer: Peer,
    /// The command to apply after the surviving entries and before any new one.
    pub command: C,
}

/// Appends the forced entries to `log`, unless it already has those of this recovery or of a later one.
pub(super) async fn force_membership<C: Wire>(
    id: ReplicaId,
    log: &ReplicaLog,
    forced: ForcedMembership<C>,
) -> Result<(), StoreError> {
    let ForcedMembership { recovery, first_new_member, peer, command } = forced;
    if log.forced_recovery().recovery >= recovery {
        return Ok(());
    }
    let bounds = log.bounds();
    let terms = [bounds.vote.map(|vote| vote.leader_id.term), bounds.last.map(|last| last.leader_id.term)];
    let term = terms.into_iter().flatten().max().unwrap_or(0) + TERM_STEP;
    let voters = [(id.member, peer)].into_iter().collect::<std::collections::BTreeMap<_, _>>();
    let batch = pb::CommandBatch { commands: vec![command.to_bytes()] }.encode_to_vec().into();
    let payloads = [
        Payload::Membership(Membership::from(voters)),
        Payload::Normal(Commands { batch, sst: bytes::Bytes::new() }),
    ];
    let entry =
        |(payload, index)| Entry { log_id: convert::log_id_from_pb(&pb::LogId { term, index }), payload };
    let entries = payloads.into_iter().zip(next_index(&bounds.last)..).map(entry).collect();
    let record = ForcedRecovery { recovery, first_new_member: first_new_member.get() };
    let written = log.append_forced(entries, Vote::new(term, id.member), record).await;
    written.map_err(|source| StoreError::io(format!("force the membership of replica {id}"), source))?;
    tracing::warn!(
        replica = %id, recovery, last_index = bounds.last.map(|last| last.index),
        "this replica is now the only voter of its group; entries that it did not have are lost"
    );
    Ok(())
}

impl<M: StateMachine> Group<M> {
    /// Returns the id of the latest recovery that forced this replica's membership, or 0 if none did.
    pub fn forced_recovery(&self) -> u64 {
        self.inner.log.forced_recovery().recovery
    }

    /// Returns the term and index of the last log entry, or `None` if the log is empty.
    pub fn last_log_id(&self) -> Option<(u64, u64)> {
        self.inner.log.bounds().last.map(|last| (last.leader_id.term, last.index))
    }

    /// Returns the sets of voters of the latest membership in the log: two if it is joint, and otherwise one.
    pub fn voter_sets(&self) -> Vec<Vec<MemberId>> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow_watched();
        let sets = metrics.membership_config.membership().get_joint_config().iter();
        sets.map(|set| set.iter().copied().collect()).collect()
    }
}
