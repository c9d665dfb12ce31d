//! Decides, from what the surviving nodes report, which groups have lost their quorum and what to do with
//! them.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_proto::recovery_v1::{BackupSummary, InspectResponse, InspectedReplica};
use flotilla_shardctrler::RECOVERY_STEP;
use flotilla_shardctrler::api::access::UserState;
use flotilla_shardctrler::api::recovery::Begin;
use flotilla_shardctrler::api::{
    AccessRules, GroupRecord, GroupState, RecoveredGroup, Recovery, RecoveryAction, RefillSource, Registry,
    Replica, ShardLosses,
};
use flotilla_shardkv::api::recovery::CopyReport;
use flotilla_types::ShardConfig;
use prost::Message;

use super::{RecoveryError, copies};

/// What the reachable nodes of a cluster report.
#[derive(Clone, Debug, Default)]
pub struct Inspection {
    /// The response of each reachable node, by node id.
    pub nodes: BTreeMap<u64, InspectResponse>,
    /// The newest registry that any of them knows.
    pub registry: Registry,
    /// The newest access rules that any of them knows.
    pub access: AccessRules,
    /// The newest config that any of them knows.
    pub config: ShardConfig,
}

/// A recovery as the operator confirms it. It is encoded to be saved between planning and applying.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Plan {
    /// The record that the controller stores.
    #[prost(message, required, tag = "1")]
    pub recovery: Recovery,
    /// The registry that the plan is based on.
    #[prost(message, required, tag = "2")]
    pub registry: Registry,
    /// The config that the plan is based on.
    #[prost(message, required, tag = "3")]
    pub config: ShardConfig,
    /// The evidence for each entry of `recovery.groups`, in the same order.
    #[prost(message, repeated, tag = "4")]
    pub groups: Vec<PlannedGroup>,
    /// The losses to expect. A survivor's uncommitted entries may still change them.
    #[prost(message, required, tag = "5")]
    pub losses: ShardLosses,
    /// The backup to refill from.
    #[prost(message, optional, tag = "6")]
    pub backup: Option<BackupSummary>,
    /// If the controller has lost its quorum, the newest access rules that a surviving node knows.
    #[prost(message, optional, tag = "7")]
    pub access: Option<AccessRules>,
    /// Whether a cutover has fenced any surviving group.
    #[prost(bool, tag = "8")]
    pub fenced: bool,
}

/// The state in which planning found a group.
#[derive(Clone, PartialEq, prost::Message)]
pub struct PlannedGroup {
    /// The nodes whose replicas are lost, or corrupt.
    #[prost(uint64, repeated, tag = "1")]
    pub unavailable_nodes: Vec<u64>,
    /// The survivor's last log index, or 0 if the group has no surviving log.
    #[prost(uint64, tag = "2")]
    pub last_index: u64,
    /// The number of entries in that log that are not known to be committed. They are kept.
    #[prost(uint64, tag = "3")]
    pub uncommitted: u64,
}

impl Plan {
    /// Returns the replica that becomes the controller's only voter, if the controller has lost its quorum.
    pub fn controller_survivor(&self) -> Option<Replica> {
        self.recovery.group(0, 0)?.survivor
    }

    /// Makes a recovered controller refuse its users until an admin has reviewed them, as after a restore.
    /// No survivor can tell whether the lost replicas had committed a revocation.
    pub fn suspend_users(&mut self) {
        let users = self.access.iter_mut().flat_map(|rules| &mut rules.users);
        users.filter(|user| user.is_enabled()).for_each(|user| user.set_state(UserState::Restored));
    }

    /// Returns the command that begins the recovery in a controller that has lost its quorum.
    pub(super) fn offline_command(&self) -> Begin {
        Begin {
            recovery: Some(self.recovery.clone()),
            revision: self.registry.revision,
            registry: Some(self.registry.clone()),
            config: Some(self.config.clone()),
            access: self.access.clone(),
            fenced: self.fenced,
        }
    }
}

fn refused<T>(message: String) -> Result<T, RecoveryError> {
    Err(RecoveryError::Refused(message))
}

/// One group's usable replica with the best log, and whether the group can still commit.
struct GroupInspection<'s> {
    best: Option<(Replica, &'s InspectedReplica)>,
    has_quorum: bool,
    unavailable_nodes: Vec<u64>,
}

impl Inspection {
    /// Returns whether `node` responded from the disk with which it is registered.
    fn is_up(&self, node: u64) -> bool {
        let disk = self.registry.node(node).map(|record| record.disk);
        self.nodes.get(&node).is_some_and(|response| Some(response.disk) == disk)
    }

