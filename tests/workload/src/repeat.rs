//! Sends one write in several calls with the same idempotency key, and records them as one operation.
//!
//! The checkers then find a write that was applied more than once. This module checks that all calls that
//! succeeded got the same result.

use flotilla_checker::history::{Action, HistoryLine, OpOutcome, OpReply, Operation, Violation};
use flotilla_client::Client;

use crate::context::WorkloadContext;
use crate::execute::execute;

/// Calls `action` once through each of `clients`, which must have the same idempotency key. Returns the
/// operation, and whether a call succeeded after an earlier one that may have been applied.
pub(crate) async fn execute_repeatedly(
    clients: &[Client],
    context: &WorkloadContext,
    client_id: u64,
    key: &str,
    action: Action,
) -> (Operation, bool) {
    let mut calls = Vec::new();
    for client in clients {
        calls.push(execute(client, context.stopwatch(), client_id, key, action.clone()).await);
    }
    let result = |call: &Operation| match &call.outcome {
        OpOutcome::Ok(reply) => Some(OpReply { config: None, gid: None, ..reply.clone() }),
        OpOutcome::Fail { .. } | OpOutcome::Unknown { .. } => None,
    };
    let results: Vec<_> = calls.iter().filter_map(result).collect();
    if results.windows(2).any(|pair| pair[0] != pair[1]) {
        context.sink().put(HistoryLine::Violation(Violation {
            at_ns: context.stopwatch().now_ns(),
            check: "idempotency".to_owned(),
            message: format!(
                "calls of {action:?} with one idempotency key got different results: {results:?}"
            ),
            key: Some(calls[0].key.clone()),
        }));
    }
    let may_apply = |call: &&Operation| !matches!(call.outcome, OpOutcome::Fail { .. });
    let was_repeated = calls.iter().filter(may_apply).skip(1).any(|call| result(call).is_some());
    // The write cannot precede the first call that may have applied it, nor follow the first result.
    let first = calls.iter().find(may_apply).unwrap_or(&calls[0]);
    let last = calls.iter().find(|call| result(call).is_some()).unwrap_or(first);
    (Operation { called_ns: first.called_ns, ..last.clone() }, was_repeated)
}
