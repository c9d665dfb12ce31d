//! [`Served`]: runs blocked commands right after the batch that has written their key, on the same overlay.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotilla_gateway::{Error, Reason};
use flotilla_types::shares::Account;

use super::{Blocking, KEYS_MAX, KeyState, Type};
use crate::execution::batch::{AtomicBatch, BatchOutcome};
use crate::execution::executor::Executor;
use crate::overlay::{Overlay, Stop};
use crate::resp::value::Value;

/// The keys of blocked commands after which a run ends. The tasks of the keys serve the remaining clients.
const RUN_KEYS_MAX: usize = 2 * KEYS_MAX;
/// Frequent writes that cannot give a blocked client a result.
const CONSUMING_COMMANDS: [&str; 2] = ["xack", "xreadgroup"];

/// The execution of the command with `ticket` by the task of `key`.
pub(crate) struct WakeUp {
    pub(super) key: Bytes,
    pub(super) state: KeyState,
    pub(super) ticket: u64,
}

/// The blocked clients that the latest run of an execution has attempted. They stay in flight until its
/// commit or the next run. The default serves no client.
#[derive(Default)]
pub(crate) struct Served {
    blocking: Option<Blocking>,
    wake_up: Option<WakeUp>,
    /// The command of each client, and its reply if it has a result, by ticket.
    attempts: BTreeMap<u64, (Arc<AtomicBatch>, Option<Value>)>,
    /// The tickets of the clients that have found nothing.
    still_blocked: Vec<u64>,
    keys: usize,
    /// Whether the run leaves the key of the wake-up without elements.
    is_drained: bool,
    /// Whether the run has taken effect, or may have.
    may_be_committed: bool,
}

impl Served {
    pub fn new(executor: &Executor, wake_up: Option<WakeUp>) -> Self {
        let mut served = Self::default();
        served.blocking = Some(executor.blocking().clone());
        served.wake_up = wake_up;
        served
    }

    pub fn is_empty(&self) -> bool {
        self.attempts.is_empty()
    }

    /// Returns whether the run should take no further batch, which would overtake the remaining clients.
    pub fn is_full(&self) -> bool {
        self.keys >= RUN_KEYS_MAX
    }

    /// Returns whether a client needs more keys than the one that was written.
    pub fn needs_other_keys(&self) -> bool {
        self.attempts.values().any(|(batch, _)| batch.actions[0].request.keys().count() > 1)
    }

    /// Returns the command of each client that the run has attempted, and its reply if it has a result.
    pub fn attempts(&self) -> impl Iterator<Item = (&Arc<AtomicBatch>, Option<&Value>)> {
        self.attempts.values().map(|(batch, reply)| (batch, reply.as_ref()))
    }

    /// Returns whether the run has attempted a client that no longer waits. The next run leaves it out.
    pub fn has_abandoned_client(&self) -> bool {
        self.attempts().any(|(batch, _)| batch.is_abandoned.load(Ordering::Relaxed))
    }

    /// Returns whether a commit has left the key of the wake-up without elements.
    pub(super) fn has_drained_key(&self) -> bool {
        self.wake_up.as_ref().is_some_and(|wake_up| wake_up.state.is_drained)
    }

    /// Calls `run` for the clients of the keys that `writer` has just written, in the order of Redis: key by
    /// key, oldest first, and then for the keys that those clients have written.
    pub fn serve(
        &mut self,
        overlay: &mut Overlay,
        writer: &AtomicBatch,
        mut run: impl FnMut(&mut Overlay, &AtomicBatch) -> Result<Vec<Value>, Stop>,
    ) -> Result<(), Stop> {
        if self.blocking.as_ref().is_none_or(|blocking| blocking.0.lock().waiters.is_empty()) {
            return Ok(());
        }
        let account = writer.call.caller.account();
        let mut ready: VecDeque<Bytes> = self.wake_up.iter().map(|wake_up| wake_up.key.clone()).collect();
        ready.extend(take_ready_keys(overlay, writer));
        while let Some(key) = ready.pop_front() {
            let mut first_ticket = 0;
            while let Some(state) = self.state_of(overlay, &key)
                && let Some((ticket, batch)) = self.start_attempt(&key, state, first_ticket, account)
            {
                first_ticket = ticket + 1;
                let reply = run(overlay, &batch)?.pop();
                if batch.effects.lock().blocked.take().is_none() {
                    ready.extend(take_ready_keys(overlay, &batch).filter(|written| *written != key));
                    self.attempts.insert(ticket, (batch, reply));
                } else if state.kind == Some(Type::Stream) {
                    self.still_blocked.push(ticket);
                } else {
                    break;
                }
            }
        }
        self.is_drained =
            self.wake_up.as_ref().is_some_and(|wake_up| overlay.written_type(&wake_up.key) == Some(None));
        Ok(())
    }

