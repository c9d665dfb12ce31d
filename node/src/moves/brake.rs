//! Slowing the writers of a shard that a move cannot catch up with.
//!
//! The new owner copies what changed, and meanwhile more changes. As a rule each round of that is smaller than the one before, however
//! many pieces it takes, and nobody is slowed. Where it is not, the shard's writers are held to a part of their speed at the old owner's
//! leader, less with each further such round, until what remains fits into the pause. No write waits longer than `WAIT_MAX`, nothing is
//! refused, and writes to other shards are not held.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::{ConfigNum, GroupId, ShardId};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

/// So many rounds need not be smaller than the one before: the first has none.
const ROUNDS_FREE: u32 = 1;
/// Each further one halves the speed, so often at most: down to a thirty-second.
const HALVINGS_MAX: u32 = 5;
/// The longest that one write waits at first. A thousand writers still make 20 000 writes a second so...
const WAIT_FIRST: Duration = Duration::from_millis(50);
/// ... so it doubles with each halving, up to this. Clients look for another leader after 300 ms of silence.
const WAIT_MAX: Duration = Duration::from_millis(200);
/// Writers may be so far behind their turns and still have them.
const SLACK: Duration = Duration::from_millis(5);
/// Without a further piece, writers run free again after this: the move may have ended, or nobody drives it.
const HOLD: Duration = Duration::from_secs(1);
/// Slower than this nobody is made, in writes a second.
const RATE_MIN: f64 = 200.0;

/// One shard's writers.
struct Hold {
    config: ConfigNum,
    /// How fast they were before anybody slowed them, in writes a second.
    free_rate: f64,
    rate: f64,
    wait_max: Duration,
    until: Instant,
    free_at: Instant,
    waited: Duration,
    /// Wakes those that wait.
    sealed: CancellationToken,
}

/// The shards whose writers are slowed on this node; cheap to clone.
#[derive(Clone, Default)]
pub struct Brake(Arc<Mutex<BTreeMap<(GroupId, ShardId), Hold>>>);

