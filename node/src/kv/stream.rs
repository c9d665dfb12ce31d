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

use super::commands::{Commands, Routed};
use super::reply::invalid;
use super::write::{BatchOutcome, into_batches};
use crate::replica::Replicas;

/// Messages waiting for the connection to take them. Full: no new operation is read, so the client is slowed down. Few,
/// as each may hold the largest value there is.
const ANSWERS_MAX: usize = 4;
/// About how many bytes of answers one stream may have in work. A thousand reads of the largest value would be more than a
/// node has; so when answers are large, fewer operations are started at a time.
const IN_WORK_BYTES: usize = 32 * 1024 * 1024;
/// How large an answer is expected to be before the first one is seen.
const ANSWER_BYTES_FIRST: usize = 4 * 1024 * 1024;
/// The most answers in one message.
const COALESCE_MAX: usize = 256;
/// And about how many bytes of values, so that a message stays well below the limit.
const COALESCE_BYTES: usize = 1024 * 1024;

/// Serves one stream until the client ends it.
pub fn serve(
    commands: Commands,
    replicas: &Replicas,
    spawner: &Spawner,
    requests: Streaming<CommandStreamRequest>,
    in_flight_max: usize,
) -> impl Stream<Item = Result<CommandStreamResponse, Status>> + Send + use<> {
    let (sender, receiver) = mpsc::channel(ANSWERS_MAX);
    let stop = replicas.stopping().clone();
    spawner.spawn(replicas.calls().track_future(run(commands, requests, in_flight_max, sender, stop)));
    tokio_stream::wrappers::ReceiverStream::new(receiver)
}

type Answers = mpsc::Sender<Result<CommandStreamResponse, Status>>;

async fn run(
    commands: Commands,
    mut requests: Streaming<CommandStreamRequest>,
    in_flight_max: usize,
    answers: Answers,
    stop: CancellationToken,
) {
    let mut waiting = VecDeque::new();
    let mut in_flight = FuturesUnordered::new();
    // The batches in flight, and the number of writes in them.
    let (mut batches, mut batched) = (FuturesUnordered::<BoxFuture<'_, BatchOutcome>>::new(), 0);
    let mut window = Window { answer_bytes: ANSWER_BYTES_FIRST, in_flight_max };
    let mut open = true;
    while open || !in_flight.is_empty() || !batches.is_empty() {
        tokio::select! {
            message = requests.message(), if open && waiting.is_empty() && in_flight.len() + batched < window.room() => match message {
                Ok(Some(message)) if message.commands.len() > BATCH_OPS_MAX => {
                    // If nobody takes the refusal, nobody is there.
                    let _ = answers.send(Err(too_many(message.commands.len()))).await;
                    return;
                }
                Ok(Some(message)) => waiting.extend(message.commands),
                Ok(None) => open = false,
                // The connection is gone: nobody waits for answers any more.
                Err(_) => return,
            },
            // What is in work is still answered.
            () = stop.cancelled(), if open => open = false,
            Some(first) = in_flight.next() => {
                let replies = coalesce(first, &mut in_flight, &mut window);
                if !send(&answers, replies).await {
                    return;
                }
            }
            Some(BatchOutcome { replies, retries }) = batches.next() => {
                batched -= replies.len() + retries.len();
                in_flight.extend(retries.into_iter().map(|routed| answer(&commands, Ok(routed))));
                replies.iter().for_each(|tagged| window.saw(size(tagged)));
                if !send(&answers, replies).await {
                    return;
                }
            }
        }
        let room = window.room().saturating_sub(in_flight.len() + batched).min(waiting.len());
        let routed = waiting.drain(..room).map(|tagged| route(&commands, tagged));
        let key = |routed: &Result<Routed, _>| commands.batch_key(routed.as_ref().ok()?);
        for batch in into_batches(routed, key, |single| in_flight.push(answer(&commands, single))) {
            let batch: Vec<Routed> = batch.into_iter().filter_map(Result::ok).collect();
            batched += batch.len();
            batches.push(Box::pin(commands.execute_batch(batch)));
        }
    }
}

pub(super) fn too_many(commands: usize) -> Status {
    let what = format!("{commands} commands in one message, the limit is {BATCH_OPS_MAX}");
    Status::invalid_argument(format!("{what}: send several messages"))
}

// False: nobody takes them.
async fn send(answers: &Answers, replies: Vec<TaggedReply>) -> bool {
    replies.is_empty() || answers.send(Ok(CommandStreamResponse { replies })).await.is_ok()
}

/// How many operations may be in work, from how large their answers were lately.
struct Window {
    /// The largest answer seen lately; smaller ones bring it down by and by.
    answer_bytes: usize,
    in_flight_max: usize,
}

impl Window {
    fn room(&self) -> usize {
        (IN_WORK_BYTES / self.answer_bytes).clamp(1, self.in_flight_max)
    }

    fn saw(&mut self, bytes: usize) {
        self.answer_bytes = bytes.max(self.answer_bytes - self.answer_bytes / 4).max(1);
    }
}

fn route(commands: &Commands, tagged: TaggedCommand) -> Result<Routed, TaggedReply> {
    let TaggedCommand { tag, command } = tagged;
    let request = command.ok_or_else(|| invalid(GroupId(0), "the tagged command is empty"));
    let routed = request.and_then(|request| commands.route(tag, request));
    routed.map_err(|refusal| TaggedReply { tag, reply: Some(refusal) })
}

#[expect(clippy::manual_async_fn, reason = "an `async fn` would store the command twice")]
fn answer(commands: &Commands, mut routed: Result<Routed, TaggedReply>) -> impl Future<Output = TaggedReply> {
    async move {
        match routed {
            Ok(ref mut routed) => {
                TaggedReply { tag: routed.tag, reply: Some(commands.execute(routed).await) }
            }
            Err(refusal) => refusal,
        }
    }
}

fn size(tagged: &TaggedReply) -> usize {
    tagged.reply.as_ref().map_or(0, prost::Message::encoded_len)
}

// Takes what else is ready right now.
fn coalesce<F>(
    first: TaggedReply,
    in_flight: &mut FuturesUnordered<F>,
    window: &mut Window,
) -> Vec<TaggedReply>
where
    F: Future<Output = TaggedReply>,
{
    let (mut replies, mut bytes) = (Vec::new(), 0);
    let mut next = Some(first);
    while let Some(tagged) = next {
        let size = size(&tagged);
        window.saw(size);
        bytes += size;
        replies.push(tagged);
        let room = replies.len() < COALESCE_MAX && bytes < COALESCE_BYTES;
        next = if room { in_flight.next().now_or_never().flatten() } else { None };
    }
    replies
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_types::limits::VALUE_BYTES_MAX;

    #[test]
    fn large_answers_slow_a_stream_and_small_ones_let_it_run() {
        let mut window = Window { answer_bytes: ANSWER_BYTES_FIRST, in_flight_max: 4096 };
        assert_eq!(window.room(), 8);
        (0..40).for_each(|_| window.saw(60));
        assert_eq!(window.room(), 4096);
        window.saw(VALUE_BYTES_MAX);
        assert_eq!(window.room(), 4);
        window.saw(2 * IN_WORK_BYTES);
        assert_eq!(window.room(), 1, "there is always room for one");
        (0..80).for_each(|_| window.saw(0));
        assert_eq!(window.room(), 4096);
    }
}