    /// Returns the controller leader's node and response, if the controller has a quorum.
    pub fn controller_leader(&self) -> Option<&InspectResponse> {
        let leads = |replica: &InspectedReplica| replica.gid == 0 && replica.leads_quorum;
        self.nodes.values().find(|response| self.is_up(response.node) && response.replicas.iter().any(leads))
    }

    /// Plans the recovery from the loss of the nodes in `lost`. `nonce` identifies the plan.
    ///
    /// # Errors
    /// Returns [`RecoveryError::Refused`] if a lost node responds or is unknown, if a group without a quorum
    /// has a replica on a silent node that is not declared lost, if no group has lost its quorum, if no shard
    /// group survives, or if a restore is open. Returns [`RecoveryError::Unsettled`] if a leader still hears
    /// from a silent node, or a replica that is not corrupt is not running.
    pub fn plan(
        &self,
        lost: &BTreeSet<u64>,
        refill: Option<RefillSource>,
        nonce: u64,
    ) -> Result<Plan, RecoveryError> {
        let mut plan =
            Plan { registry: self.registry.clone(), config: self.config.clone(), ..Plan::default() };
        plan.recovery =
            Recovery { plan: nonce, refill, lost_nodes: self.nodes_to_remove(lost)?, ..plan.recovery };
        if self.controller_leader().is_none() {
            self.add_unlisted_replicas(&mut plan.registry);
        }
        let mut reports = BTreeMap::new();
        for record in plan.registry.groups.iter().filter(|group| group.state() != GroupState::TornDown) {
            let found = self.inspect_group(record, lost)?;
            let action = match found.best {
                _ if found.has_quorum => RecoveryAction::Keep,
                None if record.gid != 0 => RecoveryAction::Abandon,
                _ => RecoveryAction::Force,
            };
            if found.best.is_some_and(|(_, best)| best.restore_open) {
                return refused(
                    "a restore was in progress; restore the backup into a new cluster".to_owned(),
                );
            }
            if record.gid != 0 && action != RecoveryAction::Abandon {
                let copies = found.best.map(|(_, best)| best.copies.clone()).unwrap_or_default();
                let mut report = CopyReport::decode(copies).unwrap_or_default();
                report.lost_quorum |= action == RecoveryAction::Force;
                reports.insert(record.gid, report);
            }
            let earlier =
                self.registry.active_recovery().and_then(|it| it.group(record.gid, record.incarnation));
            let mut replicas = record.replicas.iter().chain(record.removing_replicas());
            let is_affected = earlier.is_some() || replicas.any(|replica| lost.contains(&replica.node));
            if action == RecoveryAction::Keep && !is_affected {
                continue;
            }
            let survivor = found.best.filter(|_| action == RecoveryAction::Force);
            let replicas = u32::try_from(record.replicas.len()).unwrap_or(0);
            plan.recovery.groups.push(RecoveredGroup {
                gid: record.gid,
                incarnation: record.incarnation,
                action: action.into(),
                survivor: survivor.map(|(replica, _)| replica),
                replicas_wanted: replicas.max(earlier.map_or(0, |earlier| earlier.replicas_wanted)),
            });
            plan.groups.push(PlannedGroup {
                unavailable_nodes: found.unavailable_nodes,
                last_index: survivor.map_or(0, |(_, log)| log.last_index),
                uncommitted: survivor.map_or(0, |(_, log)| log.last_index.saturating_sub(log.committed)),
            });
        }
        self.check_worthwhile(&plan, &reports)?;
        self.choose_numbers(&mut plan, &reports);
        plan.access = plan.controller_survivor().map(|_| self.access.clone());
        plan.fenced = reports.values().any(|report| report.fenced);
        plan.losses = copies::choose(plan.registry.shards, &reports).losses;
        Ok(plan)
    }

    /// Returns the declared nodes that the recovery removes. A node that has already rejoined with an empty
    /// disk stays, and one that an earlier recovery removed needs nothing more.
    fn nodes_to_remove(&self, lost: &BTreeSet<u64>) -> Result<Vec<u64>, RecoveryError> {
        let mut removed = Vec::new();
        for &node in lost {
            let replicas = self.registry.groups.iter().filter(|group| group.state() != GroupState::TornDown);
            let mut replicas = replicas.flat_map(GroupRecord::removing_replicas);
            let was_removed = self.registry.recoveries.iter().any(|it| it.lost_nodes.contains(&node));
            match self.registry.node(node) {
                None if was_removed => {}
                None => return refused(format!("node {node} is not in this cluster; see flotilla status")),
                Some(_) if !self.is_up(node) => removed.push(node),
                Some(record) if replicas.any(|old| old.node == node && old.disk != record.disk) => {}
                Some(record) => {
                    return refused(format!(
                        "node {node} is not lost: it responds at {} with its data; leave it out of --lost",
                        record.address
                    ));
                }
            }
        }
        Ok(removed)
    }

