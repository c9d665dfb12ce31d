//! Diagnoses a cluster from the status of its nodes.
//!
//! Nodes report only facts. A [`Prober`](crate::Prober) collects them into a [`ClusterView`], and
//! [`assess`] derives the [`Health`] from it, without I/O. `flotilla status`, `flotilla doctor` and the
//! dashboard all use it. The dashboard calls the nodes' peer ports, so it misses faults of a client address.
//!
//! Three rules keep the result truthful and short:
//!
//! * A shard counts as served only if its group has a reachable leader with a quorum.
//! * A [`Problem`] names its cause, since when it exists and the next step. A group without a quorum is
//!   reported once, and not again for each replica that therefore has no leader.
//! * Groups that fail for the same reason share one problem.

mod backups;
mod changes;
mod clocks;
mod cutover;
mod disks;
mod groups;
mod hot_shards;
mod keyspaces;
mod links;
mod moves;
mod nodes;
mod problem;
mod quorum;
mod redundancy;
mod refusals;
mod replicas;
mod shards;
mod shares;
#[cfg(test)]
mod tests;
mod transactions;
mod view;

use flotilla_proto::format;

pub use backups::{ActiveFreeze, schedule_problems};
pub use clocks::ClockJump;
pub use groups::{GroupHealth, ReplicaHealth};
pub use hot_shards::HotShard;
pub use keyspaces::{KeyspaceReport, KeyspaceUsage, QuotaState, percent};
pub use moves::ActiveMove;
pub use problem::{Problem, ProblemKind, Severity};
pub use shards::ShardHealth;
pub use transactions::OldestIntent;
pub use view::{ClusterView, ProbedNode};

/// How long a shard move, a replica change or a transaction must have been blocked to count as stuck. It
/// exceeds an election and the restart of a node.
const STUCK_MS_MIN: u64 = 10_000;

/// The diagnosis of a [`ClusterView`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Health {
    /// The problems: critical ones first, advisory ones last, and causes before their effects.
    pub problems: Vec<Problem>,
    /// The groups that are not torn down, in gid order.
    pub groups: Vec<GroupHealth>,
    /// Every shard, in order. Empty if the view has no config.
    pub shards: Vec<ShardHealth>,
    /// The shard moves in progress, ordered by shard.
    pub moves: Vec<ActiveMove>,
    /// The shards that each overload their group alone, the busiest first.
    pub hot_shards: Vec<HotShard>,
    /// The freezes that each group's leader reports or, without one, its most recent replica.
    pub freezes: Vec<ActiveFreeze>,
    /// What `flotilla ctl reset-clock` would reset.
    pub clock_jumps: Vec<ClockJump>,
}

impl Health {
    /// Returns the most urgent problem that is not [advisory](ProblemKind::is_advisory).
    pub fn worst_problem(&self) -> Option<&Problem> {
        self.problems.iter().find(|problem| !problem.kind.is_advisory())
    }

    /// Returns whether all problems are advisory.
    pub fn is_healthy(&self) -> bool {
        self.worst_problem().is_none()
    }

    /// Returns how many more nodes, whichever they are, can fail before some group loses its quorum. Returns
    /// `None` if a group has none already, or no replicas are known.
    pub fn failures_survived(&self) -> Option<usize> {
        let spare_voters = |group: &GroupHealth| {
            let count = |is_counted: fn(&str) -> bool| {
                group.replicas.iter().filter(|replica| is_counted(&replica.role)).count()
            };
            let quorum = count(|role| role != "learner") / 2 + 1;
            count(|role| matches!(role, "leader" | "follower"))
                .checked_sub(quorum)
                .filter(|_| group.has_quorum)
        };
        self.groups.iter().map(spare_voters).min().flatten()
    }

    /// Returns the number of shards that are served.
    pub fn served_count(&self) -> usize {
        self.shards.iter().filter(|shard| shard.served).count()
    }

    /// Returns the number of keys in the shards that some replica reports. A moving shard is counted once.
    pub fn key_count(&self) -> u64 {
        self.shards.iter().map(|shard| shard.keys).fold(0, u64::saturating_add)
    }

