//! What clients saw of some moves.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use super::hiccups::Hiccups;
use super::prober::{Checked, Seen};
use super::{MovePlan, mb_per_s};
use crate::compare::middle;

/// One move. Of each pair, the first is the moving shard, the second all others.
#[derive(Clone, Debug)]
pub struct Moved {
    /// From the request to the first acknowledgement by the new owner.
    pub took: Duration,
    /// From the request until nobody owed anything any more.
    pub settled: Duration,
    /// Writes that the shard acknowledged until then.
    pub writes: u64,
    /// From the old owner's last acknowledgement to the new one's first.
    pub handover: Duration,
    /// What was seen afterwards, for as long, without a move.
    pub peace: [Seen; 2],
    /// What was seen during it.
    pub during: [Seen; 2],
    /// How the machine stood still during it.
    pub hiccups: Hiccups,
    /// The same afterwards.
    pub peace_hiccups: Hiccups,
    /// How much more memory any node had during it than before the writers began, in MiB; none: they are not on this machine.
    pub memory_mib: Option<f64>,
    /// The same afterwards, with whatever the move has left in caches.
    pub between_memory_mib: Option<f64>,
}

impl fmt::Display for Moved {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [moving, others] = &self.during;
        write!(
            f,
            "served by its new owner after {:.2} s, settled after {:.2} s, hand-over {:.1} ms, longest gap {:.1} ms ({:.1} ms without a \
             move), others' {:.1} ms ({:.1} ms), in one group {:.1} ms ({:.1} ms), their p99 {:.1} ms ({:.1} ms), \
             their gaps over 15 ms {} ({}), this machine's longest hiccup {:.1} ms ({:.1} ms)",
            self.took.as_secs_f64(),
            self.settled.as_secs_f64(),
            ms(self.handover),
            ms(moving.gap),
            ms(self.peace[0].gap),
            ms(others.gap),
            ms(self.peace[1].gap),
            ms(others.group_gap),
            ms(self.peace[1].group_gap),
            others.p99_ms(),
            self.peace[1].p99_ms(),
            others.long_gaps,
            self.peace[1].long_gaps,
            ms(self.hiccups.longest),
            ms(self.peace_hiccups.longest),
        )?;
        match self.memory_mib.zip(self.between_memory_mib) {
            Some((during, peace)) => write!(f, ", more memory {during:.0} MiB ({peace:.0} MiB afterwards)"),
            None => Ok(()),
        }
    }
}

/// What clients saw of all moves.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct MoveReport {
    /// How many.
    pub moves: u32,
    /// How much was moved, together.
    pub bytes: u64,
    /// How fast, in millions of bytes a second: from the request to the first acknowledgement by the new owner.
    pub mb_per_s: f64,
    /// The time between the old owner's last acknowledgement and the new one's first, in the move in the middle.
    pub handover_p50_ms: f64,
    /// The same in the worst one.
    pub handover_max_ms: f64,
    /// The longest time without an acknowledgement of the moving shard, in the move in the middle.
    pub pause_p50_ms: f64,
    /// The same in the worst one.
    pub pause_max_ms: f64,
    /// The longest time without an acknowledgement of the other shards, in any move.
    pub other_gap_max_ms: f64,
    /// The same without moves.
    pub baseline_gap_max_ms: f64,
    /// The longest time without an acknowledgement of the other shards, in the move in the middle.
    pub other_gap_p50_ms: f64,
    /// The same without moves.
    pub baseline_gap_p50_ms: f64,
    /// In how many moves it was longer than in the time without one that followed. By chance alone that is about half of them.
    pub other_gap_longer_moves: u64,
    /// How often the other shards acknowledged nothing for more than 15 ms, in all moves together.
    pub other_long_gaps: u64,
    /// The same without moves.
    pub baseline_long_gaps: u64,
    /// How often a thread of the benchmark that only naps woke more than 5 ms late, in all moves together: the machine stood still, or was very full.
    pub hiccups: u64,
    /// The same without moves.
    pub baseline_hiccups: u64,
    /// How late it woke at most, in any move.
    pub hiccup_max_ms: f64,
    /// The same without moves.
    pub baseline_hiccup_max_ms: f64,
    /// The longest time in which one group acknowledged nothing for the other shards, in any move.
    pub group_gap_max_ms: f64,
    /// The same without moves.
    pub baseline_group_gap_max_ms: f64,
    /// The longest time in which one group acknowledged nothing for the other shards, in the move in the middle.
    pub group_gap_p50_ms: f64,
    /// The same without moves.
    pub baseline_group_gap_p50_ms: f64,
    /// The longest time without an acknowledgement of the moving shard without moves.
    pub baseline_pause_max_ms: f64,
    /// Writes a second that the shard acknowledged while it moved: fewer than planned if it slowed its writers, or could take no more.
    pub moving_writes_per_s: f64,
    /// The worst p99 of writes to the moving shard in any move.
    pub moving_p99_ms: f64,
    /// The worst p99 of writes to other shards in any move.
    pub other_p99_ms: f64,
    /// The worst p99 of writes to other shards without moves.
    pub baseline_p99_ms: f64,
    /// How much more memory any node had in any move than before the writers began, in MiB; none: they are not on this machine.
    pub memory_mib: Option<f64>,
    /// The same between moves. That includes what they have left in caches.
    pub between_memory_mib: Option<f64>,
    /// Writes acknowledged.
    pub writes: u64,
    /// Writes that failed.
    pub errors: u64,
    /// How many things were checked.
    pub checks: u64,
    /// How many of them were wrong.
    pub violations: u64,
    /// The first of these, in words.
    pub complaints: Vec<String>,
}

