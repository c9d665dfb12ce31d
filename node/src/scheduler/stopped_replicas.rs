//! Tracks replicas that have stopped on live nodes. They are replaced after the same timeout as a lost node.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{Directory, GroupState};
use flotilla_shardctrler::placement::{Health, Stopped, has_disk};
use tokio::time::Instant;

use super::liveness::Liveness;

/// Since when replicas have been stopped without a break, by gid and member: a successor on the same node inherits nothing.
#[derive(Default)]
pub struct StoppedReplicas(BTreeMap<(u64, u64), Instant>);

impl StoppedReplicas {
    /// The replicas that are stopped now. Those are lost that have been for `lost_after` (0: never).
    pub fn look(&mut self, directory: &Directory, liveness: &Liveness, lost_after: Duration) -> Stopped {
        let (before, mut stopped) = (std::mem::take(&mut self.0), Stopped::new());
        for group in directory.groups.iter().filter(|group| group.state() != GroupState::TornDown) {
            let replicas = group.replicas.iter().chain(group.going()).filter(|one| has_disk(directory, one));
            for replica in replicas.filter(|replica| liveness.has_stopped(replica.node, group.gid)) {
                let id = (group.gid, replica.member);
                let since = before.get(&id).copied().unwrap_or_else(Instant::now);
                self.0.insert(id, since);
                let is_lost = !lost_after.is_zero() && since.elapsed() >= lost_after;
                stopped.insert((group.gid, replica.node), if is_lost { Health::Lost } else { Health::Away });
            }
        }
        stopped
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::{Beat, GroupRecord, NodeRecord, Replica};

    use super::*;

    const LOST_AFTER: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn only_the_same_replica_stopped_all_the_time_is_lost() {
        let (liveness, mut stops) = (Liveness::default(), StoppedReplicas::default());
        let (away, lost) = (Some(Health::Away), Some(Health::Lost));
        for (step, member, is_stopped, lost_after, expected) in [
            ("it stops", 11, true, LOST_AFTER, away),
            ("it runs again", 11, false, LOST_AFTER, None),
            ("it stops again", 11, true, LOST_AFTER, away),
            ("nothing is ever given up", 11, true, Duration::ZERO, away),
            ("it stays stopped", 11, true, LOST_AFTER, lost),
            ("its successor", 12, true, LOST_AFTER, away),
        ] {
            let replicas = vec![Replica { node: 1, member, disk: 1 }];
            let groups = vec![GroupRecord { gid: 7, replicas, ..GroupRecord::default() }];
            let nodes = vec![NodeRecord { node: 1, disk: 1, ..NodeRecord::default() }];
            liveness.note(Beat { node: 1, stopped: vec![if is_stopped { 7 } else { 8 }], ..Beat::default() });
            let stopped =
                stops.look(&Directory { nodes, groups, ..Directory::default() }, &liveness, lost_after);
            assert_eq!(stopped.get(&(7, 1)).copied(), expected, "{step}");
            tokio::time::advance(LOST_AFTER).await;
        }
    }
}
