//! The outage table: one row per fault, with its evidence, the longest outage per shard and the recovery
//! time.

use std::collections::BTreeSet;

use super::escaping::{escape, truncate};
use super::outage::{FaultImpact, Outage};
use super::sorted_history::SortedHistory;
use super::time::{duration, timestamp};
use crate::history::Fault;

/// The maximum number of fault rows. Those with the shortest outages are omitted first.
const ROWS_MAX: usize = 200;
/// With more shards than this, the per-shard columns are omitted. The worst shard is always named.
const COLUMNS_MAX: usize = 32;
const DETAIL_CHARS_MAX: usize = 120;

const SECOND: u64 = 1_000_000_000;

/// Renders the table. Returns an empty string if the history has neither faults nor operations.
pub(super) fn table(history: &SortedHistory<'_>, impacts: &[FaultImpact<'_>]) -> String {
    if history.faults.is_empty() && history.operations.is_empty() {
        return String::new();
    }
    let shards: BTreeSet<u32> = impacts.iter().flat_map(|impact| impact.longest.keys().copied()).collect();
    let columns: Vec<u32> =
        if shards.len() <= COLUMNS_MAX { shards.into_iter().collect() } else { Vec::new() };
    let heads: String = columns.iter().map(|shard| format!("<th class=\"cell\">{shard}</th>")).collect();
    let kept = rows_to_show(impacts);
    let rows: String = kept.iter().map(|impact| row(impact, &columns)).collect();
    let omitted = impacts.len() - kept.len();
    let omitted = if omitted > 0 {
        format!("<p class=\"note\">{omitted} faults with shorter outages are omitted</p>")
    } else {
        String::new()
    };
    format!(
        "<section><h2>Unavailability</h2><p class=\"note\">A shard is unavailable while clients wait for it \
         and no request succeeds. An outage is attributed to every fault that was active during it or up to \
         a second before it. Recovery is the time from the end of a fault until the last affected shard \
         served a request again. An empty cell means that the shard received no requests.</p>\
         <div class=\"wide\"><table id=\"outages\"><thead><tr><th colspan=\"4\"></th>\
         <th colspan=\"2\">longest</th><th></th>\
         <th colspan=\"{}\">longest by shard, in seconds</th></tr>\
         <tr><th>start</th><th>duration</th><th>fault</th><th>evidence</th><th>outage</th><th>shard</th>\
         <th>recovery</th>{heads}</tr></thead><tbody>{rows}</tbody></table></div>{omitted}</section>",
        columns.len().max(1)
    )
}

/// Selects the rows with the longest outages, in time order. The last row, for unattributed outages, is
/// always kept.
fn rows_to_show<'a, 'b>(impacts: &'b [FaultImpact<'a>]) -> Vec<&'b FaultImpact<'a>> {
    let length = |impact: &FaultImpact<'_>| impact.worst().map_or(0, |(_, outage)| outage.length());
    let mut lengths: Vec<u64> = impacts.iter().map(length).collect();
    lengths.sort_unstable();
    let least = lengths.len().checked_sub(ROWS_MAX).map_or(0, |at| lengths[at]);
    let mut kept: Vec<_> = impacts.iter().filter(|d| d.fault.is_none() || length(d) >= least).collect();
    let no_fault_row = kept.pop();
    kept.truncate(ROWS_MAX);
    kept.extend(no_fault_row);
    kept
}

fn row(impact: &FaultImpact<'_>, columns: &[u32]) -> String {
    let (outage, shard) = match impact.worst() {
        Some((shard, outage)) => (format_outage(Some(outage)), shard.to_string()),
        None => ("-".to_owned(), "-".to_owned()),
    };
    let recovery = match impact.recovery {
        Some(outage) => format_outage(Some(outage)),
        None => "immediate".to_owned(),
    };
    let recovery = if impact.fault.is_some() { recovery } else { String::new() };
    let cells: String = columns.iter().map(|shard| cell(impact.longest.get(shard).copied())).collect();
    let fault = impact
        .fault
        .map_or_else(|| "<td></td><td></td><td><i>no active fault</i></td><td></td>".to_owned(), fault_cells);
    format!(
        "<tr>{fault}<td class=\"number\">{outage}</td><td class=\"number\">{shard}</td>\
         <td class=\"number\">{recovery}</td>{cells}</tr>"
    )
}

fn fault_cells(fault: &Fault) -> String {
    let lasted = fault.until_ns.map(|until| duration(until.saturating_sub(fault.at_ns)));
    let nodes: Vec<_> = fault.nodes.iter().map(u64::to_string).collect();
    let nodes = if nodes.is_empty() { String::new() } else { format!(" on {}", nodes.join(", ")) };
    let evidence = match &fault.evidence[..] {
        "" => "<span class=\"bad\">none</span>".to_owned(),
        evidence => escape(&truncate(evidence, DETAIL_CHARS_MAX)),
    };
    format!(
        "<td class=\"number\">{}</td><td class=\"number\">{}</td><td><b>{}</b>{} <small>{}</small></td>\
         <td><small>{evidence}</small></td>",
        timestamp(fault.at_ns),
        lasted.unwrap_or_else(|| "-".to_owned()),
        escape(&fault.kind),
        nodes,
        escape(&truncate(&fault.detail, DETAIL_CHARS_MAX)),
    )
}

fn format_outage(outage: Option<Outage>) -> String {
    match outage {
        None => "-".to_owned(),
        Some(outage) if outage.unresolved => {
            format!("<span class=\"bad\">{}, unresolved</span>", duration(outage.length()))
        }
        Some(outage) => duration(outage.length()),
    }
}

/// Renders a heat map cell with the outage in seconds, or a dot if it is below 0.1 s.
fn cell(outage: Option<Outage>) -> String {
    let Some(outage) = outage else { return "<td class=\"cell\"></td>".to_owned() };
    let ns = outage.length();
    let heat =
        [SECOND / 10, SECOND / 2, 2 * SECOND, 10 * SECOND].iter().filter(|limit| ns >= **limit).count();
    let text = match heat {
        0 => "·".to_owned(),
        _ if ns < 10 * SECOND => format!("{:.1}", ns as f64 / 1e9),
        _ => format!("{:.0}", ns as f64 / 1e9),
    };
    format!(
        "<td class=\"cell heat{heat}\" title=\"{}, at {}\">{text}</td>",
        duration(ns),
        timestamp(outage.from)
    )
}
