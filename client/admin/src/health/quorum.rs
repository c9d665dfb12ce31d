//! Tells an election from an outage, and explains an outage: which voters are missing, and in what way.

use flotilla_proto::format::{self, agree};

use crate::health::groups::{GroupView, Groups, STARTUP_MS_MAX, Statuses, may_be_starting};
use crate::health::problem::ByCause;
use crate::health::{ClusterView, Problem, ProblemKind};

/// How long running voters may be without a leader, or silent, before that is more than an election. The
/// replicas of a new group open at different times, and do not answer until then.
pub(super) const ELECTION_MS_MAX: u64 = 5000;
/// How long voters must have been silent before the operator is told what to do if they are lost.
const LASTING_MS_MIN: u64 = 60_000;

/// The nodes of the voters of a group without a quorum, by their state.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Outage {
    /// The controller comes first and is reported by itself, because its outage has other effects.
    is_shard_group: bool,
    unreachable: Vec<u64>,
    /// These nodes run with another data directory than the one that holds the replica.
    wiped: Vec<u64>,
    /// These nodes respond, but the replica has stopped or is not open.
    stopped: Vec<u64>,
    /// These nodes run the replica, but cannot write to their Raft log.
    stalled: Vec<u64>,
    running: Vec<u64>,
    /// Whether too many voters for a quorum are known to be down. Those that are only silent may have one on
    /// the other side of a partition.
    is_certain: bool,
    /// Whether the outage has lasted for [`LASTING_MS_MIN`], or no replica is left to tell.
    is_lasting: bool,
    /// Why the running voters have no leader, if they are enough for a quorum.
    leaderless: Option<Leaderless>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Leaderless {
    Electing,
    Partitioned,
    Unexplained,
}

pub(super) fn problems(view: &ClusterView, groups: &Groups, statuses: &Statuses) -> Vec<Problem> {
    let mut outages = ByCause::new();
    let mut unreachable_leaders = ByCause::new();
    let mut elections = ByCause::new();
    for group in groups.values().filter(|group| group.leader.is_none()) {
        match group.unreachable_leader {
            Some(node) => unreachable_leaders.add(node, group.gid, None),
            None if group.is_electing => elections.add(is_new(group), group.gid, group.no_quorum_ms),
            None => outages.add(Outage::of(view, group, statuses), group.gid, group.no_quorum_ms),
        }
    }
    let mut problems = outages.into_problems(view.now_ms, Outage::describe);
    problems.extend(unreachable_leaders.into_problems(view.now_ms, |node, gids| {
        let groups = format::groups(gids.iter().copied());
        let problem = Problem::new(
            ProblemKind::LeaderUnreachable,
            format!(
                "node {node} leads {groups} and is unreachable, although other nodes have just heard from it"
            ),
            "if this persists, repair the network to the node's client address, or stop the node so that \
             another one is elected",
        );
        problem.on_nodes([*node])
    }));
    problems.extend(elections.into_problems(view.now_ms, |is_new, gids| {
        let groups = format::groups(gids.iter().copied());
        let activity = if *is_new { "starting" } else { "electing a leader" };
        let problem = Problem::new(
            ProblemKind::Electing,
            format!("{groups} {} {activity}", agree(gids, "is", "are")),
            "wait a few seconds; if this persists, check that the nodes can reach the controller",
        );
        problem.routine_if(true)
    }));
    problems
}

/// Returns whether the group has never had a leader.
fn is_new(group: &GroupView) -> bool {
    group.record.is_some_and(|record| !record.initialised)
}

/// Returns whether a group without a leader is about to have one: it has lacked one only briefly, and a
/// quorum of its voters run or are being opened. A group that has lost too many is in an outage at once.
pub(super) fn is_electing(view: &ClusterView, group: &GroupView, statuses: &Statuses) -> bool {
    let can_vote = |&&(node, member): &&(u64, u64)| match (statuses.get(&node), group.reported(node, member))
    {
        (None, _) => may_be_starting(view, node),
        (Some(_), Some(replica)) => replica.role != "stopped" && replica.stall != "log",
        (Some(status), None) => {
            let is_wiped = group.registered().any(|it| it.member == member && it.disk != status.disk);
            !is_wiped && (is_new(group) || status.uptime_ms < STARTUP_MS_MAX)
        }
    };
    let voters = voters(group);
    let age_ms = group.no_quorum_ms.or(group.replicas.iter().map(|(_, it)| it.quorum_missing_ms).max());
    let has_voters = match voters.len() {
        // The controller's first replicas know no members until they have started.
        0 => group.replicas.iter().any(|(_, replica)| replica.role != "stopped"),
        count => 2 * voters.iter().filter(can_vote).count() > count,
    };
    has_voters && age_ms.is_none_or(|age_ms| age_ms < ELECTION_MS_MAX)
}

/// Returns the node and the member id of each voter. The Raft membership decides, because the registry is
/// ahead of it during a replica change.
fn voters(group: &GroupView) -> Vec<(u64, u64)> {
    let members = group.newest.into_iter().flat_map(|replica| &replica.members);
    let mut voters: Vec<_> = members.filter(|it| it.voter).map(|it| (it.node, it.member)).collect();
    if voters.is_empty() {
        let replicas = group.record.into_iter().flat_map(|record| &record.replicas);
        voters.extend(replicas.map(|replica| (replica.node, replica.member)));
    }
    voters.sort_unstable();
    voters
}

