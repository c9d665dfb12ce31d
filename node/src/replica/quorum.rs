//! Explains to clients and operators why a replica has no quorum.

use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_client::health::format;
use flotilla_raft_store::Group;
use flotilla_types::StateMachine;

use super::{HostedReplica, Replicas};

/// A replica that was opened less than this long ago is still waiting for its first election.
const MISSING_MIN: Duration = Duration::from_secs(1);

/// Returns the missing nodes, the duration and the next step, if `group`'s replica has no quorum.
///
/// The message names the reporting node, because that node may be the one that is cut off.
pub fn no_quorum_message<M: StateMachine>(group: &Group<M>) -> Option<String> {
    let missing_for = format::duration(group.quorum_missing_for().filter(|time| *time >= MISSING_MIN)?);
    let name = format::group(group.id().gid.get());
    let node = group.store().identity().node;
    let silent = group.contacts().into_iter().filter(|it| it.is_voter && it.silent_for.is_some());
    let silent: BTreeSet<u64> = silent.map(|it| it.node.get()).collect();
    let cause = match silent.is_empty() {
        true => format!("node {node} hears from no leader that has one; `flotilla status` shows why"),
        false => format!(
            "node {node} gets no answer from {}; start what is down or repair the network, and check `flotilla \
             status`. If those disks are lost for good, see `flotilla recover --help`",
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
    pub(crate) fn controller_no_quorum(&self) -> String {
        self.controller().and_then(|group| no_quorum_message(&group)).unwrap_or_default()
    }
}
