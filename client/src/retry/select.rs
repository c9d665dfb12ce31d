//! Selects the group, replica and deadline of the next attempt.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{GroupHealth, RetryState, Route};
use crate::controller;
use crate::endpoint_error::EndpointErrorKind;
use crate::error::ClientError;

/// The cap on the attempt timeout, which doubles with each round.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// The timeout of one search for a shard's previous owner.
const OWNER_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum time that must remain after a backoff for a write to be retried, capped at a tenth of the
/// call's timeout.
const WRITE_RETRY_TIME_MIN: Duration = Duration::from_millis(50);

/// How long a call without a total time limit waits for a group that has lost its quorum.
const LOST_QUORUM_WAIT: Duration = Duration::from_secs(2);

/// The longest delay between two attempts of a write that waits for a thaw.
const THAW_POLL_INTERVAL_MAX: Duration = Duration::from_millis(400);
/// The time that a write which waits for a thaw leaves for its last attempt, capped at a quarter of the
/// call's timeout.
const THAW_LAST_ATTEMPT_TIME: Duration = Duration::from_millis(500);

/// Returns `delay`, or all the `remaining` time if too little would be left for another attempt. An attempt
/// cut short by the deadline would turn a definite failure into an unknown outcome.
fn write_retry_delay(delay: Duration, remaining: Duration, total: Duration) -> Duration {
    if delay + WRITE_RETRY_TIME_MIN.min(total / 10) < remaining { delay } else { remaining }
}

tokio::task_local! {
    static IS_WITHDRAWN: ();
}

/// Calls `poll`. A call that it polls makes no further attempt, and fails as if its deadline had passed,
/// unless an earlier attempt may have taken effect. Dropping the call would not tell the two cases apart.
pub fn poll_withdrawn<T>(poll: impl FnOnce() -> T) -> T {
    IS_WITHDRAWN.sync_scope((), poll)
}

