//! The input of the linearizability search.

use crate::history::{OpReply, Operation};
use crate::model::{Value, is_relevant, reply_of, step};

/// An operation that the search must place.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SearchEntry<'a> {
    pub(crate) op: &'a Operation,
    /// The return time and reply. `None` if the operation may take effect at any time after its call, or
    /// never.
    pub(crate) reply: Option<(u64, &'a OpReply)>,
}

impl SearchEntry<'_> {
    pub(crate) fn returned(&self) -> Option<u64> {
        self.reply.map(|(returned, _)| returned)
    }

    pub(crate) fn step(&self, value: &Value) -> Option<Value> {
        step(&self.op.action, self.reply.map(|(_, reply)| reply), value)
    }
}

/// Converts the relevant operations into search entries, sorted by call time.
pub(crate) fn entries<'a>(operations: &[&'a Operation]) -> Vec<SearchEntry<'a>> {
    let reply_of = |op: &'a Operation| reply_of(op).map(|reply| (op.returned_ns.unwrap_or(u64::MAX), reply));
    let relevant = operations.iter().copied().filter(|op| is_relevant(op));
    let mut entries: Vec<SearchEntry> = relevant.map(|op| SearchEntry { op, reply: reply_of(op) }).collect();
    entries.sort_by_key(|entry| entry.op.called_ns);
    entries
}
