//! Slows the writers of a shard whose move does not converge, like QEMU's auto-converge.
//!
//! In the delta phase the target copies what has changed while more changes are made. Normally each round of
//! changes is smaller than the one before, and no writer is slowed. For each round that fails to shrink, the
//! source group's leader halves the shard's write rate, until the remainder fits into the handoff. No write
//! waits longer than `WAIT_MAX`, no write is refused, and writes to other shards are not delayed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{ConfigNum, GroupId, ShardId};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// The number of non-shrinking rounds that are not throttled. The first round has no predecessor to compare
/// with.
const UNTHROTTLED_ROUNDS: u32 = 1;
/// The maximum number of times that the write rate is halved.
const HALVINGS_MAX: u32 = 5;
/// The longest delay of one write after the first halving. It doubles with each further halving, because a
/// thousand writers that each wait 50 ms still make 20 000 writes a second.
const WAIT_INITIAL: Duration = Duration::from_millis(50);
/// The longest delay of one write. Clients try another replica after 300 ms without a reply.
const WAIT_MAX: Duration = Duration::from_millis(200);
/// How far the write schedule may lag behind the clock, so that a late timer does not lower the rate.
const BURST_ALLOWANCE: Duration = Duration::from_millis(5);
/// The throttle expires this long after the last chunk request: the move may have ended or stalled.
const THROTTLE_TTL: Duration = Duration::from_secs(1);
/// The lowest throttled rate, in writes per second.
const RATE_MIN: f64 = 200.0;

/// The throttle of one shard.
struct ShardThrottle {
    config: ConfigNum,
    /// The write rate before throttling began, in writes per second.
    unthrottled_rate: f64,
    rate: f64,
    wait_max: Duration,
    expires_at: Instant,
    next_slot_at: Instant,
    waited: Duration,
    /// Wakes the delayed writes when the shard is sealed.
    sealed: CancellationToken,
}

/// The throttled shards of this node. Cheap to clone.
#[derive(Clone, Default)]
pub struct WriteThrottle {
    shards: Arc<Mutex<BTreeMap<(GroupId, ShardId), ShardThrottle>>>,
    total_delay: Arc<Mutex<Duration>>,
}

impl WriteThrottle {
    /// Records that the target requested changes after `rounds` non-shrinking rounds, and throttles
    /// accordingly.
    ///
    /// `rate` is the shard's current number of writes per second.
    pub fn on_delta_round(&self, gid: GroupId, shard: ShardId, config: ConfigNum, rounds: u32, rate: f64) {
        if rounds <= UNTHROTTLED_ROUNDS {
            return;
        }
        let now = Instant::now();
        let mut throttles = self.shards.lock();
        let fresh = || ShardThrottle {
            config,
            unthrottled_rate: rate,
            rate,
            wait_max: WAIT_INITIAL,
            expires_at: now,
            next_slot_at: now,
            waited: Duration::ZERO,
            sealed: CancellationToken::new(),
        };
        let throttle = throttles.entry((gid, shard)).or_insert_with(fresh);
        if throttle.config != config {
            *throttle = fresh();
        }
        let halvings = (rounds - UNTHROTTLED_ROUNDS).min(HALVINGS_MAX);
        throttle.rate = (throttle.unthrottled_rate / f64::from(1 << halvings)).max(RATE_MIN);
        throttle.wait_max = (WAIT_INITIAL * (1 << (halvings - 1))).min(WAIT_MAX);
        throttle.expires_at = now + THROTTLE_TTL;
    }

    /// Lifts the throttle of a sealed shard, so that its writers are redirected without delay.
    pub fn release(&self, gid: GroupId, shard: ShardId) {
        if let Some(throttle) = self.shards.lock().get_mut(&(gid, shard)) {
            throttle.expires_at = Instant::now();
            std::mem::take(&mut throttle.sealed).cancel();
        }
    }

    /// Returns whether writes to the shard are throttled.
    pub fn is_throttled(&self, gid: GroupId, shard: ShardId) -> bool {
        self.shards.lock().get(&(gid, shard)).is_some_and(|throttle| throttle.expires_at > Instant::now())
    }

    /// Delays a write if its shard is throttled, by at most half of the time until `deadline`.
    pub async fn wait(&self, gid: GroupId, shard: ShardId, deadline: Instant) {
        let (wake_at, sealed) = {
            let mut throttles = self.shards.lock();
            let Some(throttle) = throttles.get_mut(&(gid, shard)) else { return };
            let now = Instant::now();
            if throttle.expires_at <= now {
                return;
            }
            let slot_at = throttle
                .next_slot_at
                .max(now.checked_sub(BURST_ALLOWANCE).unwrap_or(now))
                .min(now + throttle.wait_max);
            throttle.next_slot_at = slot_at + Duration::from_secs_f64(1.0 / throttle.rate);
            let wake_at = slot_at.clamp(now, now + deadline.saturating_duration_since(now) / 2);
            // Timers have millisecond resolution, so shorter delays accumulate in `next_slot_at`.
            if wake_at - now < Duration::from_millis(1) {
                return;
            }
            throttle.waited += wake_at - now;
            (wake_at, throttle.sealed.clone())
        };
        let started = Instant::now();
        let is_sealed = timeout_at(wake_at, sealed.cancelled()).await.is_ok();
        *self.total_delay.lock() += started.elapsed();
        if is_sealed && let Some(throttle) = self.shards.lock().get_mut(&(gid, shard)) {
            throttle.waited =
                throttle.waited.saturating_sub(wake_at.saturating_duration_since(Instant::now()));
        }
    }

