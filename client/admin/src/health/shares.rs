//! Names the users who hold nearly all of their share of a resource.

use std::collections::BTreeMap;

use flotilla_proto::format;
use flotilla_proto::kv_v1::ShareUsage;

use crate::health::{ClusterView, Problem, ProblemKind};

/// Returns one problem for each user and resource at nine tenths of the share.
pub(super) fn problems(view: &ClusterView) -> Vec<Problem> {
    let mut found = BTreeMap::<_, (&ShareUsage, Vec<u64>)>::new();
    for status in view.statuses() {
        for usage in status.shares.iter().filter(|usage| usage.held >= usage.share - usage.share / 10) {
            found.entry((&usage.user, &usage.resource)).or_insert((usage, Vec::new())).1.push(status.node);
        }
    }
    found.into_values().map(|(usage, nodes)| problem(usage, nodes)).collect()
}

fn problem(ShareUsage { resource, user, held, share }: &ShareUsage, nodes: Vec<u64>) -> Problem {
    let place = format::nodes(nodes.iter().copied());
    let message = format!("user {user} holds {held} {resource} on {place}, and its share is {share}");
    let next_step = "check its clients, or stop the user with `flotilla user disable`";
    Problem::new(ProblemKind::ShareExhausted, message, next_step).on_nodes(nodes)
}
