//! [`KeyTask`]: serves the clients of one key after the writes whose commits have not served them.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::Reserver;
use flotilla_proto::kv_v1::{Holder, PollKeyRequest};
use flotilla_types::shares::Account;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::served::Turn;
use super::{Attempt, End, KeyState, Served, State, Type};
use crate::batch::{self, AtomicBatch};
use crate::executor::Executor;
use crate::optimistic::Execution;

/// How long a poll waits, and so how long a silent leader can delay a wake-up. With many keys it grows, which
/// bounds the rate of idle polls.
const POLL_WAIT_MIN: Duration = Duration::from_secs(2);
const POLL_WAIT_PER_KEY: Duration = Duration::from_millis(5);
/// The least time that a poll takes if it fails or finds no change.
const IDLE_POLL_TIME_MIN: Duration = Duration::from_millis(10);

/// The task of one queue. It belongs to no connection.
pub(super) struct KeyTask {
    pub executor: Executor,
    /// The leader charges the polls to the user who waited first.
    pub account: Account,
    pub key: Bytes,
    pub changed: Arc<Notify>,
    pub latest: KeyState,
    /// The type with which the key has last existed, or for which the first client waits.
    pub kind: Type,
}

impl KeyTask {
    pub async fn run(mut self) {
        while !self.state().remove_if_empty(&self.key) {
            // Every turn begins with a poll, which the leader answers at once if it has no version.
            let version = (!self.has_ready_client()).then_some(self.latest.version);
            let since_ms = self.oldest_writer_ms();
            let reserver = self.executor.gateway().poller(self.account, since_ms.unwrap_or_default());
            let holder = since_ms.map(|_| reserver.holder());
            let polled = tokio::select! {
                biased;
                polled = Box::pin(self.poll(&reserver, version, holder)) => polled,
                () = self.needs_another_poll(version, holder) => None,
            };
            if let Some(polled) = polled {
                self.latest = polled;
                self.kind = polled.kind.unwrap_or(self.kind);
                Box::pin(self.take_turn(holder)).await;
            }
        }
    }

    fn state(&self) -> parking_lot::MutexGuard<'_, State> {
        self.executor.blocking().0.lock()
    }

    fn has_ready_client(&self) -> bool {
        self.state().next_ready(&self.key, self.latest, 0, |_, _| None).is_some()
    }

    /// Returns when the oldest client blocked that may take an element. One that waits for another type
    /// counts last, or its node would always go first.
    fn oldest_writer_ms(&self) -> Option<u64> {
        let state = self.state();
        let mut writers = state.queues.get(&self.key)?.by_ticket.values().filter(|entry| entry.may_write);
        let oldest = writers.clone().find(|entry| entry.kind == self.kind).or_else(|| writers.next())?;
        Some(state.waiters.get(&oldest.client)?.since_ms)
    }

    /// Waits until a poll with these arguments no longer suits the queue.
    async fn needs_another_poll(&self, version: Option<u64>, holder: Option<Holder>) {
        loop {
            self.changed.notified().await;
            let is_empty = self.state().queues.get(&self.key).is_none_or(|queue| queue.by_ticket.is_empty());
            let is_shared = self.state().is_shared(&self.key);
            // The node must not keep the place of a client that has left.
            let has_wrong_holder = (holder.is_none() || is_shared)
                && holder.map(|holder| holder.time_ms) != self.oldest_writer_ms();
            if is_empty || has_wrong_holder || (version.is_some() && self.has_ready_client()) {
                return;
            }
        }
    }

    /// Polls the leader once. Returns the state of the key if it does not have `version`.
    async fn poll(
        &self,
        reserver: &Reserver,
        version: Option<u64>,
        holder: Option<Holder>,
    ) -> Option<KeyState> {
        let keys = u32::try_from(self.state().queues.len()).unwrap_or(u32::MAX);
        let is_shared = self.state().is_shared(&self.key);
        let node = self.executor.gateway().node().0;
        let request =
            PollKeyRequest { key: self.key.clone(), version, holder, node, is_shared, ..Default::default() };
        let started = Instant::now();
        if let Some(response) = reserver.poll_key(request, POLL_WAIT_MIN.max(POLL_WAIT_PER_KEY * keys)).await
        {
            self.state().queues.get_mut(&self.key)?.is_shared = response.is_shared;
            if Some(response.version) != version {
                let kind = (response.version != 0).then(|| response.value_type());
                return Some(KeyState { version: response.version, kind, is_drained: false });
            }
            if response.is_shared != is_shared {
                return None;
            }
        }
        sleep(IDLE_POLL_TIME_MIN.saturating_sub(started.elapsed())).await;
        None
    }

    /// Executes the command of the oldest client, whose commit also serves the others, until none is ready.
    /// This bypasses group commit, because the commit in flight there may be waiting for `holder`.
    async fn take_turn(&mut self, holder: Option<Holder>) {
        let ticket_max = self.state().last_ticket;
        while let Some((client, batch)) = self.start_attempt(ticket_max) {
            let mut execution =
                Execution::new(&self.executor, slice::from_ref(&batch), batch.call.deadline());
            let turn = Turn { key: self.key.clone(), state: self.latest, client };
            execution.served = Served::new(&self.executor, Some(turn));
            if let Some(holder) = holder {
                execution.reserve_keys_for(holder);
            }
            let outcome = execution.finish().await.remove(0);
            let end = match Attempt::of(&batch, outcome) {
                Attempt::Ended(mut reply) => {
                    reply.iter_mut().for_each(|reply| batch::track(reply, &batch.call.quota));
                    Some(End::Reply(reply))
                }
                Attempt::Blocked(_) => None,
            };
            self.latest.is_drained |= end.is_none() || execution.served.has_drained_key();
            self.state().release(client, end);
        }
    }

    fn start_attempt(&self, ticket_max: u64) -> Option<(u64, Arc<AtomicBatch>)> {
        let mut state = self.state();
        let (ticket, client) = state.next_ready(&self.key, self.latest, 0, |_, _| None)?;
        if ticket > ticket_max {
            return None;
        }
        state.mark_seen(&self.key, ticket, self.latest.version);
        Some((client, state.start_attempt(client, &self.key)?))
    }
}
