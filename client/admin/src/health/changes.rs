//! Finds replica changes that are stuck, and what they wait for.

use flotilla_proto::ctrl_v1::{GroupRecord, Replica, ReplicaChange};
use flotilla_proto::format;

use crate::health::groups::{GroupView, Groups, Statuses};
use crate::health::replicas::{self, Fault};
use crate::health::{ClusterView, Problem, ProblemKind, STUCK_MS_MIN};

/// How long a replica change may take for no visible reason. Copying data counts as a reason.
const UNEXPLAINED_MS_MAX: u64 = 60_000;

pub(super) fn problems(view: &ClusterView, groups: &Groups, statuses: &Statuses) -> Vec<Problem> {
    let controller = groups.get(&0);
    let stuck = groups.values().filter_map(|group| {
        let record = group.record?;
        let change = record.change.as_ref()?;
        let age_ms = group.replicas.iter().filter_map(|(_, replica)| replica.change_ms).max();
        let age_ms = age_ms.filter(|age_ms| *age_ms >= STUCK_MS_MIN)?;
        let (cause, next_step) =
            match [Some(group), controller].into_iter().flatten().find(|it| !it.has_quorum()) {
                Some(without) if without.has_lasting_outage() => (
                    format!("{} has no quorum", format::group(without.gid)),
                    "restore that quorum; the change then continues by itself".to_owned(),
                ),
                Some(_) => return None,
                None => obstacle(view, group, record, change, statuses, age_ms)?,
            };
        let name = format::group(group.gid);
        let change = format::change(change);
        let message = format!("the replica change of {name}, {change}, is stuck: {cause}");
        let problem = Problem::new(ProblemKind::ReplicaChangeStuck, message, next_step);
        Some(problem.in_groups([group.gid]).aged(view.now_ms, age_ms))
    });
    let blockers = view.scheduler.iter().flat_map(|scheduler| &scheduler.blockers).map(|blocker| {
        let next_step = "remove the cause; the scheduler then continues by itself";
        Problem::new(ProblemKind::SchedulerBlocked, format!("the scheduler is blocked: {blocker}"), next_step)
    });
    stuck.chain(blockers).collect()
}

/// Returns why the change of a group with a quorum does not finish, and the next step. The leader changes the
/// voters once every new replica has caught up and a quorum of the desired replicas answers.
fn obstacle(
    view: &ClusterView,
    group: &GroupView,
    record: &GroupRecord,
    change: &ReplicaChange,
    statuses: &Statuses,
    age_ms: u64,
) -> Option<(String, String)> {
    let gid = group.gid;
    let (leader, _) = group.leader?;
    let is_new = |replica: &&Replica| group.seen_by_leader(replica.member).is_none_or(|it| !it.voter);
    let mut is_copying = false;
    for replica in record.replicas.iter().filter(is_new) {
        let node = replica.node;
        let disk = statuses.get(&node).map(|status| status.disk_status.as_ref());
        let cause = match (disk, replicas::fault(group, replica, statuses)) {
            (None, _) => format!("node {node} is unreachable"),
            (Some(Some(disk)), _) if disk.refused_snapshot_bytes > 0 => {
                format!("node {node} has no space for the snapshot")
            }
            (_, None) => continue,
            (_, Some((Fault::NeedsSnapshot | Fault::Behind | Fault::Delayed(_), _))) => {
                is_copying = true;
                continue;
            }
            (_, Some((fault, _))) => replicas::describe(view, node, &fault, &[gid]).message,
        };
        let cancel = match node == change.adding_node {
            true => format!(", or cancel the change with `flotilla ctl remove-replica {gid} {node}`"),
            false => String::new(),
        };
        return Some((cause, format!("repair node {node}{cancel}")));
    }
    let is_silent = |it: &&Replica| group.seen_by_leader(it.member).is_some_and(|it| it.silent_ms > 0);
    let silent: Vec<u64> = record.replicas.iter().filter(is_silent).map(|replica| replica.node).collect();
    if 2 * silent.len() >= record.replicas.len() {
        let nodes = format::nodes(silent);
        return Some((
            format!("the new voters would have no quorum without {nodes}"),
            format!("repair {nodes}"),
        ));
    }
    (!is_copying && age_ms >= UNEXPLAINED_MS_MAX).then(|| {
        ("its leader has not completed it".to_owned(), format!("read the log of the leader, node {leader}"))
    })
}
