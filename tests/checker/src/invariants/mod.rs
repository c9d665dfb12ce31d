//! What must hold of every node at every moment, judged from what nodes say of themselves as it comes in.
//!
//! One file each, with a header that says what it does not check. The names are those of the scenarios (wiki/Testing.md).
//!
//! ```text
//!   views as they come ----> Invariants::see ----> violations, at once
//!   a node was restarted --> Invariants::restarted   (what is kept in memory only may go back)
//!   an old disk came back -> Invariants::forgot      (and so may what was synced)
//!   all is quiet ----------> converged::missing (I9), key_space::check (I7)
//!   the run is over -------> non_vacuity::check (I12), bounds (I10), the verdicts on the history (I1, I2, I3)
//! ```
//!
//! A view is what a node said at one moment; views of two nodes are of two moments, and a follower's may be old. So
//! nothing here compares two nodes "now": it compares what cannot differ at any two moments.
//!
//! I11 (a dump is one linearizable cut) is judged by `dump_consistency` when a dump was read back; its parts that views can violate by
//! `freezes` and `jobs`. I8 (gaps of shards that do not move) is read off the whole record by `availability`. I13: `leaks` judges what
//! is left when all is quiet; panics are seen by whoever runs the processes.

pub mod availability;
mod commits;
mod config_order;
pub mod convergence;
pub mod dump_consistency;
mod election_safety;
mod freezes;
mod jobs;
pub mod key_space;
pub mod leaks;
pub mod non_vacuity;
mod replica_consistency;
pub mod resource_bounds;
mod single_owner;
mod terms;

pub use commits::CommitMonotonicity;
pub use config_order::ConfigOrder;
pub use election_safety::ElectionSafety;
pub use freezes::FreezeSafety;
pub use jobs::JobStateOrder;
pub use replica_consistency::ReplicaConsistency;
pub use single_owner::SingleOwner;
pub use terms::TermMonotonicity;

use crate::history::{NodeView, ReplicaView, Violation};

/// Something that must hold.
pub trait Invariant: Send {
    /// What a node says of itself.
    fn observe(&mut self, view: &NodeView) -> Vec<Violation>;

    /// A node was started again: what it keeps in memory only may be older than before.
    fn on_restart(&mut self, _node: u64) {}

    /// A node was given an old copy of its disk: also what it had on disk may be older than before.
    fn on_disk_rollback(&mut self, _node: u64) {}
}

/// All invariants that views alone can violate.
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
            Box::new(CommitMonotonicity::default()),
            Box::new(FreezeSafety::default()),
            Box::new(JobStateOrder::default()),
        ];
        Self { all }
    }
}

impl Invariants {
    /// Shows a view to all.
    pub fn observe(&mut self, view: &NodeView) -> Vec<Violation> {
        self.all.iter_mut().flat_map(|invariant| invariant.observe(view)).collect()
    }

    /// Tells all that a node was started again. To be called before the first view after it.
    pub fn on_restart(&mut self, node: u64) {
        self.all.iter_mut().for_each(|invariant| invariant.on_restart(node));
    }

    /// Tells all that a node was given an old copy of its disk. To be called before it is started on it.
    pub fn on_disk_rollback(&mut self, node: u64) {
        self.all.iter_mut().for_each(|invariant| invariant.on_disk_rollback(node));
    }
}

/// A replica, wherever it runs: member numbers are never used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct ReplicaId {
    gid: u64,
    incarnation: u64,
    member: u64,
}

/// The replicas that run, with who they are. One that could not be opened says nothing of itself but its group.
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

#[cfg(test)]
mod fixture {
    use super::*;
    use crate::history::ShardView;

    /// Node 1's member 11 of group 1, which leads in term 5 and has one shard.
    pub(crate) fn replica() -> ReplicaView {
        ReplicaView {
            gid: 1,
            incarnation: 1,
            member: 11,
            role: "leader".to_owned(),
            term: 5,
            applied: 90,
            committed: 92,
            snapshot: 50,
            voters: vec![11, 12, 13],
            digest: Some(7),
            config: 3,
            shards: vec![shard(0, "serving", 3)],
            ..ReplicaView::default()
        }
    }

    pub(crate) fn shard(shard: u32, phase: &str, config: u64) -> ShardView {
        ShardView { shard, phase: phase.to_owned(), config, ..ShardView::default() }
    }

    /// Node 1 says this of its one replica.
    pub(crate) fn view(replica: ReplicaView) -> NodeView {
        node_view(1, vec![replica])
    }

    pub(crate) fn node_view(node: u64, replicas: Vec<ReplicaView>) -> NodeView {
        NodeView { at_ns: 1_000, node, replicas: Some(replicas) }
    }

    /// What it says of these views in turn, in one text.
    pub(crate) fn violation_messages(mut invariant: impl Invariant, views: &[NodeView]) -> String {
        views.iter().flat_map(|view| invariant.observe(view)).map(|violation| violation.message).collect()
    }

    #[test]
    fn healthy_cluster_passes_all_invariants() {
        let mut all = Invariants::default();
        let other = ReplicaView {
            member: 12,
            role: "follower".to_owned(),
            applied: 80,
            digest: Some(6),
            ..replica()
        };
        assert_eq!(all.observe(&view(replica())), []);
        assert_eq!(all.observe(&node_view(2, vec![other])), []);
        assert_eq!(all.observe(&NodeView { at_ns: 0, node: 1, replicas: None }), []);
        let unopened = ReplicaView { gid: 1, role: "stopped".to_owned(), ..ReplicaView::default() };
        assert_eq!(all.observe(&view(unopened)), []);
        let broken = ReplicaView { term: 4, ..replica() };
        assert_eq!(all.observe(&view(broken)).len(), 1);
    }
}
