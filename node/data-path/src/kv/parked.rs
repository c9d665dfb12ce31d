//! Parks requests until an election or a handoff completes, so that the client need not poll the replicas.
//!
//! The awaited event may happen between a request's refusal and its parking, and then nothing would wake the
//! request. It is therefore parked only after two refusals with no change of Raft state in between, and every
//! change lets it retry. A new leader also refuses requests until it has heard from a quorum; the only
//! visible sign of that is its next commit.
//!
//! The write of a unary RPC is also parked during a short freeze. A write on a stream is not, because it
//! would delay the reads behind it; the client library retries it instead.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::ShardPhase;
use flotilla_raft_store::{Group, RaftState, Role};
use flotilla_shardkv::{Action, ShardKv};
use flotilla_types::ShardId;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout};

use crate::shard_move::Handoffs;

/// How long a request waits for a shard that is about to arrive.
const HANDOFF_WAIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a request waits for an election or a leader transfer to make progress.
const ELECTION_WAIT_TIMEOUT: Duration = Duration::from_millis(900);
/// A replica that has had no quorum for this long is not about to get a leader, and refuses at once.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(4);
/// The maximum number of parked requests on this node. Further requests get their refusal at once.
const PARKED_MAX: usize = 4096;

/// Parks a write until the group thaws or this replica stops leading it.
///
/// Returns whether to retry. It returns false once only a tenth of the time until `deadline` is left, so that
/// the caller gets a definite refusal instead of a timeout.
pub async fn wait_for_thaw(group: &Group<ShardKv>, deadline: Instant) -> bool {
    let mut raft_state = group.watch();
    let thawed = async {
        while group.is_leader() && group.machine().is_frozen() && !group.machine().is_fenced() {
            if raft_state.changed().await.is_err() {
                return false;
            }
        }
        true
    };
    timeout(deadline.saturating_duration_since(Instant::now()) * 9 / 10, thawed).await.unwrap_or(false)
}

/// Parks requests, up to `PARKED_MAX` at a time. Cheap to clone.
#[derive(Clone)]
pub struct ParkedRequests(Arc<Semaphore>);

/// The state that one request keeps between its retries.
#[derive(Default)]
pub struct ParkState {
    raft_state: Option<RaftState>,
    retried_after_arrival: bool,
    queued_behind_handoff: bool,
}

impl Default for ParkedRequests {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(PARKED_MAX)))
    }
}

impl ParkedRequests {
    /// Parks a request that was refused with `WrongLeader` until the Raft state changes, if an election or a
    /// leader transfer is in progress or the leader has stopped sending heartbeats.
    ///
    /// Returns whether to retry. It returns false if the group has a stable leader elsewhere or has long
    /// had no quorum, the wait timed out, or too many requests are parked.
    pub async fn wait_for_leader(&self, group: &Group<ShardKv>, state: &mut ParkState) -> bool {
        group.quorum_missing_for().is_none_or(|time| time < ELECTION_TIME_MAX)
            && self.wait_for_raft_change(group.watch(), || group.is_leader_silent(), state).await
    }

    async fn wait_for_raft_change(
        &self,
        mut raft_state: watch::Receiver<RaftState>,
        is_leader_missing: impl Fn() -> bool,
        state: &mut ParkState,
    ) -> bool {
        let current = raft_state.borrow_and_update().clone();
        if !is_between_leaders(&current) && !is_leader_missing() {
            return false;
        }
        if state.raft_state.as_ref() != Some(&current) {
            state.raft_state = Some(current);
            return true;
        }
        let Ok(_permit) = self.0.try_acquire() else { return false };
        timeout(ELECTION_WAIT_TIMEOUT, raft_state.changed()).await.is_ok_and(|changed| changed.is_ok())
    }

    /// Parks a request that was refused because the shard is not served here, if the shard's handoff to this
    /// group is in progress.
    ///
    /// Returns whether to retry. It returns false if no handoff is in progress, the wait timed out, or too
    /// many requests are parked. If the handoff completed just after the refusal, the request is retried
    /// once.
    ///
    /// A write is released as soon as the shard's final chunk is in the proposal queue, because it will be
    /// applied after that chunk. If the write is refused again, it waits for the handoff to complete, as a
    /// read does.
    pub async fn wait_for_shard(
        &self,
        group: &Group<ShardKv>,
        shard: ShardId,
        handoffs: &Handoffs,
        is_write: bool,
        state: &mut ParkState,
    ) -> bool {
        if !is_arriving(group, shard) {
            return !std::mem::replace(&mut state.retried_after_arrival, true)
                && is_served_locally(group, shard);
        }
        let Ok(_permit) = self.0.try_acquire() else { return false };
        let may_queue_behind_handoff = is_write && !std::mem::replace(&mut state.queued_behind_handoff, true);
        let mut raft_state = group.watch();
        let mut handoff = handoffs.watch();
        let arrived = async {
            while is_arriving(group, shard)
                && !(may_queue_behind_handoff && handoffs.contains(group.id().gid, shard))
            {
                tokio::select! {
                    biased;
                    changed = raft_state.changed() => if changed.is_err() { return false },
                    Ok(()) = handoff.changed() => {}
                }
            }
            true
        };
        timeout(HANDOFF_WAIT_TIMEOUT, arrived).await.unwrap_or(false)
    }
}

