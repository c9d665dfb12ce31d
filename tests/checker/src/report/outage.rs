//! Computes shard outages from client operations and attributes them to faults.
//!
//! An outage lasts from the first call after a shard's last acknowledgement until its next acknowledgement,
//! so a shard without requests has no outage. The history does not record when an unknown operation timed
//! out; it counts as waiting for [`CLIENT_TIMEOUT_NS`], or until the shard's next acknowledgement.
//!
//! An outage is attributed to every fault that was active during it or up to [`FAULT_GRACE_NS`] before it.
//! With overlapping faults, some of these attributions are coincidental.

use std::collections::BTreeMap;

use super::sorted_history::SortedHistory;
use crate::history::{Fault, OpOutcome};

/// How long after its end a fault is still blamed for outages. An instantaneous fault, such as a kill,
/// affects only later calls.
const FAULT_GRACE_NS: u64 = 1_000_000_000;

/// Shorter waits are ordinary request latency and do not count as recovery time.
const OUTAGE_NS_MIN: u64 = 10_000_000;

/// How long an unknown operation counts as waiting: the usual client timeout.
const CLIENT_TIMEOUT_NS: u64 = 10_000_000_000;

/// A period, in nanoseconds, in which clients waited for a shard and none was acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Outage {
    pub from: u64,
    pub to: u64,
    /// Whether the outage ended without an acknowledgement, because the history ended or the last request
    /// timed out.
    pub unresolved: bool,
}

impl Outage {
    /// Returns the duration in nanoseconds.
    pub(crate) fn length(self) -> u64 {
        self.to - self.from
    }
}

/// The outages attributed to one fault.
#[derive(Default)]
pub(crate) struct FaultImpact<'a> {
    /// `None` for the outages that are attributed to no fault.
    pub fault: Option<&'a Fault>,
    /// The longest outage of each shard.
    pub longest: BTreeMap<u32, Outage>,
    /// The time from the fault's end until all outages that were in progress at that moment had ended. For an
    /// instantaneous fault, the time until the last outage attributed to it ended. `None` if recovery was
    /// immediate.
    pub recovery: Option<Outage>,
}

impl FaultImpact<'_> {
    /// Returns the longest outage and its shard.
    pub(crate) fn worst(&self) -> Option<(u32, Outage)> {
        let outages = self.longest.iter().map(|(shard, outage)| (*shard, *outage));
        outages.max_by_key(|(_, outage)| outage.length())
    }
}

/// Returns the impact of each fault, followed by one entry for the unattributed outages.
pub(crate) fn fault_impacts<'a>(history: &SortedHistory<'a>) -> Vec<FaultImpact<'a>> {
    let outages = outages(history);
    let is_unattributed =
        |outage: &Outage| !history.faults.iter().any(|fault| is_attributed_to(fault, *outage));
    let mut impacts: Vec<_> = history.faults.iter().map(|fault| impact(fault, &outages)).collect();
    impacts.push(FaultImpact { longest: longest(&outages, is_unattributed), ..FaultImpact::default() });
    impacts
}

/// Returns the start and end of the period in which outages are attributed to `fault`.
pub(crate) fn attribution_window(fault: &Fault) -> (u64, u64) {
    (fault.at_ns, fault.until_ns.unwrap_or(fault.at_ns).saturating_add(FAULT_GRACE_NS))
}

fn is_attributed_to(fault: &Fault, outage: Outage) -> bool {
    let (since, until) = attribution_window(fault);
    outage.from <= until && outage.to >= since
}

fn impact<'a>(fault: &'a Fault, outages: &BTreeMap<u32, Vec<Outage>>) -> FaultImpact<'a> {
    let healed = fault.until_ns.unwrap_or(fault.at_ns);
    let lasting = |outage: &&Outage| match fault.until_ns {
        Some(_) => outage.from <= healed && outage.to > healed,
        None => is_attributed_to(fault, **outage) && outage.length() > OUTAGE_NS_MIN,
    };
    let last = outages.values().flatten().filter(lasting).max_by_key(|outage| outage.to);
    let recovery = last.map(|outage| Outage { from: healed, ..*outage });
    FaultImpact {
        fault: Some(fault),
        longest: longest(outages, |outage| is_attributed_to(fault, *outage)),
        recovery: recovery.filter(|recovery| recovery.length() > OUTAGE_NS_MIN),
    }
}

fn longest(outages: &BTreeMap<u32, Vec<Outage>>, counts: impl Fn(&Outage) -> bool) -> BTreeMap<u32, Outage> {
    let of = |outages: &Vec<Outage>| outages.iter().filter(|o| counts(o)).max_by_key(|o| o.length()).copied();
    outages.iter().filter_map(|(shard, outages)| Some((*shard, of(outages)?))).collect()
}

