//! [`KeyTask`]: serves the clients of one key after the writes whose commits have not served them.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_proto::kv_v1::PollKeyRequest;
use flotilla_types::shares::Account;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::served::WakeUp;
use super::{Attempt, KeyState, Served, State};
use crate::execution::batch::AtomicBatch;
use crate::execution::executor::Executor;
use crate::execution::optimistic::Execution;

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
}

impl KeyTask {
    pub async fn run(mut self) {
        while !self.state().remove_if_empty(&self.key) {
            // The leader answers a poll without a version at once.
            let version = (!self.has_ready_client()).then_some(self.latest.version);
            let has_writer = self.has_writer();
            let polled = tokio::select! {
                biased;
                polled = Box::pin(self.poll(version, has_writer)) => polled,
                () = self.needs_another_poll(version, has_writer) => None,
            };
            if let Some(polled) = polled {
                self.latest = polled;
                Box::pin(self.serve()).await;
            }
        }
    }

    fn state(&self) -> parking_lot::MutexGuard<'_, State> {
        self.executor.blocking().0.lock()
    }

    fn has_ready_client(&self) -> bool {
        self.state().next_ready(&self.key, self.latest, 0, |_, _, _| None).is_some()
    }

    /// Returns whether a client may take an element.
    fn has_writer(&self) -> bool {
        self.state()
            .queues
            .get(&self.key)
            .is_some_and(|queue| queue.by_ticket.values().any(|it| it.may_write))
    }

    /// Waits until a poll with these arguments no longer suits the queue.
    async fn needs_another_poll(&self, version: Option<u64>, has_writer: bool) {
        loop {
            self.changed.notified().await;
            let is_empty = self.state().queues.get(&self.key).is_none_or(|queue| queue.by_ticket.is_empty());
            if is_empty
                || (!has_writer && self.has_writer())
                || (version.is_some() && self.has_ready_client())
            {
                return;
            }
        }
    }

    /// Polls the leader once. Returns the state of the key if it does not have `version`.
    async fn poll(&self, version: Option<u64>, has_writer: bool) -> Option<KeyState> {
        let gateway = self.executor.gateway();
        let keys = u32::try_from(self.state().queues.len()).unwrap_or(u32::MAX);
        let node = if has_writer { gateway.node().get() } else { 0 };
        let request = PollKeyRequest { key: self.key.clone(), version, node, ..PollKeyRequest::default() };
        let started = Instant::now();
        let response =
            gateway.poll_key(self.account, request, POLL_WAIT_MIN.max(POLL_WAIT_PER_KEY * keys)).await;
        if let Some(response) = response.filter(|response| Some(response.version) != version) {
            let kind = (response.version != 0).then(|| response.value_type());
            return Some(KeyState { version: response.version, kind, is_drained: false });
        }
        sleep(IDLE_POLL_TIME_MIN.saturating_sub(started.elapsed())).await;
        None
    }

    /// Executes the command of the oldest client, whose commit also serves the others, until none is ready.
    async fn serve(&mut self) {
        let ticket_max = self.state().last_ticket;
        while let Some((ticket, batch)) = self.start_attempt(ticket_max) {
            let mut execution =
                Execution::new(&self.executor, slice::from_ref(&batch), batch.call.deadline());
            let wake_up = WakeUp { key: self.key.clone(), state: self.latest, ticket };
            execution.served = Served::new(&self.executor, Some(wake_up));
            let outcome = match Attempt::of(&batch, execution.finish().await.remove(0)) {
                Attempt::Ended(outcome) => Some(outcome),
                Attempt::Blocked(_) => None,
            };
            self.latest.is_drained |= outcome.is_none() || execution.served.has_drained_key();
            self.state().release(ticket, outcome);
        }
    }

    fn start_attempt(&self, ticket_max: u64) -> Option<(u64, Arc<AtomicBatch>)> {
        let mut state = self.state();
        let ticket =
            state.next_ready(&self.key, self.latest, 0, |_, _, _| None).filter(|it| *it <= ticket_max)?;
        state.mark_seen(&self.key, ticket, self.latest.version);
        Some((ticket, state.start_attempt(ticket, &self.key)?))
    }
}
