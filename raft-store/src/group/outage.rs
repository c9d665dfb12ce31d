//! Tells the state machine of an *outage*: a time in which its group had no leader with a quorum.
//!
//! | The leader                                                                    | Outage |
//! |-------------------------------------------------------------------------------|--------|
//! | was elected after a crash, a partition or a restart                           | yes    |
//! | took over from a [stalled](super::step_down) leader                           | yes    |
//! | has had no [quorum](super::quorum) for a while, or its process was paused     | yes    |
//! | took over from a working leader                                               | no     |
//! | [hibernates](super::hibernation)                                              | no     |
//!
//! The [`QuorumTracker`](super::quorum::QuorumTracker) notices outages. Until an entry has reported one, each
//! entry starts with the command of [`StateMachine::after_outage`]. That command thus precedes all that were
//! queued, whenever they got their timestamps. It needs no entry of its own, and wakes no idle group.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_types::{StateMachine, Wire, state_machine};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::status::{RaftState, Role};
use crate::raft_types::Raft;
use crate::state::view::Replica;
use crate::store::Store;
use crate::transport::peer_client::PeerClients;

/// An outage that this leader has yet to report.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Outage {
    /// For how long the replica had no contact with a quorum.
    pub duration: Duration,
    /// When it last regained that contact, or applied the first entry of its term.
    pub noticed_at: Instant,
    /// Whether the leader can serve. A new one must first apply an entry of its term.
    pub has_ended: bool,
}

/// Makes the commands that report outages.
pub(super) struct OutageReporter<M: StateMachine> {
    pub replica: Arc<Replica<M>>,
    pub store: Arc<Store>,
    pub raft_state: watch::Receiver<RaftState>,
}

impl<M: StateMachine> OutageReporter<M> {
    /// Waits until the state of a leader that was elected after an outage has all acknowledged writes. The
    /// wait ends with the proposal timeout, and later entries then repeat the report.
    pub async fn wait_for_state(&mut self, peers: &PeerClients) {
        let term = self.raft_state.borrow().term;
        if let Some(outage) = peers.quorum.outage(term).filter(|outage| !outage.has_ended) {
            let deadline = outage.noticed_at + Duration::from_millis(peers.timings.propose_ms_max);
            let applied =
                self.raft_state.wait_for(|it| it.role != Role::Leader || it.applied_term >= it.term);
            drop(timeout_at(deadline, applied).await);
        }
    }

    /// Returns the command with which the next entry must start, and the outage that it reports.
    pub fn report(&self, raft: &Raft, peers: &PeerClients) -> Option<(Outage, Bytes)> {
        let term = self.raft_state.borrow().term;
        let outage = peers.quorum.outage(term)?;
        // While the clock is not trusted, no other command has a timestamp either.
        let now_ms = super::timestamp(raft, peers, &self.store).filter(|now_ms| *now_ms != 0)?;
        let to_ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let ended_ago_ms = if outage.has_ended { to_ms(outage.noticed_at.elapsed()) } else { 0 };
        let command = self.replica.machine().after_outage(state_machine::Outage {
            duration_ms: to_ms(outage.duration),
            ended_ms: now_ms.saturating_sub(ended_ago_ms),
            now_ms,
        });
        if command.is_none() {
            peers.quorum.on_outage_reported(outage);
        }
        Some((outage, command?.to_bytes()))
    }
}
