//! Tracks the operations in flight on one command stream: batches them into messages and matches replies by
//! tag.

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

/// The maximum number of operations in one stream message.
const MESSAGE_COMMANDS_MAX: usize = 256;
/// The size at which a stream message stops growing. Its last operation may exceed this, but even the largest
/// one keeps the message below the gRPC size limit.
const MESSAGE_FULL_BYTES: usize = 1024 * 1024;

/// The least that each comparison and operation of a transaction counts towards `MESSAGE_FULL_BYTES`. It
/// keeps a message of many tiny operations below the node's limit on the number of fields in a request.
const TXN_OP_BYTES_MIN: usize = 128;

/// A transfer is assumed to go on for this long after it has reported progress.
pub(crate) const PROGRESS_GAP_MAX: Duration = Duration::from_secs(1);

/// Returns how much `command` counts towards `MESSAGE_FULL_BYTES`.
fn message_bytes(command: &CommandRequest) -> usize {
    let ops = match command.op.as_ref().and_then(|op| op.kind.as_ref()) {
        Some(flotilla_proto::kv_v1::op::Kind::Txn(txn)) => txn.op_count(),
        _ => 0,
    };
    command.encoded_len().max(ops * TXN_OP_BYTES_MIN)
}

/// An operation queued for the stream worker.
pub(crate) struct QueuedCommand {
    pub command: CommandRequest,
    /// The time at which the caller queued the operation.
    pub enqueued_at: Instant,
    /// The time at which the attempt times out.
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
    /// The time of the node's latest reply on this stream.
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

    /// Returns the number of operations that await a reply, including those not sent yet.
    pub fn len(&self) -> usize {
        self.pending.len()
    }

    pub fn has_batch(&self) -> bool {
        !self.batch.is_empty()
    }

    /// Moves queued operations into the next message until it is full or the queue is empty.
    pub fn fill_batch(&mut self, queue: &mut mpsc::Receiver<QueuedCommand>) {
        self.batch.reserve(queue.len().min(MESSAGE_COMMANDS_MAX));
        while self.batch.len() < MESSAGE_COMMANDS_MAX
            && self.batch_bytes < MESSAGE_FULL_BYTES
            && let Ok(queued) = queue.try_recv()
        {
            self.add(queued);
        }
    }

    /// Adds an operation to the next message, unless its caller has stopped waiting.
    pub fn add(&mut self, queued: QueuedCommand) {
        let QueuedCommand { command, enqueued_at, deadline, reply } = queued;
        if reply.is_closed() {
            return;
        }
        let tag = self.next_tag;
        self.next_tag += 1;
        let pending = PendingCommand { gid: command.gid, enqueued_at, deadline, reply };
        let replaced = self.pending.insert(tag, pending);
        assert!(replaced.is_none(), "a reused tag would deliver a reply to the wrong caller");
        self.batch_bytes += message_bytes(&command);
        self.batch.push(TaggedCommand { tag, command: Some(command) });
    }

    /// Removes and returns the next message.
    pub fn take_batch(&mut self) -> CommandStreamRequest {
        self.batch_bytes = 0;
        CommandStreamRequest { commands: std::mem::take(&mut self.batch) }
    }

    /// Delivers replies to their callers. Unknown tags belong to abandoned operations and are ignored.
    pub fn dispatch_replies(&mut self, message: CommandStreamResponse) {
        self.last_reply_at = Some(Instant::now());
        for tagged in message.replies {
            let Some(pending) = self.pending.remove(&tagged.tag) else { continue };
            let empty =
                || EndpointError::sent(&self.address, EndpointErrorKind::Broken, "the response is empty");
            // The caller may have stopped waiting.
            drop(pending.reply.send(tagged.reply.ok_or_else(empty)));
        }
    }

    /// Returns whether an operation timed out with no reply to any operation and no progress of a transfer
    /// since it was queued, which means that the node or the connection is hung. Otherwise drops the
    /// operations whose callers have stopped waiting.
    pub fn is_stuck(&mut self, last_progress: Option<Instant>) -> bool {
        let now = Instant::now();
        let active_at = self.last_reply_at.max(last_progress.map(|at| at + PROGRESS_GAP_MAX));
        let silent =
            |pending: &PendingCommand| active_at.is_none_or(|active_at| active_at < pending.enqueued_at);
        if self.pending.values().any(|pending| pending.deadline <= now && silent(pending)) {
            return true;
        }
        self.pending.retain(|_, pending| !pending.reply.is_closed());
        self.prune_batch();
        false
    }

    /// Returns how long operations have been waiting without any reply on the stream, or zero if none is
    /// waiting.
    pub fn silent_for(&self) -> Duration {
        let oldest = self.pending.values().map(|pending| pending.enqueued_at).min();
        oldest.max(oldest.and(self.last_reply_at)).map_or(Duration::ZERO, |start| start.elapsed())
    }

    /// Returns the groups that have pending operations.
    pub fn groups(&self) -> BTreeSet<u64> {
        self.pending.values().map(|pending| pending.gid).collect()
    }

    /// Fails the pending operations whose gid matches `should_fail`. Those still in the next message are
    /// reported as not sent.
    pub fn fail(&mut self, failure: &EndpointError, should_fail: impl Fn(u64) -> bool) {
        let unsent: BTreeSet<u64> = self.batch.iter().map(|tagged| tagged.tag).collect();
        for (tag, pending) in self.pending.extract_if(.., |_, pending| should_fail(pending.gid)) {
            let sent = failure.sent && !unsent.contains(&tag);
            drop(pending.reply.send(Err(EndpointError { sent, ..failure.clone() })));
        }
        self.prune_batch();
    }

    /// Removes operations that are no longer pending from the next message.
    fn prune_batch(&mut self) {
        self.batch.retain(|tagged| self.pending.contains_key(&tagged.tag));
        self.batch_bytes =
            self.batch.iter().filter_map(|tagged| tagged.command.as_ref()).map(message_bytes).sum();
    }
}
