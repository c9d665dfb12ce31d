//! Values with a time to live.
//!
//! It counts in the shard's replicated time (`wiki/Glossary.md`). That follows the clocks of leaders, which may be ten seconds off; where
//! a leader may not stamp it stands still, and nobody is given a time to live (`wiki/decisions/0012-a-leaders-clock.md`). So a value
//! that has seconds to live may be gone at any moment, and one that has a day must be there as long as a run lasts. The first kind is
//! marked, so that the last reads can wait until it is gone: it must go once all clocks are right.

use std::ops::Range;
use std::time::Duration;

use flotilla_checker::expiry;
use flotilla_checker::history::{Action, Operation, Outcome, Text};
use flotilla_client::Client;

use crate::operate::{failure, operate, operation, written};
use crate::site::Site;
use crate::stopwatch::Stopwatch;
use flotilla_env::Rng;

/// A short life.
const BRIEF: Range<Duration> = Duration::from_millis(100)..Duration::from_secs(2);
/// A life that outlasts any run.
const LONG: Duration = Duration::from_secs(24 * 3600);
/// At the end of values with a short life, and of no others.
const MARK: &str = "!";

/// Whether a value that the load wrote has only a short time to live.
pub fn is_brief(value: &Text) -> bool {
    value.bytes().ends_with(MARK.as_bytes())
}

/// What there is to write down of a value's end when it is written: if it must go soon, it may be gone at any moment.
pub(crate) fn end(operation: &Operation, site: &Site) -> Option<Operation> {
    let Action::Put { value } = &operation.action else { return None };
    let may_be_there = !matches!(operation.outcome, Outcome::Fail { .. });
    let end = || expiry::of(operation.key.clone(), value.clone(), operation.called_ns, site.new_client());
    (may_be_there && is_brief(value)).then(end)
}

/// Reads the key, or writes it with a short life, a long one, or for ever.
pub(crate) async fn expire(
    client: &Client,
    stopwatch: &Stopwatch,
    who: u64,
    key: &str,
    token: &str,
    rng: &Rng,
) -> Operation {
    let (end, ttl) = match rng.below(10) {
        0 | 1 => (MARK, rng.duration(BRIEF)),
        2 => (";", LONG),
        3 => {
            let action = Action::Put { value: format!("{token};").into_bytes().into() };
            return operate(client, stopwatch, who, key, action).await;
        }
        _ => return operate(client, stopwatch, who, key, Action::Get).await,
    };
    let value = Text::from(format!("{token}{end}").into_bytes());
    let called_ns = stopwatch.now_ns();
    let answer = client.put_with_ttl(key.to_owned(), value.0.clone(), ttl).await;
    let stamps = (called_ns, stopwatch.now_ns());
    let outcome = answer.map_or_else(|error| failure(&error), |done| Outcome::Ok(written(done)));
    operation(who, key, Action::Put { value }, stamps, outcome)
}
