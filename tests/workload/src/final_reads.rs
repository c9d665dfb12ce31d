//! Reads every key once more at the end of a run, so that the checkers can detect lost writes. Values with a
//! short TTL must have expired by then.

use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::{Action, HistoryLine, OpOutcome};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use crate::context::WorkloadContext;
use crate::execute::execute;
use crate::ttl::has_short_ttl;

/// The number of concurrent readers.
const READERS: usize = 8;
/// The delay between attempts to connect or to read a key.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Reads each key until a read succeeds and returns no value with a short TTL, and records every attempt. The
/// readers use client numbers from `first_client` on.
///
/// # Errors
/// Fails if a key is still unreadable, or its value has not expired, after `timeout`.
pub async fn final_reads(
    context: &WorkloadContext,
    first_client: u64,
    keys: Vec<String>,
    timeout: Duration,
) -> Result<(), String> {
    let deadline = Instant::now() + timeout;
    let remaining = Arc::new(Mutex::new(keys));
    let mut readers = JoinSet::new();
    for number in 0..READERS as u64 {
        readers.spawn(read_all(context.clone(), first_client + number, remaining.clone(), deadline));
    }
    let failed: Vec<(String, String)> = readers.join_all().await.into_iter().flatten().collect();
    let mut unread: Vec<String> = failed.iter().map(|(key, _)| key.clone()).collect();
    unread.append(&mut remaining.lock());
    let Some(first) = unread.first() else { return Ok(()) };
    let reason =
        failed.into_iter().next().map_or_else(|| "no client could connect".to_owned(), |(_, reason)| reason);
    let seconds = timeout.as_secs_f64();
    Err(format!("{} keys could not be read within {seconds:.1} s, including {first}: {reason}", unread.len()))
}

fn failure_reason(outcome: OpOutcome) -> String {
    match outcome {
        OpOutcome::Ok(_) => "the value has a short TTL but did not expire".to_owned(),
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
        let next = remaining.lock().pop();
        let key = next?;
        loop {
            let operation = execute(&client, context.stopwatch(), client_id, &key, Action::Get).await;
            let outcome = operation.outcome.clone();
            context.sink().put(HistoryLine::Op(operation));
            match outcome {
                OpOutcome::Ok(reply) if !reply.value.as_ref().is_some_and(has_short_ttl) => break,
                outcome if Instant::now() >= deadline => return Some((key, failure_reason(outcome))),
                _ => sleep(RETRY_INTERVAL).await,
            }
        }
    }
}
