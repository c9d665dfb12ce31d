//! The bidirectional `CommandStream` that the client library uses.
//!
//! Many commands are in flight at once. Replies carry the command's tag, are sent in completion order, and
//! share a message when several are ready.

use std::collections::VecDeque;

use flotilla_env::Spawner;
use flotilla_proto::kv_v1::{CommandStreamRequest, CommandStreamResponse, TaggedCommand, TaggedReply};
use flotilla_types::GroupId;
use flotilla_types::limits::BATCH_OPS_MAX;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, Stream, StreamExt};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::commands::{CommandRouter, RoutedCommand};
use super::reply::invalid;
use super::write::{BatchOutcome, into_batches};
use crate::replica::Replicas;

/// Messages waiting for the connection to take them. Full: no new operation is read, so the client is slowed down. Few,
/// as each may hold the largest value there is.
const RESPONSE_QUEUE_MAX: usize = 4;
/// About how many bytes of answers one stream may have in work. A thousand reads of the largest value would be more than a
/// node has; so when answers are large, fewer operations are started at a time.
const IN_FLIGHT_BYTES: usize = 32 * 1024 * 1024;
/// How large an answer is expected to be before the first one is seen.
const INITIAL_REPLY_BYTES: usize = 4 * 1024 * 1024;
/// The most answers in one message.
const COALESCE_MAX: usize = 256;
/// And about how many bytes of values, so that a message stays well below the limit.
const COALESCE_BYTES: usize = 1024 * 1024;

/// Serves one stream until the client ends it.
pub fn serve(
    commands: CommandRouter,
    replicas: &Replicas,
    spawner: &Spawner,
    requests: Streaming<CommandStreamRequest>,
    in_flight_max: usize,
) -> impl Stream<Item = Result<CommandStreamResponse, Status>> + Send + use<> {
    let (sender, receiver) = mpsc::channel(RESPONSE_QUEUE_MAX);
    let stop = replicas.shutdown_token().clone();
    spawner.spawn(replicas.in_flight_calls().track_future(run(
        commands,
        requests,
        in_flight_max,
        sender,
        stop,
    )));
    tokio_stream::wrappers::ReceiverStream::new(receiver)
}

type ResponseSender = mpsc::Sender<Result<CommandStreamResponse, Status>>;

