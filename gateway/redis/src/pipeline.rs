//! [`Pipeline`]: decides which of a connection's commands may run, and puts their replies back in order.
//!
//! Running a pipeline one command at a time would cost one commit for each. Instead:
//!
//! * Commands on different keys run concurrently, so they share log entries and fsyncs.
//! * Commands on the same key wait for the one in flight, and then run together as one [`Batch`].
//! * A command with several keys waits until all of them are free. No later command is admitted meanwhile.
//! * A barrier, such as `EXEC` or a script, waits for all earlier commands and runs alone.
//!
//! The pipeline does no I/O. The connection runs what it hands out, and reports the replies.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::mem::take;

use bytes::Bytes;

use super::command::{Flags, Request};
use super::dispatch::Step;
use super::error::OutcomeUnknown;
use super::metrics::{self, Timer};
use super::output::Output;
use super::value::{Protocol, Value};

/// The number of unanswered commands at which no more are admitted.
const COMMANDS_MAX: usize = 256;
/// The size of the unanswered commands at which no more are admitted.
const COMMAND_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The size that the replies of the reads in flight are expected to have at most.
const READ_REPLY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The read window of a new connection.
const READ_WINDOW_INITIAL: usize = 2;
/// The capacity that the collections of an idle pipeline keep.
const IDLE_CAPACITY: usize = 3;

/// The unanswered commands of one connection.
#[derive(Default)]
pub(super) struct Pipeline<'a> {
    /// The commands in the order of their arrival. Their ids are consecutive.
    slots: VecDeque<Slot<'a>>,
    first_id: u64,
    bytes: usize,
    /// The keys that are in use, each with the commands that wait for it.
    keys: HashMap<Bytes, Batch>,
    /// The keys that have waiting commands and none in flight.
    ready: VecDeque<Bytes>,
    /// The last command, if it must wait for more than one key.
    blocked: Option<Blocked>,
    reads: usize,
    /// The number of reads that may be in flight, once a read has been answered. See [`Pipeline::can_admit`].
    read_window: Option<usize>,
    has_unknown_outcome: bool,
    last_reply: Option<Value>,
}

/// One unanswered command.
struct Slot<'a> {
    bytes: usize,
    /// Whether the reply may hold stored values.
    is_read: bool,
    timer: Option<Timer<'a>>,
    reply: Option<Result<Value, OutcomeUnknown>>,
}

enum Blocked {
    /// A command, and those of its keys that may still be in use.
    Keys(Request, Vec<Bytes>),
    Barrier(Request),
}

/// Commands that run together: consecutive ones on one key, or a single one on several keys.
#[derive(Default)]
pub(super) struct Batch {
    pub requests: Vec<Request>,
    pub ticket: Ticket,
}

/// Identifies the commands of a [`Batch`] in flight, and the keys that they hold.
#[derive(Default)]
pub(super) struct Ticket {
    ids: Vec<u64>,
    keys: Vec<Bytes>,
}

