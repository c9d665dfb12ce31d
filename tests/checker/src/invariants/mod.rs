//! Cluster invariants, checked against node views, dumps and resource measurements.
//!
//! A view ([`NodeView`]) is one node's status at one instant. Views of different nodes are taken at different
//! times, and a follower's state may be stale, so the continuous checks never compare the "current" state of
//! two nodes. They compare facts that must agree whenever they are observed, such as the leader of a term or
//! the digest at a log index.
//!
//! The harness passes every view to [`Invariants::observe`]. It must also call [`Invariants::on_restart`] and
//! [`Invariants::on_disk_rollback`], because volatile and durable state, respectively, may then regress.
//!
//! | name in violations    | checked by                           | when                    |
//! |-----------------------|--------------------------------------|-------------------------|
//! | `single-owner`        | [`SingleOwner`]                      | every view              |
//! | `config-order`        | [`ConfigOrder`]                      | every view              |
//! | `replica-consistency` | [`ReplicaConsistency`]               | every view              |
//! | `terms`               | [`TermMonotonicity`]                 | every view              |
//! | `leaders`             | [`ElectionSafety`]                   | every view              |
//! | `reported-quorum`     | [`ReportedQuorum`]                   | every view              |
//! | `commits`             | [`CommitMonotonicity`]               | every view              |
//! | `jobs`                | [`JobStateOrder`]                    | every view              |
//! | `dump-consistency`    | [`FreezeSafety`]                     | every view              |
//! | `dump-consistency`    | [`dump_consistency`]                 | after reading a dump    |
//! | `resource-bounds`     | [`resource_bounds`]                  | every measurement       |
//! | `convergence`         | [`convergence`]                      | after faults are healed |
//! | `key-space`           | [`key_space`]                        | after convergence       |
//! | `process-health`      | [`leaks`]; panics by the harness     | on an idle cluster      |
//! | `availability`        | [`availability`]                     | after the run           |
//! | `reply-fields`        | [`reply_fields`]                     | after the run           |
//! | `non-vacuity`         | [`non_vacuity`]                      | after the run           |
//!
//! The remaining invariants, `linearizability`, `durability` and `exactly-once`, are established by the
//! history checkers ([`crate::check_history`]). Each invariant's module documents its limits.

pub mod availability;
mod commit_monotonicity;
mod config_order;
pub mod convergence;
pub mod dump_consistency;
mod election_safety;
mod freezes;
mod jobs;
pub mod key_space;
pub mod leaks;
pub mod non_vacuity;
mod outage;
mod replica_consistency;
pub mod reply_fields;
mod reported_quorum;
pub mod resource_bounds;
mod single_owner;
mod terms;

pub use commit_monotonicity::CommitMonotonicity;
pub use config_order::ConfigOrder;
pub use election_safety::ElectionSafety;
pub use freezes::FreezeSafety;
pub use jobs::JobStateOrder;
pub use replica_consistency::ReplicaConsistency;
pub use reported_quorum::ReportedQuorum;
pub use single_owner::SingleOwner;
pub use terms::TermMonotonicity;

use crate::history::{NodeView, ReplicaView, Violation};

/// An invariant that is checked incrementally against node views.
pub trait Invariant: Send {
    /// Checks a new view and returns the violations that it reveals.
    fn observe(&mut self, view: &NodeView) -> Vec<Violation>;

    /// Called when a node restarts. Its volatile state may regress.
    fn on_restart(&mut self, _node: u64) {}

    /// Called when a node's disk is replaced by an older copy. Its durable state may regress too.
    fn on_disk_rollback(&mut self, _node: u64) {}
}

/// The set of all invariants that are checked against views.
pub struct Invariants {
    all: Vec<Box<dyn Invariant>>,
}

impl Default for Invariants {
    fn default() -> Self {
        let all: Vec<Box<dyn Invariant>> = vec![
            Box::new(SingleOwner::default()),
            Box::new(ConfigOrder::default()),
            Box::new(ReplicaConsistency::default()),
            Box::new(TermMonotonicity::default()),
            Box::new(ElectionSafety::default()),
            Box::new(ReportedQuorum::default()),
            Box::new(CommitMonotonicity::default()),
            Box::new(FreezeSafety::default()),
            Box::new(JobStateOrder::default()),
        ];
        Self { all }
    }
}

impl Invariants {
    /// Checks a view against every invariant and returns the violations.
    pub fn observe(&mut self, view: &NodeView) -> Vec<Violation> {
        self.all.iter_mut().flat_map(|invariant| invariant.observe(view)).collect()
    }

    /// Records a node's restart. Must be called before the node's first view after the restart.
    pub fn on_restart(&mut self, node: u64) {
        self.all.iter_mut().for_each(|invariant| invariant.on_restart(node));
    }

    /// Records that a node's disk was replaced by an older copy. Must be called before the node starts on
    /// that disk.
    pub fn on_disk_rollback(&mut self, node: u64) {
        self.all.iter_mut().for_each(|invariant| invariant.on_disk_rollback(node));
    }
}

/// The cluster-wide identity of a replica. Member ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ReplicaId {
    gid: u64,
    incarnation: u64,
    member: u64,
}

/// Returns the replicas that have been opened, with their ids. A replica that is starting or failed to open
/// reports only its gid.
fn running_replicas(view: &NodeView) -> impl Iterator<Item = (ReplicaId, &ReplicaView)> {
    let opened = view.replicas.iter().flatten();
    let opened = opened.filter(|replica| replica.member != 0 && replica.role != "starting");
    opened.map(|replica| {
        (ReplicaId { gid: replica.gid, incarnation: replica.incarnation, member: replica.member }, replica)
    })
}

fn violation(check: &str, view: &NodeView, message: String) -> Violation {
    Violation { at_ns: view.at_ns, check: check.to_owned(), message, key: None }
}

impl std::fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.gid {
            0 => write!(f, "member {} of the controller", self.member),
            gid => write!(f, "member {} of group {gid} (incarnation {})", self.member, self.incarnation),
        }
    }
}
