//! Pub/sub. Messages bypass the Raft logs, and arrive at most once.
//!
//! ```text
//!   PUBLISH --> overlay --commit--> Outbox ==every node==> Subscriptions --> Subscriber --> socket
//! ```
//!
//! `PUBLISH` only records its message on the overlay, because a run may be repeated or fail. The executor
//! passes the message to the [`Outbox`] after the commit, and replies once the nodes have counted its
//! receivers. So a subscription that was confirmed on any node gets every later message.
//!
//! Only a closed connection tells a Redis client that it has missed messages. A node therefore disconnects a
//! subscriber rather than skip a message.

mod outbox;
mod subscriber;
mod subscriptions;

use std::sync::Arc;

use flotilla_proto::redis_v1::Namespace::{self, Channel, Pattern, ShardChannel};
use flotilla_proto::redis_v1::Publication;

pub(crate) use self::outbox::Outbox;
pub(crate) use self::subscriber::Subscriber;
pub(crate) use self::subscriptions::Subscriptions;
use super::batch::{AtomicBatch, BatchOutcome};
use crate::overlay::effects::message_bytes;
use crate::resp::value::Value;

/// Returns the first element of a push, such as `pmessage` for the `event` `message`.
pub(crate) fn push_kind(namespace: Namespace, event: &'static str) -> Value {
    match namespace {
        Channel => Value::bulk(event),
        Pattern => Value::bulk(format!("p{event}")),
        ShardChannel => Value::bulk(format!("s{event}")),
    }
}

/// Sends the messages of the `batches` that have taken effect, and puts the numbers of receivers into
/// `outcomes`. If an outcome is unknown, the receivers are disconnected instead.
pub(crate) async fn send_published(
    outbox: &Outbox,
    batches: &[Arc<AtomicBatch>],
    outcomes: &mut [BatchOutcome],
) {
    let mut messages = Vec::new();
    let mut origins = Vec::new();
    for (index, (batch, outcome)) in batches.iter().zip(outcomes.iter()).enumerate() {
        for (action, message) in std::mem::take(&mut batch.effects.lock().published.messages) {
            messages.push(match outcome {
                BatchOutcome::Done(_) => message,
                BatchOutcome::Failed(error) if error.is_outcome_unknown() => {
                    Publication { payload: None, ..message }
                }
                _ => continue,
            });
            origins.push((index, action));
        }
    }
    let Some(batch) = batches.first().filter(|_| !messages.is_empty()) else { return };
    let _memory = batch.call.quota.acquire_memory(messages.iter().map(message_bytes).sum());
    let _replies_memory =
        batch.call.quota.acquire_memory(outcomes.iter().map(BatchOutcome::reply_bytes).sum());
    for ((index, action), receivers) in origins.into_iter().zip(outbox.send(messages).await) {
        if let BatchOutcome::Done(replies) = &mut outcomes[index]
            && batches[index].actions[action].script.is_none()
        {
            replies[action] = Value::count(receivers);
        }
    }
}
