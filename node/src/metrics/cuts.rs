//! The cuts of a continuous backup.

use std::fmt;

use flotilla_node_data::replica::write_pause::WritePauses;

use super::page::{Page, label, load};

pub fn encode(page: &mut Page<'_>, pauses: &WritePauses) -> fmt::Result {
    let attempts = [("valid", &pauses.valid_cuts), ("failed", &pauses.failed_cuts)];
    page.counters(
        "flotilla_cut_attempts_total",
        "Attempts of this node to take a consistent cut for a continuous backup.",
        attempts.map(|(outcome, counter)| (label("outcome", outcome), load(counter))),
    )?;
    page.counter(
        "flotilla_write_holds_total",
        "Times that the groups that this node leads paused their writes for a cut.",
        load(&pauses.count),
    )?;
    page.counter(
        "flotilla_write_hold_seconds_total",
        "Time for which the groups that this node leads paused their writes for a cut.",
        pauses.total_duration.lock().as_secs_f64(),
    )
}
