//! Writes on a schedule, and what became of them in stretches of time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_client::Client;
use flotilla_env::Rng;
use flotilla_types::{ShardId, shard_of_key};
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::MovePlan;
use crate::keys::{Distribution, Keys};
use crate::pacer::Pacer;
use crate::plan::Pace;
use crate::stats::{Tally, histogram};
use crate::value::{Token, Values};
use crate::verify::{Ended, Registers};

/// So many writes can be under way: within these bounds, enough for the schedule while each takes `WRITE_SECONDS`.
const WRITERS: std::ops::RangeInclusive<u32> = 128..=1024;
const WRITE_SECONDS: f64 = 0.03;
/// So many keys are read back at a time.
const READERS: usize = 64;
/// About so many keys are watched, and read back in the end.
const WATCHED_MAX: u32 = 10_000;
/// Longer than any run.
const SCHEDULE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// Writers that keep a schedule.
pub struct Prober {
    shared: Arc<Shared>,
    writers: JoinSet<()>,
}

struct Shared {
    client: Client,
    keys: Keys,
    /// Keys of this shard are left out.
    avoid: Option<ShardId>,
    values: Values,
    registers: Registers,
    pacer: Pacer,
    epoch: Instant,
    window: Mutex<Arc<Tally>>,
    owner: Mutex<Owner>,
    group_gaps: Mutex<GroupGaps>,
}

/// The gaps of each group by itself: among all acknowledgements, those of one group hide that another stands still. In nanoseconds.
#[derive(Default)]
struct GroupGaps {
    /// When each one last acknowledged.
    last: BTreeMap<u64, u64>,
    longest: u64,
}

/// Who acknowledges.
#[derive(Clone, Copy, Default)]
struct Owner {
    gid: u64,
    /// The last acknowledgement, in nanoseconds since the writers began.
    last: u64,
    /// How long nobody acknowledged when the shard last changed hands.
    handover: Duration,
}

/// What was seen in a stretch of time.
#[derive(Clone, Debug)]
pub struct Seen {
    /// Writes acknowledged.
    pub writes: u64,
    /// Writes that failed.
    pub errors: u64,
    /// The longest time without an acknowledgement.
    pub gap: Duration,
    /// How many such times were longer than 15 ms.
    pub long_gaps: u64,
    /// The longest time in which one group acknowledged nothing. It means something only where the keys stay with their groups.
    pub group_gap: Duration,
    /// 99 of a hundred took no longer.
    pub p99_us: u64,
}

impl Seen {
    /// The p99 in milliseconds.
    pub fn p99_ms(&self) -> f64 {
        self.p99_us as f64 / 1e3
    }
}

/// A stretch of time that has not ended.
pub struct Window {
    shared: Arc<Shared>,
    tally: Arc<Tally>,
}

/// What was checked in the end.
#[derive(Clone, Debug)]
pub struct Checked {
    /// How many keys.
    pub checks: u64,
    /// How many of them were wrong, and the first in words.
    pub violations: u64,
    /// The first of these.
    pub complaints: Vec<String>,
}

/// How many writers make so many writes a second.
pub fn writers(rate: f64) -> u32 {
    ((rate * WRITE_SECONDS) as u32).clamp(*WRITERS.start(), *WRITERS.end())
}

impl Prober {
    /// Writers that make so many writes a second on so many keys that begin so.
    pub fn start(
        client: &Client,
        plan: &MovePlan,
        (rate, keys): (f64, u32),
        prefix: &str,
        avoid: Option<ShardId>,
    ) -> Self {
        let epoch = Instant::now();
        let shared = Arc::new(Shared {
            client: client.clone(),
            keys: Keys::new(&format!("{prefix}probe-"), keys, Distribution::Uniform),
            avoid,
            values: Values::new(plan.run, plan.value_bytes),
            registers: Registers::new(keys, keys.min(WATCHED_MAX)),
            pacer: Pacer::new(Pace::Open(rate), epoch, epoch + SCHEDULE_MAX),
            epoch,
            window: Mutex::new(Arc::new(Tally::new(1))),
            owner: Mutex::default(),
            group_gaps: Mutex::default(),
        });
        let mut writers = JoinSet::new();
        (1..=self::writers(rate)).for_each(|id| drop(writers.spawn(shared.clone().write(id))));
        Self { shared, writers }
    }

    /// A stretch of time begins.
    pub fn open_window(&self) -> Window {
        let tally = Arc::new(Tally::new(self.shared.now()));
        *self.shared.window.lock() = tally.clone();
        self.shared.group_gaps.lock().take(self.shared.now());
        Window { shared: self.shared.clone(), tally }
    }

    /// Which group acknowledged last.
    pub fn served_by(&self) -> u64 {
        self.shared.owner.lock().gid
    }

