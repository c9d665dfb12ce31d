//! Names the users who hold nearly all of their share of a resource, or whose requests exceed a limit.

use std::collections::BTreeMap;

use flotilla_proto::format;
use flotilla_proto::kv_v1::{OversizedRequests, ShareUsage};

use crate::health::{ClusterView, Problem, ProblemKind};

/// For how long a request that has exceeded a limit is reported.
const OVERSIZED_AGE_MS_MAX: u64 = 10 * 60 * 1000;

/// Returns one problem for each user and resource at nine tenths of the share, and one for each user and
/// command that has recently exceeded a limit.
pub(super) fn problems(view: &ClusterView) -> Vec<Problem> {
    let mut found = BTreeMap::<_, (&ShareUsage, Vec<u64>)>::new();
    let mut oversized = BTreeMap::<_, (&OversizedRequests, Vec<u64>)>::new();
    for status in view.statuses() {
        for it in status.oversized_requests.iter().filter(|it| it.age_ms < OVERSIZED_AGE_MS_MAX) {
            oversized.entry((&it.user, &it.command)).or_insert((it, Vec::new())).1.push(status.node);
        }
        for usage in status.shares.iter().filter(|usage| usage.held >= usage.share - usage.share / 10) {
            found.entry((&usage.user, &usage.resource)).or_insert((usage, Vec::new())).1.push(status.node);
        }
    }
    let oversized = oversized.into_values().map(|(requests, nodes)| oversized_problem(requests, nodes));
    found.into_values().map(|(usage, nodes)| problem(usage, nodes)).chain(oversized).collect()
}

fn oversized_problem(requests: &OversizedRequests, nodes: Vec<u64>) -> Problem {
    let OversizedRequests { user, command, age_ms, error, .. } = requests;
    let sender = if user.is_empty() { "a client".to_owned() } else { format!("user {user}") };
    let message = format!(
        "the Redis command {} of {sender} failed on {} ({} ago): {error}",
        command.to_uppercase(),
        format::nodes(nodes.iter().copied()),
        format::millis(*age_ms)
    );
    let next_step = "make the request smaller, or give the nodes more memory, from which most limits follow";
    Problem::new(ProblemKind::RequestTooLarge, message, next_step).on_nodes(nodes)
}

fn problem(ShareUsage { resource, user, held, share }: &ShareUsage, nodes: Vec<u64>) -> Problem {
    let place = format::nodes(nodes.iter().copied());
    let message = format!("user {user} holds {held} {resource} on {place}, and its share is {share}");
    let next_step = "check its clients, or stop the user with `flotilla user disable`";
    Problem::new(ProblemKind::ShareExhausted, message, next_step).on_nodes(nodes)
}
