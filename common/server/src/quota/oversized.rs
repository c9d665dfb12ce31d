//! The requests that have failed at a limit on their size or their time.
//!
//! A library may repeat such a request for ever without telling its application, so the node reports it.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::kv_v1::OversizedRequests;
use tokio::time::Instant;

use super::{ClientQuota, NodeQuota};
use crate::auth::Caller;

/// The pairs of a user and a command that are remembered. Each is a series of a metric.
const ENTRIES_MAX: usize = 256;
/// How often one pair is logged at most.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The failures of each user and command.
pub(super) type Oversized = BTreeMap<(String, &'static str), Failures>;

pub(super) struct Failures {
    count: u64,
    latest_at: Instant,
    latest_error: String,
    logged_at: Option<Instant>,
}

impl ClientQuota {
    /// Records that a `command` of `caller` has failed with `error`, which names a limit.
    pub fn report_oversized(&self, caller: &Caller, command: &'static str, error: &str) {
        let now = Instant::now();
        let user = caller.name();
        let mut all = self.0.node.oversized.lock();
        let first = Failures { count: 0, latest_at: now, latest_error: String::new(), logged_at: None };
        let failures = all.entry((user.to_owned(), command)).or_insert(first);
        failures.count += 1;
        failures.latest_at = now;
        error.clone_into(&mut failures.latest_error);
        if failures.logged_at.is_none_or(|at| at + LOG_INTERVAL <= now) {
            failures.logged_at = Some(now);
            let client = self.address().map(tracing::field::display);
            let count = failures.count;
            tracing::warn!(user, command, client, count, "a Redis request has exceeded a limit: {error}");
        }
        if all.len() > ENTRIES_MAX
            && let Some(oldest) = all.iter().min_by_key(|(_, it)| it.latest_at).map(|(key, _)| key.clone())
        {
            all.remove(&oldest);
        }
    }
}

impl NodeQuota {
    /// Returns what [`ClientQuota::report_oversized`] has recorded.
    pub fn oversized_requests(&self) -> Vec<OversizedRequests> {
        let describe = |((user, command), failures): (&(String, &str), &Failures)| OversizedRequests {
            user: user.clone(),
            command: (*command).to_owned(),
            count: failures.count,
            age_ms: u64::try_from(failures.latest_at.elapsed().as_millis()).unwrap_or(u64::MAX),
            error: failures.latest_error.clone(),
        };
        self.oversized.lock().iter().map(describe).collect()
    }
}