    /// Returns the delay of all writes that this node has ever throttled.
    pub fn total_delay(&self) -> Duration {
        *self.total_delay.lock()
    }

    /// Returns the total delay of writes for each of the group's shards, with the config of its move.
    pub fn delays(&self, gid: GroupId) -> Vec<(ShardId, ConfigNum, Duration)> {
        let throttles = self.shards.lock();
        let in_group = throttles.range((gid, ShardId(0))..).take_while(|((other, _), _)| *other == gid);
        in_group.map(|((_, shard), throttle)| (*shard, throttle.config, throttle.waited)).collect()
    }

    /// Drops the state of the group's shards for which `moving` is false.
    pub fn retain_moving(&self, gid: GroupId, moving: impl Fn(ShardId) -> bool) {
        self.shards.lock().retain(|(other, shard), _| *other != gid || moving(*shard));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOVE: (GroupId, ShardId, ConfigNum) = (GroupId(1), ShardId(2), ConfigNum(3));

    async fn time_hundred_writes(throttle: &WriteThrottle) -> u128 {
        let start = Instant::now();
        for _ in 0..100 {
            throttle.wait(MOVE.0, MOVE.1, Instant::now() + THROTTLE_TTL).await;
        }
        start.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn rate_halves_each_round_until_released() {
        let throttle = WriteThrottle::default();
        (0..1000).for_each(|_| throttle.on_delta_round(MOVE.0, MOVE.1, MOVE.2, UNTHROTTLED_ROUNDS, 10_000.0));
        assert_eq!(
            time_hundred_writes(&throttle).await,
            0,
            "rounds that shrink may have any number of chunks"
        );
        throttle.on_delta_round(MOVE.0, MOVE.1, MOVE.2, UNTHROTTLED_ROUNDS + 1, 10_000.0);
        let half = time_hundred_writes(&throttle).await;
        assert!((15..=25).contains(&half), "at half the speed: {half} ms");
        // The rate that is passed now is already throttled, and must be ignored.
        throttle.on_delta_round(MOVE.0, MOVE.1, MOVE.2, UNTHROTTLED_ROUNDS + 2, 100.0);
        let quarter = time_hundred_writes(&throttle).await;
        assert!((35..=45).contains(&quarter), "at a quarter: {quarter} ms");
        let other = Instant::now();
        throttle.wait(MOVE.0, ShardId(9), other + THROTTLE_TTL).await;
        assert_eq!(other.elapsed(), Duration::ZERO, "other shards are not touched");
        // The reported delay is the intended one, without timer overshoot.
        let reported = throttle.delays(MOVE.0)[0].2.as_millis();
        assert!(
            reported <= half + quarter && 2 * reported >= half + quarter,
            "{reported} of {} ms",
            half + quarter
        );
        tokio::time::advance(THROTTLE_TTL).await;
        assert_eq!(time_hundred_writes(&throttle).await, 0, "the throttle has expired");
        throttle.on_delta_round(MOVE.0, MOVE.1, MOVE.2, UNTHROTTLED_ROUNDS + 2, 100.0);
        throttle.release(MOVE.0, MOVE.1);
        assert_eq!(time_hundred_writes(&throttle).await, 0, "the seal lifts the throttle");
        throttle.retain_moving(MOVE.0, |_| false);
        assert!(throttle.delays(MOVE.0).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn seal_wakes_delayed_writers() {
        let throttle = WriteThrottle::default();
        let start = Instant::now();
        throttle.on_delta_round(MOVE.0, MOVE.1, MOVE.2, UNTHROTTLED_ROUNDS + HALVINGS_MAX, RATE_MIN);
        let waits =
            futures::future::join_all((0..20).map(|_| throttle.wait(MOVE.0, MOVE.1, start + THROTTLE_TTL)));
        tokio::join!(waits, async {
            tokio::time::sleep(Duration::from_millis(12)).await;
            throttle.release(MOVE.0, MOVE.1);
        });
        assert_eq!(start.elapsed().as_millis(), 12);
        assert_eq!(
            throttle.delays(MOVE.0)[0].2.as_millis(),
            5 + 10 + 17 * 12,
            "delays cut short by the seal count only the time waited"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn write_delay_is_bounded_with_many_writers() {
        for (halvings, timeout_ms, bound_ms) in [(1, 999, 50), (2, 999, 100), (100, 999, 200), (100, 150, 75)]
        {
            let throttle = WriteThrottle::default();
            throttle.on_delta_round(MOVE.0, MOVE.1, MOVE.2, UNTHROTTLED_ROUNDS + halvings, 10_000.0);
            let waits = (0..1000).map(|_| async {
                let start = Instant::now();
                throttle.wait(MOVE.0, MOVE.1, start + Duration::from_millis(timeout_ms)).await;
                start.elapsed().as_millis()
            });
            let longest = futures::future::join_all(waits).await.into_iter().max().unwrap_or_default();
            assert!((bound_ms..=bound_ms + 1).contains(&longest), "{longest} ms after {halvings} halvings");
        }
    }
}
