//! What clients saw of some moves.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use super::hiccups::Hiccups;
use super::prober::{VerifyResult, WindowStats};
use super::{MovePlan, mb_per_s};
use crate::compare::median;

/// One move. Of each pair, the first is the moving shard, the second all others.
#[derive(Clone, Debug)]
pub struct MoveStats {
    /// From the request to the first acknowledgement by the new owner.
    pub served_after: Duration,
    /// From the request until nobody owed anything any more.
    pub settled_after: Duration,
    /// Writes that the shard acknowledged until then.
    pub writes: u64,
    /// From the old owner's last acknowledgement to the new one's first.
    pub cutover: Duration,
    /// What was seen afterwards, for as long, without a move.
    pub baseline: [WindowStats; 2],
    /// What was seen during it.
    pub during: [WindowStats; 2],
    /// How the machine stood still during it.
    pub hiccups: Hiccups,
    /// The same afterwards.
    pub baseline_hiccups: Hiccups,
    /// How much more memory any node had during it than before the writers began, in MiB; none: they are not on this machine.
    pub memory_mib: Option<f64>,
    /// The same afterwards, with whatever the move has left in caches.
    pub between_memory_mib: Option<f64>,
}

impl fmt::Display for MoveStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [moving, others] = &self.during;
        write!(
            f,
            "served by its new owner after {:.2} s, settled after {:.2} s, hand-over {:.1} ms, longest gap {:.1} ms ({:.1} ms without a \
             move), others' {:.1} ms ({:.1} ms), in one group {:.1} ms ({:.1} ms), their p99 {:.1} ms ({:.1} ms), \
             their gaps over 15 ms {} ({}), this machine's longest hiccup {:.1} ms ({:.1} ms)",
            self.served_after.as_secs_f64(),
            self.settled_after.as_secs_f64(),
            ms(self.cutover),
            ms(moving.longest_gap),
            ms(self.baseline[0].longest_gap),
            ms(others.longest_gap),
            ms(self.baseline[1].longest_gap),
            ms(others.longest_group_gap),
            ms(self.baseline[1].longest_group_gap),
            others.p99_ms(),
            self.baseline[1].p99_ms(),
            others.long_gaps,
            self.baseline[1].long_gaps,
            ms(self.hiccups.longest),
            ms(self.baseline_hiccups.longest),
        )?;
        match self.memory_mib.zip(self.between_memory_mib) {
            Some((during, after)) => write!(f, ", more memory {during:.0} MiB ({after:.0} MiB afterwards)"),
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
    pub cutover_p50_ms: f64,
    /// The same in the worst one.
    pub cutover_max_ms: f64,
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
    pub first_violations: Vec<String>,
}

