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
//! Limits: outages during moves and elections are not bounded, although the report lists them. The caller
//! must skip runs with disturbances that are not recorded as faults, such as a permanently lossy network.
//! Views are samples, so instability that begins and ends between two views is missed and can cause a false
//! positive.

use std::collections::BTreeMap;

use crate::history::{HistoryLine, NodeView, OpOutcome, ReplicaView, Violation};
use crate::report::outage::{Outage, attribution_window, outages};
use crate::report::sorted_history::SortedHistory;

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Action, Fault, OpReply, Operation, RunInfo, ShardView};

    const SECOND: u64 = 1_000_000_000;

    fn get(called: u64, returned: u64) -> HistoryLine {
        let [called_ns, returned_ns] = [called, returned].map(|ms| ms * 1_000_000);
        HistoryLine::Op(Operation {
            client: 1,
            key: "k".into(),
            action: Action::Get,
            called_ns,
            returned_ns: Some(returned_ns),
            outcome: OpOutcome::Ok(OpReply::default()),
        })
    }

    fn view(second: u64, term: u64, phase: &str) -> HistoryLine {
        let shard = ShardView { phase: phase.to_owned(), config: 1, ..ShardView::default() };
        let role = "leader".to_owned();
        let replica =
            ReplicaView { gid: 1, member: 1, term, role, shards: vec![shard], ..ReplicaView::default() };
        HistoryLine::View(NodeView { at_ns: second * SECOND, node: 1, replicas: Some(vec![replica]) })
    }

    fn run(more: Vec<HistoryLine>) -> Vec<HistoryLine> {
        let mut run = RunInfo::default();
        run.params.insert("shards".to_owned(), "1".to_owned());
        [vec![HistoryLine::Run(run), get(10_000, 10_010), get(20_000, 23_000)], more].concat()
    }

    fn check(lines: &[HistoryLine], bound_ns: u64) -> Vec<Violation> {
        find(lines, bound_ns).iter().filter_map(|outage| outage.violation(bound_ns)).collect()
    }

    fn stable_views() -> Vec<HistoryLine> {
        (0..40).map(|second| view(second, 1, "serving")).collect()
    }

    #[test]
    fn outage_of_stable_shard_is_detected() {
        let found = check(&run(stable_views()), SECOND);
        assert!(
            matches!(&found[..], [violation]
                if violation.check == "availability" && violation.message.contains("3000 ms")),
            "{found:?}"
        );
        assert_eq!(check(&run(stable_views()), 4 * SECOND), []);
        let outages = find(&run(stable_views()), SECOND);
        assert_eq!(
            (outages.len(), outages[0].violation(4 * SECOND)),
            (1, None),
            "found, but within the bound"
        );
    }

    fn refused(called: u64) -> HistoryLine {
        let HistoryLine::Op(operation) = get(called, called + 2) else { unreachable!() };
        HistoryLine::Op(Operation { outcome: OpOutcome::Fail { reason: "frozen".into() }, ..operation })
    }

    #[test]
    fn idle_time_is_not_an_outage() {
        let once = [stable_views(), vec![refused(30_000), get(34_000, 34_010)]].concat();
        assert_eq!(check(&run(once), 3 * SECOND + SECOND / 2), []);
        let retries = (0..20).map(|attempt| refused(30_000 + attempt * 200)).chain([get(34_000, 34_010)]);
        let retries = [stable_views(), retries.collect()].concat();
        assert_eq!(check(&run(retries), 3 * SECOND + SECOND / 2).len(), 1);
    }

    fn fault(from: u64, to: u64) -> HistoryLine {
        let [kind, detail, evidence] = ["pause", "", ""].map(str::to_owned);
        let at_ns = from * SECOND;
        let until_ns = Some(to * SECOND);
        HistoryLine::Fault(Fault { at_ns, until_ns, kind, nodes: vec![1], detail, evidence })
    }

    #[test]
    fn fault_election_or_move_exempts_outage() {
        let faulty = [stable_views(), vec![fault(19, 21)]].concat();
        let mut elected = stable_views();
        elected[21] = view(21, 2, "serving");
        let mut moved = stable_views();
        moved[21] = view(21, 1, "be_pulling");
        for lines in [faulty, elected, moved] {
            assert_eq!(check(&run(lines), SECOND), []);
        }
    }

    #[test]
    fn later_election_does_not_exempt_outage() {
        let mut elected = stable_views();
        for (second, line) in elected.iter_mut().enumerate().skip(30) {
            *line = view(second as u64, 2, "serving");
        }
        assert_eq!(check(&run(elected), SECOND).len(), 1);
    }

    #[test]
    fn move_of_other_shards_does_not_exempt_outage() {
        let mut adopted = stable_views();
        for line in adopted.iter_mut().skip(21) {
            let HistoryLine::View(NodeView { replicas: Some(replicas), .. }) = line else { unreachable!() };
            replicas[0].shards[0].config = 2;
        }
        assert_eq!(check(&run(adopted), SECOND).len(), 1);
    }

    #[test]
    fn outage_time_before_fault_counts() {
        let late = || run([stable_views(), vec![get(30_000, 38_000), fault(36, 37)]].concat());
        assert_eq!(check(&late(), 5 * SECOND).len(), 1, "the outage began 6 s before the fault");
        assert_eq!(check(&late(), 7 * SECOND), []);
    }
}
