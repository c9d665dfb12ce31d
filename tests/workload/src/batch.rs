//! Several operations in one batch, each written down as an operation on its key.
//!
//! A batch is done together or not at all (`wiki/Architecture.md`, "what is absent"; [`Batch`]). Its operations have client and
//! stamps in common; by that a checker knows them. If a compare fails, that is an answer, and all the rest was certainly not done.

use flotilla_checker::history::{Action, Answer, Operation, Outcome};
use flotilla_client::{Batch, BatchResult, Client, OpResult};

use crate::keys::Key;
use crate::operate::{failure, found, operation, want, written};
use crate::stopwatch::Stopwatch;

/// Does all of it, or nothing. No key may be there twice.
pub(crate) async fn together(
    client: &Client,
    stopwatch: &Stopwatch,
    who: u64,
    asked: Vec<(Key, Action)>,
) -> Vec<Operation> {
    let batch = asked.iter().fold(Batch::new(), |batch, (key, action)| add(batch, &key.name, action));
    let called_ns = stopwatch.now_ns();
    let answer = client.batch(batch).await;
    let stamps = (called_ns, stopwatch.now_ns());
    let outcomes: Vec<Outcome> = match answer {
        Ok(BatchResult::Done { results, .. }) => results.into_iter().map(done).collect(),
        Ok(BatchResult::Failed { index, version }) => undone(index, version, asked.len()),
        Err(error) => vec![failure(&error); asked.len()],
    };
    let asked = asked.into_iter().zip(outcomes);
    asked.map(|((key, action), outcome)| operation(who, &key.name, action, stamps, outcome)).collect()
}

fn add(batch: Batch, key: &str, action: &Action) -> Batch {
    let key = key.to_owned();
    match action {
        Action::Get => batch.get(key),
        Action::Put { value } => batch.put(key, value.0.clone()),
        Action::Append { value } => batch.append(key, value.0.clone()),
        Action::Delete => batch.delete(key),
        Action::Swap { expected, new } => {
            batch.compare_and_set(key, want(expected), new.as_ref().map(|new| new.0.clone()))
        }
    }
}

fn done(result: OpResult) -> Outcome {
    Outcome::Ok(match result {
        OpResult::Read(Some(row)) => found(row),
        // Inside a batch nobody says at which version there was nothing.
        OpResult::Read(None) => Answer { done: true, ..Answer::default() },
        OpResult::Written(done) => written(done),
        OpResult::NoKey => Answer::default(),
    })
}

fn undone(failed: usize, version: u64, len: usize) -> Vec<Outcome> {
    let outcome = |at: usize| match at == failed {
        true => Outcome::Ok(Answer { version: Some(version), ..Answer::default() }),
        false => Outcome::Fail { why: "a compare in the same batch failed".to_owned() },
    };
    (0..len).map(outcome).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compare_that_fails_undoes_the_rest() {
        let outcomes = undone(1, 7, 3);
        let is_fail = |outcome: &Outcome| matches!(outcome, Outcome::Fail { .. });
        assert!(is_fail(&outcomes[0]) && is_fail(&outcomes[2]));
        let Outcome::Ok(answer) = &outcomes[1] else { panic!("the compare was answered") };
        assert_eq!((answer.done, answer.version), (false, Some(7)));
    }
}