impl Brake {
    /// The new owner asks for changes, of which `rounds` rounds were hardly smaller than the one before. `rate`: writes a second as they
    /// are now.
    pub fn round(&self, gid: GroupId, shard: ShardId, config: ConfigNum, rounds: u32, rate: f64) {
        if rounds <= ROUNDS_FREE {
            return;
        }
        let now = Instant::now();
        let mut holds = self.0.lock();
        let fresh = || Hold {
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

    /// The shard is sealed: whoever waits or still comes is to hear at once where it went.
    pub fn release(&self, gid: GroupId, shard: ShardId) {
        if let Some(hold) = self.0.lock().get_mut(&(gid, shard)) {
            hold.until = Instant::now();
            std::mem::take(&mut hold.sealed).cancel();
        }
    }

    /// Whether a shard's writers are slowed.
    pub fn holds(&self, gid: GroupId, shard: ShardId) -> bool {
        self.0.lock().get(&(gid, shard)).is_some_and(|hold| hold.until > Instant::now())
    }

    /// Waits for a write's turn, if its shard's writers are slowed; half of the time until its `deadline` is left to it in any case.
    pub async fn wait(&self, gid: GroupId, shard: ShardId, deadline: Instant) {
        let (turn, sealed) = {
            let mut holds = self.0.lock();
            let Some(hold) = holds.get_mut(&(gid, shard)) else { return };
            let now = Instant::now();
            if hold.until <= now {
                return;
            }
            // What a timer overslept is made good.
            let free = hold.free_at.max(now.checked_sub(SLACK).unwrap_or(now)).min(now + hold.wait_max);
            hold.free_at = free + Duration::from_secs_f64(1.0 / hold.rate);
            let turn = free.clamp(now, now + deadline.saturating_duration_since(now) / 2);
            // Timers know no less than a millisecond: what is shorter adds up until it is one.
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

    /// How long writers waited, added up, by shard and configuration of the move.
    pub fn of(&self, gid: GroupId) -> Vec<(ShardId, ConfigNum, Duration)> {
        let holds = self.0.lock();
        let own = holds.range((gid, ShardId(0))..).take_while(|((other, _), _)| *other == gid);
        own.map(|((_, shard), hold)| (*shard, hold.config, hold.waited)).collect()
    }

    /// Forgets what is not held any more, of shards that are not on their way.
    pub fn forget(&self, gid: GroupId, moving: impl Fn(ShardId) -> bool) {
        self.0.lock().retain(|(other, shard), _| *other != gid || moving(*shard));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: (GroupId, ShardId, ConfigNum) = (GroupId(1), ShardId(2), ConfigNum(3));

    async fn hundred_writes(brake: &Brake) -> u128 {
        let start = Instant::now();
        for _ in 0..100 {
            brake.wait(AT.0, AT.1, Instant::now() + HOLD).await;
        }
        start.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn writers_are_slowed_step_by_step_and_set_free() {
        let brake = Brake::default();
        (0..1000).for_each(|_| brake.round(AT.0, AT.1, AT.2, ROUNDS_FREE, 10_000.0));
        assert_eq!(hundred_writes(&brake).await, 0, "rounds that shrink may have any number of pieces");
        brake.round(AT.0, AT.1, AT.2, ROUNDS_FREE + 1, 10_000.0);
        let half = hundred_writes(&brake).await;
        assert!((15..=25).contains(&half), "at half the speed: {half} ms");
        // What is measured now is the slowed speed: it does not count.
        brake.round(AT.0, AT.1, AT.2, ROUNDS_FREE + 2, 100.0);
        let quarter = hundred_writes(&brake).await;
        assert!((35..=45).contains(&quarter), "at a quarter: {quarter} ms");
        let other = Instant::now();
        brake.wait(AT.0, ShardId(9), other + HOLD).await;
        assert_eq!(other.elapsed(), Duration::ZERO, "other shards are not touched");
        // What is reported is what was waited for, without what a timer oversleeps.
        let said = brake.of(AT.0)[0].2.as_millis();
        assert!(said <= half + quarter && 2 * said >= half + quarter, "{said} of {} ms", half + quarter);
        tokio::time::advance(HOLD).await;
        assert_eq!(hundred_writes(&brake).await, 0, "free again");
        brake.round(AT.0, AT.1, AT.2, ROUNDS_FREE + 2, 100.0);
        brake.release(AT.0, AT.1);
        assert_eq!(hundred_writes(&brake).await, 0, "sealed");
        brake.forget(AT.0, |_| false);
        assert!(brake.of(AT.0).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn the_seal_wakes_those_that_wait() {
        let (brake, start) = (Brake::default(), Instant::now());
        brake.round(AT.0, AT.1, AT.2, ROUNDS_FREE + HALVINGS_MAX, RATE_MIN);
        let waits = futures::future::join_all((0..20).map(|_| brake.wait(AT.0, AT.1, start + HOLD)));
        tokio::join!(waits, async {
            tokio::time::sleep(Duration::from_millis(12)).await;
            brake.release(AT.0, AT.1);
        });
        assert_eq!(start.elapsed().as_millis(), 12);
        assert_eq!(brake.of(AT.0)[0].2.as_millis(), 5 + 10 + 17 * 12, "what they were spared is not counted");
    }

    #[tokio::test(start_paused = true)]
    async fn many_writers_are_slowed_too_but_no_write_waits_longer_than_the_bound() {
        for (halvings, timeout_ms, bound_ms) in [(1, 999, 50), (2, 999, 100), (100, 999, 200), (100, 150, 75)]
        {
            let brake = Brake::default();
            brake.round(AT.0, AT.1, AT.2, ROUNDS_FREE + halvings, 10_000.0);
            let waits = (0..1000).map(|_| async {
                let start = Instant::now();
                brake.wait(AT.0, AT.1, start + Duration::from_millis(timeout_ms)).await;
                start.elapsed().as_millis()
            });
            let longest = futures::future::join_all(waits).await.into_iter().max().unwrap_or_default();
            assert!((bound_ms..=bound_ms + 1).contains(&longest), "{longest} ms after {halvings} halvings");
        }
    }
}
