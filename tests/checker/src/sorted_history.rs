//! A history whose lines are split by type, for the report and the `availability` invariant.

use flotilla_types::shard_of_key;

use crate::history::{
    ByteString, Event, Fault, HistoryLine, NodeView, Operation, RunEnd, RunInfo, Violation,
};

/// A history's lines, split by type. Each list is sorted by time.
#[derive(Default)]
pub(crate) struct SortedHistory<'a> {
    pub run: Option<&'a RunInfo>,
    pub operations: Vec<&'a Operation>,
    pub faults: Vec<&'a Fault>,
    pub views: Vec<&'a NodeView>,
    pub events: Vec<&'a Event>,
    pub violations: Vec<&'a Violation>,
    pub end: Option<&'a RunEnd>,
    /// The latest timestamp in the history.
    pub span_ns: u64,
    /// The number of shards, if it can be determined.
    pub shards: Option<u32>,
}

impl<'a> SortedHistory<'a> {
    pub(crate) fn new(lines: &'a [HistoryLine]) -> Self {
        let mut history = Self::default();
        for line in lines {
            history.add(line);
        }
        history.operations.sort_by_key(|operation| operation.called_ns);
        history.faults.sort_by_key(|fault| fault.at_ns);
        history.views.sort_by_key(|view| view.at_ns);
        history.events.sort_by_key(|event| event.at_ns);
        history.violations.sort_by_key(|violation| violation.at_ns);
        history.shards = history.shard_count();
        history
    }

    fn add(&mut self, line: &'a HistoryLine) {
        let last = match line {
            HistoryLine::Run(run) => {
                self.run = Some(run);
                0
            }
            HistoryLine::Op(operation) => {
                self.operations.push(operation);
                operation.returned_ns.unwrap_or(operation.called_ns)
            }
            HistoryLine::Txn(txn) => txn.end_ns(),
            HistoryLine::Watch(record) => record.at_ns,
            HistoryLine::Fault(fault) => {
                self.faults.push(fault);
                fault.until_ns.unwrap_or(fault.at_ns)
            }
            HistoryLine::View(view) => {
                self.views.push(view);
                view.at_ns
            }
            HistoryLine::Event(event) => {
                self.events.push(event);
                event.at_ns
            }
            HistoryLine::Violation(violation) => {
                self.violations.push(violation);
                violation.at_ns
            }
            HistoryLine::End(end) => {
                self.end = Some(end);
                end.at_ns
            }
        };
        self.span_ns = self.span_ns.max(last);
    }

    /// Returns the run's `shards` parameter, or else infers it from the highest shard number in any view.
    fn shard_count(&self) -> Option<u32> {
        let configured = self.run.and_then(|run| run.params.get("shards")?.parse().ok());
        let replicas = self.views.iter().filter_map(|view| view.replicas.as_ref()).flatten();
        let observed =
            replicas.flat_map(|replica| &replica.shards).map(|shard| shard.shard.saturating_add(1));
        configured
            .or_else(|| observed.max())
            .filter(|shards| (1..=flotilla_types::slot::SLOTS).contains(shards))
    }

    /// Returns the shard of `key`, or 0 if the number of shards is unknown.
    pub(crate) fn shard_of(&self, key: &ByteString) -> u32 {
        self.shards.map_or(0, |shards| shard_of_key(key.bytes(), shards).0)
    }
}
