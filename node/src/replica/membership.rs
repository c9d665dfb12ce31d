//! Keeps a group's Raft membership equal to the directory.
//!
//! The leader adds missing members as learners, waits for them to catch up, and changes the voters by joint
//! consensus. It also reports to the controller that a new group is initialised, and that a change has
//! finished.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_env::failpoints::{Failpoints, failpoint};
use flotilla_proto::ctrl_v1::{Code, GroupRecord, Placed, Report};
use flotilla_raft_store::{Group, MemberError, Members, Peer, Role};
use flotilla_types::{GroupId, MemberId, StateMachine};
use tokio::time::timeout_at;
use tracing::{debug, info, warn};

use super::manager::peers_of;
use crate::controller::client::ControllerClient;
use crate::controller::topology::Topology;

/// How long a leader waits for news before it looks again: a failed change is tried again after this.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How many entries a learner may be behind when it is made a voter.
const LAG_MAX: u64 = 1000;

/// Runs until the group stops.
pub async fn reconcile<M: StateMachine>(
    group: Group<M>,
    topology: Topology,
    controller: ControllerClient,
    faults: Failpoints,
) {
    let mut known = topology.watch();
    let mut progress = group.watch();
    loop {
        let role = progress.borrow_and_update().role;
        let leads = role == Role::Leader;
        if leads {
            look(&group, &topology, &controller).await;
            if faults.fires(failpoint::FORCED_HAND_OVER) {
                report(&group, group.hand_over().await.map(drop));
            }
        }
        // Only a change of role or of the directory matters here; applies do not.
        let news = async {
            loop {
                tokio::select! {
                    changed = known.changed() => return changed.is_ok(),
                    changed = progress.changed() => {
                        if changed.is_err() || progress.borrow_and_update().role != role {
                            return changed.is_ok();
                        }
                    }
                }
            }
        };
        let later = group.store().moment_in(LOOK_INTERVAL);
        // Whoever does not lead has nothing to try again.
        let goes_on = if leads { timeout_at(later, news).await.unwrap_or(true) } else { news.await };
        if !goes_on {
            return;
        }
    }
}

async fn look<M: StateMachine>(group: &Group<M>, topology: &Topology, controller: &ControllerClient) {
    let known = topology.now();
    let id = group.id();
    let same =
        |record: &&GroupRecord| (record.gid, record.incarnation) == (id.gid.get(), id.incarnation.get());
    let record = known.directory.groups.iter().find(same);
    let Some(record) = record else { return };
    if !record.initialised && id.gid != GroupId::CONTROLLER {
        announce(record, id.member, controller).await;
    }
    let wanted = peers_of(record, &known);
    let whole = wanted.len() == record.replicas.len();
    let members = group.members();
    if !whole {
        return;
    }
    let voters: BTreeSet<MemberId> = members.voters.keys().copied().collect();
    let changes = voters != wanted.keys().copied().collect();
    if !members.changing {
        remove_learners(group, &wanted, &members, changes).await;
    }
    if changes {
        change(group, &wanted, &members).await;
    } else if !members.changing {
        if record.change.is_some() && members.settled && members.learners.is_empty() {
            confirm(group, record, known.directory.revision, &voters, controller).await;
        }
        let moved = wanted.into_iter().filter(|(member, peer)| members.voters.get(member) != Some(peer));
        let moved: BTreeMap<MemberId, Peer> = moved.collect();
        if !moved.is_empty() {
            info!(replica = %group.id(), ?moved, "addresses change");
            report(group, group.move_peers(moved).await);
        }
    }
}

/// Removes learners that nobody wants; while the voters are to change, only those that have a successor.
async fn remove_learners<M: StateMachine>(
    group: &Group<M>,
    wanted: &BTreeMap<MemberId, Peer>,
    present: &Members,
    changes: bool,
) {
    let heard = group.heard(group.patience());
    // Of a disk that was replaced before it could vote: it would be written to for as long as its successors are replaced, too. Not
    // before its successor is heard: the disk may only have been away.
    let succeeded =
        |old: &Peer| wanted.iter().any(|(new, peer)| peer.node == old.node && heard.contains(new));
    let unwanted = present.learners.iter().filter(|(member, _)| !wanted.contains_key(member));
    let gone = unwanted.filter(|(_, peer)| !changes || succeeded(peer));
    let gone: BTreeSet<MemberId> = gone.map(|(member, _)| *member).collect();
    if !gone.is_empty() {
        info!(replica = %group.id(), ?gone, "learners that nobody wants are removed");
        report(group, group.remove_learners(gone).await);
    }
}

