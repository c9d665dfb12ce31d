//! Slows the writers of a shard whose move does not converge, like QEMU's auto-converge.
//!
//! In the delta phase the target copies what has changed while more changes are made. Normally each round of
//! changes is smaller than the one before, and no writer is slowed. For each round that fails to shrink, the
//! source group's leader halves the shard's write rate, until the remainder fits into the cutover. No write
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
const ROUNDS_FREE: u32 = 1;
/// How often the write rate is halved at most.
const HALVINGS_MAX: u32 = 5;
/// The longest delay of one write after the first halving. It doubles with each further halving, because a
/// thousand writers that each wait 50 ms still make 20 000 writes a second.
const WAIT_FIRST: Duration = Duration::from_millis(50);
/// The longest delay of one write. Clients look for another leader after 300 ms of silence.
const WAIT_MAX: Duration = Duration::from_millis(200);
/// How much unused time is saved up, to absorb late timers.
const SLACK: Duration = Duration::from_millis(5);
/// The throttle expires this long after the last chunk request: the move may have ended or stalled.
const HOLD: Duration = Duration::from_secs(1);
/// The lowest throttled rate, in writes per second.
const RATE_MIN: f64 = 200.0;

/// The throttle of one shard.
struct ShardThrottle {
    config: ConfigNum,
    /// The write rate before throttling began, in writes per second.
    free_rate: f64,
    rate: f64,
    wait_max: Duration,
    until: Instant,
    free_at: Instant,
    waited: Duration,
    /// Wakes the delayed writes when the shard is sealed.
    sealed: CancellationToken,
}

/// The throttled shards of this node. Cheap to clone.
#[derive(Clone, Default)]
pub struct WriteThrottle(Arc<Mutex<BTreeMap<(GroupId, ShardId), ShardThrottle>>>);

impl WriteThrottle {
    /// Records that the target requested changes after `rounds` non-shrinking rounds, and throttles
    /// accordingly.
    ///
    /// `rate` is the shard's current number of writes per second.
    pub fn round(&self, gid: GroupId, shard: ShardId, config: ConfigNum, rounds: u32, rate: f64) {
        if rounds <= ROUNDS_FREE {
            return;
        }
        let now = Instant::now();
        let mut holds = self.0.lock();
        let fresh = || ShardThrottle {
            config,
            free_rate: rate,
            rate,
            wait_max: WAIT_FIRST,
            until: now,
            free_at: now,
            waited: Duration::ZERO,
            sealed: CancellationToken::new(),
        };
        let hold = holds.entry((gid, shard)).or_insert_with(fresh);
        if hold.config != config {
            *hold = fresh();
        }
        let halvings = (rounds - ROUNDS_FREE).min(HALVINGS_MAX);
        hold.rate = (hold.free_rate / f64::from(1 << halvings)).max(RATE_MIN);
        hold.wait_max = (WAIT_FIRST * (1 << (halvings - 1))).min(WAIT_MAX);
        hold.until = now + HOLD;
    }

    /// Lifts the throttle of a sealed shard, so that its writers are redirected without delay.
    pub fn release(&self, gid: GroupId, shard: ShardId) {
        if let Some(hold) = self.0.lock().get_mut(&(gid, shard)) {
            hold.until = Instant::now();
            std::mem::take(&mut hold.sealed).cancel();
        }
    }

    /// Returns whether writes to the shard are throttled.
    pub fn holds(&self, gid: GroupId, shard: ShardId) -> bool {
        self.0.lock().get(&(gid, shard)).is_some_and(|hold| hold.until > Instant::now())
    }

    /// Delays a write if its shard is throttled, by at most half of the time until `deadline`.
    pub async fn wait(&self, gid: GroupId, shard: ShardId, deadline: Instant) {
        let (turn, sealed) = {
            let mut holds = self.0.lock();
            let Some(hold) = holds.get_mut(&(gid, shard)) else { return };
            let now = Instant::now();
            if hold.until <= now {
                return;
            }
            let free = hold.free_at.max(now.checked_sub(SLACK).unwrap_or(now)).min(now + hold.wait_max);
            hold.free_at = free + Duration::from_secs_f64(1.0 / hold.rate);
            let turn = free.clamp(now, now + deadline.saturating_duration_since(now) / 2);
            // Timers have millisecond resolution, so shorter delays accumulate in `free_at`.
            if turn - now < Duration::from_millis(1) {
                return;
            }
            hold.waited += turn - now;
            (turn, hold.sealed.clone())
        };
        if timeout_at(turn, sealed.cancelled()).await.is_ok()
            && let Some(hold) = self.0.lock().get_mut(&(gid, shard))
        {
            hold.waited = hold.waited.saturating_sub(turn.saturating_duration_since(Instant::now()));
        }
    }

