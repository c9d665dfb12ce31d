//! The bidirectional `CommandStream` that the client library uses.
//!
//! Many commands are in flight at once. Replies carry the command's tag, are sent in completion order, and
//! share a message when several are ready, whichever groups they come from.

use std::collections::VecDeque;
use std::pin::pin;

use flotilla_proto::kv_v1::{
    CommandStreamRequest, CommandStreamResponse, Reply, ScanRequest, TaggedCommand, TaggedReply,
};
use flotilla_types::GroupId;
use flotilla_types::limits::{MESSAGE_COMMANDS_MAX, STREAMED_SCAN_RANGE_BYTES_MAX, STREAMED_SCAN_SHARDS_MAX};
use futures::FutureExt;
use futures::stream::{FuturesUnordered, Stream, StreamExt};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::{Status, Streaming};

use super::batch::{BatchOutcome, into_batches};
use super::command_handler::{CommandHandler, RoutedCommand};
use super::reply::invalid;
use super::scan::serve_scan;

/// The maximum number of response messages queued for the connection. While the queue is full no requests are
/// read, which applies backpressure to the client. It is short because each message may hold a value of the
/// maximum size.
const RESPONSE_QUEUE_MAX: usize = 4;
/// The maximum number of commands in flight on one stream.
const IN_FLIGHT_MAX: usize = 4096;
/// The approximate limit on the total reply size of one stream's in-flight commands. A thousand concurrent
/// reads of the largest value would exhaust the node's memory, so fewer commands run at once when replies are
/// large.
const IN_FLIGHT_BYTES: usize = 32 * 1024 * 1024;
/// The reply size that is assumed until the first reply is seen.
const INITIAL_REPLY_BYTES: usize = 4 * 1024 * 1024;
/// Gets are batched only while recent replies are smaller than this.
const BATCHED_REPLY_BYTES_MAX: usize = 16 * 1024;
/// The number of replies at which `coalesce` stops adding more.
const COALESCE_MAX: usize = 256;
/// The size at which `coalesce` stops adding replies, which keeps a message well below the size limit.
const COALESCE_BYTES: usize = 1024 * 1024;

/// The refusal of an empty element of a batch. The codec empties one that has an unknown field.
pub(super) const EMPTY_OR_UNKNOWN: &str =
    "the operation is empty, or has a field that this node does not know: correct it, or upgrade the cluster";

/// Serves one stream until the client ends it.
pub fn serve(
    commands: CommandHandler,
    requests: Streaming<CommandStreamRequest>,
) -> impl Stream<Item = Result<CommandStreamResponse, Status>> + Send + use<> {
    let (sender, receiver) = mpsc::channel(RESPONSE_QUEUE_MAX);
    let context = commands.context.clone();
    let serving = context.replicas.in_flight_calls().track_future(run(commands, requests, sender));
    context.env.spawner.spawn(serving);
    tokio_stream::wrappers::ReceiverStream::new(receiver)
}

type ResponseSender = mpsc::Sender<Result<CommandStreamResponse, Status>>;

/// The result of a single command or of a batch.
#[allow(clippy::large_enum_variant, reason = "it is returned and matched at once")]
enum Finished {
    One(TaggedReply),
    Batch(BatchOutcome),
}

