//! What is under way on one stream: operations waiting to be sent, and replies waited for, by tag.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::kv_v1::{
    CommandRequest, CommandStreamRequest, CommandStreamResponse, Reply, TaggedCommand,
};
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::endpoint_error::{EndpointError, EndpointErrorKind};

/// A message takes at most so many operations, ...
const BATCH_COMMANDS_MAX: usize = 256;
/// ... and stops growing at so many bytes; one operation always fits, and with it stays under the wire's limit.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// An operation on its way to the stream.
pub(crate) struct QueuedCommand {
    pub command: CommandRequest,
    /// Since when its caller waits.
    pub enqueued_at: Instant,
    /// When its caller gives up.
    pub deadline: Instant,
    pub reply: oneshot::Sender<Result<Reply, EndpointError>>,
}

struct PendingCommand {
    gid: u64,
    enqueued_at: Instant,
    deadline: Instant,
    reply: oneshot::Sender<Result<Reply, EndpointError>>,
}

pub(crate) struct InFlight {
    address: Arc<str>,
    next_tag: u64,
    pending: BTreeMap<u64, PendingCommand>,
    batch: Vec<TaggedCommand>,
    batch_bytes: usize,
    /// When the node last answered anything.
    last_reply_at: Option<Instant>,
}

impl InFlight {
    pub fn new(address: Arc<str>) -> Self {
        Self {
            address,
            next_tag: 1,
            pending: BTreeMap::new(),
            batch: Vec::new(),
            batch_bytes: 0,
            last_reply_at: None,
        }
    }

    /// How many operations wait for their replies.
    pub fn len(&self) -> usize {
        self.pending.len()
    }

    pub fn has_batch(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Puts what waits into the next message, as much as goes into one.
    pub fn fill_batch(&mut self, queue: &mut mpsc::Receiver<QueuedCommand>) {
        self.batch.reserve(queue.len().min(BATCH_COMMANDS_MAX));
        while self.batch.len() < BATCH_COMMANDS_MAX
            && self.batch_bytes < BATCH_BYTES_MAX
            && let Ok(queued) = queue.try_recv()
        {
            self.add(queued);
        }
    }

    /// Puts an operation into the next message, unless its caller has gone.
    pub fn add(&mut self, queued: QueuedCommand) {
        let QueuedCommand { command, enqueued_at, deadline, reply } = queued;
        if reply.is_closed() {
            return;
        }
        let tag = self.next_tag;
        self.next_tag += 1;
        self.pending.insert(tag, PendingCommand { gid: command.gid, enqueued_at, deadline, reply });
        self.batch_bytes += command.encoded_len();
        self.batch.push(TaggedCommand { tag, command: Some(command) });
    }

    /// The next message.
    pub fn take_batch(&mut self) -> CommandStreamRequest {
        self.batch_bytes = 0;
        CommandStreamRequest { commands: std::mem::take(&mut self.batch) }
    }

    /// Hands replies to their callers; a tag that nobody waits for is a caller that gave up.
    pub fn dispatch_replies(&mut self, message: CommandStreamResponse) {
        self.last_reply_at = Some(Instant::now());
        for tagged in message.replies {
            let Some(pending) = self.pending.remove(&tagged.tag) else { continue };
            let empty =
                || EndpointError::sent(&self.address, EndpointErrorKind::Broken, "an answer without a reply");
            // The caller may have gone meanwhile.
            drop(pending.reply.send(tagged.reply.ok_or_else(empty)));
        }
    }

    /// Whether an operation ran out of time while nothing at all was answered: the node, or the way to it, hangs.
    /// Forgets operations whose callers have gone, and does not send them any more.
    pub fn is_stuck(&mut self) -> bool {
        let now = Instant::now();
        let last_reply_at = self.last_reply_at;
        let silent = |pending: &PendingCommand| {
            last_reply_at.is_none_or(|last_reply_at| last_reply_at < pending.enqueued_at)
        };
        if self.pending.values().any(|pending| pending.deadline <= now && silent(pending)) {
            return true;
        }
        self.pending.retain(|_, pending| !pending.reply.is_closed());
        self.prune_batch();
        false
    }

    /// How long operations have waited without any answer, whichever it be to; 0: none waits.
    pub fn silent_for(&self) -> Duration {
        let oldest = self.pending.values().map(|pending| pending.enqueued_at).min();
        oldest.max(oldest.and(self.last_reply_at)).map_or(Duration::ZERO, |start| start.elapsed())
    }

    /// The groups whose operations wait.
    pub fn groups(&self) -> BTreeSet<u64> {
        self.pending.values().map(|pending| pending.gid).collect()
    }

    /// Nothing more is to be expected for these groups' operations: their callers learn it. What was still in the next message was
    /// not sent.
    pub fn fail(&mut self, failure: &EndpointError, should_fail: impl Fn(u64) -> bool) {
        let unsent: BTreeSet<u64> = self.batch.iter().map(|tagged| tagged.tag).collect();
        for (tag, pending) in self.pending.extract_if(.., |_, pending| should_fail(pending.gid)) {
            let sent = failure.sent && !unsent.contains(&tag);
            drop(pending.reply.send(Err(EndpointError { sent, ..failure.clone() })));
        }
        self.prune_batch();
    }

    /// Takes out of the next message what nobody waits for.
    fn prune_batch(&mut self) {
        self.batch.retain(|tagged| self.pending.contains_key(&tagged.tag));
        self.batch_bytes =
            self.batch.iter().filter_map(|tagged| tagged.command.as_ref()).map(Message::encoded_len).sum();
    }
}