async fn run(
    commands: CommandRouter,
    mut requests: Streaming<CommandStreamRequest>,
    in_flight_max: usize,
    responses: ResponseSender,
    stop: CancellationToken,
) {
    let mut pending = VecDeque::new();
    let mut in_flight = FuturesUnordered::new();
    // The batches in flight, and the number of writes in them.
    let (mut batches, mut batched) = (FuturesUnordered::<BoxFuture<'_, BatchOutcome>>::new(), 0);
    let mut window = FlowWindow { reply_bytes: INITIAL_REPLY_BYTES, in_flight_max };
    let mut open = true;
    while open || !in_flight.is_empty() || !batches.is_empty() {
        tokio::select! {
            message = requests.message(), if open && pending.is_empty() && in_flight.len() + batched < window.capacity() => match message {
                Ok(Some(message)) if message.commands.len() > BATCH_OPS_MAX => {
                    // If nobody takes the refusal, nobody is there.
                    let _ = responses.send(Err(too_many_commands(message.commands.len()))).await;
                    return;
                }
                Ok(Some(message)) => pending.extend(message.commands),
                Ok(None) => open = false,
                // The connection is gone: nobody waits for answers any more.
                Err(_) => return,
            },
            // What is in work is still answered.
            () = stop.cancelled(), if open => open = false,
            Some(first) = in_flight.next() => {
                let replies = coalesce(first, &mut in_flight, &mut window);
                if !send(&responses, replies).await {
                    return;
                }
            }
            Some(BatchOutcome { replies, retries }) = batches.next() => {
                batched -= replies.len() + retries.len();
                in_flight.extend(retries.into_iter().map(|routed| execute_one(&commands, Ok(routed))));
                replies.iter().for_each(|tagged| window.observe_reply(reply_size(tagged)));
                if !send(&responses, replies).await {
                    return;
                }
            }
        }
        let capacity = window.capacity().saturating_sub(in_flight.len() + batched).min(pending.len());
        let routed = pending.drain(..capacity).map(|tagged| route(&commands, tagged));
        let key = |routed: &Result<RoutedCommand, _>| commands.batch_key(routed.as_ref().ok()?);
        for batch in into_batches(routed, key, |single| in_flight.push(execute_one(&commands, single))) {
            let batch: Vec<RoutedCommand> = batch.into_iter().filter_map(Result::ok).collect();
            batched += batch.len();
            batches.push(Box::pin(commands.execute_batch(batch)));
        }
    }
}

pub(super) fn too_many_commands(commands: usize) -> Status {
    let message = format!("{commands} commands in one message, the limit is {BATCH_OPS_MAX}");
    Status::invalid_argument(format!("{message}: send several messages"))
}

// False: nobody takes them.
async fn send(responses: &ResponseSender, replies: Vec<TaggedReply>) -> bool {
    replies.is_empty() || responses.send(Ok(CommandStreamResponse { replies })).await.is_ok()
}

/// How many operations may be in work, from how large their answers were lately.
struct FlowWindow {
    /// The largest answer seen lately; smaller ones bring it down by and by.
    reply_bytes: usize,
    in_flight_max: usize,
}

impl FlowWindow {
    fn capacity(&self) -> usize {
        (IN_FLIGHT_BYTES / self.reply_bytes).clamp(1, self.in_flight_max)
    }

    fn observe_reply(&mut self, bytes: usize) {
        self.reply_bytes = bytes.max(self.reply_bytes - self.reply_bytes / 4).max(1);
    }
}

fn route(commands: &CommandRouter, tagged: TaggedCommand) -> Result<RoutedCommand, TaggedReply> {
    let TaggedCommand { tag, command } = tagged;
    let request = command.ok_or_else(|| invalid(GroupId(0), "the tagged command is empty"));
    let routed = request.and_then(|request| commands.route(tag, request));
    routed.map_err(|refusal| TaggedReply { tag, reply: Some(refusal) })
}

#[expect(clippy::manual_async_fn, reason = "an `async fn` would store the command twice")]
fn execute_one(
    commands: &CommandRouter,
    mut routed: Result<RoutedCommand, TaggedReply>,
) -> impl Future<Output = TaggedReply> {
    async move {
        match routed {
            Ok(ref mut routed) => {
                TaggedReply { tag: routed.tag, reply: Some(commands.execute(routed).await) }
            }
            Err(refusal) => refusal,
        }
    }
}

fn reply_size(tagged: &TaggedReply) -> usize {
    tagged.reply.as_ref().map_or(0, prost::Message::encoded_len)
}

// Takes what else is ready right now.
fn coalesce<F>(
    first: TaggedReply,
    in_flight: &mut FuturesUnordered<F>,
    window: &mut FlowWindow,
) -> Vec<TaggedReply>
where
    F: Future<Output = TaggedReply>,
{
    let (mut replies, mut bytes) = (Vec::new(), 0);
    let mut next = Some(first);
    while let Some(tagged) = next {
        let size = reply_size(&tagged);
        window.observe_reply(size);
        bytes += size;
        replies.push(tagged);
        let has_capacity = replies.len() < COALESCE_MAX && bytes < COALESCE_BYTES;
        next = if has_capacity { in_flight.next().now_or_never().flatten() } else { None };
    }
    replies
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::limits::VALUE_BYTES_MAX;

    #[test]
    fn window_shrinks_for_large_replies_and_grows_for_small_ones() {
        let mut window = FlowWindow { reply_bytes: INITIAL_REPLY_BYTES, in_flight_max: 4096 };
        assert_eq!(window.capacity(), 8);
        (0..40).for_each(|_| window.observe_reply(60));
        assert_eq!(window.capacity(), 4096);
        window.observe_reply(VALUE_BYTES_MAX);
        assert_eq!(window.capacity(), 4);
        window.observe_reply(2 * IN_FLIGHT_BYTES);
        assert_eq!(window.capacity(), 1, "there is always room for one");
        (0..80).for_each(|_| window.observe_reply(0));
        assert_eq!(window.capacity(), 4096);
    }
}