impl<'a> Pipeline<'a> {
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty() && self.last_reply.is_none()
    }

    /// Returns the size of the unanswered commands.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether another command may be admitted.
    ///
    /// The size of a reply is not known in advance, and a connection that holds too much memory is closed.
    /// The number of reads in flight therefore follows the size of the latest replies. Like TCP's congestion
    /// window, it starts small and grows by one with each reply.
    pub fn can_admit(&self) -> bool {
        self.slots.len() < COMMANDS_MAX
            && self.bytes < COMMAND_BYTES_MAX
            && self.reads < self.read_window()
            && self.blocked.is_none()
            && !self.has_unknown_outcome
    }

    fn read_window(&self) -> usize {
        self.read_window.unwrap_or(READ_WINDOW_INITIAL)
    }

    /// Admits a command that takes `bytes` of memory. [`Self::can_admit`] must be true.
    pub fn push(&mut self, step: Step, bytes: usize, timer: Option<Timer<'a>>) {
        let mut slot = Slot { bytes, is_read: false, timer, reply: None };
        match step {
            Step::Reply(value) => slot.reply = Some(Ok(value)),
            Step::Barrier(request) => self.blocked = Some(Blocked::Barrier(request)),
            Step::Keyed(request) => {
                let command = request.command;
                slot.is_read = command.flags.contains(Flags::READONLY) || command.name.starts_with("get");
                self.enqueue(request);
            }
        }
        self.bytes += bytes;
        self.reads += usize::from(slot.is_read);
        self.slots.push_back(slot);
    }

    /// Appends a reply that follows those of all commands. No command may be admitted afterwards.
    pub fn push_last_reply(&mut self, reply: Value) {
        self.last_reply = Some(reply);
    }

    fn enqueue(&mut self, request: Request) {
        let only_key = request.keys().next().filter(|_| request.keys().nth(1).is_none());
        let Some(key) = only_key.cloned() else {
            let keys = request.keys().cloned().collect();
            self.blocked = Some(Blocked::Keys(request, keys));
            return;
        };
        let waiting = self.keys.entry(key).or_insert_with_key(|key| {
            self.ready.push_back(key.clone());
            Batch::default()
        });
        waiting.ticket.ids.push(self.first_id + self.slots.len() as u64);
        waiting.requests.push(request);
    }

    /// Returns commands that may start now.
    pub fn next_batch(&mut self) -> Option<Batch> {
        if let Some(key) = self.ready.pop_front() {
            let mut batch = take(self.keys.get_mut(&key)?);
            batch.ticket.keys.push(key);
            return Some(batch);
        }
        let Some(Blocked::Keys(_, unchecked)) = &mut self.blocked else { return None };
        // A free key stays free, because no later command is admitted.
        while let Some(key) = unchecked.last() {
            if self.keys.contains_key(key) {
                return None;
            }
            unchecked.pop();
        }
        let (Blocked::Keys(request, _) | Blocked::Barrier(request)) = self.blocked.take()?;
        let mut ticket = self.last_ticket();
        for key in request.keys() {
            if let Entry::Vacant(entry) = self.keys.entry(key.clone()) {
                entry.insert(Batch::default());
                ticket.keys.push(key.clone());
            }
        }
        Some(Batch { requests: vec![request], ticket })
    }

    /// Returns the barrier once all earlier commands have been answered. The caller must admit no command
    /// until it has completed the barrier.
    pub fn next_barrier(&mut self) -> Option<(Request, Ticket)> {
        let is_due = |blocked: &mut Blocked| matches!(blocked, Blocked::Barrier(_)) && self.slots.len() == 1;
        let (Blocked::Keys(request, _) | Blocked::Barrier(request)) = self.blocked.take_if(is_due)?;
        Some((request, self.last_ticket()))
    }

    fn last_ticket(&self) -> Ticket {
        Ticket { ids: vec![self.first_id + self.slots.len() as u64 - 1], keys: Vec::new() }
    }

    /// Records the replies to the commands of `ticket`. A missing reply means that the outcome is unknown.
    pub fn complete(&mut self, ticket: Ticket, replies: Vec<Value>) {
        let is_known = replies.len() >= ticket.ids.len();
        let mut replies = replies.into_iter();
        for id in ticket.ids {
            let index = id.checked_sub(self.first_id).and_then(|index| usize::try_from(index).ok());
            if let Some(slot) = index.and_then(|index| self.slots.get_mut(index)) {
                slot.reply = Some(replies.next().ok_or(OutcomeUnknown));
            }
        }
        if !is_known {
            // The keys stay in use. The write may still be applied, so no later one may run before it.
            self.has_unknown_outcome = true;
            return;
        }
        for key in ticket.keys {
            match self.keys.entry(key) {
                Entry::Occupied(waiting) if waiting.get().requests.is_empty() => drop(waiting.remove()),
                waiting => self.ready.push_back(waiting.key().clone()),
            }
        }
    }

    /// Moves the replies that are next in order to `output`, and returns whether there were any.
    ///
    /// # Errors
    /// Fails at a command whose outcome is unknown. The pipeline must not be used afterwards.
    pub fn reply(&mut self, output: &mut Output, protocol: Protocol) -> Result<bool, OutcomeUnknown> {
        let first_id = self.first_id;
        while let Some(reply) = self.slots.front_mut().and_then(|slot| slot.reply.take()) {
            let Some(slot) = self.slots.pop_front() else { break };
            self.first_id += 1;
            self.bytes -= slot.bytes;
            if let Some(timer) = slot.timer {
                timer.finish(metrics::outcome(reply.as_ref()));
            }
            let bytes_before = output.unsent_bytes();
            output.push(reply?, protocol);
            if slot.is_read {
                let affordable = READ_REPLY_BYTES_MAX / (output.unsent_bytes() - bytes_before).max(1);
                self.read_window = Some((self.read_window() + 1).min(affordable).clamp(1, COMMANDS_MAX));
                self.reads -= 1;
            }
        }
        if self.slots.is_empty() {
            self.last_reply.take().into_iter().for_each(|reply| output.push(reply, protocol));
            self.slots.shrink_to(IDLE_CAPACITY);
            self.keys.shrink_to(IDLE_CAPACITY);
            self.ready.shrink_to(IDLE_CAPACITY);
        }
        Ok(self.first_id != first_id)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_server::quota::ClientQuota;
    use futures::FutureExt;

    use super::*;

    fn request(command: &'static str) -> Request {
        Request::resolve(command.split(' ').map(Bytes::from).collect()).expect("a valid command")
    }

    fn push(pipeline: &mut Pipeline<'_>, commands: &[&'static str]) {
        for command in commands {
            assert!(pipeline.can_admit(), "{command}");
            pipeline.push(Step::Keyed(request(command)), 1, None);
        }
    }

    /// Starts the next batch, and asserts that it has `commands` commands.
    fn start(pipeline: &mut Pipeline<'_>, commands: usize) -> Ticket {
        let batch = pipeline.next_batch().expect("a batch may start");
        assert_eq!(batch.requests.len(), commands);
        batch.ticket
    }

    fn complete(pipeline: &mut Pipeline<'_>, ticket: Ticket, replies: &[i64]) {
        pipeline.complete(ticket, replies.iter().copied().map(Value::Integer).collect());
    }

    /// Returns the replies that are due, and whether the connection may stay open.
    fn replies(pipeline: &mut Pipeline<'_>) -> (String, bool) {
        let mut output = Output::new(ClientQuota::standalone());
        let mut sent = Vec::new();
        let is_open = pipeline.reply(&mut output, Protocol::Resp2).is_ok();
        std::future::poll_fn(|cx| output.poll_send(cx, &mut sent)).now_or_never();
        (String::from_utf8_lossy(&sent).replace("\r\n", ""), is_open)
    }

    #[test]
    fn commands_on_one_key_run_in_order_and_together_and_replies_keep_their_order() {
        let pipeline = &mut Pipeline::default();
        push(pipeline, &["incr a", "incr b", "incr a"]);
        let a = start(pipeline, 2);
        let b = start(pipeline, 1);
        push(pipeline, &["incr b", "incr b"]);
        assert!(pipeline.next_batch().is_none());
        complete(pipeline, b, &[2]);
        let b = start(pipeline, 2);
        complete(pipeline, b, &[4, 5]);
        assert_eq!(replies(pipeline), (String::new(), true));
        complete(pipeline, a, &[1, 3]);
        assert_eq!(replies(pipeline), (":1:2:3:4:5".to_owned(), true));
        assert!(pipeline.is_empty() && pipeline.keys.is_empty() && pipeline.bytes() == 0);
    }

    #[test]
    fn command_with_several_keys_and_barrier_wait_for_earlier_commands() {
        let pipeline = &mut Pipeline::default();
        push(pipeline, &["incr a", "del b a a"]);
        let first = start(pipeline, 1);
        assert!(pipeline.next_batch().is_none() && !pipeline.can_admit());
        complete(pipeline, first, &[1]);
        let second = start(pipeline, 1);
        push(pipeline, &["incr a"]);
        pipeline.push(Step::Barrier(request("exec")), 1, None);
        assert!(pipeline.next_batch().is_none() && !pipeline.can_admit());
        complete(pipeline, second, &[2]);
        let third = start(pipeline, 1);
        assert!(pipeline.next_batch().is_none(), "a repeated key was released twice");
        assert!(replies(pipeline).0 == ":1:2" && pipeline.next_barrier().is_none());
        complete(pipeline, third, &[3]);
        assert!(replies(pipeline).0 == ":3" && pipeline.next_barrier().is_some());
    }

    #[test]
    fn unknown_outcome_lets_only_earlier_commands_finish() {
        let pipeline = &mut Pipeline::default();
        push(pipeline, &["incr a", "incr b", "incr b", "incr c"]);
        let a = start(pipeline, 1);
        let b = start(pipeline, 2);
        let c = start(pipeline, 1);
        push(pipeline, &["incr b"]);
        complete(pipeline, b, &[2]);
        complete(pipeline, c, &[4]);
        assert!(pipeline.next_batch().is_none() && !pipeline.can_admit());
        assert_eq!(replies(pipeline), (String::new(), true));
        complete(pipeline, a, &[1]);
        assert_eq!(replies(pipeline), (":1:2".to_owned(), false));
    }

    #[test]
    fn read_window_grows_with_small_replies_and_shrinks_with_a_large_one() {
        let pipeline = &mut Pipeline::default();
        for (window, reply_bytes) in [(2, 1), (4, 1), (8, READ_REPLY_BYTES_MAX / 8 - 100), (8, 1)] {
            push(pipeline, &vec!["get a"; window]);
            assert!(!pipeline.can_admit(), "{window}");
            let ticket = start(pipeline, window);
            pipeline.complete(ticket, vec![Value::bulk(vec![0; reply_bytes]); window]);
            replies(pipeline);
        }
    }
}
