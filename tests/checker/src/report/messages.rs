//! The sequence diagram of the last network messages before the first violation.

use std::collections::BTreeSet;

use serde::Serialize;

use super::escaping::truncate;
use super::sorted_history::SortedHistory;
use super::time::ms;
use crate::history::Message;

/// The maximum number of messages drawn.
const MESSAGES_MAX: usize = 200;
const MESSAGE_CHARS_MAX: usize = 160;

/// The data of the sequence diagram. Times are in milliseconds.
#[derive(Serialize)]
pub(super) struct SequenceDiagram {
    /// The senders and receivers. 0 stands for all clients.
    nodes: BTreeSet<u64>,
    /// The time of the violation that the messages precede. `None` if they are simply the last of the
    /// history.
    violation: Option<f64>,
    messages: Vec<Arrow>,
}

#[derive(Serialize)]
struct Arrow {
    sent: f64,
    /// `None` if the message was lost.
    arrived: Option<f64>,
    from: u64,
    to: u64,
    description: String,
}

/// Returns the last messages sent before the first violation, ignoring violations at time 0, which concern
/// the whole run. Falls back to the last messages of the history, and returns `None` if it has none.
pub(super) fn diagram(history: &SortedHistory<'_>) -> Option<SequenceDiagram> {
    let sent_by = |at_ns: u64| history.messages.partition_point(|message| message.sent_ns <= at_ns);
    let violation = history.violations.iter().map(|violation| violation.at_ns).find(|at_ns| *at_ns > 0);
    let violation = violation.filter(|at_ns| sent_by(*at_ns) > 0);
    let upto = violation.map_or(history.messages.len(), sent_by);
    let last = &history.messages[upto.saturating_sub(MESSAGES_MAX)..upto];
    let nodes: BTreeSet<u64> = last.iter().flat_map(|message| [message.from, message.to]).collect();
    let messages = last.iter().map(|message| arrow(message)).collect();
    (!last.is_empty()).then(|| SequenceDiagram { nodes, violation: violation.map(ms), messages })
}

fn arrow(message: &Message) -> Arrow {
    Arrow {
        sent: ms(message.sent_ns),
        arrived: message.arrived_ns.map(ms),
        from: message.from,
        to: message.to,
        description: truncate(&message.description, MESSAGE_CHARS_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{HistoryLine, Violation};

    #[test]
    fn diagram_ends_at_first_violation() {
        let message = |sent_ns| {
            HistoryLine::Message(Message {
                sent_ns,
                arrived_ns: None,
                from: 0,
                to: 3,
                description: "Put".into(),
            })
        };
        // Each case lists the violation times, the violation that is chosen, and the last message shown.
        let cases = [
            (vec![300, 0], Some(300), 300),
            (vec![0], None, 599),
            (vec![50], None, 599),
            (vec![], None, 599),
        ];
        for (timestamps, named, last) in cases {
            let violation_at = |at_ns: &u64| {
                let violation =
                    Violation { at_ns: *at_ns, check: "version".into(), message: String::new(), key: None };
                HistoryLine::Violation(violation)
            };
            let lines: Vec<HistoryLine> =
                (100..600).map(message).chain(timestamps.iter().map(violation_at)).collect();
            let diagram = diagram(&SortedHistory::new(&lines)).expect("messages");
            assert_eq!(diagram.messages.len(), MESSAGES_MAX);
            assert_eq!(diagram.violation, named.map(ms), "{timestamps:?}");
            assert_eq!(diagram.messages.last().map(|last| last.sent), Some(ms(last)), "{timestamps:?}");
            assert_eq!(diagram.nodes, [0, 3].into());
        }
    }
}
