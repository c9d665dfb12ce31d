//! Names the groups whose leader refuses writes because of its clock or at a limit.

use flotilla_proto::format::{self, agree};
use flotilla_proto::kv_v1::WriteRefusal;
use flotilla_proto::kv_v1::write_refusal::Cause;

use crate::health::problem::ByCause;
use crate::health::{ClusterView, Problem, ProblemKind};

pub(super) fn problems(view: &ClusterView) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut distrusted = ByCause::new();
    for status in view.statuses() {
        for refusal in &status.write_refusals {
            let problem = match refusal.cause() {
                Cause::Clock => {
                    distrusted.add(status.node, refusal.gid, None);
                    continue;
                }
                Cause::IdempotencyKeys => full_problem(refusal),
                Cause::Limit => limit_problem(refusal).aged(view.now_ms, refusal.age_ms),
            };
            problems.push(problem.on_nodes([status.node]).in_groups([refusal.gid]));
        }
    }
    problems.extend(distrusted.into_problems(view.now_ms, |node, gids| clock_problem(*node, gids)));
    problems
}

fn clock_problem(node: u64, gids: &[u64]) -> Problem {
    let message = format!(
        "the clock of node {node} has just jumped forward or differs from a quorum's, so {} {} writes with a \
         TTL or an idempotency key, and nothing expires there",
        format::groups(gids.iter().copied()),
        agree(gids, "refuses", "refuse")
    );
    let next_step = "check the time servers; a jump that all clocks have made is accepted after a minute";
    Problem::new(ProblemKind::ClockSkew, message, next_step).on_nodes([node])
}

fn full_problem(WriteRefusal { gid, shards, .. }: &WriteRefusal) -> Problem {
    let message = format!(
        "the idempotency records of {} of group {gid} are at their limit, so writes with a new idempotency \
         key, such as all of the Python client, are refused there",
        format::shards(shards)
    );
    let next_step = "wait, because records expire after 15 minutes, and spread the writes over more hashtags";
    Problem::new(ProblemKind::IdempotencyKeysFull, message, next_step)
}

fn limit_problem(WriteRefusal { gid, error, .. }: &WriteRefusal) -> Problem {
    let message = format!("group {gid} keeps refusing some writes, most recently with: {error}");
    Problem::new(ProblemKind::WritesRefused, message, "reduce the load on that group, or add nodes")
}
