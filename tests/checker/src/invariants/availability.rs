//! The `availability` invariant: a stable shard has no outage longer than a bound.
//!
//! An outage is a period in which clients wait for a shard and none receives a successful reply. It counts
//! only while it is unexplained: no fault is active or has just ended, and the views show the shard as
//! *stable*, that is, served by the same group incarnation under the same leader and term, and not frozen.
//! Moves of other shards explain nothing. A fault or instability that begins during an outage exempts the
//! rest of the outage, but not the part before it.
//!
//! Idle time does not count. For example, a request that a short freeze refuses at once does not start an
//! outage that lasts until the next request.
//!
//! Limits: outages during moves and elections are not bounded. The caller
//! must skip runs with disturbances that are not recorded as faults, such as a permanently lossy network.
//! Views are samples, so instability that begins and ends between two views is missed and can cause a false
//! positive.

use std::collections::BTreeMap;

use super::outage::{Outage, attribution_window, outages};
use crate::history::{HistoryLine, NodeView, OpOutcome, ReplicaView, Violation};
use crate::sorted_history::SortedHistory;

/// The margin added on both sides of an unstable interval, since a view's timestamp is only approximate.
const SLACK_NS: u64 = 500_000_000;

/// A client that retries within this interval counts as having waited continuously.
const RETRY_INTERVAL_NS_MAX: u64 = 300_000_000;

/// The start and end of a period in which outages are expected.
type ExemptInterval = (u64, u64);

/// An outage that no fault, election, move or freeze explains.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnexplainedOutage {
    shard: u32,
    outage: Outage,
    /// The longest time for which clients waited continuously during the outage.
    waited_ns: u64,
}

/// Returns the unexplained outages in which clients waited for longer than `above_ns`.
pub fn find(lines: &[HistoryLine], above_ns: u64) -> Vec<UnexplainedOutage> {
    let history = SortedHistory::new(lines);
    let unstable = unstable_intervals(&history.views);
    let faults: Vec<ExemptInterval> = history.faults.iter().map(|fault| attribution_window(fault)).collect();
    let is_long = |outage: &Outage| outage.length() > above_ns;
    let mut found = Vec::new();
    for (shard, outages) in outages(&history) {
        let shard_unstable = unstable.get(&shard).map_or(&[][..], Vec::as_slice);
        let long = outages.into_iter().filter(is_long);
        let unexplained = long
            .map(|outage| truncate_at_exemption(outage, shard_unstable.iter().chain(&faults)))
            .filter(is_long);
        let outages = unexplained.map(|outage| UnexplainedOutage {
            shard,
            outage,
            waited_ns: waited_ns(&history, shard, outage),
        });
        found.extend(outages.filter(|outage| outage.waited_ns > above_ns));
    }
    found
}

/// The periods in which a fault, election, move or freeze explains an outage, sorted and disjoint for each
/// shard.
#[derive(Debug)]
pub struct Exemptions(BTreeMap<u32, Vec<ExemptInterval>>);

impl Exemptions {
    /// Collects the periods from the views and faults in `lines`.
    pub fn new(lines: &[HistoryLine]) -> Self {
        let history = SortedHistory::new(lines);
        let mut shards = unstable_intervals(&history.views);
        for intervals in shards.values_mut() {
            intervals.extend(history.faults.iter().map(|fault| attribution_window(fault)));
            intervals.sort_unstable();
            intervals.dedup_by(|next, kept| {
                let overlaps = next.0 <= kept.1;
                if overlaps {
                    kept.1 = kept.1.max(next.1);
                }
                overlaps
            });
        }
        Self(shards)
    }

    /// Returns whether `shard` is exempt at some time from `from_ns` to `to_ns`.
    pub fn overlaps(&self, shard: u32, from_ns: u64, to_ns: u64) -> bool {
        let intervals = self.0.get(&shard).map_or(&[][..], Vec::as_slice);
        let next = intervals.partition_point(|(_, until)| *until < from_ns);
        intervals.get(next).is_some_and(|(since, _)| *since <= to_ns)
    }
}

