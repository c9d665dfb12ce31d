//! Tracks replicas that have stopped on live nodes. They are replaced after the same timeout as a lost node.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{GroupState, Registry};
use flotilla_shardctrler::placement::{Health, StoppedReplicaHealth, has_disk};
use tokio::time::Instant;

use super::liveness::Liveness;

/// The time since which each replica has been stopped continuously, by gid and member id. A replacement on
/// the same node has a new member id, so its clock starts from zero.
#[derive(Default)]
pub struct StoppedReplicas(BTreeMap<(u64, u64), Instant>);

impl StoppedReplicas {
    /// Returns the health of the replicas that are stopped now. A replica is lost once it has been stopped
    /// for `lost_after`; zero means never. A diverged replica is never lost, because replacing it may delete
    /// the only copy of acknowledged writes. A stalled replica counts as stopped.
    pub fn update(
        &mut self,
        registry: &Registry,
        liveness: &Liveness,
        lost_after: Duration,
    ) -> StoppedReplicaHealth {
        let before = std::mem::take(&mut self.0);
        let mut stopped = StoppedReplicaHealth::new();
        let stalled: BTreeMap<u64, Vec<u64>> =
            registry.nodes.iter().map(|record| (record.node, liveness.stalled_gids(record.node))).collect();
        let is_stopped = |node: u64, gid: u64| {
            liveness.has_stopped(node, gid) || stalled.get(&node).is_some_and(|gids| gids.contains(&gid))
        };
        for group in registry.groups.iter().filter(|group| group.state() != GroupState::TornDown) {
            let replicas = group
                .replicas
                .iter()
                .chain(group.removing_replicas())
                .filter(|replica| has_disk(registry, replica));
            for replica in replicas.filter(|replica| is_stopped(replica.node, group.gid)) {
                let id = (group.gid, replica.member);
                let since = before.get(&id).copied().unwrap_or_else(Instant::now);
                self.0.insert(id, since);
                let is_lost = !lost_after.is_zero()
                    && since.elapsed() >= lost_after
                    && !liveness.has_diverged(replica.node, group.gid);
                stopped
                    .insert((group.gid, replica.node), if is_lost { Health::Lost } else { Health::Suspect });
            }
        }
        stopped
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::{GroupRecord, NodeHeartbeat, NodeRecord, Replica, node_heartbeat};

    use super::*;

    const LOST_AFTER: Duration = Duration::from_secs(10);
    const DIVERGED_MEMBER: u64 = 13;

    #[tokio::test(start_paused = true)]
    async fn stalled_replica_is_suspect_and_then_lost() {
        let liveness = Liveness::default();
        let mut tracker = StoppedReplicas::default();
        let replicas = vec![Replica { node: 1, ..Replica::default() }];
        let record = |gid| GroupRecord { gid, replicas: replicas.clone(), ..GroupRecord::default() };
        let nodes = vec![NodeRecord { node: 1, ..NodeRecord::default() }];
        let registry = Registry { nodes, groups: vec![record(7), record(8)], ..Registry::default() };
        for expected in [Health::Suspect, Health::Lost] {
            let report = |gid| node_heartbeat::Group { gid, stalled: gid == 7, ..Default::default() };
            let groups = vec![report(7), report(8)];
            liveness.record_heartbeat(NodeHeartbeat { node: 1, groups, ..NodeHeartbeat::default() });
            assert_eq!(
                tracker.update(&registry, &liveness, LOST_AFTER),
                BTreeMap::from([((7, 1), expected)])
            );
            tokio::time::advance(LOST_AFTER).await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn replica_is_lost_only_after_being_stopped_continuously() {
        let liveness = Liveness::default();
        let mut tracker = StoppedReplicas::default();
        let suspect = Some(Health::Suspect);
        let lost = Some(Health::Lost);
        for (step, member, is_stopped, lost_after, expected) in [
            ("the replica stops", 11, true, LOST_AFTER, suspect),
            ("the replica recovers", 11, false, LOST_AFTER, None),
            ("the replica stops again", 11, true, LOST_AFTER, suspect),
            ("the timeout is disabled", 11, true, Duration::ZERO, suspect),
            ("the replica stays stopped", 11, true, LOST_AFTER, lost),
            ("its replacement stops", 12, true, LOST_AFTER, suspect),
            ("a replica diverges", DIVERGED_MEMBER, true, LOST_AFTER, suspect),
            ("it stays diverged", DIVERGED_MEMBER, true, LOST_AFTER, suspect),
        ] {
            let replicas = vec![Replica { node: 1, member, disk: 1 }];
            let groups = vec![GroupRecord { gid: 7, replicas, ..GroupRecord::default() }];
            let nodes = vec![NodeRecord { node: 1, disk: 1, ..NodeRecord::default() }];
            liveness.record_heartbeat(NodeHeartbeat {
                node: 1,
                stopped_gids: vec![if is_stopped { 7 } else { 8 }],
                diverged_gids: vec![if member == DIVERGED_MEMBER { 7 } else { 8 }],
                ..NodeHeartbeat::default()
            });
            let stopped =
                tracker.update(&Registry { nodes, groups, ..Registry::default() }, &liveness, lost_after);
            assert_eq!(stopped.get(&(7, 1)).copied(), expected, "{step}");
            tokio::time::advance(LOST_AFTER).await;
        }
    }
}
