//! The results of the shard move benchmark. The parent module defines the windows, the handoff and the pause.

use std::fmt;
use std::time::Duration;

use serde::Serialize;

use super::prober::WindowStats;
use super::{MovePlan, mb_per_s};
use crate::bench::compare::median;
use crate::bench::verify::Findings;

/// The measurements of one move. In each array, index 0 is the moving shard and index 1 is all other shards.
#[derive(Clone, Debug)]
pub struct MoveStats {
    /// The time from the request to the target group's first acknowledgement.
    pub served_after: Duration,
    /// The time from the request until every group had settled the new config (finished all its shard moves
    /// up to it).
    pub settled_after: Duration,
    /// The number of writes to the moving shard that were acknowledged within `settled_after`.
    pub writes: u64,
    /// The time from the source group's last acknowledgement to the target group's first.
    pub handoff: Duration,
    /// The statistics of the baseline window that followed the move.
    pub baseline: [WindowStats; 2],
    /// The statistics of the move window.
    pub during: [WindowStats; 2],
}

impl fmt::Display for MoveStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [moving, others] = &self.during;
        write!(
            f,
            "served by target after {:.2} s, settled after {:.2} s, handoff {:.1} ms; \
             moving shard: longest gap {:.1} ms (baseline {:.1} ms); \
             other shards: longest gap {:.1} ms ({:.1} ms), p99 {:.1} ms ({:.1} ms)",
            self.served_after.as_secs_f64(),
            self.settled_after.as_secs_f64(),
            ms(self.handoff),
            ms(moving.longest_gap),
            ms(self.baseline[0].longest_gap),
            ms(others.longest_gap),
            ms(self.baseline[1].longest_gap),
            others.p99_ms(),
            self.baseline[1].p99_ms(),
        )
    }
}

/// The results of [`measure_moves`](super::measure_moves).
///
/// A gap is an interval without an acknowledgement. Each move is followed by an equally long baseline window
/// without a move. Fields named `p50` are medians over the moves, and fields named `max` are maxima.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct MoveReport {
    /// The number of moves.
    pub moves: u32,
    /// The total bytes moved.
    pub bytes: u64,
    /// The speed in MB/s (10^6 bytes), timed from each request to the target group's first acknowledgement.
    pub mb_per_s: f64,
    /// The median time between the source group's last acknowledgement and the target group's first.
    pub cutover_p50_ms: f64,
    /// The longest such handoff.
    pub cutover_max_ms: f64,
    /// The median of the moving shard's longest gap per move.
    pub pause_p50_ms: f64,
    /// The moving shard's longest gap in any move.
    pub pause_max_ms: f64,
    /// The other shards' longest gap in any move.
    pub other_gap_max_ms: f64,
    /// The other shards' longest gap in any baseline window.
    pub baseline_gap_max_ms: f64,
    /// The median of the other shards' longest gap per move.
    pub other_gap_p50_ms: f64,
    /// The median of the other shards' longest gap per baseline window.
    pub baseline_gap_p50_ms: f64,
    /// The number of moves in which the other shards' longest gap exceeded that of the following baseline
    /// window. If moves have no effect, this is about half of them.
    pub other_gap_longer_moves: u64,
    /// The moving shard's longest gap in any baseline window.
    pub baseline_pause_max_ms: f64,
    /// The writes per second that the shard acknowledged while moving. This is below the planned rate if the
    /// source group throttled writes or was overloaded.
    pub moving_writes_per_s: f64,
    /// The highest p99 write latency of the moving shard in any move.
    pub moving_p99_ms: f64,
    /// The highest p99 write latency of the other shards in any move.
    pub other_p99_ms: f64,
    /// The highest p99 write latency of the other shards in any baseline window.
    pub baseline_p99_ms: f64,
    /// The number of acknowledged writes in all windows.
    pub writes: u64,
    /// The number of failed writes in all windows.
    pub errors: u64,
    /// The number of keys that were read back and verified.
    pub checks: u64,
    /// The number of violations that verification found.
    pub violations: u64,
    /// Descriptions of the first few violations.
    pub first_violations: Vec<String>,
}

impl MoveReport {
    /// Aggregates `moves`, which must not be empty.
    pub fn new(plan: &MovePlan, moves: &[MoveStats], verified: [Findings; 2]) -> Self {
        let bytes = plan.shard_bytes * moves.len() as u64;
        let worst = |metric: fn(&MoveStats) -> f64| moves.iter().map(metric).fold(0.0, f64::max);
        let median = |metric: fn(&MoveStats) -> f64| median(moves.iter().map(metric).collect());

        let windows = || moves.iter().flat_map(|stats| stats.baseline.iter().chain(&stats.during));
        Self {
            moves: u32::try_from(moves.len()).unwrap_or(u32::MAX),
            bytes,
            mb_per_s: mb_per_s(bytes, moves.iter().map(|stats| stats.served_after).sum()),
            cutover_p50_ms: median(|stats| ms(stats.handoff)),
            cutover_max_ms: worst(|stats| ms(stats.handoff)),
            pause_p50_ms: median(|stats| ms(stats.during[0].longest_gap)),
            pause_max_ms: worst(|stats| ms(stats.during[0].longest_gap)),
            other_gap_max_ms: worst(|stats| ms(stats.during[1].longest_gap)),
            baseline_gap_max_ms: worst(|stats| ms(stats.baseline[1].longest_gap)),
            other_gap_p50_ms: median(|stats| ms(stats.during[1].longest_gap)),
            baseline_gap_p50_ms: median(|stats| ms(stats.baseline[1].longest_gap)),
            other_gap_longer_moves: moves
                .iter()
                .filter(|stats| stats.during[1].longest_gap > stats.baseline[1].longest_gap)
                .count() as u64,
            baseline_pause_max_ms: worst(|stats| ms(stats.baseline[0].longest_gap)),
            moving_writes_per_s: moves.iter().map(|stats| stats.writes as f64).sum::<f64>()
                / moves.iter().map(|stats| stats.settled_after.as_secs_f64()).sum::<f64>(),
            moving_p99_ms: worst(|stats| stats.during[0].p99_ms()),
            other_p99_ms: worst(|stats| stats.during[1].p99_ms()),
            baseline_p99_ms: worst(|stats| stats.baseline[1].p99_ms()),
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

    /// Returns a move whose other shards have a longest gap of `during` ms, and of `after` ms in the
    /// baseline.
    fn move_stats((during, after): (u64, u64)) -> MoveStats {
        let window =
            |gap| WindowStats { writes: 1, errors: 0, longest_gap: Duration::from_millis(gap), p99_us: 1 };
        MoveStats {
            served_after: Duration::from_secs(1),
            settled_after: Duration::from_secs(1),
            writes: 1,
            handoff: Duration::ZERO,
            baseline: [window(1), window(after)],
            during: [window(500), window(during)],
        }
    }

    #[test]
    fn each_move_is_compared_with_its_own_baseline() {
        let plan = MovePlan {
            endpoints: Vec::new(),
            credentials: flotilla_env::Credentials::default(),
            moves: 4,
            shard_bytes: 1,
            rate: 1.0,
            other_rate: 1.0,
            cooldown: Duration::from_secs(1),
            prefilled: true,
            run_id: 0,
            connect_timeout: Duration::ZERO,
        };
        let moves = [(30, 20), (40, 150), (25, 10), (20, 20)].map(move_stats);
        let report = MoveReport::new(&plan, &moves, Default::default());
        assert_eq!((report.other_gap_max_ms, report.baseline_gap_max_ms), (40.0, 150.0));
        assert_eq!(report.other_gap_longer_moves, 2);
    }
}
