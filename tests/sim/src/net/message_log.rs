//! Counts the messages that were delivered or lost.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::HostId;

/// The messages of a run.
#[derive(Default)]
pub struct MessageLog {
    totals: Mutex<BTreeMap<Arc<str>, Traffic>>,
    /// The sender and the send time in nanoseconds of each message, once a test has set this to `Some`.
    pub sends: Mutex<Option<Vec<(HostId, u64)>>>,
}

/// The requests and replies of one RPC.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Traffic {
    /// Their number.
    pub messages: u64,
    /// Their total size.
    pub bytes: u64,
}

impl MessageLog {
    /// Logs a message that arrived or was lost.
    pub(super) fn record(&self, method: &Arc<str>, from: HostId, sent_ns: u64, bytes: usize) {
        let mut totals = self.totals.lock();
        let total = totals.entry(method.clone()).or_default();
        *total = Traffic { messages: total.messages + 1, bytes: total.bytes + bytes as u64 };
        self.sends.lock().iter_mut().for_each(|sends| sends.push((from, sent_ns)));
    }

    /// Returns the traffic since the start of the run, by RPC.
    pub fn totals(&self) -> BTreeMap<Arc<str>, Traffic> {
        self.totals.lock().clone()
    }
}
