//! The last reads: every key once more, when all is over. What had only a short time to live must be gone then.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use flotilla_checker::history::{Action, HistoryLine, OpOutcome};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::context::WorkloadContext;
use crate::execute::execute;
use crate::ttl::has_short_ttl;

/// How many keys are read at a time.
const READERS: usize = 8;
/// Between two attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Keys that could not be read in time: a healed cluster must answer for every key.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{} keys could not be read within {:.1} s, among them {}: {reason}", keys.len(), timeout.as_secs_f64(), keys[0])]
pub struct FinalReadError {
    /// Which; at least one.
    pub keys: Vec<String>,
    /// How long it was tried.
    pub timeout: Duration,
    /// What was heard last.
    pub reason: String,
}

/// Reads each key until it answers, and until what must expire has; `first_client` is the number of the first client to connect.
pub async fn final_reads(
    context: &WorkloadContext,
    first_client: u64,
    keys: Vec<String>,
    timeout: Duration,
) -> Result<(), Box<FinalReadError>> {
    let deadline = Instant::now() + timeout;
    let remaining = Arc::new(Mutex::new(keys));
    let mut readers = JoinSet::new();
    for number in 0..READERS as u64 {
        readers.spawn(read_all(context.clone(), first_client + number, remaining.clone(), deadline));
    }
    let failed: Vec<(String, String)> = readers.join_all().await.into_iter().flatten().collect();
    let mut unread: Vec<String> = failed.iter().map(|(key, _)| key.clone()).collect();
    unread.append(&mut remaining.lock().unwrap_or_else(PoisonError::into_inner));
    if unread.is_empty() {
        return Ok(());
    }
    let reason =
        failed.into_iter().next().map_or_else(|| "nobody could connect".to_owned(), |(_, reason)| reason);
    Err(Box::new(FinalReadError { keys: unread, timeout, reason }))
}

fn failure_reason(outcome: OpOutcome) -> String {
    match outcome {
        OpOutcome::Ok(_) => "it should have expired, and is still there".to_owned(),
        OpOutcome::Fail { reason } | OpOutcome::Unknown { reason } => reason,
    }
}

async fn read_all(
    context: WorkloadContext,
    number: u64,
    remaining: Arc<Mutex<Vec<String>>>,
    deadline: Instant,
) -> Option<(String, String)> {
    let client = loop {
        match timeout_at(deadline, Box::pin(context.connect(number))).await {
            Ok(Ok(client)) => break client,
            Ok(Err(_)) => sleep(RETRY_INTERVAL).await,
            Err(_) => return None,
        }
    };
    let client_id = context.new_client_id();
    loop {
        let next = remaining.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let key = next?;
        loop {
            let operation = execute(&client, context.stopwatch(), client_id, &key, Action::Get).await;
            let outcome = operation.outcome.clone();
            context.sink().put(HistoryLine::Op(operation));
            match outcome {
                OpOutcome::Ok(answer) if !answer.value.as_ref().is_some_and(has_short_ttl) => break,
                outcome if Instant::now() >= deadline => return Some((key, failure_reason(outcome))),
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }
}