impl Outage {
    fn of(view: &ClusterView, group: &GroupView, statuses: &Statuses) -> Self {
        let mut outage = Self { is_shard_group: group.gid != 0, ..Self::default() };
        let voters = voters(group);
        let mut running = Vec::new();
        for &(node, member) in &voters {
            let disk = group.registered().find(|replica| replica.member == member).map(|it| it.disk);
            let replica = group.reported(node, member).filter(|replica| replica.role != "stopped");
            let nodes = match (statuses.get(&node), replica) {
                (None, _) => &mut outage.unreachable,
                (Some(_), Some(replica)) if replica.stall == "log" => &mut outage.stalled,
                (Some(_), Some(replica)) => {
                    running.push(replica);
                    &mut outage.running
                }
                (Some(status), None) if disk.is_some_and(|disk| disk != status.disk) => &mut outage.wiped,
                (Some(_), None) => &mut outage.stopped,
            };
            nodes.push(node);
        }
        let is_down = |&&(node, member): &&(u64, u64)| {
            let mut errors =
                view.nodes.iter().filter(|it| it.node == node).filter_map(|it| it.status.as_ref().err());
            outage.wiped.contains(&node)
                || group.reported(node, member).is_some_and(|replica| replica.role == "stopped")
                || errors.any(|error| error.is_refused)
        };
        outage.is_certain = 2 * voters.iter().filter(is_down).count() >= voters.len();
        outage.is_lasting = !outage.is_certain
            && !outage.unreachable.is_empty()
            && group.no_quorum_ms.is_none_or(|age_ms| age_ms >= LASTING_MS_MIN);
        let mut members = running.iter().flat_map(|replica| &replica.members);
        outage.leaderless = if 2 * running.len() <= voters.len() {
            None
        } else if members.any(|it| it.silent_ms >= ELECTION_MS_MAX && outage.running.contains(&it.node)) {
            Some(Leaderless::Partitioned)
        } else if running.iter().any(|replica| replica.quorum_missing_ms < ELECTION_MS_MAX) {
            Some(Leaderless::Electing)
        } else {
            Some(Leaderless::Unexplained)
        };
        outage
    }

    fn describe(&self, gids: &[u64]) -> Problem {
        let clause = |nodes: &[u64], singular, plural| {
            let subject = format::nodes(nodes.iter().copied());
            (!nodes.is_empty()).then(|| format!("{subject} {}", agree(nodes, singular, plural)))
        };
        let running = |text| clause(&self.running, text, text);
        let causes = [
            clause(&self.unreachable, "is unreachable", "are unreachable"),
            clause(&self.wiped, "runs with another data directory", "run with another data directory"),
            clause(&self.stopped, "does not run its replica", "do not run their replicas"),
            clause(&self.stalled, "has a stalled disk", "have stalled disks"),
            self.leaderless.and_then(|leaderless| match leaderless {
                Leaderless::Electing => {
                    clause(&self.running, "is electing a leader", "are electing a leader")
                }
                Leaderless::Partitioned => running("respond here, but cannot all reach each other"),
                Leaderless::Unexplained => running("cannot elect a leader"),
            }),
        ];
        let causes: Vec<String> = causes.into_iter().flatten().collect();
        let missing = self.unreachable.iter().chain(&self.wiped).chain(&self.stopped).chain(&self.stalled);
        let voters = missing.clone().count() + self.running.len();
        let count = match self.leaderless {
            None => {
                format!(" ({} of {voters} voters available, {} needed)", self.running.len(), voters / 2 + 1)
            }
            Some(_) => String::new(),
        };
        let groups = format::groups(gids.iter().copied());
        let has = agree(gids, "has", "have");
        let effect = if self.is_shard_group { "" } else { "; locks, administration and repairs do not work" };
        let message = format!("{groups} {has} no quorum{count}: {}{effect}", causes.join(", and "));
        let is_cut_off = self.leaderless.is_some_and(|leaderless| leaderless != Leaderless::Electing);
        let nodes = missing.chain(self.running.iter().filter(|_| is_cut_off)).copied();
        Problem::new(ProblemKind::NoQuorum, message, self.next_step()).on_nodes(nodes)
    }

    fn next_step(&self) -> String {
        let nodes = |nodes: &[u64]| format::nodes(nodes.iter().copied());
        let steps = match self.leaderless {
            Some(Leaderless::Electing) => return "wait a few seconds".to_owned(),
            Some(Leaderless::Unexplained) if !self.unreachable.is_empty() => {
                return format!(
                    "start {} or repair the network, and read the logs of {}; if a host is lost for good, \
                     and not just cut off from here, see wiki/Recovery.md",
                    nodes(&self.unreachable),
                    nodes(&self.running)
                );
            }
            Some(_) => {
                return format!(
                    "check that {} can reach each other's peer addresses (`peer_address` in `flotilla status \
                     --json`), and read their logs",
                    nodes(&self.running)
                );
            }
            None => [
                (&self.unreachable, format!("start {} or repair the network", nodes(&self.unreachable))),
                (&self.wiped, format!("mount the disk or correct --dir on {}", nodes(&self.wiped))),
                (&self.stopped, format!("read the log of {}", nodes(&self.stopped))),
                (&self.stalled, format!("check the disk of {}", nodes(&self.stalled))),
            ],
        };
        let steps: Vec<String> = steps.into_iter().filter(|(it, _)| !it.is_empty()).map(|it| it.1).collect();
        let otherwise = match self.is_certain {
            true => "; if the data is gone for good, see `flotilla recover --help`",
            false if self.unreachable.is_empty() => "",
            false if self.is_lasting => {
                "; if their hosts are lost for good, and not just cut off from here, see wiki/Recovery.md"
            }
            false => "; the others may have a quorum behind a partition, so check their hosts",
        };
        format!("{}{otherwise}", steps.join(", and "))
    }
}