    /// Adds the replicas that are newer than every surviving registry, so that they are not deleted as
    /// obsolete. A node can have one if it lost its cached topology in a power failure.
    fn add_unlisted_replicas(&self, registry: &mut Registry) {
        let next_member = registry.next_member;
        for response in self.nodes.values().filter(|response| self.is_up(response.node)) {
            for found in response.replicas.iter().filter(|found| found.member >= next_member) {
                let gid = found.gid;
                let incarnation = found.incarnation;
                if registry.group(gid).is_none_or(|group| group.incarnation < incarnation) {
                    registry.groups.push(GroupRecord { gid, incarnation, ..GroupRecord::default() });
                    registry.groups.sort_by_key(|group| (group.gid, group.incarnation));
                }
                for group in registry.groups.iter_mut().filter(|group| group.gid == gid) {
                    if group.incarnation == incarnation {
                        group.replicas.retain(|replica| replica.node != response.node);
                        group.replicas.push(Replica {
                            node: response.node,
                            member: found.member,
                            disk: response.disk,
                        });
                        group.initialised |= found.committed > 0;
                    } else {
                        group.set_state(GroupState::TornDown);
                    }
                }
                registry.next_member = registry.next_member.max(found.member + 1);
            }
        }
    }

    fn inspect_group(
        &self,
        record: &GroupRecord,
        lost: &BTreeSet<u64>,
    ) -> Result<GroupInspection<'_>, RecoveryError> {
        let gid = record.gid;
        let listed = || record.replicas.iter().chain(record.removing_replicas());
        let on_node = |replica: &Replica| {
            let response = self.nodes.get(&replica.node).filter(|response| response.disk == replica.disk)?;
            Some(response.replicas.iter().find(|found| found.gid == gid))
        };
        let is_available = |replica: &&Replica| {
            on_node(replica).is_some_and(|found| found.is_none_or(|it| it.error.is_empty()))
        };
        let available: BTreeSet<u64> = listed().filter(is_available).map(|replica| replica.member).collect();
        let logs = listed().filter(is_available).filter_map(|replica| Some((*replica, on_node(replica)??)));
        let logs: Vec<_> = logs.filter(|(replica, log)| log.member == replica.member).collect();
        // The best log is the one that would win an election, whether its replica is a voter or a learner.
        let best = logs.iter().copied().filter(|(_, log)| log.last_index > 0);
        let best =
            best.max_by_key(|(replica, log)| (log.last_term, log.last_index, log.committed, !replica.node));
        let has_majority = |log: &InspectedReplica| is_quorum(log, |member| available.contains(&member));
        let has_quorum = match (logs.iter().find(|(_, log)| log.leads_quorum), best) {
            (Some((_, leader)), _) if has_majority(leader) => true,
            (Some((Replica { node, .. }, _)), _) => {
                return Err(RecoveryError::Unsettled(format!(
                    "the leader of group {gid} on node {node} hears from nodes that this command cannot reach, \
                     so they are not lost; run it where it can reach all nodes"
                )));
            }
            (None, Some((_, best))) => {
                let logs: Vec<_> = logs.iter().map(|(_, log)| *log).collect();
                has_majority(best) && can_elect_leader(&logs, &available)
            }
            // A new group that has all of its nodes is about to start.
            (None, None) => !record.initialised && listed().all(|replica| is_available(&replica)),
        };
        for replica in listed().filter(|_| !has_quorum) {
            let node = replica.node;
            let is_removed = self.registry.node(node).is_none();
            match on_node(replica) {
                None if !lost.contains(&node) && !is_removed => {
                    return refused(format!(
                        "group {gid} has no quorum, and its replica on node {node} does not respond; start \
                         node {node} with its data, or add it to --lost if that data is gone for good"
                    ));
                }
                // Its data may be intact and better than the survivor's, and a recovery would delete it.
                Some(Some(InspectedReplica { error, corrupt: false, .. })) if !error.is_empty() => {
                    return Err(RecoveryError::Unsettled(format!(
                        "the replica of group {gid} on node {node} is not running ({error}); repair that and \
                         restart the node, or stop the node and add it to --lost"
                    )));
                }
                _ => {}
            }
        }
        let unavailable: BTreeSet<u64> = listed().filter(|it| !is_available(it)).map(|it| it.node).collect();
        Ok(GroupInspection { best, has_quorum, unavailable_nodes: unavailable.into_iter().collect() })
    }

    fn check_worthwhile(
        &self,
        plan: &Plan,
        reports: &BTreeMap<u64, CopyReport>,
    ) -> Result<(), RecoveryError> {
        let has = |action| plan.recovery.groups.iter().any(|group| group.action() == action);
        if has(RecoveryAction::Abandon) && reports.is_empty() {
            return refused("no shard group has a survivor; restore a backup into a new cluster".to_owned());
        }
        if !has(RecoveryAction::Force)
            && !has(RecoveryAction::Abandon)
            && self.registry.blocking_recovery().is_none()
        {
            let advice = "replace a lost node as usual, with flotilla ctl drain and flotilla ctl remove-node";
            return refused(format!("every group has a quorum, so there is nothing to recover; {advice}"));
        }
        Ok(())
    }

    /// Chooses the recovery id and, for a controller without a quorum, the next member id.
    fn choose_numbers(&self, plan: &mut Plan, reports: &BTreeMap<u64, CopyReport>) {
        let last_id = self.registry.recoveries.last().map_or(0, |last| last.id);
        let known = reports.values().map(|report| report.config).fold(self.config.num.max(last_id), u64::max);
        let is_forced =
            |group: &&mut RecoveredGroup| group.gid == 0 && group.action() == RecoveryAction::Force;
        let Some(controller) = plan.recovery.groups.iter_mut().find(is_forced) else {
            plan.recovery.id = known + 1;
            return;
        };
        // The lost controller replicas may have issued numbers that no survivor has seen.
        plan.recovery.id = known + RECOVERY_STEP;
        plan.recovery.first_new_member = plan.registry.next_member + RECOVERY_STEP;
        // Without any surviving replica, the controller is rebuilt from the cached topology.
        let host = self.nodes.values().find(|response| self.is_up(response.node));
        let member = plan.recovery.first_new_member - 1;
        let rebuilt = host.map(|host| Replica { node: host.node, member, disk: host.disk });
        controller.survivor = controller.survivor.or(rebuilt);
    }
}

