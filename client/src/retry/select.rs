//! Choosing whom to ask.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::{RetryState, Route};
use crate::controller;
use crate::endpoint_error::EndpointErrorKind;
use crate::error::ClientError;

/// How long any attempt may take.
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// How long finding out about a shard's earlier owner may take.
const OWNER_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// A write is not tried again with less time left than this, or than a tenth of all it had.
const WRITE_RETRY_TIME_MIN: Duration = Duration::from_millis(50);

/// A write's pause when so much is `remaining` of its `total` time. An attempt that the deadline cuts off would make "not done" an "unknown".
fn write_retry_delay(delay: Duration, remaining: Duration, total: Duration) -> Duration {
    if delay + WRITE_RETRY_TIME_MIN.min(total / 10) < remaining { delay } else { remaining }
}

impl RetryState<'_> {
    /// Sleeps as long as the last verdict asked for, and says what time it is; none: out of time.
    pub(super) async fn wait(&mut self) -> Option<Instant> {
        let delay = std::mem::take(&mut self.delay);
        let stopping = self.context.env.spawner.token();
        if !delay.is_zero() {
            let remaining = self.options.deadline.saturating_duration_since(Instant::now());
            let total = self.options.deadline.saturating_duration_since(self.started);
            let delay = if self.options.is_write {
                write_retry_delay(delay, remaining, total)
            } else {
                delay.min(remaining)
            };
            if std::mem::take(&mut self.wake_on_topology_change) {
                let mut views = self.context.topology.subscribe();
                // Over at the pause's end, or when there is something new to go by.
                let _ = timeout(delay, views.changed()).await;
            } else {
                tokio::time::sleep(delay).await;
            }
        }
        // The first time is right after the trip's beginning.
        let is_first_attempt = self.attempts.is_empty() && self.rounds == 0;
        let now = if is_first_attempt { self.started } else { Instant::now() };
        (now < self.options.deadline && !stopping.is_cancelled()).then_some(now)
    }

    pub(super) fn target_gid(&self) -> Option<u64> {
        match self.options.route {
            Route::Controller => Some(0),
            Route::Shard(shard) => self.gid.or_else(|| self.context.topology.owner(shard)),
        }
    }

    /// Nobody owns the shard, as far as is known: before the first Join.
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

    /// Somebody of the group who was not asked in this round.
    pub(super) fn pick_replica(&mut self, gid: u64) -> Option<Arc<str>> {
        let is_untried =
            |address: &Arc<str>| !self.attempts.iter().any(|it| it.gid == gid && it.address == *address);
        if let Some(address) = self.preferred.take().filter(is_untried) {
            return Some(address);
        }
        let topology = &self.context.topology;
        if let Some(leader) = topology.leader(gid).filter(is_untried)
            && !self.options.any_replica
        {
            return Some(leader);
        }
        let mut candidates = topology.candidates(gid);
        if candidates.is_empty() {
            self.last_error = format!("group {gid} is not in the directory yet, or has left");
            topology.refresh_needed.notify_one();
            return None;
        }
        let count = candidates.len();
        let draw = || usize::try_from(self.context.env.random.below(64)).unwrap_or(0);
        candidates.rotate_left(*self.rotation.get_or_insert_with(draw) % count);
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

    /// Nobody of `gid` had anything to say about the shard. If the configuration gives it to another group, then that one
    /// is asked from now on: `gid` may have left for good.
    pub(super) fn clear_stale_override(&self, gid: u64) {
        let knows_shard = self.attempts.iter().any(|attempt| attempt.gid == gid && attempt.knows_shard);
        if let Route::Shard(shard) = self.options.route
            && !knows_shard
        {
            self.context.topology.clear_serving_group(shard, gid);
        }
    }

    /// Who owned the shard before `gid` did, if `gid` has nothing to say: unless that owner has sealed the shard, it serves
    /// on. Tried only after a pause or two, so that an ordinary election does not set everybody walking.
    pub(super) async fn find_previous_owner(&mut self, gid: u64) -> Option<u64> {
        let Route::Shard(shard) = self.options.route else { return None };
        let of_gid = || self.attempts.iter().filter(|attempt| attempt.gid == gid);
        let silent = of_gid().all(|attempt| attempt.error.is_some());
        let rounds_min = if silent { 1 } else { 3 };
        if self.rounds < rounds_min || of_gid().any(|attempt| attempt.knows_shard) {
            return None;
        }
        let below = self.owner_search_config.unwrap_or_else(|| self.context.topology.view().config.num);
        let deadline = self.options.deadline.min(Instant::now() + OWNER_SEARCH_TIMEOUT);
        let is_tried = |gid: u64| {
            self.attempts.iter().any(|attempt| attempt.gid == gid) || self.denied_gids.contains(&gid)
        };
        // Boxed: asking the controller is a call like this one.
        let search = controller::find_previous_owner(self.context, shard, below, deadline);
        let found = Box::pin(search).await;
        self.owner_search_config = found.map(|(num, _)| num);
        found.map(|(_, owner)| owner).filter(|owner| !is_tried(*owner))
    }

    /// Everybody asked is of another cluster or no node at all: time will not help. Asked once more to be sure; replicas
    /// a few times, since a newer directory may know where they are.
    pub(super) fn is_permanent_failure(&self) -> bool {
        let rounds_min = if self.options.route == Route::Controller { 1 } else { 5 };
        let is_permanent =
            |kind| matches!(kind, EndpointErrorKind::WrongCluster | EndpointErrorKind::NotFlotilla);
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
        let (endpoint, detail) = (failure.endpoint.to_string(), failure.detail.clone());
        match failure.kind {
            EndpointErrorKind::WrongCluster => ClientError::WrongCluster { endpoint, detail },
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
