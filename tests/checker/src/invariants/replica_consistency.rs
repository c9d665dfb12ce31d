//! The `replica-consistency` invariant: replicas of a group hold the same rows at the same applied index.
//!
//! The rows are a function of the log up to the applied index, so the digest at an index never changes, even
//! across restarts and snapshot installs.
//!
//! Views without a digest are skipped, and only the latest [`INDICES_MAX`] indexes are remembered.

use std::collections::BTreeMap;

use super::{Invariant, running_replicas, violation};
use crate::history::{NodeView, Violation};

/// The number of indexes remembered per group.
const INDICES_MAX: usize = 4096;

/// Checks that replicas report the same digest at the same applied index.
#[derive(Default)]
pub struct ReplicaConsistency {
    /// The first digest reported, by `(gid, incarnation)` and applied index.
    groups: BTreeMap<(u64, u64), BTreeMap<u64, ReportedDigest>>,
}

#[derive(Clone, Copy)]
struct ReportedDigest {
    digest: u64,
    node: u64,
}

impl Invariant for ReplicaConsistency {
    fn observe(&mut self, view: &NodeView) -> Vec<Violation> {
        let mut violations = Vec::new();
        for (member, replica) in running_replicas(view) {
            let Some(digest) = replica.digest else { continue };
            let group = self.groups.entry((member.gid, member.incarnation)).or_default();
            let first = *group.entry(replica.applied).or_insert(ReportedDigest { digest, node: view.node });
            if first.digest != digest {
                let message = format!(
                    "rows differ at index {}: digest {:016x} on node {}, {digest:016x} on node {} ({member})",
                    replica.applied, first.digest, first.node, view.node
                );
                violations.push(violation("replica-consistency", view, message));
            }
            if group.len() > INDICES_MAX {
                group.pop_first();
            }
        }
        violations
    }
}