    /// The time between the last acknowledgement of the owner before the present one and this one's first.
    pub fn handover(&self) -> Duration {
        self.shared.owner.lock().handover
    }

    /// Stops writing, and reads every watched key once more.
    pub async fn end(mut self) -> Checked {
        self.shared.pacer.stop();
        while self.writers.join_next().await.transpose().expect("writers do not panic").is_some() {}
        let complaints = self.shared.registers.complaints();
        let reads = self.shared.numbers().into_iter().map(|key| self.shared.read_back(key));
        stream::iter(reads).buffer_unordered(READERS).collect::<()>().await;
        let (checks, violations) = (complaints.checks(), complaints.count());
        Checked { checks, violations, complaints: complaints.first() }
    }
}

impl Window {
    /// Writes acknowledged so far.
    pub fn writes(&self) -> u64 {
        self.tally.count()
    }

    /// It ends; what is still under way counts for the next one, but its silence counts here.
    pub fn close(self) -> Seen {
        self.tally.gap_until(self.shared.now());
        let group_gap = self.shared.group_gaps.lock().take(self.shared.now());
        let mut times = histogram();
        self.tally.drain(&mut times);
        let (writes, p99_us) = (times.len(), times.value_at_quantile(0.99));
        let (gap, long_gaps) = (self.tally.longest_gap(), self.tally.long_gaps());
        Seen { writes, errors: self.tally.errors(), gap, long_gaps, group_gap, p99_us }
    }
}

impl Owner {
    fn acknowledged(&mut self, gid: u64, now: u64) {
        if self.gid != gid {
            self.handover = Duration::from_nanos(now.saturating_sub(self.last));
        }
        (self.gid, self.last) = (gid, now.max(self.last));
    }
}

impl GroupGaps {
    fn acknowledged(&mut self, gid: u64, now: u64) {
        let last = self.last.entry(gid).or_insert(now);
        self.longest = self.longest.max(now.saturating_sub(*last));
        *last = now.max(*last);
    }

    /// The longest since the last call, with those that have not ended.
    fn take(&mut self, now: u64) -> Duration {
        let open = self.last.values_mut().map(|last| now.saturating_sub(std::mem::replace(last, now)));
        Duration::from_nanos(open.fold(std::mem::take(&mut self.longest), u64::max))
    }
}

impl Shared {
    async fn write(self: Arc<Self>, id: u32) {
        let rng = Rng::new(u64::from(id)).fork("prober", 7);
        let mut number = 0;
        while let Some(intended) = self.pacer.next().await {
            number += 1;
            let token = Token { key: self.draw(&rng), client: id, number };
            let (key, value) = (self.keys.name(token.key), self.values.make(token));
            let writing = self.registers.begin_write(token, self.now());
            let result = self.client.put(key, value).await;
            let now = self.now();
            let tally = self.window.lock().clone();
            let ended = match result {
                Ok(written) => {
                    self.owner.lock().acknowledged(written.gid, now);
                    self.group_gaps.lock().acknowledged(written.gid, now);
                    tally.done(id as usize, intended.elapsed(), now);
                    Ended::Done
                }
                Err(error) => {
                    tally.failed(&error.to_string());
                    if error.is_indeterminate() { Ended::Unknown } else { Ended::Not }
                }
            };
            if let Some(writing) = writing {
                self.registers.end_write(writing, ended, now);
            }
        }
    }

    async fn read_back(&self, key: u32) {
        let reading = self.registers.begin_read(key).expect("a watched key");
        match self.client.get(self.keys.name(key)).await {
            Ok(found) => {
                let seen = found.map(|found| self.values.read(&found.value, true));
                self.registers.end_read(reading, seen);
            }
            Err(error) => {
                let complaints = self.registers.complaints();
                complaints.add(format_args!("key {key} could not be read back: {error}"));
            }
        }
    }

    fn draw(&self, rng: &Rng) -> u32 {
        loop {
            let key = self.keys.draw(rng);
            if self.is_ours(key) {
                return key;
            }
        }
    }

    fn is_ours(&self, key: u32) -> bool {
        let shard = shard_of_key(&self.keys.name(key), self.client.directory().shards);
        self.avoid != Some(shard)
    }

    fn numbers(&self) -> Vec<u32> {
        self.registers.watched().into_iter().filter(|key| self.is_ours(*key)).collect()
    }

    fn now(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX).max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_group_does_not_hide_one_that_stands_still() {
        let mut gaps = GroupGaps::default();
        (100..200).for_each(|now| gaps.acknowledged(1, now));
        [100, 160, 190].into_iter().for_each(|now| gaps.acknowledged(2, now));
        assert_eq!(gaps.take(200).as_nanos(), 60);
        (200..230).for_each(|now| gaps.acknowledged(1, now));
        assert_eq!(gaps.take(230).as_nanos(), 30, "nor one that has not come back");
    }
}
