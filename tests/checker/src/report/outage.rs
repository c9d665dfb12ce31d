//! How long each shard was unavailable, by fault, and how soon after the fault it answered again.
//!
//! A shard is unavailable while somebody waits for it and nobody is answered: from the first call after its last
//! acknowledgement to its next one. A shard that nobody asks is not unavailable. The record does not say when an operation
//! of unknown outcome was given up: it counts as waiting for [`CLIENT_TIMEOUT_NS`], or until the shard's next acknowledgement.
//!
//! An outage is laid at the door of every fault that was there during it or up to [`FAULT_GRACE_NS`] before it. With several
//! faults at a time this accuses the innocent too.

use std::collections::BTreeMap;

use super::sorted_history::SortedHistory;
use crate::history::{Fault, OpOutcome};

/// A fault without extent, such as a kill, shows in what is called a little later.
const FAULT_GRACE_NS: u64 = 1_000_000_000;

/// Below this nobody speaks of an outage: it is the time that answers take.
const OUTAGE_NS_MIN: u64 = 10_000_000;

/// How long an operation of unknown outcome counts as waiting: the usual deadline of a client.
const CLIENT_TIMEOUT_NS: u64 = 10_000_000_000;

/// Somebody waited for the shard, and nobody was answered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Outage {
    pub from: u64,
    pub to: u64,
    /// It ended without an answer: with the record, or because the last to wait gave up.
    pub unresolved: bool,
}

impl Outage {
    /// How long it was.
    pub(crate) fn length(self) -> u64 {
        self.to - self.from
    }
}

/// What one fault (or no fault) did to the shards.
#[derive(Default)]
pub(crate) struct FaultImpact<'a> {
    /// None: what happened away from all faults.
    pub fault: Option<&'a Fault>,
    /// The longest outage of each shard.
    pub longest: BTreeMap<u32, Outage>,
    /// From the fault's end until the last shard that was unavailable then answered; for a fault without extent, from
    /// its moment until the last outage of its doing ended. None: at once.
    pub recovery: Option<Outage>,
}

impl FaultImpact<'_> {
    /// The longest of all, with its shard.
    pub(crate) fn worst(&self) -> Option<(u32, Outage)> {
        let outages = self.longest.iter().map(|(shard, outage)| (*shard, *outage));
        outages.max_by_key(|(_, outage)| outage.length())
    }
}

/// Outages of all shards, by fault; last what happened away from all faults.
pub(crate) fn fault_impacts<'a>(history: &SortedHistory<'a>) -> Vec<FaultImpact<'a>> {
    let outages = outages(history);
    let is_unattributed =
        |outage: &Outage| !history.faults.iter().any(|fault| is_attributed_to(fault, *outage));
    let mut impacts: Vec<_> = history.faults.iter().map(|fault| impact(fault, &outages)).collect();
    impacts.push(FaultImpact { longest: longest(&outages, is_unattributed), ..FaultImpact::default() });
    impacts
}

/// From when until when a fault is to blame for outages.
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

/// The outages of each shard, in the order of time.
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

/// What happens to a shard's clients; in this order at equal stamps.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ClientEvent {
    Called,
    /// Called, and of unknown outcome.
    CalledUnknown,
    Failed,
    Acknowledged,
}

#[derive(Default)]
struct OutageTracker {
    /// Called, and not ended.
    in_flight: u64,
    since: Option<u64>,
    /// When the last of unknown outcome was called.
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

    /// Ends an outage in which nobody waits any more.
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
        let (called_ns, returned_ns) = (at(called), returned.map(at));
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
        let (at_ns, until_ns) = (from * SECOND, to.map(|to| to * SECOND));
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
        assert_eq!(longest.length(), 7_400_000_000, "from the call that was never answered");
        assert_eq!(impacts[0].recovery.expect("a recovery").length(), 1_500_000_000);
        assert_eq!(impacts[1].worst().expect("calm").1.length(), 10_000_000);
    }

    #[test]
    fn outage_without_reply_is_unresolved() {
        let lines = [get(0, Some(5)), get(1_000, None), fault(5, None), fault(20, None)];
        let history = SortedHistory::new(&lines);
        let worst = fault_impacts(&history)[0].worst().expect("an outage").1;
        assert!(worst.unresolved && worst.length() == 10 * SECOND, "{worst:?}");
    }
}
