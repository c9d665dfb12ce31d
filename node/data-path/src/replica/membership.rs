//! Keeps a group's Raft membership equal to the registry.
//!
//! The leader adds missing members as learners, waits for them to catch up, and changes the voters by joint
//! consensus. It also reports to the controller that a new group is initialised, and that a replica change
//! has finished.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::failpoints::failpoint;
use flotilla_node_base::controller::client::ControllerClient;
use flotilla_node_base::controller::topology::Topology;
use flotilla_proto::ctrl_v1::{Code, FinishReplicaChange, GroupRecord, Report};
use flotilla_raft_store::{Group, Members, MembershipError, Peer, Role};
use flotilla_types::{GroupId, MemberId, StateMachine};
use tokio::sync::watch;
use tokio::time::sleep_until;
use tracing::{debug, info, warn};

use super::manager::to_members;
use crate::NodeContext;

/// How often the leader checks a membership that differs from the registry, and so retries a failed change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum lag, in log entries, at which a learner is promoted to voter.
const PROMOTION_LAG_MAX: u64 = 1000;

/// Reconciles the membership whenever this replica is the leader. Runs until the group stops.
///
/// `recheck` is the node's [safety net](super::recheck).
pub async fn reconcile<M: StateMachine>(
    context: Arc<NodeContext>,
    group: Group<M>,
    mut recheck: watch::Receiver<()>,
) {
    let NodeContext { topology, controller, .. } = &*context;
    let faults = &context.env.failpoints;
    let mut topology_rx = topology.watch();
    let mut role = group.watch_role();
    loop {
        let is_leader = role.borrow_and_update().role == Role::Leader;
        topology_rx.mark_unchanged();
        recheck.mark_unchanged();
        let must_poll = is_leader && reconcile_once(&group, topology, controller).await;
        loop {
            if is_leader && faults.fires(failpoint::FORCED_LEADER_TRANSFER) {
                log_member_error(&group, group.transfer_leader_to_best().await.map(drop));
            }
            let next_poll = group.store().aligned_deadline(POLL_INTERVAL);
            let has_timer = must_poll || (is_leader && faults.is_enabled());
            tokio::select! {
                changed = role.changed() => if changed.is_err() { return },
                Ok(()) = topology_rx.changed(), if is_leader => {}
                Ok(()) = recheck.changed(), if is_leader => {}
                // Without pending work, the timer serves only the failpoint.
                () = sleep_until(next_poll), if has_timer => if !must_poll { continue },
            }
            break;
        }
    }
}

/// Takes the next step towards the registry's membership. Returns whether the caller must poll, because work
/// may remain that no change of the role or the registry will announce.
async fn reconcile_once<M: StateMachine>(
    group: &Group<M>,
    topology: &Topology,
    controller: &ControllerClient,
) -> bool {
    let cached = topology.current();
    // A registry from before the recovery that forced this replica would add the lost members again.
    if group.forced_recovery() > cached.registry.recoveries.last().map_or(0, |last| last.id) {
        return false;
    }
    let id = group.id();
    let is_same_incarnation =
        |record: &&GroupRecord| (record.gid, record.incarnation) == (id.gid.get(), id.incarnation.get());
    let record = cached.registry.groups.iter().find(is_same_incarnation);
    let Some(record) = record else { return false };
    let must_report = !record.initialised && id.gid != GroupId::CONTROLLER;
    if must_report {
        report_initialised(record, id.member, controller).await;
    }
    let desired = to_members(&record.replicas, &cached);
    let all_addresses_known = desired.len() == record.replicas.len();
    let members = group.members();
    let is_settled = record.change.is_none()
        && members.voters == desired
        && members.learners.is_empty()
        && !members.is_joint;
    if !all_addresses_known || is_settled {
        return must_report;
    }
    let voters: BTreeSet<MemberId> = members.voters.keys().copied().collect();
    let voters_differ = voters != desired.keys().copied().collect();
    if !members.is_joint {
        remove_learners(group, &desired, &members, voters_differ).await;
    }
    if voters_differ {
        change_voters(group, &desired, &members).await;
    } else if !members.is_joint {
        if record.change.is_some() && members.is_stable && members.learners.is_empty() {
            report_change_finished(group, record, cached.registry.revision, &voters, controller).await;
        }
        let moved = desired.into_iter().filter(|(member, peer)| members.voters.get(member) != Some(peer));
        let moved: BTreeMap<MemberId, Peer> = moved.collect();
        if !moved.is_empty() {
            info!(replica = %group.id(), ?moved, "updating member addresses");
            log_member_error(group, group.update_peer_addresses(moved).await);
        }
    }
    true
}

