//! Parks requests until an election or a cutover completes, so that the client need not poll the replicas.
//!
//! The awaited event may happen between a request's refusal and its parking, and then nothing would wake the
//! request. It is therefore parked only after two refusals with no change of Raft state in between, and every
//! change lets it retry. A new leader also refuses requests until it has heard from a quorum; the only
//! visible sign of that is its next commit.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::ShardPhase;
use flotilla_raft_store::{Group, RaftState, Role};
use flotilla_shardkv::{Action, ShardKv};
use flotilla_types::ShardId;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use crate::shard_move::Cutovers;

/// How long a request waits for a shard that is about to arrive.
const CUTOVER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a request waits for a leadership that is changing hands.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(900);
/// The most requests that wait so, on this node.
const PARKED_MAX: usize = 4096;

/// Where requests wait; cheap to clone.
#[derive(Clone)]
pub struct ParkedRequests(Arc<Semaphore>);

/// What one request saw when it was refused last.
#[derive(Default)]
pub struct ParkState {
    progress: Option<RaftState>,
    retried_after_arrival: bool,
    queued_behind_cutover: bool,
}

impl Default for ParkedRequests {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(PARKED_MAX)))
    }
}

impl ParkedRequests {
    /// For a request that was refused because another replica leads. While the leadership changes hands, which takes milliseconds, or a
    /// dead leader is being replaced: waits until something is known of a new one. False: nothing changed, or nobody may wait here.
    pub async fn wait_for_leader(&self, group: &Group<ShardKv>, state: &mut ParkState) -> bool {
        self.wait_for_raft_change(group.watch(), || group.is_leader_silent(), state).await
    }

    async fn wait_for_raft_change(
        &self,
        mut progress: watch::Receiver<RaftState>,
        is_leader_missing: impl Fn() -> bool,
        state: &mut ParkState,
    ) -> bool {
        let current = progress.borrow_and_update().clone();
        if !is_between_leaders(&current) && !is_leader_missing() {
            return false;
        }
        if state.progress.as_ref() != Some(&current) {
            state.progress = Some(current);
            return true;
        }
        let Ok(_permit) = self.0.try_acquire() else { return false };
        timeout(ELECTION_TIMEOUT, progress.changed()).await.is_ok_and(|changed| changed.is_ok())
    }

    /// For a request that was refused because the shard is not served here: waits until it has arrived, if it is about to. False: it is
    /// not, or there is no room to wait, or it took too long. One that `is_write` goes as soon as it can follow the shard's last piece into
    /// the log; if that came to nothing, it waits like the others.
    pub async fn wait_for_shard(
        &self,
        group: &Group<ShardKv>,
        shard: ShardId,
        cutovers: &Cutovers,
        is_write: bool,
        state: &mut ParkState,
    ) -> bool {
        if !is_arriving(group, shard) {
            return !std::mem::replace(&mut state.retried_after_arrival, true)
                && is_served_locally(group, shard);
        }
        let Ok(_permit) = self.0.try_acquire() else { return false };
        let may_queue_behind_cutover = is_write && !std::mem::replace(&mut state.queued_behind_cutover, true);
        let (mut progress, mut cutover) = (group.watch(), cutovers.watch());
        let arrived = async {
            while is_arriving(group, shard)
                && !(may_queue_behind_cutover && cutovers.contains(group.id().gid, shard))
            {
                tokio::select! {
                    biased;
                    changed = progress.changed() => if changed.is_err() { return false },
                    Ok(()) = cutover.changed() => {}
                }
            }
            true
        };
        timeout(CUTOVER_TIMEOUT, arrived).await.unwrap_or(false)
    }
}

/// Whether the leadership is changing hands: this replica hands it over, or stands for election, or waits for one.
fn is_between_leaders(progress: &RaftState) -> bool {
    match progress.role {
        Role::Leader | Role::Candidate => true,
        Role::Follower => progress.leader.is_none(),
        Role::Starting | Role::Learner | Role::Stopped => false,
    }
}

// The last piece of the shard has been asked for: it is a matter of two commits.
fn is_arriving(group: &Group<ShardKv>, shard: ShardId) -> bool {
    let sealing = |action: &Action| matches!(action, Action::Pull { shard: moving, seal: true, .. } if *moving == shard);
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
    use tokio::time::Instant;

    use super::*;

    fn progress(role: Role, term: u64, leader: Option<u64>) -> RaftState {
        let peer = Peer { node: NodeId(9), address: String::new() };
        let leader = leader.map(|leader| (MemberId(leader), peer));
        RaftState { role, term, leader, ..RaftState::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn request_refused_just_before_election_win_retries_at_once() {
        let (parked, mut state, started) = (ParkedRequests::default(), ParkState::default(), Instant::now());
        let leader = progress(Role::Leader, 4, Some(1));
        let (sender, receiver) = watch::channel(leader.clone());
        assert!(parked.wait_for_raft_change(receiver.clone(), || false, &mut state).await);
        assert_eq!(started.elapsed(), Duration::ZERO);
        // Refused again: it has not heard of a majority yet.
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
            "it shows more than before"
        );
        assert!(!parked.wait_for_raft_change(receiver, || false, &mut state).await, "nobody takes over");
        assert_eq!(started.elapsed(), Duration::from_millis(3) + ELECTION_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn contact_from_new_leader_unparks_request() {
        let (parked, mut state, started) = (ParkedRequests::default(), ParkState::default(), Instant::now());
        // Its name is known, and it has not been heard yet.
        let follower = progress(Role::Follower, 5, Some(2));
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
            "there is one to ask"
        );
    }
}