async fn change<M: StateMachine>(group: &Group<M>, wanted: &BTreeMap<MemberId, Peer>, present: &Members) {
    let heard = group.heard(group.patience());
    let known = |member| present.voters.contains_key(member) || present.learners.contains_key(member);
    let missing: Vec<_> = wanted.iter().filter(|(member, _)| !known(member)).collect();
    for (member, peer) in &missing {
        info!(replica = %group.id(), %member, %peer, "learner added");
        report(group, group.add_learner(**member, (*peer).clone()).await);
    }
    if !missing.is_empty() {
        return;
    }
    // Looked at again on the next round: a learner votes only once it has nearly caught up, and nobody's vote is taken away while
    // the rest would have no majority: a joint change that cannot be committed would stop the group.
    let lag = group.lag();
    let close = |member: &MemberId| lag.get(member).copied().flatten().is_some_and(|lag| lag <= LAG_MAX);
    let new_ones_fit = wanted
        .keys()
        .filter(|member| !present.voters.contains_key(member))
        .all(|member| heard.contains(member) && close(member));
    let answer = wanted.keys().filter(|member| heard.contains(member)).count();
    let fit = new_ones_fit && 2 * answer > wanted.len();
    let voters: BTreeSet<MemberId> = wanted.keys().copied().collect();
    let stay = voters.iter().filter(|member| present.voters.contains_key(member)).copied().collect();
    // Whoever goes does not lead its own farewell.
    let goes = !voters.contains(&group.id().member) && !present.changing;
    match group.best_of(&stay) {
        Some(next) if goes && fit => {
            info!(replica = %group.id(), %next, "this leader goes: another one takes over first");
            report(group, group.transfer_leader(next).await.map(drop));
        }
        _ if fit => {
            info!(replica = %group.id(), ?wanted, "members change");
            report(group, group.change_members(voters).await);
        }
        _ => debug!(replica = %group.id(), ?lag, ?heard, "members do not change yet"),
    }
}

/// Tells the controller that the change it decided has been made. Only a leader whose majority says so: an older one may know of
/// other members.
async fn confirm<M: StateMachine>(
    group: &Group<M>,
    record: &GroupRecord,
    revision: u64,
    voters: &BTreeSet<MemberId>,
    controller: &ControllerClient,
) {
    if !group.confirm().await {
        return;
    }
    let members = voters.iter().map(|member| member.get()).collect();
    let placed = Placed { gid: record.gid, incarnation: record.incarnation, revision, members };
    match controller.placed(&placed).await {
        Ok(response) if response.code() == Code::Ok => {}
        Ok(response) => warn!(gid = record.gid, message = response.message, "new members refused"),
        Err(status) => warn!(gid = record.gid, message = status.message(), "new members not reported"),
    }
}

fn report<M: StateMachine>(group: &Group<M>, result: Result<(), MemberError>) {
    match result {
        Ok(()) => {}
        Err(MemberError::NotLeader { .. } | MemberError::InProgress(_)) => {}
        Err(error) => warn!(replica = %group.id(), %error, "members not changed"),
    }
}

async fn announce(record: &GroupRecord, member: MemberId, controller: &ControllerClient) {
    let report = Report {
        gid: record.gid,
        incarnation: record.incarnation,
        initialised: true,
        settled: record.settled,
        member: member.get(),
    };
    match controller.report(report).await {
        Ok(response) if response.code() == Code::Ok => {}
        Ok(response) => warn!(gid = record.gid, message = response.message, "report refused"),
        Err(status) => warn!(gid = record.gid, message = status.message(), "report not delivered"),
    }
}
