//! A log of delivered and lost messages, so that the history can list those that preceded a violation.
//!
//! The history is checked only at the end of a run, so the relevant messages are not known in advance and all
//! recent ones are retained.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use flotilla_checker::history::Message;
use parking_lot::Mutex;

/// The number of messages that are added to the history.
const REPORTED_MAX: usize = 400;
/// The number of most recent messages that are retained. They take about 40 MB; most runs have fewer.
const RETAINED_MAX: usize = 500_000;

/// A compact log entry. Its description is formatted only if it is added to the history.
pub(super) struct LoggedMessage {
    pub sent_ns: u64,
    /// `None` if the message was lost.
    pub arrived_ns: Option<u64>,
    pub from: u64,
    pub to: u64,
    pub method: Arc<str>,
    pub is_request: bool,
    pub bytes: usize,
}

impl LoggedMessage {
    fn to_history(&self) -> Message {
        let Self { sent_ns, arrived_ns, from, to, .. } = *self;
        let side = if self.is_request { "request" } else { "reply" };
        let outcome = arrived_ns.map_or("lost".to_owned(), |_| format!("{} bytes", self.bytes));
        Message { sent_ns, arrived_ns, from, to, description: format!("{} {side}, {outcome}", self.method) }
    }
}

/// The messages of a run.
#[derive(Default)]
pub struct MessageLog {
    recent: Mutex<VecDeque<LoggedMessage>>,
    totals: Mutex<BTreeMap<Arc<str>, Traffic>>,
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
    pub(super) fn record(&self, message: LoggedMessage) {
        let mut totals = self.totals.lock();
        let total = totals.entry(message.method.clone()).or_default();
        *total = Traffic { messages: total.messages + 1, bytes: total.bytes + message.bytes as u64 };
        let mut messages = self.recent.lock();
        if messages.len() == RETAINED_MAX {
            messages.pop_front();
        }
        messages.push_back(message);
    }

    /// Returns the traffic since the start of the run, by RPC.
    pub fn totals(&self) -> BTreeMap<Arc<str>, Traffic> {
        self.totals.lock().clone()
    }

    /// Returns the last messages sent at or before `at_ns`, in send order. `None` means the end of the run.
    pub fn up_to(&self, at_ns: Option<u64>) -> Vec<Message> {
        let messages = self.recent.lock();
        let sent = messages.iter().filter(|message| at_ns.is_none_or(|at_ns| message.sent_ns <= at_ns));
        let mut sent: Vec<&LoggedMessage> = sent.collect();
        // The log is in arrival order.
        sent.sort_by_key(|message| message.sent_ns);
        sent[sent.len().saturating_sub(REPORTED_MAX)..].iter().map(|sent| sent.to_history()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn up_to_returns_latest_messages_in_send_order() {
        let messages = MessageLog::default();
        for sent_ns in (0..2_000).rev() {
            let arrived_ns = (sent_ns != 1).then_some(sent_ns + 9);
            let method = Arc::from("Put");
            messages.record(LoggedMessage {
                sent_ns,
                arrived_ns,
                from: 1,
                to: 2,
                method,
                is_request: true,
                bytes: 3,
            });
        }
        let sent = |at_ns| messages.up_to(at_ns).iter().map(|message| message.sent_ns).collect::<Vec<_>>();
        assert_eq!(sent(Some(1_000)), (601..=1_000).collect::<Vec<_>>());
        assert_eq!(sent(None), (1_600..2_000).collect::<Vec<_>>());
        assert_eq!(sent(Some(1)), [0, 1]);
        let descriptions: Vec<_> =
            messages.up_to(Some(1)).into_iter().map(|message| message.description).collect();
        assert_eq!(descriptions, ["Put request, 3 bytes", "Put request, lost"]);
    }
}
