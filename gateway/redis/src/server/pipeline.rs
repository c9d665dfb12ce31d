//! [`Pipeline`]: makes a connection's commands take effect in the order in which they were sent.
//!
//! Running one command at a time would cost one commit for each. Instead, the commands on keys, scripts and
//! transactions that have arrived form a *window*, which the executor commits as one transaction. If it can
//! only take the first of them, the others begin the next window. One window is in flight at a time, so what
//! has taken effect is always a prefix of what was sent, also after a crash.
//!
//! A *barrier*, such as `WATCH` or `SCAN`, waits for all earlier commands and runs alone.
//!
//! Unlike in Redis, some keys can be unavailable, busy or read-only while others are not. The commands that
//! were sent behind one with such a *transient* error may rely on its effect, so they fail too.
//!
//! The pipeline does no I/O. The connection runs what it hands out, and reports the outcomes.

use std::collections::VecDeque;
use std::mem::replace;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use flotilla_resources::blocking::blocking_if;

use super::dispatch::{ReplyForm, Step};
use super::metrics::Timer;
use crate::commands::table::{Flags, Request};
use crate::execution::batch::{AtomicBatch, BatchOutcome, reply_bytes};
use crate::resp::error::{self, OutcomeUnknown};
use crate::resp::output::Output;
use crate::resp::value::{Protocol, Value};

/// The number of unanswered commands at which no more are admitted.
const COMMANDS_MAX: usize = 1024;
/// The size of the unanswered commands at which no more are admitted.
const COMMAND_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The size that the replies of the reads in flight are expected to have at most.
const READ_REPLY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The read limit of a new connection, and the highest one.
const READ_LIMIT_INITIAL: usize = 2;
const READ_LIMIT_MAX: usize = 256;
/// Encoding a larger array would delay the other tasks of an async worker thread by milliseconds.
const INLINE_REPLY_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The capacity that an idle pipeline keeps.
const IDLE_CAPACITY: usize = 3;
/// The reply to a command behind one that has failed with a transient error.
const NOT_RUN: &str = "TRYAGAIN an earlier command of the pipeline failed, so this one was not run: \
                       reconnect, and retry from the first error";

/// The unanswered commands of one connection.
#[derive(Default)]
pub(super) struct Pipeline<'a> {
    /// The commands in the order of their arrival.
    slots: VecDeque<Slot<'a>>,
    bytes: usize,
    reads: usize,
    /// The number of reads that may be unanswered, once one has been answered. See [`Pipeline::can_admit`].
    read_limit: Option<usize>,
    /// The number of batches in the latest window.
    window_length: usize,
    /// Bounds that number once the executor has taken only a part of a window, so that it need not split
    /// every later one again.
    window_limit: Option<usize>,
    last_reply: Option<Value>,
}

/// One unanswered command.
struct Slot<'a> {
    bytes: usize,
    /// Whether the reply may hold stored values.
    is_read: bool,
    timer: Option<Timer<'a>>,
    state: SlotState,
}

enum SlotState {
    /// It is in the window in flight, or waits for a later one.
    Batch(Arc<AtomicBatch>, ReplyForm),
    /// A barrier, whose request is taken when it starts.
    Barrier(Option<Request>),
    Done(Result<Value, OutcomeUnknown>),
}

