//! What was said, for the record of a failure: the messages that led up to it.
//!
//! A history is judged only when the run is over, so which messages these are is known only then, and all are remembered.

use std::collections::VecDeque;
use std::sync::Arc;

use flotilla_checker::history::Message;
use parking_lot::Mutex;

/// How many the record gets.
const REPORTED_MAX: usize = 400;
/// How many are remembered, the last ones: they take some 40 MB, and most runs have fewer.
const RETAINED_MAX: usize = 500_000;

/// What is remembered of a message. Its words are made for the few that the record gets.
pub(super) struct LoggedMessage {
    pub sent_ns: u64,
    /// None: it was lost.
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
pub struct MessageLog(Mutex<VecDeque<LoggedMessage>>);

impl MessageLog {
    /// One arrived, or was lost.
    pub(super) fn record(&self, message: LoggedMessage) {
        let mut messages = self.0.lock();
        if messages.len() == RETAINED_MAX {
            messages.pop_front();
        }
        messages.push_back(message);
    }

    /// The last that were sent up to a moment; none: the last of all.
    pub fn up_to(&self, at_ns: Option<u64>) -> Vec<Message> {
        let messages = self.0.lock();
        let sent = messages.iter().filter(|message| at_ns.is_none_or(|at_ns| message.sent_ns <= at_ns));
        let mut sent: Vec<&LoggedMessage> = sent.collect();
        // They were remembered as they arrived.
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