    /// Returns whether [`Self::key_count`] lacks the keys of a group of which no replica reports.
    pub fn is_key_count_partial(&self) -> bool {
        self.groups.iter().any(|group| group.gid != 0 && group.config.is_none())
    }
}

/// Diagnoses the nodes, groups and shards of `view`, in time proportional to its size.
pub fn assess(view: &ClusterView) -> Health {
    let statuses: groups::Statuses = view.statuses().map(|status| (status.node, status)).collect();
    let groups = groups::index(view, &statuses);
    let moves = moves::active(&groups);
    let freezes = backups::freezes(&groups);
    let clock_jumps = clocks::clock_jumps(view, &groups);
    let hot_shards = hot_shards::find(view, &groups, &statuses);
    let (shards, mut problems) = shards::assess(view, &groups, &moves);
    problems.extend(controller_problem(view, &groups).into_iter().chain(recovery_problem(view)));
    let drainable = nodes::drainable(view, &groups);
    problems.extend(nodes::problems(view, &groups, &drainable));
    problems.extend(links::problems(view, &groups, &statuses));
    problems.extend(disks::problems(view, &drainable));
    problems.extend(quorum::problems(view, &groups, &statuses));
    problems.extend(replicas::problems(view, &groups, &statuses));
    problems.extend(redundancy::problems(view));
    problems.extend(groups.values().filter_map(replicas::mismatch_problem));
    problems.extend(changes::problems(view, &groups, &statuses));
    problems.extend(moves::problems(view, &groups, &moves));
    problems.extend(transactions::problem(view, &groups, &statuses, &shards));
    problems.extend(hot_shards.iter().map(hot_shards::problem));
    problems.extend(shares::problems(view));
    problems.extend(keyspaces::problems(view));
    problems.extend(clocks::problems(view, &groups, &clock_jumps));
    problems.extend(refusals::problems(view));
    problems.extend(backups::problems(view, &freezes));
    problems.extend(cutover::problem(view, &groups));
    problems.sort_by_key(|problem| (problem.severity, problem.kind));
    let mut groups: Vec<GroupHealth> = groups.values().map(|group| group.health(&statuses)).collect();
    for shard in shards.iter().filter(|shard| shard.owner != 0) {
        let Ok(index) = groups.binary_search_by_key(&shard.owner, |group| group.gid) else { continue };
        let group = &mut groups[index];
        group.shards += usize::from(shard.served);
        group.owned_shards += 1;
        // A node runs this on the reports of other nodes, and an overflow would stop it.
        group.keys = group.keys.saturating_add(shard.keys);
        group.bytes = group.bytes.saturating_add(shard.bytes);
    }
    Health { problems, groups, shards, moves, hot_shards, freezes, clock_jumps }
}

fn controller_problem(view: &ClusterView, groups: &groups::Groups) -> Option<Problem> {
    // Nodes that are all waiting to be initialised have said so.
    let is_waiting = |probed: &ProbedNode| probed.status.as_ref().is_ok_and(|status| status.bootstrap == 0);
    let is_new = !view.nodes.is_empty() && view.nodes.iter().all(is_waiting);
    let is_electing = groups.get(&0).is_some_and(|controller| controller.is_electing);
    (view.config.is_none() && !is_new && !is_electing).then(|| {
        let problem = Problem::new(
            ProblemKind::ControllerUnreachable,
            "no controller replica is reachable, so shard health is unknown",
            "start the controller's nodes, or add them to --endpoints",
        );
        problem.in_groups([0])
    })
}

fn recovery_problem(view: &ClusterView) -> Option<Problem> {
    let recovery = view.registry.active_recovery()?;
    let message = format!("recovery {} is not complete ({})", recovery.id, format::recovery_phase(recovery));
    let problem = Problem::new(ProblemKind::RecoveryIncomplete, message, "see `flotilla recover verify`");
    Some(problem.aged(view.now_ms, view.median_clock_ms().checked_sub(recovery.started_ms)))
}