/// Returns whether a replica that refused a request is in an election or a leader transfer. A leader refuses
/// requests only while it is transferring leadership or has not heard from a quorum.
fn is_between_leaders(raft_state: &RaftState) -> bool {
    match raft_state.role {
        Role::Leader | Role::Candidate => true,
        Role::Follower => raft_state.leader.is_none(),
        Role::Starting | Role::Learner | Role::Stopped => false,
    }
}

// Whether this leader is requesting the seal, after which the source stops serving the shard. The shard is
// then two commits away: the seal at the source, and the final chunk here.
fn is_arriving(group: &Group<ShardKv>, shard: ShardId) -> bool {
    let sealing = |action: &Action| match action {
        Action::Pull { shard: moving, seal: true, .. } => *moving == shard,
        _ => false,
    };
    group.is_leader() && group.actions().iter().any(sealing)
}

fn is_served_locally(group: &Group<ShardKv>, shard: ShardId) -> bool {
    group.is_leader() && matches!(group.machine().phase(shard), ShardPhase::Gcing | ShardPhase::Serving)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use flotilla_raft_store::Peer;
    use flotilla_types::{MemberId, NodeId};

    use super::*;

    fn raft_state(role: Role, term: u64, leader: Option<u64>) -> RaftState {
        let peer = Peer { node: NodeId(9), address: String::new() };
        let leader = leader.map(|leader| (MemberId(leader), peer));
        RaftState { role, term, leader, ..RaftState::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn request_refused_just_before_election_win_retries_at_once() {
        let parked = ParkedRequests::default();
        let mut state = ParkState::default();
        let started = Instant::now();
        let leader = raft_state(Role::Leader, 4, Some(1));
        let (sender, receiver) = watch::channel(leader.clone());
        assert!(parked.wait_for_raft_change(receiver.clone(), || false, &mut state).await);
        assert_eq!(started.elapsed(), Duration::ZERO);
        // The request is refused again, because the new leader has not heard from a quorum yet.
        let make_progress = async {
            tokio::time::sleep(Duration::from_millis(3)).await;
            sender.send_replace(RaftState { applied: Some(7), ..leader });
        };
        let (changed, ()) =
            tokio::join!(parked.wait_for_raft_change(receiver.clone(), || false, &mut state), make_progress);
        assert!(changed);
        assert_eq!(started.elapsed(), Duration::from_millis(3));
        assert!(
            parked.wait_for_raft_change(receiver.clone(), || false, &mut state).await,
            "the Raft state has changed since the last refusal"
        );
        assert!(!parked.wait_for_raft_change(receiver, || false, &mut state).await, "the wait times out");
        assert_eq!(started.elapsed(), Duration::from_millis(3) + ELECTION_WAIT_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn contact_from_new_leader_unparks_request() {
        let parked = ParkedRequests::default();
        let mut state = ParkState::default();
        let started = Instant::now();
        // The follower knows the new leader's id, but has not heard from it yet.
        let follower = raft_state(Role::Follower, 5, Some(2));
        let (sender, receiver) = watch::channel(follower.clone());
        let leader_missing = Cell::new(true);
        assert!(parked.wait_for_raft_change(receiver.clone(), || leader_missing.get(), &mut state).await);
        let make_progress = async {
            tokio::time::sleep(Duration::from_millis(3)).await;
            leader_missing.set(false);
            sender.send_replace(RaftState { applied: Some(7), ..follower });
        };
        let (changed, ()) = tokio::join!(
            parked.wait_for_raft_change(receiver.clone(), || leader_missing.get(), &mut state),
            make_progress
        );
        assert!(changed);
        assert_eq!(started.elapsed(), Duration::from_millis(3));
        assert!(
            !parked.wait_for_raft_change(receiver, || leader_missing.get(), &mut state).await,
            "the client is redirected to the live leader"
        );
    }
}
