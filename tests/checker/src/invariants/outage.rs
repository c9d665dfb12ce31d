//! Computes shard outages from client operations.
//!
//! An outage lasts from the first call after a shard's last acknowledgement until its next acknowledgement,
//! so a shard without requests has no outage. The history does not record when an unknown operation timed
//! out; it counts as waiting for [`CLIENT_TIMEOUT_NS`], or until the shard's next acknowledgement.

use std::collections::BTreeMap;

use crate::history::{Fault, OpOutcome};
use crate::sorted_history::SortedHistory;

/// How long after its end a fault is still blamed for outages. An instantaneous fault, such as a kill,
/// affects only later calls.
const FAULT_GRACE_NS: u64 = 1_000_000_000;

/// How long an unknown operation counts as waiting: the usual client timeout.
const CLIENT_TIMEOUT_NS: u64 = 10_000_000_000;

/// A period, in nanoseconds, in which clients waited for a shard and none was acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Outage {
    pub from: u64,
    pub to: u64,
}

impl Outage {
    /// Returns the duration in nanoseconds.
    pub(crate) fn length(self) -> u64 {
        self.to - self.from
    }
}

/// Returns the start and end of the period in which outages are attributed to `fault`.
pub(crate) fn attribution_window(fault: &Fault) -> (u64, u64) {
    (fault.at_ns, fault.until_ns.unwrap_or(fault.at_ns).saturating_add(FAULT_GRACE_NS))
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
                self.outages.push(Outage { from, to: at });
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
            self.outages.push(Outage { from, to: until });
            self.since = None;
        }
    }

    fn finish(mut self, end: u64) -> Vec<Outage> {
        self.close_if_timed_out(end);
        let open = self.since.filter(|from| *from < end);
        self.outages.extend(open.map(|from| Outage { from, to: end }));
        self.outages
    }
}