impl RetryState<'_> {
    /// Sleeps for the pending backoff and returns the current time. Returns `None` if the deadline has
    /// passed, the client was stopped or the call is [withdrawn](poll_withdrawn).
    pub(super) async fn wait(&mut self) -> Option<Instant> {
        let delay = std::mem::take(&mut self.delay);
        let stopping = self.context.env.spawner.token();
        let is_first_attempt = self.attempts.is_empty() && self.rounds == 0;
        if !is_first_attempt {
            let remaining = self.options.deadline.saturating_duration_since(Instant::now());
            let total = self.options.deadline.saturating_duration_since(self.started);
            let delay = if self.options.is_write {
                write_retry_delay(delay, remaining, total)
            } else {
                delay.min(remaining)
            };
            if std::mem::take(&mut self.wake_on_topology_change) {
                let mut views = self.context.topology.subscribe();
                // Wake up after the delay or on a topology update, whichever comes first.
                let _ = timeout(delay, views.changed()).await;
            } else if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
        }
        // The first attempt directly follows `RetryState::new`, so it can skip reading the clock.
        let now = if is_first_attempt { self.started } else { Instant::now() };
        let is_withdrawn = !self.outcome_unknown && IS_WITHDRAWN.try_get().is_ok();
        (now < self.options.deadline && !stopping.is_cancelled() && !is_withdrawn).then_some(now)
    }

    pub(super) fn target_gid(&self) -> Option<u64> {
        match self.options.route {
            Route::Controller => Some(0),
            Route::Shard(shard) => self.gid.or_else(|| self.context.topology.owner(shard)),
        }
    }

    /// Backs off because the cached config assigns the shard to no group, as is the case before the first
    /// `Join`.
    pub(super) fn on_unassigned_shard(&mut self) {
        self.got_response = true;
        self.last_error = match self.options.route {
            Route::Shard(shard) => format!("shard {shard} belongs to no group yet: join a group first"),
            Route::Controller => String::new(),
        };
        self.context.topology.refresh_needed.notify_one();
        self.end_round(Duration::ZERO);
        self.wake_on_topology_change = true;
    }

    /// Returns a replica of `gid` that has not been tried in this round. Prefers the hinted replica, then the
    /// cached leader. A stale read first tries the replica in its own process.
    pub(super) fn pick_replica(&mut self, gid: u64) -> Option<Arc<str>> {
        let is_untried =
            |address: &Arc<str>| !self.attempts.iter().any(|it| it.gid == gid && it.address == *address);
        if let Some(address) = self.preferred.take().filter(is_untried) {
            return Some(address);
        }
        if self.options.any_replica
            && self.tried_gids.is_empty()
            && let Some(node) = self.context.local_node.get().filter(|node| node.has_current_replica(gid))
        {
            return Some(node.address().into());
        }
        let topology = &self.context.topology;
        if let Some(leader) = topology.leader(gid).filter(is_untried)
            && !self.options.any_replica
        {
            return Some(leader);
        }
        let mut candidates = topology.candidates(gid);
        if candidates.is_empty() {
            self.last_error = format!("group {gid} is not in the registry yet, or has left");
            topology.refresh_needed.notify_one();
            return None;
        }
        let count = candidates.len();
        let draw = || usize::try_from(self.context.env.random.below(64)).unwrap_or(0);
        candidates.rotate_left(*self.rotation.get_or_insert_with(draw) % count);
        if !self.options.any_replica {
            // Otherwise calls that have time for only one attempt could all spend it on the same hung node.
            topology.sort_failed_last(&mut candidates);
        }
        candidates.into_iter().find(is_untried)
    }

    pub(super) fn attempt_deadline(&self, now: Instant) -> Instant {
        let attempt_timeout = self.options.attempt_timeout * 2u32.saturating_pow(self.rounds.min(8));
        self.options.deadline.min(now + attempt_timeout.min(ATTEMPT_TIMEOUT_MAX))
    }

    pub(super) fn end_round(&mut self, at_least: Duration) {
        self.delay = at_least + self.backoff.next_delay(&*self.context.env.random);
        self.rounds += 1;
        self.rotation = self.rotation.map(|rotation| rotation + 1);
        self.gid = None;
        self.preferred = None;
        self.attempts.clear();
        self.denied_gids.clear();
    }

    /// Plans another attempt of a call that a freeze or a fence has refused. Returns false if too little time
    /// is left, because an attempt that the deadline cuts short would have an unknown outcome.
    ///
    /// The delay is a tenth of the time waited so far, so the write notices the thaw soon after it happens.
    pub(super) fn wait_for_thaw(&mut self, at_least: Duration) -> bool {
        let total = self.options.deadline.saturating_duration_since(self.started);
        let delay = (self.started.elapsed() / 10).min(THAW_POLL_INTERVAL_MAX).max(at_least);
        let remaining = self.options.deadline.saturating_duration_since(Instant::now());
        // The group is answering, so neither the backoff nor the attempt timeout grows.
        self.delay = delay;
        self.attempts.clear();
        self.denied_gids.clear();
        self.rounds = self.rounds.max(1);
        delay.saturating_add(THAW_LAST_ATTEMPT_TIME.min(total / 4)) < remaining
    }

    /// Clears the shard's owner override if no replica of `gid` replied about the shard in this round. The
    /// group may have left the cluster, so routing falls back to the shard's owner in the config.
    pub(super) fn clear_stale_override(&self, gid: u64) {
        let is_working =
            self.attempts.iter().any(|attempt| attempt.gid == gid && attempt.health == GroupHealth::Working);
        if let Route::Shard(shard) = self.options.route
            && !is_working
        {
            self.context.topology.clear_serving_group(shard, gid);
        }
    }

    /// Returns the shard's previous owner if no replica of `gid` replied about the shard. The previous owner
    /// keeps serving the shard until it seals it (stops serving it for the handoff). The search starts only
    /// after one round if `gid` is unreachable, or three if it responds, so that an ordinary election does
    /// not make every client query old configs.
    pub(super) async fn find_previous_owner(&mut self, gid: u64) -> Option<u64> {
        let Route::Shard(shard) = self.options.route else { return None };
        let of_gid = || self.attempts.iter().filter(|attempt| attempt.gid == gid);
        let silent = of_gid().all(|attempt| attempt.error.is_some());
        let rounds_min = if silent { 1 } else { 3 };
        let is_due = self.rounds >= rounds_min || self.should_fail_early();
        if !is_due || of_gid().any(|attempt| attempt.health == GroupHealth::Working) {
            return None;
        }
        let start_config =
            self.owner_search_config.unwrap_or_else(|| self.context.topology.view().config.num);
        let deadline = self.options.deadline.min(Instant::now() + OWNER_SEARCH_TIMEOUT);
        let is_tried = |gid: u64| {
            self.attempts.iter().any(|attempt| attempt.gid == gid) || self.denied_gids.contains(&gid)
        };
        // Boxed because it is recursive: the query to the controller runs this same retry loop.
        let search = controller::find_previous_owner(self.context, shard, start_config, deadline);
        let found = Box::pin(search).await;
        self.owner_search_config = found.map(|(num, _)| num);
        found.map(|(_, owner)| owner).filter(|owner| !is_tried(*owner))
    }

    /// Returns whether the call should fail before its deadline: in this round, most replicas of its group
    /// were unreachable and the others had no quorum. That is never so in an election or a rolling restart.
    pub(super) fn should_fail_early(&self) -> bool {
        let Some(first) = self.attempts.first() else { return false };
        let of_group = || self.attempts.iter().filter(|attempt| attempt.gid == first.gid);
        let unreachable = of_group().filter(|attempt| attempt.error.is_some()).count();
        let without_quorum = of_group().filter(|attempt| attempt.health == GroupHealth::NoQuorum).count();
        let has_total_timeout = self.options.limit == self.options.deadline;
        !has_total_timeout
            && !self.outcome_unknown
            && self.started.elapsed() >= LOST_QUORUM_WAIT
            && (1..unreachable).contains(&without_quorum)
            && unreachable + without_quorum == of_group().count()
    }

    /// Returns whether every endpoint tried in this round belongs to another cluster, has another protocol
    /// version or is not a Flotilla node, so that retrying is pointless. The result is false until one round
    /// has ended for the controller, and until five have for a shard group, whose addresses a newer registry
    /// may correct.
    pub(super) fn is_permanent_failure(&self) -> bool {
        let rounds_min = if self.options.route == Route::Controller { 1 } else { 5 };
        let is_permanent = |kind| {
            use EndpointErrorKind::{Incompatible, NotFlotilla, PeerPort, Tls, WrongCluster};
            matches!(kind, WrongCluster | Incompatible | NotFlotilla | PeerPort | Tls)
        };
        self.rounds >= rounds_min
            && !self.attempts.is_empty()
            && self.attempts.iter().all(|attempt| attempt.error.is_some_and(is_permanent))
    }

    pub(super) fn into_permanent_error(self) -> ClientError {
        let Some(failure) =
            self.attempts.first().and_then(|attempt| self.endpoint_errors.get(&attempt.address))
        else {
            return ClientError::Stopped;
        };
        let endpoint = failure.endpoint.to_string();
        let detail = failure.detail.clone();
        match failure.kind {
            EndpointErrorKind::WrongCluster => ClientError::WrongCluster { endpoint, detail },
            EndpointErrorKind::Incompatible => ClientError::Incompatible { endpoint, detail },
            EndpointErrorKind::PeerPort => ClientError::Invalid(detail),
            EndpointErrorKind::Tls => ClientError::Tls { endpoint, detail },
            _ => ClientError::NotFlotilla { endpoint, detail },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_is_not_retried_just_before_deadline() {
        let ms = Duration::from_millis;
        let delay =
            |delay, remaining, total| write_retry_delay(ms(delay), ms(remaining), ms(total)).as_millis();
        assert_eq!([delay(100, 151, 9000), delay(100, 149, 9000), delay(100, 70, 9000)], [100, 149, 70]);
        assert_eq!([delay(5, 16, 100), delay(5, 14, 100)], [5, 14]);
    }
}
