//! Explains to clients and operators why a replica has no quorum.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_proto::format;
use flotilla_raft_store::Group;
use flotilla_types::StateMachine;

use super::{HostedReplica, Replicas};

/// A replica that was opened less than this long ago is still waiting for its first election.
const MISSING_MIN: Duration = Duration::from_secs(1);
/// For how long an answer shows that a voter is reachable. A replica without a leader asks more often.
const ANSWER_AGE_MAX: Duration = Duration::from_secs(3);

/// Returns the missing nodes, the duration and the next step, if `group`'s replica has no quorum.
///
/// The message names the reporting node, because that node may be the one that is cut off. For the same
/// reason it never suggests a recovery. There is no message if the replica lacks only some of its links.
pub fn no_quorum_message<M: StateMachine>(group: &Group<M>) -> Option<String> {
    let missing_for = format::duration(group.quorum_missing_for().filter(|time| *time >= MISSING_MIN)?);
    let name = format::group(group.id().gid.get());
    let node = group.store().identity().node;
    let voters: Vec<_> = group.contacts().into_iter().filter(|it| it.is_voter).collect();
    let silent = voters.iter().filter(|it| it.silent_for.is_some());
    let silent: BTreeSet<u64> = silent.map(|it| it.node.get()).collect();
    let answering = voters
        .iter()
        .filter(|it| it.silent_for.is_none() && it.answered_ago.is_some_and(|ago| ago <= ANSWER_AGE_MAX));
    // With this replica they are a quorum, and would elect a leader if they did not have one.
    if !silent.is_empty() && 2 * answering.count() >= voters.len() {
        return None;
    }
    let cause = match silent.is_empty() {
        true => format!("node {node} hears from no leader that has one; `flotilla status` shows why"),
        false => format!(
            "node {node} gets no answer from {}; start what is down or repair the network or the disks, and \
             check `flotilla status`",
            format::nodes(silent)
        ),
    };
    Some(format!("{name} has had no quorum for {missing_for}, as far as this replica can tell: {cause}"))
}

impl HostedReplica {
    /// See [`Group::has_quorum`].
    pub fn has_quorum(&self) -> bool {
        match self {
            Self::Controller(group) => group.has_quorum(),
            Self::Shards(group) => group.has_quorum(),
        }
    }
}

impl Replicas {
    /// Returns the [`no_quorum_message`] of the controller replica, or an empty string if there is none.
    pub fn controller_no_quorum(&self) -> String {
        self.controller().and_then(|group| no_quorum_message(&group)).unwrap_or_default()
    }
}