async fn run(
    commands: CommandHandler,
    mut requests: Streaming<CommandStreamRequest>,
    responses: ResponseSender,
) {
    let mut pending = VecDeque::new();
    // The single commands and batches in flight, and the number of commands in them.
    let mut in_flight = FuturesUnordered::new();
    let mut running = 0;
    let one = |routed| execute_one(&commands, routed).boxed();
    let mut window = FlowWindow { reply_bytes: INITIAL_REPLY_BYTES };
    let mut open = true;
    let mut stopped = pin!(commands.context.replicas.shutdown_token().cancelled());
    while open || running > 0 {
        tokio::select! {
            message = requests.message(), if open && pending.is_empty() && running < window.capacity()
            => match message {
                Ok(Some(message)) if message.commands.len() > MESSAGE_COMMANDS_MAX => {
                    // A send error means that the client has disconnected.
                    let _ = responses.send(Err(too_many_commands(message.commands.len()))).await;
                    return;
                }
                Ok(Some(message)) => pending.extend(message.commands),
                Ok(None) => open = false,
                Err(status) if status.code() == tonic::Code::InvalidArgument => {
                    // The codec's metadata says `not-applied`, which is not true of the earlier messages.
                    let _ = responses.send(Err(Status::invalid_argument(status.message()))).await;
                    return;
                }
                // The connection is broken, so the replies could not be delivered.
                Err(_) => return,
            },
            // On shutdown, stop reading requests but reply to those already received.
            () = &mut stopped, if open => open = false,
            Some(first) = in_flight.next() => {
                let BatchOutcome { replies, retries } = coalesce(first, &mut in_flight, &mut window).await;
                running -= replies.len();
                in_flight.extend(retries.into_iter().map(|routed| one(Ok(routed))));
                if !send(&responses, replies).await {
                    return;
                }
            }
        }
        let capacity = window.capacity().saturating_sub(running).min(pending.len());
        if capacity == 0 {
            continue;
        }
        running += capacity;
        let now = Instant::now();
        for (tag, scan) in pending.iter().take(capacity).filter_map(as_scan) {
            let finished = move |reply| Finished::One(TaggedReply { tag, reply: Some(reply) });
            in_flight.push(execute_scan(&commands, scan.clone()).map(finished).boxed());
        }
        let operations = pending.drain(..capacity).filter(|tagged| as_scan(tagged).is_none());
        let routed = operations.map(|tagged| route(&commands, tagged, now));
        let batches_gets =
            window.reply_bytes < BATCHED_REPLY_BYTES_MAX && !commands.quota.reads_need_permit();
        let key = |routed: &Result<RoutedCommand, _>| {
            commands.batch_key(routed.as_ref().ok()?).filter(|key| batches_gets || !key.is_get)
        };
        for batch in into_batches(routed, key, |single| in_flight.push(one(single))) {
            let batch = commands.execute_batch(batch.into_iter().filter_map(Result::ok).collect());
            in_flight.push(batch.map(Finished::Batch).boxed());
        }
    }
}

pub(super) fn too_many_commands(commands: usize) -> Status {
    let message = format!("{commands} commands in one message, the limit is {MESSAGE_COMMANDS_MAX}");
    Status::invalid_argument(format!("{message}: send several messages"))
}

// Returns false if the client has disconnected.
async fn send(responses: &ResponseSender, mut replies: Vec<TaggedReply>) -> bool {
    while !replies.is_empty() {
        let replies = take_message(&mut replies);
        if responses.send(Ok(CommandStreamResponse { replies })).await.is_err() {
            return false;
        }
    }
    true
}

/// Removes the first replies that fit into one message. Each write of a batch may return large values, if it
/// goes to an etcd keyspace.
fn take_message(replies: &mut Vec<TaggedReply>) -> Vec<TaggedReply> {
    let mut bytes = 0;
    let fitting = replies.iter().take_while(|tagged| {
        let has_capacity = bytes <= COALESCE_BYTES;
        bytes += tagged.reply.as_ref().and_then(|reply| reply.value.as_ref()).map_or(0, |value| value.len());
        has_capacity
    });
    let rest = replies.split_off(fitting.count());
    std::mem::replace(replies, rest)
}

/// Limits the number of commands in flight, based on the size of recent replies.
struct FlowWindow {
    /// A decaying maximum of the reply size: each smaller reply lowers it by up to a quarter.
    reply_bytes: usize,
}

impl FlowWindow {
    fn capacity(&self) -> usize {
        (IN_FLIGHT_BYTES / self.reply_bytes).clamp(1, IN_FLIGHT_MAX)
    }

    fn observe_reply(&mut self, bytes: usize) {
        self.reply_bytes = bytes.max(self.reply_bytes - self.reply_bytes / 4).max(1);
    }
}

fn route(
    commands: &CommandHandler,
    tagged: TaggedCommand,
    now: Instant,
) -> Result<RoutedCommand, TaggedReply> {
    let TaggedCommand { tag, command } = tagged;
    let request = command.ok_or_else(|| invalid(GroupId(0), EMPTY_OR_UNKNOWN));
    let routed = request.and_then(|request| commands.route(tag, request, now));
    routed.map_err(|refusal| TaggedReply { tag, reply: Some(refusal) })
}

