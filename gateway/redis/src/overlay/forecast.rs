//! [`Forecast`]: runs an attempt on the state that its keys will have a little later.
//!
//! A script may choose its keys by the time, or by which keys have expired. When those are loaded, it already
//! needs others. Such a script therefore runs at a fixed time in the future, and the keys that are due by
//! then count as absent. Its commit waits for that time and compares every key that was read, so a wrong
//! forecast is only a conflict.
//!
//! A script that reads the time while its keys are held needs a forecast too, because the holds have stopped
//! at an earlier time.

use std::time::Duration;

use flotilla_client::Reply;

/// A long horizon delays writers, so it doubles beyond this only if an attempt has used it up.
const SPARE_HORIZON_MAX: Duration = Duration::from_millis(250);

/// The future time of one attempt.
pub(crate) struct Forecast {
    horizon_ms: u64,
    /// The time by the node's clock. It is chosen after the first load, which may wait for other holders.
    time_ms: Option<u64>,
    /// The same time by the shards' clocks, once a key with a TTL has shown them.
    shard_time_ms: Option<u64>,
    is_late: bool,
    expects_expiry: bool,
}

impl Forecast {
    /// Returns a forecast that leaves an attempt the time `horizon` to find its keys.
    pub fn new(horizon: Duration) -> Self {
        let horizon_ms = u64::try_from(horizon.as_millis()).unwrap_or(u64::MAX);
        Self { horizon_ms, time_ms: None, shard_time_ms: None, is_late: false, expects_expiry: false }
    }

    pub fn horizon(&self) -> Duration {
        Duration::from_millis(self.horizon_ms)
    }

    /// Returns the horizon for the next attempt, after this one has failed.
    pub fn next_horizon(&self) -> Duration {
        let doubled = self.horizon() * 2;
        if self.is_late { doubled } else { doubled.min(SPARE_HORIZON_MAX).max(self.horizon()) }
    }

    /// Returns the Unix time of all runs. The first call chooses it.
    pub fn time_ms(&mut self, now_ms: u64) -> u64 {
        *self.time_ms.get_or_insert(now_ms.saturating_add(self.horizon_ms))
    }

    pub fn shard_time_ms(&self) -> Option<u64> {
        self.shard_time_ms
    }

    /// Returns how long the commit must still wait.
    pub fn remaining(&self, now_ms: u64) -> Duration {
        Duration::from_millis(self.time_ms.unwrap_or(0).saturating_sub(now_ms))
    }

    /// Returns whether a loaded key may have been written, or have expired, after [`Self::time_ms`].
    pub fn is_late(&self) -> bool {
        self.is_late
    }

    /// Returns whether a key that was loaded alive counts as absent.
    pub fn expects_expiry(&self) -> bool {
        self.expects_expiry
    }

    /// Changes the result of a get, which has arrived by `now_ms`, into the one that is expected. With
    /// `uses_node_clock`, a key also counts as absent if only the node's clock reaches its deadline.
    pub fn apply(&mut self, reply: &mut Reply, now_ms: u64, uses_node_clock: bool) {
        let time_ms = self.time_ms(now_ms);
        self.is_late |= now_ms > time_ms;
        if reply.value.is_none() || reply.expires_at_ms == 0 {
            return;
        }
        let remaining_ms = time_ms.saturating_sub(now_ms);
        let read_at_ms = reply.expires_at_ms.saturating_sub(reply.ttl_ms);
        let shard_time_ms = self.shard_time_ms.get_or_insert(read_at_ms.saturating_add(remaining_ms));
        if uses_node_clock && reply.expires_at_ms <= time_ms {
            *shard_time_ms = reply.expires_at_ms.max(*shard_time_ms);
        }
        reply.ttl_ms = reply.ttl_ms.saturating_sub(remaining_ms);
        if reply.expires_at_ms <= *shard_time_ms {
            reply.value = None;
            self.expects_expiry = true;
        }
    }
}