impl UnexplainedOutage {
    /// Returns a violation if clients waited for longer than `bound_ns`.
    pub fn violation(&self, bound_ns: u64) -> Option<Violation> {
        let ms = |ns: u64| ns / 1_000_000;
        let Self { shard, outage, waited_ns } = *self;
        let message = format!(
            "shard {shard} was not moving but was unavailable for {} ms (from {} to {} ms); \
             the limit is {} ms",
            ms(outage.length()),
            ms(outage.from),
            ms(outage.to),
            ms(bound_ns)
        );
        let violation = Violation { at_ns: outage.to, check: "availability".to_owned(), message, key: None };
        (waited_ns > bound_ns).then_some(violation)
    }
}

/// Returns the longest time for which clients waited continuously during `outage`. Unknown operations are
/// ignored, because the history does not record when they timed out.
fn waited_ns(history: &SortedHistory<'_>, shard: u32, outage: Outage) -> u64 {
    let own = history.operations.iter().filter(|operation| history.shard_of(&operation.key) == shard);
    let known = own.filter(|operation| !matches!(operation.outcome, OpOutcome::Unknown { .. }));
    let mut waits: Vec<(u64, u64)> = known
        .filter_map(|operation| {
            let to = operation.returned_ns?.min(outage.to);
            Some((operation.called_ns.max(outage.from), to))
        })
        .filter(|(from, to)| from < to)
        .collect();
    waits.sort_unstable();
    let mut longest = 0;
    let mut span = (0, 0);
    for (from, to) in waits {
        span = if from <= span.1 + RETRY_INTERVAL_NS_MAX && span.1 > 0 {
            (span.0, span.1.max(to))
        } else {
            (from, to)
        };
        longest = longest.max(span.1 - span.0);
    }
    longest
}

/// Cuts an outage off at the first exemption. The result is empty if an exemption covers its start.
fn truncate_at_exemption<'a>(outage: Outage, exemptions: impl Iterator<Item = &'a ExemptInterval>) -> Outage {
    let ahead = exemptions.filter(|(_, until)| *until >= outage.from).map(|(since, _)| *since);
    let to = ahead.min().unwrap_or(outage.to).clamp(outage.from, outage.to);
    Outage { to, ..outage }
}

/// The leader that serves a shard, as `(node, gid, incarnation, term)`. `None` if the shard is moving or
/// frozen.
type StableOwner = Option<(u64, u64, u64, u64)>;

/// Returns the intervals in which each shard was unstable: from one leader view to the next, if the two
/// differ or the second shows the shard moving or frozen.
fn unstable_intervals(views: &[&NodeView]) -> BTreeMap<u32, Vec<ExemptInterval>> {
    let mut last: BTreeMap<u32, (u64, StableOwner)> = BTreeMap::new();
    let mut found: BTreeMap<u32, Vec<ExemptInterval>> = BTreeMap::new();
    let around = |since: u64, until: u64| (since.saturating_sub(SLACK_NS), until.saturating_add(SLACK_NS));
    for view in views {
        let leaders = view.replicas.iter().flatten().filter(|replica| replica.role == "leader");
        for (shard, owner) in leaders.flat_map(|leader| stable_owners(view.node, leader)) {
            let before = last.insert(shard, (view.at_ns, owner));
            let since = before.map_or(0, |(at_ns, _)| at_ns);
            if owner.is_none() || before.is_none_or(|(_, before)| before != owner) {
                found.entry(shard).or_default().push(around(since, view.at_ns));
            }
        }
    }
    // The shard's state after its last view is unknown. (The loop covers the time before its first view.)
    for (shard, (at_ns, _)) in last {
        found.entry(shard).or_default().push(around(at_ns, u64::MAX));
    }
    found
}

fn stable_owners(node: u64, leader: &ReplicaView) -> impl Iterator<Item = (u32, StableOwner)> + '_ {
    let frozen = !leader.freezes.is_empty();
    leader.shards.iter().map(move |shard| {
        let serving = matches!(&shard.phase[..], "serving" | "gcing") && !frozen;
        let owner = (node, leader.gid, leader.incarnation, leader.term);
        (shard.shard, serving.then_some(owner))
    })
}