#[expect(clippy::manual_async_fn, reason = "an `async fn` would store the command twice")]
fn execute_one(
    commands: &CommandHandler,
    mut routed: Result<RoutedCommand, TaggedReply>,
) -> impl Future<Output = Finished> {
    async move {
        Finished::One(match routed {
            Ok(ref mut routed) => {
                let reply = commands.execute(routed).await;
                commands.record_command(routed, &reply, Instant::now());
                TaggedReply { tag: routed.tag, reply: Some(reply) }
            }
            Err(refusal) => refusal,
        })
    }
}

fn as_scan(tagged: &TaggedCommand) -> Option<(u64, &ScanRequest)> {
    Some((tagged.tag, tagged.command.as_ref()?.scan.as_deref()?))
}

/// Reads a page, and returns it as a value, so that it counts against the connection's quota as that of a get
/// does.
pub(super) async fn execute_scan(commands: &CommandHandler, request: ScanRequest) -> Reply {
    if !request.fits_command_stream() {
        let message = format!(
            "a scan request on a stream may have at most {STREAMED_SCAN_SHARDS_MAX} shards and \
             {STREAMED_SCAN_RANGE_BYTES_MAX} bytes of range and cursor, and no shard bits or key set \
             prefixes: call Scan"
        );
        return invalid(GroupId(request.gid), &message);
    }
    let mut response = serve_scan(commands, &request).await;
    response.refusal.take().unwrap_or_else(|| {
        let page = commands.quota.track(prost::Message::encode_to_vec(&response).into());
        Reply { gid: request.gid, value: Some(page), ..Reply::ok() }
    })
}

fn reply_size(tagged: &TaggedReply) -> usize {
    tagged.reply.as_ref().map_or(0, prost::Message::encoded_len)
}

// Collects `first` and whatever else finishes before the node runs out of other work.
//
// The groups of a node finish their entries and reads together, but each in a task of its own, and the first
// of those wakes this one. Yielding lets the others run, so that their replies share the message.
async fn coalesce<F: Future<Output = Finished>>(
    first: Finished,
    in_flight: &mut FuturesUnordered<F>,
    window: &mut FlowWindow,
) -> BatchOutcome {
    if !in_flight.is_empty() {
        tokio::task::yield_now().await;
    }
    let mut replies = Vec::new();
    let mut retries = Vec::new();
    let mut bytes = 0;
    let mut next = Some(first);
    while let Some(finished) = next {
        let before = replies.len();
        match finished {
            Finished::One(tagged) => replies.push(tagged),
            Finished::Batch(batch) => {
                replies.extend(batch.replies);
                retries.extend(batch.retries);
            }
        }
        for size in replies[before..].iter().map(reply_size) {
            window.observe_reply(size);
            bytes += size;
        }
        let has_capacity = replies.len() < COALESCE_MAX && bytes < COALESCE_BYTES;
        next = if has_capacity { in_flight.next().now_or_never().flatten() } else { None };
    }
    BatchOutcome { replies, retries }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::limits::VALUE_BYTES_MAX;

    #[test]
    fn large_replies_of_one_batch_get_a_message_each() {
        let reply = |(tag, bytes)| TaggedReply {
            tag,
            reply: Some(Reply { value: Some(vec![0; bytes].into()), ..Reply::ok() }),
        };
        let large = 2 * COALESCE_BYTES;
        let mut replies: Vec<_> = (0..).zip([1, large, large, 1, 1]).map(reply).collect();
        let mut next_tags = || take_message(&mut replies).iter().map(|tagged| tagged.tag).collect::<Vec<_>>();
        assert_eq!([next_tags(), next_tags(), next_tags()], [vec![0, 1], vec![2], vec![3, 4]]);
    }

    #[test]
    fn window_shrinks_for_large_replies_and_grows_for_small_ones() {
        let mut window = FlowWindow { reply_bytes: INITIAL_REPLY_BYTES };
        assert_eq!(window.capacity(), 8);
        (0..40).for_each(|_| window.observe_reply(60));
        assert_eq!(window.capacity(), 4096);
        window.observe_reply(VALUE_BYTES_MAX);
        assert_eq!(window.capacity(), 4);
        window.observe_reply(2 * IN_FLIGHT_BYTES);
        assert_eq!(window.capacity(), 1, "at least one command may always run");
        (0..80).for_each(|_| window.observe_reply(0));
        assert_eq!(window.capacity(), 4096);
    }
}
