//! Executes actions on keys of one shard as a transaction, and records it as one history operation per key.
//!
//! The operations share a client id and timestamps, which is how the checkers recognize a transaction. A swap
//! becomes a comparison and a write. If the else branch runs, the first comparison that failed is recorded as
//! a refused swap, and the other actions as definitely not applied.

use flotilla_checker::history::{Action, Expected, OpOutcome, OpReply, Operation};
use flotilla_client::Client;

use crate::execute::{error_outcome, history_operation};
use crate::stopwatch::Stopwatch;
use crate::txn_request::{KeyAction, TxnReply, TxnRequest};

/// Executes `actions` atomically and returns their history operations. The keys must be distinct.
pub(crate) async fn execute_shard_txn(
    client: &Client,
    stopwatch: &Stopwatch,
    client_id: u64,
    actions: Vec<KeyAction>,
) -> Vec<Operation> {
    let request = to_request(&actions);
    let called_ns = stopwatch.now_ns();
    let result = request.send(client).await.map_err(|error| error_outcome(&error));
    to_operations(client_id, actions, (called_ns, stopwatch.now_ns()), result)
}

/// Returns the transaction that applies `actions` if the conditions of all swaps hold.
pub(crate) fn to_request(actions: &[KeyAction]) -> TxnRequest {
    let mut compares = Vec::new();
    let mut then = Vec::new();
    for (key, mut action) in actions.iter().cloned() {
        if let Action::Swap { expected, new } = action {
            compares.push((key.clone(), expected));
            action = new.map_or(Action::Delete, |value| Action::Put { value });
        }
        then.push((key, action));
    }
    TxnRequest::new(compares, then)
}

/// Converts the result of [`to_request`]'s transaction into one operation for each action.
pub(crate) fn to_operations(
    client_id: u64,
    actions: Vec<KeyAction>,
    timestamps: (u64, u64),
    result: Result<TxnReply, OpOutcome>,
) -> Vec<Operation> {
    let outcomes = match result {
        Ok(reply) if reply.succeeded => {
            assert_eq!(reply.replies.len(), actions.len(), "a transaction has one result for each operation");
            actions.iter().zip(reply.replies).map(|((_, action), reply)| applied(action, reply)).collect()
        }
        Ok(reply) => else_outcomes(&actions, &reply),
        Err(outcome) => vec![outcome; actions.len()],
    };
    let actions = actions.into_iter().zip(outcomes);
    actions
        .map(|((key, action), outcome)| history_operation(client_id, &key, action, timestamps, outcome))
        .collect()
}

fn applied(action: &Action, reply: OpReply) -> OpOutcome {
    // This swap has succeeded although its delete finds no key.
    let deletes_nothing = *action == Action::Swap { expected: Expected::Absent, new: None };
    OpOutcome::Ok(OpReply { done: reply.done || deletes_nothing, ..reply })
}

fn else_outcomes(actions: &[KeyAction], reply: &TxnReply) -> Vec<OpOutcome> {
    let request = to_request(actions);
    // If all comparisons hold, the first is recorded as failed, which the checkers then report.
    let failed = request.failed_compare(reply).unwrap_or(0);
    let version = reply.replies[failed].version.or(reply.counter);
    let outcome = |(key, _): &KeyAction| match *key == request.compares[failed].0 {
        true => OpOutcome::Ok(OpReply { version, ..OpReply::default() }),
        false => OpOutcome::Fail { reason: "a comparison in the same transaction failed".to_owned() },
    };
    actions.iter().map(outcome).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_comparison_fails_rest_of_transaction() {
        let swap = |expected| Action::Swap { expected, new: None };
        let actions =
            [("a", swap(Expected::Absent)), ("b", Action::Delete), ("c", swap(Expected::Version(3)))];
        let absent = OpReply { done: true, ..OpReply::default() };
        let reply = TxnReply { succeeded: false, replies: vec![absent; 2], counter: Some(7) };
        let outcomes = else_outcomes(&actions.map(|(key, action)| (key.to_owned(), action)), &reply);
        assert!(outcomes[..2].iter().all(|outcome| matches!(outcome, OpOutcome::Fail { .. })));
        assert_eq!(outcomes[2], OpOutcome::Ok(OpReply { version: Some(7), ..OpReply::default() }));
    }
}
