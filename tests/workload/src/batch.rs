//! Executes a batch and records it as one history operation per key.
//!
//! A [`Batch`] is atomic (see `wiki/Consistency.md`). Its operations share a client id and timestamps, which
//! is how the checkers recognize a batch. If a compare fails, it is recorded as a completed operation and the
//! rest of the batch as definitely not applied.

use std::time::Duration;

use flotilla_checker::history::{Action, OpOutcome, OpReply, Operation};
use flotilla_client::{Batch, BatchResult, Client, OpResult};

use crate::execute::{
    error_outcome, from_versioned, history_operation, incremented, to_client_expected, written,
};
use crate::keys::Key;
use crate::stopwatch::Stopwatch;

/// Executes `actions` as one atomic batch and returns their history operations. The keys must be distinct.
pub(crate) async fn execute_batch(
    client: &Client,
    stopwatch: &Stopwatch,
    client_id: u64,
    actions: Vec<(Key, Action)>,
) -> Vec<Operation> {
    let batch =
        actions.iter().fold(Batch::new(), |batch, (key, action)| add_to_batch(batch, &key.name, action));
    let called_ns = stopwatch.now_ns();
    let result = client.batch(batch).await;
    let timestamps = (called_ns, stopwatch.now_ns());
    let outcomes: Vec<OpOutcome> = match result {
        Ok(BatchResult::Done { results, .. }) => results.into_iter().map(success_outcome).collect(),
        Ok(BatchResult::Failed { index, version }) => failed_compare_outcomes(index, version, actions.len()),
        Err(error) => vec![error_outcome(&error); actions.len()],
    };
    let actions = actions.into_iter().zip(outcomes);
    actions
        .map(|((key, action), outcome)| history_operation(client_id, &key.name, action, timestamps, outcome))
        .collect()
}

fn add_to_batch(batch: Batch, key: &str, action: &Action) -> Batch {
    let key = key.to_owned();
    match action {
        Action::Get => batch.get(key),
        Action::Put { value } => batch.put(key, value.0.clone()),
        Action::Append { value } => batch.append(key, value.0.clone()),
        Action::Delete => batch.delete(key),
        Action::Increment { delta } => batch.increment(key, *delta),
        Action::Expire { ttl_ms: 0 } => batch.persist(key),
        Action::Expire { ttl_ms } => batch.expire(key, Duration::from_millis(*ttl_ms)),
        Action::Swap { expected, new } => {
            batch.compare_and_set(key, to_client_expected(expected), new.as_ref().map(|new| new.0.clone()))
        }
    }
}

fn success_outcome(result: OpResult) -> OpOutcome {
    OpOutcome::Ok(match result {
        OpResult::Read(Some(row)) => from_versioned(row),
        // A batch reports no version for a read of an absent key.
        OpResult::Read(None) => OpReply { done: true, ..OpReply::default() },
        OpResult::Written(write) => written(write),
        OpResult::Incremented(result) => incremented(result),
        OpResult::NoKey => OpReply::default(),
    })
}

fn failed_compare_outcomes(failed_index: usize, version: u64, len: usize) -> Vec<OpOutcome> {
    let outcome = |index: usize| match index == failed_index {
        true => OpOutcome::Ok(OpReply { version: Some(version), ..OpReply::default() }),
        false => OpOutcome::Fail { reason: "a compare in the same batch failed".to_owned() },
    };
    (0..len).map(outcome).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_compare_fails_rest_of_batch() {
        let outcomes = failed_compare_outcomes(1, 7, 3);
        let is_fail = |outcome: &OpOutcome| matches!(outcome, OpOutcome::Fail { .. });
        assert!(is_fail(&outcomes[0]) && is_fail(&outcomes[2]));
        let OpOutcome::Ok(reply) = &outcomes[1] else { panic!("the failed compare must have a reply") };
        assert_eq!((reply.done, reply.version), (false, Some(7)));
    }
}