/// What the end of a window or a barrier means for the commands that the pipeline has not admitted yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub(super) enum Completion {
    /// They may run.
    Proceed,
    /// None may run, because an outcome is unknown or a command has failed with a transient error.
    Close,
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
    /// The number of unanswered reads therefore follows the size of the latest replies. As in TCP's slow
    /// start, it begins small and grows by one with each reply.
    pub fn can_admit(&self) -> bool {
        self.slots.len() < COMMANDS_MAX
            && self.bytes < COMMAND_BYTES_MAX
            && self.reads < self.read_limit()
            && !self.slots.back().is_some_and(|slot| matches!(slot.state, SlotState::Barrier(_)))
    }

    fn read_limit(&self) -> usize {
        self.read_limit.unwrap_or(READ_LIMIT_INITIAL)
    }

    /// Admits a command that takes `bytes` of memory. [`Self::can_admit`] must be true.
    pub fn push(&mut self, step: Step, bytes: usize, timer: Option<Timer<'a>>) {
        let is_read = matches!(&step, Step::Batch(batch, _) if may_return_values(batch));
        let state = match step {
            Step::Reply(value) => SlotState::Done(Ok(value)),
            Step::Batch(batch, form) => SlotState::Batch(batch, form),
            Step::Barrier(request) => SlotState::Barrier(Some(request)),
        };
        self.bytes += bytes;
        self.reads += usize::from(is_read);
        self.slots.push_back(Slot { bytes, is_read, timer, state });
    }

    /// Appends a reply that follows those of all commands. No command may be admitted afterwards.
    pub fn push_last_reply(&mut self, reply: Value) {
        self.last_reply = Some(reply);
    }

    /// Returns the batches to run next. The previous window must have been completed.
    pub fn next_window(&mut self) -> Option<Vec<Arc<AtomicBatch>>> {
        let mut window = Vec::new();
        let mut reads = 0;
        for slot in &self.slots {
            let SlotState::Batch(batch, _) = &slot.state else { continue };
            reads += usize::from(slot.is_read);
            // The read limit may have fallen since the read was admitted.
            if reads > self.read_limit() || Some(window.len()) == self.window_limit {
                break;
            }
            window.push(Arc::clone(batch));
        }
        self.window_length = window.len();
        (!window.is_empty()).then_some(window)
    }

    /// Tells the window in flight that its client has closed the connection.
    pub fn record_client_left(&self) {
        let first = self.slots.iter().find_map(|slot| match &slot.state {
            SlotState::Batch(batch, _) => Some(batch),
            _ => None,
        });
        first.inspect(|batch| batch.has_client_left.store(true, Ordering::Relaxed));
    }

    /// Records the outcomes of the first batches of the window. The others have not run.
    pub fn complete_window(&mut self, outcomes: Vec<BatchOutcome>) -> Completion {
        assert!(!outcomes.is_empty(), "the executor ends at least one batch of a window");
        if outcomes.len() < self.window_length || Some(outcomes.len()) == self.window_limit {
            self.window_limit = Some(2 * outcomes.len());
        }
        let mut has_failed = false;
        let batches = self.slots.iter_mut().filter(|slot| matches!(slot.state, SlotState::Batch(..)));
        for (outcome, slot) in outcomes.into_iter().zip(batches) {
            if let SlotState::Batch(_, form) = replace(&mut slot.state, SlotState::Done(Err(OutcomeUnknown)))
            {
                // A script that has taken effect can return any error.
                let has_taken_effect = matches!(outcome, BatchOutcome::Done(_));
                let reply = form.reply(outcome);
                has_failed |= reply.as_ref().map_or(true, |it| !has_taken_effect && error::is_transient(it));
                slot.state = SlotState::Done(reply);
            }
        }
        if !has_failed {
            return Completion::Proceed;
        }
        for slot in self.slots.iter_mut().filter(|slot| !matches!(slot.state, SlotState::Done(_))) {
            slot.state = SlotState::Done(Ok(Value::error(NOT_RUN)));
        }
        Completion::Close
    }

    /// Returns the barrier once all earlier commands have been answered.
    pub fn next_barrier(&mut self) -> Option<Request> {
        match &mut self.slots.front_mut()?.state {
            SlotState::Barrier(request) => request.take(),
            _ => None,
        }
    }

    /// Records the reply to the request of [`Self::next_barrier`].
    pub fn complete_barrier(&mut self, reply: Result<Value, OutcomeUnknown>) -> Completion {
        let completion = match &reply {
            Ok(reply) if !error::is_transient(reply) => Completion::Proceed,
            _ => Completion::Close,
        };
        if let Some(slot) = self.slots.front_mut() {
            slot.state = SlotState::Done(reply);
        }
        completion
    }

    /// Moves the replies that are next in order to `output`, and returns whether any command has ended.
    pub fn reply(&mut self, output: &mut Output, protocol: Protocol) -> bool {
        let unanswered = self.slots.len();
        while self.slots.front().is_some_and(|slot| matches!(slot.state, SlotState::Done(_)))
            && let Some(Slot { bytes, is_read, timer, state: SlotState::Done(reply) }) =
                self.slots.pop_front()
        {
            self.bytes -= bytes;
            if let Some(timer) = timer {
                timer.finish(reply.as_ref());
            }
            let Ok(reply) = reply else {
                // Clients take any error reply for "not done", so the only truthful reply is none.
                *self = Self::default();
                break;
            };
            let bytes_before = output.unsent_bytes();
            encode(output, reply, protocol);
            if is_read {
                let affordable = READ_REPLY_BYTES_MAX / (output.unsent_bytes() - bytes_before).max(1);
                self.read_limit = Some((self.read_limit() + 1).min(affordable).clamp(1, READ_LIMIT_MAX));
                self.reads -= 1;
            }
        }
        if self.slots.is_empty() {
            self.last_reply.take().into_iter().for_each(|reply| output.push(reply, protocol));
            self.slots.shrink_to(IDLE_CAPACITY);
        }
        self.slots.len() != unanswered
    }
}