/// Returns whether the members for which `counts` holds are a majority of each set of voters in `log`.
fn is_quorum(log: &InspectedReplica, counts: impl Fn(u64) -> bool) -> bool {
    let is_majority = |members: &[u64]| 2 * members.iter().filter(|it| counts(**it)).count() > members.len();
    !log.voters.is_empty() && log.voters.iter().all(|set| is_majority(&set.members))
}

/// Returns whether one of the replicas with these `logs` can get the votes of enough `available` members.
///
/// A majority is not always enough. The entries of a lost leader of release 0.2.0 or earlier may have reached
/// only a learner. That one does not campaign, and refuses its vote to a candidate that needs it.
fn can_elect_leader(logs: &[&InspectedReplica], available: &BTreeSet<u64>) -> bool {
    let last = |log: &InspectedReplica| (log.last_term, log.last_index);
    logs.iter().any(|candidate| {
        let is_ahead = |member| logs.iter().any(|log| log.member == member && last(log) > last(candidate));
        // A voter campaigns until its removal is committed. A joint membership begins with the old set.
        let old_sets = logs.iter().filter_map(|log| log.voters.first());
        candidate.voters.iter().chain(old_sets).any(|set| set.members.contains(&candidate.member))
            && is_quorum(candidate, |member| available.contains(&member) && !is_ahead(member))
    })
}

#[cfg(test)]
mod tests {
    use flotilla_proto::recovery_v1::VoterSet;

    use super::*;

    fn log(member: u64, last_term: u64, last_index: u64, sets: &[[u64; 3]]) -> InspectedReplica {
        let voters = sets.iter().map(|set| VoterSet { members: set.to_vec() }).collect();
        InspectedReplica { member, last_term, last_index, voters, ..InspectedReplica::default() }
    }

    /// Member 4 is replacing member 1, and member 2 is lost.
    #[test]
    fn learner_with_the_best_log_prevents_an_election_only_if_its_vote_is_needed() {
        let [old, new] = [[1, 2, 3], [2, 3, 4]];
        let available = [1, 3, 4].into();
        let first = log(1, 2, 169, &[old]);
        let [uniform, joint] = [log(3, 3, 383, &[old]), log(3, 3, 386, &[old, new])];
        let [behind, ahead] = [log(4, 3, 383, &[old]), log(4, 4, 384, &[old])];
        assert!(can_elect_leader(&[&first, &uniform, &ahead], &available));
        assert!(can_elect_leader(&[&first, &joint, &behind], &available));
        assert!(!can_elect_leader(&[&first, &joint, &ahead], &available));
        let [removed, added] = [log(1, 3, 387, &[new]), log(4, 3, 386, &[old, new])];
        assert!(can_elect_leader(&[&removed, &joint, &added], &available));
    }
}
