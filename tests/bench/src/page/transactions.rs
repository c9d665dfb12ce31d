//! Renders the results of transactions and watchers.

use std::fmt::Write;

use super::{comparison, grouped, wrap};
use crate::compare::median;
use crate::transactions::{TxnResults, WatchRound};

/// Returns the plot and the text.
pub(super) fn render(results: &TxnResults) -> (String, String) {
    let TxnResults { rows, watchers, idle, watch_rounds } = results;
    let median_of = |metric: fn(&WatchRound) -> f64| median(watch_rounds.iter().map(metric).collect());
    let mut text = comparison::text(rows) + "\n";
    text += &wrap(
        &format!(
            "A `txn` puts two keys, which for Flotilla are in different groups. With {} watchers of one key \
             each, Flotilla served {} puts/s, and an equal cluster without watchers {}. The median ratio of \
             the rounds was {:.2}. The watchers share the host and the process of the load generator. A \
             further client measured the median time from the start of a put to its reply, and to its event:",
            grouped(f64::from(*watchers)),
            grouped(median_of(|round| round.watched.ops_per_s)),
            grouped(median_of(|round| round.unwatched.ops_per_s)),
            median_of(|round| round.watched.ops_per_s / round.unwatched.ops_per_s),
        ),
        "",
    );
    text += "\n| load | put, ms | event, ms | ratio |\n|---|---:|---:|---:|\n";
    let loaded = (median_of(|round| round.events.put_p50_ms), median_of(|round| round.events.event_p50_ms));
    for (load, (put, event)) in
        [("none", (idle.put_p50_ms, idle.event_p50_ms)), ("puts and watchers", loaded)]
    {
        let _ = writeln!(text, "| {load} | {put:.2} | {event:.2} | {:.2} |", event / put);
    }
    (comparison::bars(rows), text)
}