    /// Returns the total delay of writes for each of the group's shards, with the configuration of its move.
    pub fn of(&self, gid: GroupId) -> Vec<(ShardId, ConfigNum, Duration)> {
        let holds = self.0.lock();
        let own = holds.range((gid, ShardId(0))..).take_while(|((other, _), _)| *other == gid);
        own.map(|((_, shard), hold)| (*shard, hold.config, hold.waited)).collect()
    }

    /// Drops the state of the group's shards for which `moving` is false.
    pub fn forget(&self, gid: GroupId, moving: impl Fn(ShardId) -> bool) {
        self.0.lock().retain(|(other, shard), _| *other != gid || moving(*shard));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: (GroupId, ShardId, ConfigNum) = (GroupId(1), ShardId(2), ConfigNum(3));

    async fn hundred_writes(throttle: &WriteThrottle) -> u128 {
        let start = Instant::now();
        for _ in 0..100 {
            throttle.wait(AT.0, AT.1, Instant::now() + HOLD).await;
        }
        start.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn writers_are_slowed_step_by_step_and_set_free() {
        let throttle = WriteThrottle::default();
        (0..1000).for_each(|_| throttle.round(AT.0, AT.1, AT.2, ROUNDS_FREE, 10_000.0));
        assert_eq!(hundred_writes(&throttle).await, 0, "rounds that shrink may have any number of chunks");
        throttle.round(AT.0, AT.1, AT.2, ROUNDS_FREE + 1, 10_000.0);
        let half = hundred_writes(&throttle).await;
        assert!((15..=25).contains(&half), "at half the speed: {half} ms");
        // What is measured now is the slowed speed: it does not count.
        throttle.round(AT.0, AT.1, AT.2, ROUNDS_FREE + 2, 100.0);
        let quarter = hundred_writes(&throttle).await;
        assert!((35..=45).contains(&quarter), "at a quarter: {quarter} ms");
        let other = Instant::now();
        throttle.wait(AT.0, ShardId(9), other + HOLD).await;
        assert_eq!(other.elapsed(), Duration::ZERO, "other shards are not touched");
        // What is reported is what was waited for, without what a timer oversleeps.
        let said = throttle.of(AT.0)[0].2.as_millis();
        assert!(said <= half + quarter && 2 * said >= half + quarter, "{said} of {} ms", half + quarter);
        tokio::time::advance(HOLD).await;
        assert_eq!(hundred_writes(&throttle).await, 0, "free again");
        throttle.round(AT.0, AT.1, AT.2, ROUNDS_FREE + 2, 100.0);
        throttle.release(AT.0, AT.1);
        assert_eq!(hundred_writes(&throttle).await, 0, "sealed");
        throttle.forget(AT.0, |_| false);
        assert!(throttle.of(AT.0).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_seal_wakes_those_that_wait() {
        let (throttle, start) = (WriteThrottle::default(), Instant::now());
        throttle.round(AT.0, AT.1, AT.2, ROUNDS_FREE + HALVINGS_MAX, RATE_MIN);
        let waits = futures::future::join_all((0..20).map(|_| throttle.wait(AT.0, AT.1, start + HOLD)));
        tokio::join!(waits, async {
            tokio::time::sleep(Duration::from_millis(12)).await;
            throttle.release(AT.0, AT.1);
        });
        assert_eq!(start.elapsed().as_millis(), 12);
        assert_eq!(
            throttle.of(AT.0)[0].2.as_millis(),
            5 + 10 + 17 * 12,
            "what they were spared is not counted"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn many_writers_are_slowed_too_but_no_write_waits_longer_than_the_bound() {
        for (halvings, timeout_ms, bound_ms) in [(1, 999, 50), (2, 999, 100), (100, 999, 200), (100, 150, 75)]
        {
            let throttle = WriteThrottle::default();
            throttle.round(AT.0, AT.1, AT.2, ROUNDS_FREE + halvings, 10_000.0);
            let waits = (0..1000).map(|_| async {
                let start = Instant::now();
                throttle.wait(AT.0, AT.1, start + Duration::from_millis(timeout_ms)).await;
                start.elapsed().as_millis()
            });
            let longest = futures::future::join_all(waits).await.into_iter().max().unwrap_or_default();
            assert!((bound_ms..=bound_ms + 1).contains(&longest), "{longest} ms after {halvings} halvings");
        }
    }
}
