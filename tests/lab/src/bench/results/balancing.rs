//! Renders the throughput and the shard moves of a cluster that spreads hot shards.

use std::fmt::Write;

use super::plot::{BLUE, GREY, ORANGE, Panel, Series, XAxis, plot};
use super::{Rendered, grouped};
use crate::bench::balancing::Phase;

/// The share of an even placement's throughput that the cluster should reach, and the time that it has.
const TARGET_SHARE: f64 = 0.8;
const TARGET_SECONDS: usize = 180;
/// The number of seconds over which throughput is averaged.
const WINDOW_SECONDS: usize = 10;
/// The number of consecutive windows that must reach the target. Noise alone can lift one of them that far.
const TARGET_WINDOWS: usize = 3;

/// Returns the plot and the text. The first phase is the even placement.
pub(super) fn render(phases: &[Phase]) -> Rendered {
    let even = phases.first().map_or(0.0, |phase| mean_ops(&phase.seconds));
    let seconds: Vec<_> = phases.iter().flat_map(|phase| phase.seconds.iter().copied()).collect();
    let throughput = windows(&seconds).map(|(end, ops)| (end as f64, ops)).collect();
    let target = [0, seconds.len()].map(|second| (second as f64, TARGET_SHARE * even)).to_vec();
    let mut necessary = Vec::new();
    for phase in phases {
        let (start, before) = necessary.last().copied().unwrap_or((0.0, 0.0));
        let total = before + phase.necessary_moves as f64;
        necessary.extend([(start, total), (start + phase.seconds.len() as f64, total)]);
    }
    let made = (0..=seconds.len()).map(|end| (end as f64, moves(&seconds[..end]) as f64)).collect();
    let panel = |title: &str, [measured, reference]: [(&'static str, Vec<(f64, f64)>); 2], colour| Panel {
        title: title.to_owned(),
        x_axis: XAxis::Linear("seconds"),
        is_logarithmic: false,
        series: vec![
            Series { name: reference.0, colour: GREY, points: reference.1 },
            Series { name: measured.0, colour, points: measured.1 },
        ],
    };
    let title = "operations/s, with hot shards in all groups, then in one, then in another";
    let panels = [
        panel(title, [("measured", throughput), ("0.8 of the even placement", target)], BLUE),
        panel("shard moves so far", [("made", made), ("necessary", necessary)], ORANGE),
    ];
    Rendered { text: table(phases, even), svg: plot(&panels, 1) }
}

fn table(phases: &[Phase], even: f64) -> String {
    let mut text =
        "| hot shards start | shards | first 10 s, ops/s | seconds to 0.8 | after 3 min, of even | \
                    necessary moves | moves in 3 min | later moves | leader changes |\n\
                    |---|---:|---:|---:|---:|---:|---:|---:|---:|\n"
            .to_owned();
    for Phase { gid, hot_shards, necessary_moves, seconds, leader_changes, .. } in phases {
        let (early, late) = seconds.split_at(TARGET_SECONDS.min(seconds.len()));
        let means: Vec<_> = windows(seconds).collect();
        let reached =
            means.windows(TARGET_WINDOWS).find(|run| run.iter().all(|(_, ops)| *ops >= TARGET_SHARE * even));
        let _ = writeln!(
            text,
            "| {} | {hot_shards} | {} | {} | {} | {necessary_moves} | {} | {} | {leader_changes} |",
            gid.map_or_else(|| "evenly".to_owned(), |gid| format!("in group {gid}")),
            grouped(means.first().map_or(0.0, |(_, ops)| *ops)),
            reached.map_or_else(|| "never".to_owned(), |run| run[0].0.to_string()),
            if late.is_empty() { String::new() } else { format!("{:.2}", mean_ops(late) / even) },
            moves(early),
            moves(late),
        );
    }
    format!("{text}\nThe even placement served {} operations per second.\n", grouped(even))
}

/// Returns the last second and the throughput of each window.
fn windows(seconds: &[(u64, usize)]) -> impl Iterator<Item = (usize, f64)> {
    let starts = (0..).step_by(WINDOW_SECONDS);
    starts.zip(seconds.chunks(WINDOW_SECONDS)).map(|(start, window)| (start + window.len(), mean_ops(window)))
}

fn mean_ops(seconds: &[(u64, usize)]) -> f64 {
    seconds.iter().map(|(ops, _)| *ops as f64).sum::<f64>() / seconds.len().max(1) as f64
}

fn moves(seconds: &[(u64, usize)]) -> usize {
    seconds.iter().map(|(_, moves)| moves).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::report::tests::report;
    use crate::bench::target::Target;

    #[test]
    fn table_has_the_time_to_the_target_and_separates_late_moves() {
        // One fast window does not reach the target.
        let parts = [(300, 0, 20), (2000, 0, 10), (300, 0, 9), (300, 9, 1), (900, 0, 140), (900, 1, 2)];
        let seconds = parts.into_iter().flat_map(|(ops, moves, length)| vec![(ops, moves); length]).collect();
        let report = report(Target::Flotilla, 1.0);
        let phase =
            Phase { gid: Some(1), hot_shards: 11, necessary_moves: 8, seconds, leader_changes: 3, report };
        let table = table(&[phase], 1000.0);
        assert!(table.contains("| in group 1 | 11 | 300 | 50 | 0.90 | 8 | 9 | 2 | 3 |\n"), "{table}");
    }
}