impl MoveReport {
    /// Counts together; there was at least one move.
    pub fn new(plan: &MovePlan, moves: &[MoveStats], verified: [VerifyResult; 2]) -> Self {
        let bytes = plan.shard_bytes * moves.len() as u64;
        let worst = |metric: fn(&MoveStats) -> f64| moves.iter().map(metric).fold(0.0, f64::max);
        let median = |metric: fn(&MoveStats) -> f64| median(moves.iter().map(metric).collect());
        let sum = |metric: fn(&MoveStats) -> u64| moves.iter().map(metric).sum();
        let windows = || moves.iter().flat_map(|stats| stats.baseline.iter().chain(&stats.during));
        Self {
            moves: u32::try_from(moves.len()).unwrap_or(u32::MAX),
            bytes,
            mb_per_s: mb_per_s(bytes, moves.iter().map(|stats| stats.served_after).sum()),
            cutover_p50_ms: median(|stats| ms(stats.cutover)),
            cutover_max_ms: worst(|stats| ms(stats.cutover)),
            pause_p50_ms: median(|stats| ms(stats.during[0].longest_gap)),
            pause_max_ms: worst(|stats| ms(stats.during[0].longest_gap)),
            other_gap_max_ms: worst(|stats| ms(stats.during[1].longest_gap)),
            baseline_gap_max_ms: worst(|stats| ms(stats.baseline[1].longest_gap)),
            other_gap_p50_ms: median(|stats| ms(stats.during[1].longest_gap)),
            baseline_gap_p50_ms: median(|stats| ms(stats.baseline[1].longest_gap)),
            other_gap_longer_moves: sum(|stats| {
                u64::from(stats.during[1].longest_gap > stats.baseline[1].longest_gap)
            }),
            other_long_gaps: sum(|stats| stats.during[1].long_gaps),
            baseline_long_gaps: sum(|stats| stats.baseline[1].long_gaps),
            hiccups: sum(|stats| stats.hiccups.count),
            baseline_hiccups: sum(|stats| stats.baseline_hiccups.count),
            hiccup_max_ms: worst(|stats| ms(stats.hiccups.longest)),
            baseline_hiccup_max_ms: worst(|stats| ms(stats.baseline_hiccups.longest)),
            group_gap_max_ms: worst(|stats| ms(stats.during[1].longest_group_gap)),
            baseline_group_gap_max_ms: worst(|stats| ms(stats.baseline[1].longest_group_gap)),
            group_gap_p50_ms: median(|stats| ms(stats.during[1].longest_group_gap)),
            baseline_group_gap_p50_ms: median(|stats| ms(stats.baseline[1].longest_group_gap)),
            baseline_pause_max_ms: worst(|stats| ms(stats.baseline[0].longest_gap)),
            moving_writes_per_s: moves.iter().map(|stats| stats.writes as f64).sum::<f64>()
                / moves.iter().map(|stats| stats.settled_after.as_secs_f64()).sum::<f64>(),
            moving_p99_ms: worst(|stats| stats.during[0].p99_ms()),
            other_p99_ms: worst(|stats| stats.during[1].p99_ms()),
            baseline_p99_ms: worst(|stats| stats.baseline[1].p99_ms()),
            memory_mib: moves.iter().filter_map(|stats| stats.memory_mib).reduce(f64::max),
            between_memory_mib: moves.iter().filter_map(|stats| stats.between_memory_mib).reduce(f64::max),
            writes: windows().map(|window| window.writes).sum(),
            errors: windows().map(|window| window.errors).sum(),
            checks: verified.iter().map(|stats| stats.checks).sum(),
            violations: verified.iter().map(|stats| stats.violations).sum(),
            first_violations: verified.into_iter().flat_map(|stats| stats.first_violations).collect(),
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
    fn move_stats((during, after): (u64, u64)) -> MoveStats {
        let window = |gap| {
            let (longest_gap, longest_group_gap) = (Duration::from_millis(gap), Duration::ZERO);
            WindowStats { writes: 1, errors: 0, longest_gap, long_gaps: 0, longest_group_gap, p99_us: 1 }
        };
        MoveStats {
            served_after: Duration::from_secs(1),
            settled_after: Duration::from_secs(1),
            writes: 1,
            cutover: Duration::ZERO,
            baseline: [window(1), window(after)],
            during: [window(500), window(during)],
            hiccups: Hiccups::default(),
            baseline_hiccups: Hiccups::default(),
            memory_mib: None,
            between_memory_mib: None,
        }
    }

    #[test]
    fn each_move_is_compared_with_its_own_baseline() {
        let plan = MovePlan {
            endpoints: Vec::new(),
            moves: 4,
            shard_bytes: 1,
            rate: 1.0,
            keys: None,
            other_rate: 1.0,
            value_bytes: 16,
            cooldown: Duration::from_secs(1),
            filled: true,
            run_id: 0,
            connect_timeout: Duration::ZERO,
        };
        let verified = || VerifyResult { checks: 0, violations: 0, first_violations: Vec::new() };
        let moves = [(30, 20), (40, 150), (25, 10), (20, 20)].map(move_stats);
        let report = MoveReport::new(&plan, &moves, [verified(), verified()]);
        assert_eq!((report.other_gap_max_ms, report.baseline_gap_max_ms), (40.0, 150.0));
        assert_eq!(report.other_gap_longer_moves, 2);
    }
}
