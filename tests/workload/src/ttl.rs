//! Operations on values with a TTL.
//!
//! A TTL is measured in the shard's replicated time, which follows the clocks of its group's leaders and may
//! be off by ten seconds. While a leader's clock is not trusted, replicated time stops and writes with a TTL
//! are refused (see `wiki/Decisions.md#leader-clocks`).
//!
//! The workload therefore uses two kinds of TTL. A value with a short TTL may disappear at any time, and a
//! value with a long TTL must survive the run. The first kind has a marker suffix, so that the final reads
//! can wait for it to expire, as it must once all clocks are correct.
//!
//! Some puts of both kinds have a Unix expiry time instead: one that has already passed, or a distant one
//! that the value names.

use std::ops::Range;
use std::time::Duration;

use flotilla_checker::expiry;
use flotilla_checker::history::{Action, ByteString, OpOutcome, Operation};
use flotilla_client::Client;

use crate::context::WorkloadContext;
use crate::execute::{error_outcome, execute, history_operation, written};
use crate::stopwatch::Stopwatch;
use flotilla_env::Rng;

/// The range of short TTLs.
const SHORT_TTL: Range<Duration> = Duration::from_millis(100)..Duration::from_secs(2);
/// A TTL that outlasts any run.
pub(crate) const LONG_TTL: Duration = Duration::from_secs(24 * 3600);
/// A Unix time in milliseconds that no clock of a run reaches.
const DISTANT_MS: u64 = 9_999_999_999_000;
/// The suffix that marks exactly the values with a short TTL.
pub(crate) const SHORT_TTL_SUFFIX: &str = "!";

/// Returns whether the workload wrote `value` with a short TTL.
pub fn has_short_ttl(value: &ByteString) -> bool {
    value.bytes().ends_with(SHORT_TTL_SUFFIX.as_bytes())
}

/// Returns the history operation that lets a value expire at any time, if `operation` is a put with a short
/// TTL that may have been applied.
pub(crate) fn expiry_operation(operation: &Operation, context: &WorkloadContext) -> Option<Operation> {
    let Action::Put { value } = &operation.action else { return None };
    let may_exist = !matches!(operation.outcome, OpOutcome::Fail { .. });
    let expiry_op = || {
        expiry::operation(operation.key.clone(), value.clone(), operation.called_ns, context.new_client_id())
    };
    (may_exist && has_short_ttl(value)).then(expiry_op)
}

/// May keep `key` alive for a short TTL. The history omits this, so the checkers fail if it gives the key a
/// version or an event, revives it, or lets a value without a short TTL expire.
pub(crate) async fn sometimes_keep_alive(client: &Client, key: &str, rng: &Rng) {
    if rng.below(4) == 0 {
        drop(client.keep_alive(key.to_owned(), rng.duration(SHORT_TTL), None).await);
    }
}

/// Reads `key`, or writes it with a short TTL, a long TTL or none.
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
    // This choice draws nothing from `rng`, so that recorded seeds keep their operations.
    let checksum: u64 = token.bytes().map(u64::from).sum();
    let value = ByteString::from(format!("{token}{suffix}").into_bytes());
    let (value, expires_at_ms) = match (ttl == LONG_TTL, checksum % 4) {
        (true, 0 | 1) => (expiry::value_until(token, DISTANT_MS + checksum), Some(DISTANT_MS + checksum)),
        (false, 0) => (value, Some(1)),
        _ => (value, None),
    };
    let called_ns = stopwatch.now_ns();
    let result = match expires_at_ms {
        Some(at_ms) => client.put_until(key.to_owned(), value.0.clone(), at_ms).await,
        None => client.put_with_ttl(key.to_owned(), value.0.clone(), ttl).await,
    };
    let timestamps = (called_ns, stopwatch.now_ns());
    let outcome = result.map_or_else(|error| error_outcome(&error), |write| OpOutcome::Ok(written(write)));
    history_operation(client_id, key, Action::Put { value }, timestamps, outcome)
}
