//! Values with a time to live.
//!
//! It counts in the shard's replicated time (`wiki/Glossary.md`). That follows the clocks of leaders, which may be ten seconds off; where
//! a leader may not stamp it stands still, and nobody is given a time to live (`wiki/decisions/0012-a-leaders-clock.md`). So a value
//! that has seconds to live may be gone at any moment, and one that has a day must be there as long as a run lasts. The first kind is
//! marked, so that the last reads can wait until it is gone: it must go once all clocks are right.

use std::ops::Range;
use std::time::Duration;

use flotilla_checker::expiry;
use flotilla_checker::history::{Action, ByteString, OpOutcome, Operation};
use flotilla_client::Client;

use crate::context::WorkloadContext;
use crate::execute::{error_outcome, execute, history_operation, written};
use crate::stopwatch::Stopwatch;
use flotilla_env::Rng;

/// A short life.
const SHORT_TTL: Range<Duration> = Duration::from_millis(100)..Duration::from_secs(2);
/// A life that outlasts any run.
const LONG_TTL: Duration = Duration::from_secs(24 * 3600);
/// At the end of values with a short life, and of no others.
const SHORT_TTL_SUFFIX: &str = "!";

/// Whether a value that the load wrote has only a short time to live.
pub fn has_short_ttl(value: &ByteString) -> bool {
    value.bytes().ends_with(SHORT_TTL_SUFFIX.as_bytes())
}

/// What there is to write down of a value's end when it is written: if it must go soon, it may be gone at any moment.
pub(crate) fn expiry_operation(operation: &Operation, context: &WorkloadContext) -> Option<Operation> {
    let Action::Put { value } = &operation.action else { return None };
    let may_exist = !matches!(operation.outcome, OpOutcome::Fail { .. });
    let expiry_op = || {
        expiry::operation(operation.key.clone(), value.clone(), operation.called_ns, context.new_client_id())
    };
    (may_exist && has_short_ttl(value)).then(expiry_op)
}

/// Reads the key, or writes it with a short life, a long one, or for ever.
pub(crate) async fn execute_ttl_op(
    client: &Client,
    stopwatch: &Stopwatch,
    client_id: u64,
    key: &str,
    token: &str,
    rng: &Rng,
) -> Operation {
    let (suffix, ttl) = match rng.below(10) {
        0 | 1 => (SHORT_TTL_SUFFIX, rng.duration(SHORT_TTL)),
        2 => (";", LONG_TTL),
        3 => {
            let action = Action::Put { value: format!("{token};").into_bytes().into() };
            return execute(client, stopwatch, client_id, key, action).await;
        }
        _ => return execute(client, stopwatch, client_id, key, Action::Get).await,
    };
    let value = ByteString::from(format!("{token}{suffix}").into_bytes());
    let called_ns = stopwatch.now_ns();
    let result = client.put_with_ttl(key.to_owned(), value.0.clone(), ttl).await;
    let timestamps = (called_ns, stopwatch.now_ns());
    let outcome = result.map_or_else(|error| error_outcome(&error), |write| OpOutcome::Ok(written(write)));
    history_operation(client_id, key, Action::Put { value }, timestamps, outcome)
}
