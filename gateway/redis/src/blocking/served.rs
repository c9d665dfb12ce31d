//! [`Served`]: runs blocked commands right after the batch that has written their key, on the same overlay.

use std::collections::{BTreeMap, VecDeque};
use std::mem::take;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_gateway::Error;
use flotilla_types::shares::Account;

use super::{Blocking, End, KEYS_MAX, KeyState, Type};
use crate::batch::{self, AtomicBatch};
use crate::error::OutcomeUnknown;
use crate::executor::Executor;
use crate::overlay::{Overlay, Stop};
use crate::value::Value;

/// The keys of blocked commands after which a run ends. The tasks of the keys serve the remaining clients.
const RUN_KEYS_MAX: usize = 2 * KEYS_MAX;
/// Frequent writes that cannot give a blocked client a result.
const CONSUMING_COMMANDS: [&str; 2] = ["xack", "xreadgroup"];

/// The execution of the command of `client` by the task of `key`.
pub(crate) struct Turn {
    pub(super) key: Bytes,
    pub(super) state: KeyState,
    pub(super) client: u64,
}

/// The blocked clients that the latest run of an execution has attempted. They stay in flight until its
/// commit or the next run. The default serves no client.
#[derive(Default)]
pub(crate) struct Served {
    blocking: Option<Blocking>,
    turn: Option<Turn>,
    /// The command of each client, and its reply if it has a result.
    attempts: BTreeMap<u64, (Arc<AtomicBatch>, Option<Value>)>,
    /// The tickets of the clients that have found nothing.
    still_blocked: Vec<u64>,
    keys: usize,
    /// Whether the run leaves the key of the turn without elements.
    is_drained: bool,
    /// Whether the run has taken effect, or may have.
    may_be_committed: bool,
}

impl Served {
    pub fn new(executor: &Executor, turn: Option<Turn>) -> Self {
        let mut served = Self::default();
        served.blocking = Some(executor.blocking().clone());
        served.turn = turn;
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

    /// Returns whether a commit has left the key of the turn without elements.
    pub(super) fn has_drained_key(&self) -> bool {
        self.turn.as_ref().is_some_and(|turn| turn.state.is_drained)
    }

    /// Calls `run` for the clients of the keys that `writer` has just written, in the order of Redis: key by
    /// key, oldest first, and then for the keys that those clients have written.
    pub fn serve(
        &mut self,
        overlay: &mut Overlay,
        writer: &AtomicBatch,
        mut run: impl FnMut(&mut Overlay, &AtomicBatch) -> Result<Vec<Value>, Stop>,
    ) -> Result<(), Stop> {
        if self.blocking.as_ref().is_none_or(|blocking| blocking.count() == 0) {
            return Ok(());
        }
        let account = writer.call.caller.account();
        let mut ready: VecDeque<Bytes> = self.turn.iter().map(|turn| turn.key.clone()).collect();
        ready.extend(take_ready_keys(overlay, writer));
        while let Some(key) = ready.pop_front() {
            let mut first_ticket = 0;
            while let Some(state) = self.state_of(overlay, &key)
                && let Some((ticket, client, batch)) = self.start_attempt(&key, state, first_ticket, account)
            {
                first_ticket = ticket + 1;
                let reply = run(overlay, &batch)?.pop();
                if batch.effects.lock().blocked.take().is_none() {
                    ready.extend(take_ready_keys(overlay, &batch).filter(|written| *written != key));
                    self.attempts.insert(client, (batch, reply));
                } else if state.kind == Some(Type::Stream) {
                    self.still_blocked.push(ticket);
                } else {
                    break;
                }
            }
        }
        self.is_drained =
            self.turn.as_ref().is_some_and(|turn| overlay.written_type(&turn.key) == Some(None));
        Ok(())
    }

    /// Returns the state of `key` if it is a collection whose clients this run may serve.
    fn state_of(&self, overlay: &Overlay, key: &Bytes) -> Option<KeyState> {
        let mut state = match &self.turn {
            Some(turn) if turn.key == *key => turn.state,
            // The clients of the other nodes would starve.
            _ if overlay.polled_elsewhere.contains(key) => return None,
            _ if self.blocking.as_ref()?.0.lock().is_shared(key) => return None,
            _ => KeyState { version: u64::MAX, kind: None, is_drained: false },
        };
        state.kind = overlay.written_type(key).unwrap_or(state.kind);
        (state.kind.is_some() && !self.is_full()).then_some(state)
    }

    /// Returns the ticket, the id and the command of the next client.
    fn start_attempt(
        &mut self,
        key: &Bytes,
        key_state: KeyState,
        first_ticket: u64,
        account: Account,
    ) -> Option<(u64, u64, Arc<AtomicBatch>)> {
        let mut state = self.blocking.as_ref()?.0.lock();
        let (ticket, client) = state.next_ready(key, key_state, first_ticket, |entry, waiter| {
            // A user who only reads must not add keys to the commits of another.
            let is_other_reader = !entry.may_write && waiter.batch.call.caller.account() != account;
            if is_other_reader || self.turn.as_ref().is_some_and(|turn| turn.client == entry.client) {
                return Some(false);
            }
            self.attempts.get(&entry.client).map(|(_, reply)| reply.is_none())
        })?;
        let batch = state.start_attempt(client, key)?;
        self.keys += batch.actions[0].request.keys().count();
        self.attempts.insert(client, (batch.clone(), None));
        Some((ticket, client, batch))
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
            if let Some(turn) = &mut self.turn {
                turn.state.is_drained |= self.is_drained;
                self.still_blocked
                    .iter()
                    .for_each(|ticket| state.mark_seen(&turn.key, *ticket, turn.state.version));
            }
            for (client, (batch, mut reply)) in take(&mut self.attempts) {
                reply.iter_mut().for_each(|reply| batch::track(reply, &batch.call.quota));
                state.release(client, reply.map(|reply| End::Reply(Ok(reply))));
            }
        }
    }

    /// Lets the clients go on waiting. One that may have taken an element is disconnected instead.
    pub fn reset(&mut self) {
        let Some(blocking) = &self.blocking else { return };
        for (client, (_, reply)) in take(&mut self.attempts) {
            let is_unknown = self.may_be_committed && reply.is_some();
            blocking.0.lock().release(client, is_unknown.then_some(End::Reply(Err(OutcomeUnknown))));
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