/// Removes learners that the registry no longer lists. While a voter change is pending, keeps those whose
/// replacement on the same node is not active yet.
async fn remove_learners<M: StateMachine>(
    group: &Group<M>,
    desired: &BTreeMap<MemberId, Peer>,
    current: &Members,
    voters_differ: bool,
) {
    let active = group.active_members(group.member_timeout());
    // The leader would otherwise replicate to such a learner, and refuse writes for its full disk, until the
    // replica change ends. Wait until a replacement on the same node responds, because the old disk may only
    // have been unavailable for a while.
    let is_replaced =
        |old: &Peer| desired.iter().all(|(new, peer)| peer.node != old.node || active.contains(new));
    let obsolete = current.learners.iter().filter(|(member, _)| !desired.contains_key(member));
    let removable = obsolete.filter(|(_, peer)| !voters_differ || is_replaced(peer));
    let removable: BTreeSet<MemberId> = removable.map(|(member, _)| *member).collect();
    if !removable.is_empty() {
        info!(replica = %group.id(), ?removable, "removing learners that are no longer in the registry");
        log_member_error(group, group.remove_learners(removable).await);
    }
}

async fn change_voters<M: StateMachine>(
    group: &Group<M>,
    desired: &BTreeMap<MemberId, Peer>,
    current: &Members,
) {
    let active = group.active_members(group.member_timeout());
    let is_member = |member| current.voters.contains_key(member) || current.learners.contains_key(member);
    let missing: Vec<_> = desired.iter().filter(|(member, _)| !is_member(member)).collect();
    for (member, peer) in &missing {
        info!(replica = %group.id(), %member, peer = peer.node.get(), "adding learner");
        log_member_error(group, group.add_learner(**member, (*peer).clone()).await);
    }
    if !missing.is_empty() {
        return;
    }
    // Change the voters only when every new voter has nearly caught up and a quorum of the new set is active.
    // A joint configuration that cannot commit would make the group unavailable. The next poll checks again.
    let lag = group.lag();
    let is_caught_up =
        |member: &MemberId| lag.get(member).copied().flatten().is_some_and(|lag| lag <= PROMOTION_LAG_MAX);
    let new_voters_ready = desired
        .keys()
        .filter(|member| !current.voters.contains_key(member))
        .all(|member| active.contains(member) && is_caught_up(member));
    let active_count = desired.keys().filter(|member| active.contains(member)).count();
    let is_ready = new_voters_ready && 2 * active_count > desired.len();
    let voters: BTreeSet<MemberId> = desired.keys().copied().collect();
    let remaining = voters.iter().filter(|member| current.voters.contains_key(member)).copied().collect();
    // A leader that is being removed transfers leadership first, and the new leader makes the membership
    // change.
    let is_leaving = !voters.contains(&group.id().member) && !current.is_joint;
    match group.best_transfer_target(&remaining) {
        Some(_) if is_leaving && is_ready => {
            info!(replica = %group.id(), "transferring leadership before this replica is removed");
            log_member_error(group, group.transfer_leader_among(remaining).await.map(drop));
        }
        _ if is_ready => {
            info!(replica = %group.id(), ?desired, "changing voters");
            log_member_error(group, group.change_members(voters).await);
        }
        _ => debug!(
            replica = %group.id(),
            ?lag,
            ?active,
            "voter change is waiting for members to respond or catch up"
        ),
    }
}

/// Reports to the controller that the replica change is complete. Confirms leadership with a quorum first,
/// because a deposed leader's view of the membership may be stale.
async fn report_change_finished<M: StateMachine>(
    group: &Group<M>,
    record: &GroupRecord,
    revision: u64,
    voters: &BTreeSet<MemberId>,
    controller: &ControllerClient,
) {
    if !group.confirm_leadership().await {
        return;
    }
    let members = voters.iter().map(|member| member.get()).collect();
    let finished =
        FinishReplicaChange { gid: record.gid, incarnation: record.incarnation, revision, members };
    match controller.finish_replica_change(&finished).await {
        Ok(response) if response.code() == Code::Ok => {}
        Ok(response) => warn!(
            gid = record.gid,
            message = response.message,
            "the controller refused to finish the replica change"
        ),
        Err(status) => warn!(
            gid = record.gid,
            message = status.message(),
            "failed to report the finished replica change; will retry"
        ),
    }
}

fn log_member_error<M: StateMachine>(group: &Group<M>, result: Result<(), MembershipError>) {
    match result {
        Ok(()) => {}
        Err(MembershipError::NotLeader { .. } | MembershipError::InProgress(_)) => {}
        Err(error) => warn!(
            replica = %group.id(),
            %error,
            "membership change or leader transfer failed; will retry"
        ),
    }
}

async fn report_initialised(record: &GroupRecord, member: MemberId, controller: &ControllerClient) {
    let report = Report {
        gid: record.gid,
        incarnation: record.incarnation,
        initialised: true,
        settled: record.settled,
        member: member.get(),
    };
    match controller.report(report).await {
        Ok(response) if response.code() == Code::Ok => {}
        Ok(response) => warn!(
            gid = record.gid,
            message = response.message,
            "the controller refused to mark the group as initialised"
        ),
        Err(status) => warn!(
            gid = record.gid,
            message = status.message(),
            "failed to report the group as initialised; will retry"
        ),
    }
}