/// Returns the outages of each shard, sorted by time.
pub(crate) fn outages(history: &SortedHistory<'_>) -> BTreeMap<u32, Vec<Outage>> {
    let mut events: Vec<(u64, u32, ClientEvent)> = Vec::new();
    for operation in &history.operations {
        let shard = history.shard_of(&operation.key);
        let (begin, end) = match operation.outcome {
            OpOutcome::Ok(_) => (ClientEvent::Called, ClientEvent::Acknowledged),
            OpOutcome::Fail { .. } => (ClientEvent::Called, ClientEvent::Failed),
            OpOutcome::Unknown { .. } => (ClientEvent::CalledUnknown, ClientEvent::Failed),
        };
        events.push((operation.called_ns, shard, begin));
        let known = operation.returned_ns.filter(|_| begin == ClientEvent::Called);
        events.extend(known.map(|at| (at, shard, end)));
    }
    events.sort_unstable_by_key(|(at, _, event)| (*at, *event));
    let mut shards: BTreeMap<u32, OutageTracker> = BTreeMap::new();
    for (at, shard, event) in events {
        shards.entry(shard).or_default().step(at, event);
    }
    let finish = |(shard, tracker): (u32, OutageTracker)| (shard, tracker.finish(history.span_ns));
    shards.into_iter().map(finish).collect()
}

/// A call or return on one shard. Events with equal timestamps are processed in declaration order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ClientEvent {
    Called,
    /// The call of an operation whose outcome is unknown.
    CalledUnknown,
    Failed,
    Acknowledged,
}

#[derive(Default)]
struct OutageTracker {
    /// The number of operations that have been called and will return.
    in_flight: u64,
    since: Option<u64>,
    /// The call time of the latest unknown operation.
    last_unknown_ns: u64,
    outages: Vec<Outage>,
}

impl OutageTracker {
    fn step(&mut self, at: u64, event: ClientEvent) {
        self.close_if_timed_out(at);
        match event {
            ClientEvent::Called | ClientEvent::CalledUnknown => {
                self.since.get_or_insert(at);
            }
            ClientEvent::Failed => {}
            ClientEvent::Acknowledged => {
                let from = self.since.take().unwrap_or(at);
                self.outages.push(Outage { from, to: at, unresolved: false });
            }
        }
        match event {
            ClientEvent::Called => self.in_flight += 1,
            ClientEvent::CalledUnknown => self.last_unknown_ns = at,
            ClientEvent::Failed | ClientEvent::Acknowledged => {
                self.in_flight = self.in_flight.saturating_sub(1)
            }
        }
        if event == ClientEvent::Acknowledged && self.in_flight > 0 {
            self.since = Some(at);
        }
    }

    /// Ends the current outage if no operation is in flight and the last unknown one has timed out.
    fn close_if_timed_out(&mut self, at: u64) {
        let until = self.last_unknown_ns.saturating_add(CLIENT_TIMEOUT_NS);
        if let Some(from) = self.since.filter(|from| self.in_flight == 0 && *from < until && until < at) {
            self.outages.push(Outage { from, to: until, unresolved: true });
            self.since = None;
        }
    }

    fn finish(mut self, end: u64) -> Vec<Outage> {
        self.close_if_timed_out(end);
        let open = self.since.filter(|from| *from < end);
        self.outages.extend(open.map(|from| Outage { from, to: end, unresolved: true }));
        self.outages
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Action, HistoryLine, OpReply, Operation};

    const SECOND: u64 = 1_000_000_000;

    fn get(called: u64, returned: Option<u64>) -> HistoryLine {
        let outcome = match returned {
            Some(_) => OpOutcome::Ok(OpReply::default()),
            None => OpOutcome::Unknown { reason: "timed out".into() },
        };
        let at = |ms: u64| ms * 1_000_000;
        let called_ns = at(called);
        let returned_ns = returned.map(at);
        HistoryLine::Op(Operation {
            client: 1,
            key: "k".into(),
            action: Action::Get,
            called_ns,
            returned_ns,
            outcome,
        })
    }

    fn fault(from: u64, to: Option<u64>) -> HistoryLine {
        let at_ns = from * SECOND;
        let until_ns = to.map(|to| to * SECOND);
        let [kind, detail, evidence] = ["pause", "", ""].map(str::to_owned);
        HistoryLine::Fault(Fault { at_ns, until_ns, kind, nodes: vec![1], detail, evidence })
    }

    #[test]
    fn outage_spans_wait_without_reply() {
        let lines = [
            get(0, Some(5)),
            get(100, None),
            get(2_000, Some(7_500)),
            get(60_000, Some(60_010)),
            fault(3, Some(6)),
        ];
        let history = SortedHistory::new(&lines);
        let impacts = fault_impacts(&history);
        let longest = impacts[0].worst().expect("an outage").1;
        assert_eq!(longest.length(), 7_400_000_000, "starts at the call with an unknown outcome");
        assert_eq!(impacts[0].recovery.expect("a recovery").length(), 1_500_000_000);
        assert_eq!(impacts[1].worst().expect("an unattributed outage").1.length(), 10_000_000);
    }

    #[test]
    fn outage_without_reply_is_unresolved() {
        let lines = [get(0, Some(5)), get(1_000, None), fault(5, None), fault(20, None)];
        let history = SortedHistory::new(&lines);
        let worst = fault_impacts(&history)[0].worst().expect("an outage").1;
        assert!(worst.unresolved && worst.length() == 10 * SECOND, "{worst:?}");
    }
}