impl MoveReport {
    /// Counts together; there was at least one move.
    pub fn new(plan: &MovePlan, moved: &[Moved], checked: [Checked; 2]) -> Self {
        let bytes = plan.shard_bytes * moved.len() as u64;
        let worst = |figure: fn(&Moved) -> f64| moved.iter().map(figure).fold(0.0, f64::max);
        let median = |figure: fn(&Moved) -> f64| middle(moved.iter().map(figure).collect());
        let sum = |figure: fn(&Moved) -> u64| moved.iter().map(figure).sum();
        let seen = || moved.iter().flat_map(|one| one.peace.iter().chain(&one.during));
        Self {
            moves: u32::try_from(moved.len()).unwrap_or(u32::MAX),
            bytes,
            mb_per_s: mb_per_s(bytes, moved.iter().map(|one| one.took).sum()),
            handover_p50_ms: median(|one| ms(one.handover)),
            handover_max_ms: worst(|one| ms(one.handover)),
            pause_p50_ms: median(|one| ms(one.during[0].gap)),
            pause_max_ms: worst(|one| ms(one.during[0].gap)),
            other_gap_max_ms: worst(|one| ms(one.during[1].gap)),
            baseline_gap_max_ms: worst(|one| ms(one.peace[1].gap)),
            other_gap_p50_ms: median(|one| ms(one.during[1].gap)),
            baseline_gap_p50_ms: median(|one| ms(one.peace[1].gap)),
            other_gap_longer_moves: sum(|one| u64::from(one.during[1].gap > one.peace[1].gap)),
            other_long_gaps: sum(|one| one.during[1].long_gaps),
            baseline_long_gaps: sum(|one| one.peace[1].long_gaps),
            hiccups: sum(|one| one.hiccups.count),
            baseline_hiccups: sum(|one| one.peace_hiccups.count),
            hiccup_max_ms: worst(|one| ms(one.hiccups.longest)),
            baseline_hiccup_max_ms: worst(|one| ms(one.peace_hiccups.longest)),
            group_gap_max_ms: worst(|one| ms(one.during[1].group_gap)),
            baseline_group_gap_max_ms: worst(|one| ms(one.peace[1].group_gap)),
            group_gap_p50_ms: median(|one| ms(one.during[1].group_gap)),
            baseline_group_gap_p50_ms: median(|one| ms(one.peace[1].group_gap)),
            baseline_pause_max_ms: worst(|one| ms(one.peace[0].gap)),
            moving_writes_per_s: moved.iter().map(|one| one.writes as f64).sum::<f64>()
                / moved.iter().map(|one| one.settled.as_secs_f64()).sum::<f64>(),
            moving_p99_ms: worst(|one| one.during[0].p99_ms()),
            other_p99_ms: worst(|one| one.during[1].p99_ms()),
            baseline_p99_ms: worst(|one| one.peace[1].p99_ms()),
            memory_mib: moved.iter().filter_map(|one| one.memory_mib).reduce(f64::max),
            between_memory_mib: moved.iter().filter_map(|one| one.between_memory_mib).reduce(f64::max),
            writes: seen().map(|seen| seen.writes).sum(),
            errors: seen().map(|seen| seen.errors).sum(),
            checks: checked.iter().map(|one| one.checks).sum(),
            violations: checked.iter().map(|one| one.violations).sum(),
            complaints: checked.into_iter().flat_map(|one| one.complaints).collect(),
        }
    }
}

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A move in which the other shards' longest gap had so many milliseconds, and so many after it.
    fn moved((during, peace): (u64, u64)) -> Moved {
        let seen = |gap| {
            let (gap, group_gap) = (Duration::from_millis(gap), Duration::ZERO);
            Seen { writes: 1, errors: 0, gap, long_gaps: 0, group_gap, p99_us: 1 }
        };
        Moved {
            took: Duration::from_secs(1),
            settled: Duration::from_secs(1),
            writes: 1,
            handover: Duration::ZERO,
            peace: [seen(1), seen(peace)],
            during: [seen(500), seen(during)],
            hiccups: Hiccups::default(),
            peace_hiccups: Hiccups::default(),
            memory_mib: None,
            between_memory_mib: None,
        }
    }

    #[test]
    fn each_move_is_held_against_its_own_baseline() {
        let plan = MovePlan {
            endpoints: Vec::new(),
            moves: 4,
            shard_bytes: 1,
            rate: 1.0,
            keys: None,
            other_rate: 1.0,
            value_bytes: 16,
            peace: Duration::from_secs(1),
            filled: true,
            run: 0,
            connect_max: Duration::ZERO,
        };
        let checked = || Checked { checks: 0, violations: 0, complaints: Vec::new() };
        let moves = [(30, 20), (40, 150), (25, 10), (20, 20)].map(moved);
        let report = MoveReport::new(&plan, &moves, [checked(), checked()]);
        assert_eq!((report.other_gap_max_ms, report.baseline_gap_max_ms), (40.0, 150.0));
        assert_eq!(report.other_gap_longer_moves, 2);
    }
}