    /// Returns the state of `key` if it is a collection whose clients this run may serve.
    fn state_of(&self, overlay: &Overlay, key: &Bytes) -> Option<KeyState> {
        let mut state = match &self.wake_up {
            Some(wake_up) if wake_up.key == *key => wake_up.state,
            _ => KeyState { version: u64::MAX, kind: None, is_drained: false },
        };
        state.kind = overlay.written_type(key).unwrap_or(state.kind);
        (state.kind.is_some() && !self.is_full()).then_some(state)
    }

    /// Returns the ticket and the command of the next client.
    fn start_attempt(
        &mut self,
        key: &Bytes,
        key_state: KeyState,
        first_ticket: u64,
        account: Account,
    ) -> Option<(u64, Arc<AtomicBatch>)> {
        let mut state = self.blocking.as_ref()?.0.lock();
        let ticket = state.next_ready(key, key_state, first_ticket, |ticket, entry, waiter| {
            // A user who only reads must not add keys to the commits of another.
            let is_other_reader = !entry.may_write && waiter.batch.call.caller.account() != account;
            let is_woken = self.wake_up.as_ref().is_some_and(|wake_up| wake_up.ticket == ticket);
            if is_other_reader || is_woken || waiter.batch.is_declined() {
                return Some(false);
            }
            self.attempts.get(&ticket).map(|(_, reply)| reply.is_none())
        })?;
        let batch = state.start_attempt(ticket, key)?;
        self.keys += batch.actions[0].request.keys().count();
        self.attempts.insert(ticket, (batch.clone(), None));
        Some((ticket, batch))
    }

    pub fn begin_commit(&mut self) {
        self.may_be_committed = true;
    }

    /// Sends the replies if `result` says that the run is committed.
    pub fn end_commit(&mut self, result: &Result<bool, Error>) {
        self.may_be_committed = result.as_ref().map_or_else(Error::is_outcome_unknown, |is_done| *is_done);
        if matches!(result, Ok(true))
            && let Some(blocking) = &self.blocking
        {
            let mut state = blocking.0.lock();
            if let Some(wake_up) = &mut self.wake_up {
                wake_up.state.is_drained |= self.is_drained;
                self.still_blocked
                    .iter()
                    .for_each(|ticket| state.mark_seen(&wake_up.key, *ticket, wake_up.state.version));
            }
            for (ticket, (_, reply)) in take(&mut self.attempts) {
                state.release(ticket, reply.map(|reply| BatchOutcome::Done(vec![reply])));
            }
        }
    }

    /// Lets the clients go on waiting. One that may have taken an element is disconnected instead.
    pub fn reset(&mut self) {
        let Some(blocking) = &self.blocking else { return };
        let unknown = || BatchOutcome::Failed(Error::new(Reason::OutcomeUnknown, "the commit has not ended"));
        for (ticket, (_, reply)) in take(&mut self.attempts) {
            let is_unknown = self.may_be_committed && reply.is_some();
            blocking.0.lock().release(ticket, is_unknown.then(unknown));
        }
        self.still_blocked.clear();
        self.keys = 0;
        self.is_drained = false;
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.reset();
    }
}

/// Returns the keys for which `batch`, which has just run, may have given blocked clients a result.
fn take_ready_keys(overlay: &mut Overlay, batch: &AtomicBatch) -> std::vec::IntoIter<Bytes> {
    let only_consumes = batch.actions.iter().all(|it| CONSUMING_COMMANDS.contains(&it.request.command.name));
    if only_consumes { Vec::new() } else { take(&mut overlay.batch_writes) }.into_iter()
}
