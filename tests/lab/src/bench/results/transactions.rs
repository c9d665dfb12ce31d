//! Renders the results of transactions and watchers.

use super::{Rendered, comparison, grouped};
use crate::bench::compare::median;
use crate::bench::transactions::{TxnResults, WatchRound};

/// Returns the plot and the text.
pub(super) fn render(results: &TxnResults) -> Rendered {
    let TxnResults { rows, watchers, idle, watch_rounds } = results;
    let median_of = |metric: fn(&WatchRound) -> f64| median(watch_rounds.iter().map(metric).collect());
    let mut rendered = comparison::by_workload(rows);
    rendered.text += &format!(
        "\n- puts/s: {} with {watchers} watchers, {} without, ratio {:.2}\n\
         - without load: a put takes {:.2} ms and its event {:.2} ms\n\
         - with puts and watchers: a put takes {:.2} ms and its event {:.2} ms\n",
        grouped(median_of(|round| round.watched.ops_per_s)),
        grouped(median_of(|round| round.unwatched.ops_per_s)),
        median_of(|round| round.watched.ops_per_s / round.unwatched.ops_per_s),
        idle.put_p50_ms,
        idle.event_p50_ms,
        median_of(|round| round.events.put_p50_ms),
        median_of(|round| round.events.event_p50_ms),
    );
    rendered
}