fn encode(output: &mut Output, reply: Value, protocol: Protocol) {
    let is_long = !matches!(reply, Value::Bulk(_)) && reply_bytes(&reply) > INLINE_REPLY_BYTES_MAX;
    blocking_if(is_long, || output.push(reply, protocol));
}

fn may_return_values(batch: &AtomicBatch) -> bool {
    batch.actions.iter().any(|action| {
        let Request { command, args } = &action.request;
        action.script.is_some()
            || command.flags.contains(Flags::READONLY)
            || command.name.starts_with("get")
            || ["pop", "lmove", "claim", "xread", "sort"].iter().any(|part| command.name.contains(part))
            || command.name == "set" && args.iter().skip(3).any(|option| option.eq_ignore_ascii_case(b"get"))
    })
}

#[cfg(test)]
mod tests {
    use flotilla_gateway::{Error, Reason};
    use flotilla_server::quota::ClientQuota;
    use futures::FutureExt;

    use super::*;
    use crate::tests::{call, request};

    fn push(pipeline: &mut Pipeline<'_>, commands: &[&'static str]) {
        for &command in commands {
            assert!(pipeline.can_admit(), "{command}");
            let request = request(command);
            let step = match command {
                "ping" => Step::Reply(Value::simple("PONG")),
                "dbsize" => Step::Barrier(request),
                _ => Step::single(call(), 0, request.into()),
            };
            pipeline.push(step, 1, None);
        }
    }

    /// Returns the keys of the next window.
    fn window(pipeline: &mut Pipeline<'_>) -> String {
        let batches = pipeline.next_window().unwrap_or_default();
        batches.iter().map(|batch| char::from(batch.actions[0].request.args[1][0])).collect()
    }

    fn done(reply: i64) -> BatchOutcome {
        BatchOutcome::Done(vec![Value::Integer(reply)])
    }

    fn failed(reason: Reason) -> BatchOutcome {
        BatchOutcome::Failed(Error::new(reason, "cause"))
    }

    /// Returns the replies that are due.
    fn replies(pipeline: &mut Pipeline<'_>) -> String {
        let mut output = Output::new(ClientQuota::standalone());
        let mut sent = Vec::new();
        pipeline.reply(&mut output, Protocol::Resp2);
        std::future::poll_fn(|cx| output.poll_send(cx, &mut sent)).now_or_never();
        String::from_utf8_lossy(&sent).replace("\r\n", "")
    }

    #[test]
    fn rest_of_a_window_runs_before_later_commands_and_a_barrier_after_all() {
        let pipeline = &mut Pipeline::default();
        push(pipeline, &["incr a", "ping", "get b", "del c a"]);
        assert_eq!(window(pipeline), "abc");
        push(pipeline, &["incr d", "dbsize"]);
        assert_eq!(replies(pipeline), "");
        assert_eq!(pipeline.complete_window(vec![done(1), done(2)]), Completion::Proceed);
        assert_eq!(replies(pipeline), ":1+PONG:2");
        assert!(pipeline.next_barrier().is_none() && !pipeline.can_admit());
        assert_eq!(window(pipeline), "cd");
        assert_eq!(pipeline.complete_window(vec![done(3), done(4)]), Completion::Proceed);
        assert_eq!(replies(pipeline), ":3:4");
        assert!(pipeline.next_barrier().is_some() && !pipeline.can_admit());
        assert_eq!(pipeline.complete_barrier(Ok(Value::Integer(5))), Completion::Proceed);
        assert_eq!(replies(pipeline), ":5");
        assert!(pipeline.is_empty() && pipeline.bytes() == 0);
    }

    #[test]
    fn window_shrinks_after_a_split_and_then_doubles() {
        let pipeline = &mut Pipeline::default();
        push(pipeline, &["incr a"; 20]);
        for (length, taken) in [(20, 1), (2, 2), (4, 4), (8, 8), (5, 5)] {
            assert_eq!(window(pipeline).len(), length);
            assert_eq!(pipeline.complete_window((0..taken).map(done).collect()), Completion::Proceed);
        }
    }

    #[test]
    fn nothing_runs_behind_an_unknown_outcome_or_a_transient_error() {
        for (reason, expected) in [
            (Reason::OutcomeUnknown, ":1".to_owned()),
            (Reason::Unavailable, format!(":1-CLUSTERDOWN cause-{NOT_RUN}-{NOT_RUN}")),
            (Reason::ReadOnly, format!(":1-READONLY cause-{NOT_RUN}-{NOT_RUN}")),
            (Reason::DiskFull, format!(":1-OOM cause-{NOT_RUN}-{NOT_RUN}")),
            (Reason::Overloaded, format!(":1-TRYAGAIN cause-{NOT_RUN}-{NOT_RUN}")),
        ] {
            let pipeline = &mut Pipeline::default();
            push(pipeline, &["incr a", "incr b", "incr c", "dbsize"]);
            assert_eq!(pipeline.complete_window(vec![done(1), failed(reason)]), Completion::Close);
            assert_eq!(window(pipeline), "");
            assert_eq!(replies(pipeline), expected);
            assert!(pipeline.is_empty());
        }
        let pipeline = &mut Pipeline::default();
        push(pipeline, &["incr a"]);
        assert_eq!(pipeline.complete_window(vec![failed(Reason::Unavailable)]), Completion::Close);
    }

    #[test]
    fn pipeline_goes_on_behind_an_error_of_the_command_itself() {
        let of_script = BatchOutcome::Done(vec![Value::error("TRYAGAIN later")]);
        for outcome in [failed(Reason::TooLarge), of_script] {
            let pipeline = &mut Pipeline::default();
            push(pipeline, &["incr a", "del b"]);
            assert_eq!(pipeline.complete_window(vec![outcome]), Completion::Proceed);
            assert_eq!(window(pipeline), "b");
        }
    }

    #[test]
    fn read_limit_grows_with_small_replies_and_shrinks_with_a_large_one() {
        let pipeline = &mut Pipeline::default();
        let value = |bytes: usize| BatchOutcome::Done(vec![Value::bulk(vec![0; bytes])]);
        for (limit, reply_bytes) in [(2, 1), (4, 1), (8, READ_REPLY_BYTES_MAX / 8 - 100), (8, 1)] {
            push(pipeline, &vec!["get a"; limit]);
            assert!(!pipeline.can_admit(), "{limit}");
            assert_eq!(window(pipeline).len(), limit);
            let outcomes = (0..limit).map(|_| value(reply_bytes)).collect();
            assert_eq!(pipeline.complete_window(outcomes), Completion::Proceed);
            replies(pipeline);
        }
        push(pipeline, &["get a", "get b", "set c 1 get"]);
        assert_eq!(pipeline.complete_window(vec![value(READ_REPLY_BYTES_MAX)]), Completion::Proceed);
        replies(pipeline);
        assert_eq!(window(pipeline), "b");
    }
}
