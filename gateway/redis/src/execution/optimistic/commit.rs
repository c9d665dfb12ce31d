//! The commit of an attempt, and the search for the comparison that has failed.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotilla_client::{Code, Reply, poll_withdrawn};
use flotilla_gateway::{Call, Error};
use flotilla_proto::kv_v1::Txn;
use flotilla_resources::blocking::{blocking_if, poll_blocking_if};
use tokio::time::{Instant, sleep};

use super::Execution;
use crate::execution::batch::{AtomicBatch, BatchOutcome, actions, unless_abandoned};
use crate::execution::blocking::may_block;
use crate::overlay::forecast::Forecast;
use crate::overlay::txn;

impl Execution<'_> {
    /// Commits the overlay, and returns whether its comparisons held. This has a time limit of its own,
    /// because running out of time would leave its outcome unknown. It compares the watches of all batches
    /// but those whose watches have failed according to `outcomes`.
    pub(super) async fn commit(&mut self, outcomes: &[BatchOutcome]) -> Result<bool, Error> {
        // The comparisons would miss this if the key is held, or if there are none.
        if self.overlay.has_seen_overdue_key() {
            return Ok(false);
        }
        if let Some(forecast) = self.overlay.forecast()
            && !Box::pin(self.wait_for(forecast)).await
        {
            return Ok(false);
        }
        let mut watches = if self.overlay.listing.is_observed { self.lister.compares() } else { Vec::new() };
        for (index, batch) in self.batches.iter().enumerate() {
            if outcomes.get(index) != Some(&BatchOutcome::WatchFailed) && !batch.is_declined() {
                watches.extend_from_slice(&batch.watches);
            }
        }
        let random = &*self.executor.gateway().env().random;
        let txn = blocking_if(self.is_large, || self.overlay.to_txn(&watches, random));
        let Some(mut txn) = txn else { return Ok(true) };
        if self.has_undeclared_writer() {
            self.overlay.record_hints(&txn, self.first.call.caller.account());
        }
        self.receipts.add_to(&mut txn);
        self.overlay.mark_consuming_puts(&mut txn);
        let started = Instant::now();
        let Some(results) = self.send(txn).await? else {
            self.waited += started.elapsed();
            return Ok(false);
        };
        self.receipts.record(&results);
        Ok(true)
    }

    /// Calls [`Executor::commit`](crate::execution::executor::Executor::commit).
    async fn send(&self, mut txn: Txn) -> Result<Option<Vec<Reply>>, Error> {
        if !self.is_large {
            let mut commit = pin!(self.executor.commit(self.call(), txn));
            let commit = poll_fn(|cx| match self.served.has_abandoned_client() {
                true => poll_withdrawn(|| commit.as_mut().poll(cx)),
                false => commit.as_mut().poll(cx),
            });
            // An unknown outcome would disconnect blocked clients and subscribers.
            let needs_outcome = !self.served.is_empty()
                || self.batches.iter().any(|batch| !batch.effects.lock().published.messages.is_empty())
                || actions(self.batches).any(|action| may_block(&action.request));
            return unless_abandoned(self.batches, needs_outcome, commit).await?;
        }
        self.executor.gateway().mark_as_large(&mut txn);
        poll_blocking_if(true, Box::pin(self.executor.commit(self.call(), txn))).await
    }

    /// Waits for the time of `forecast`, and advances the holds to it. Returns false if the clock went back.
    async fn wait_for(&self, forecast: &Forecast) -> bool {
        loop {
            let remaining = forecast.remaining(self.executor.now_ms());
            if remaining.is_zero() {
                break;
            }
            if remaining > forecast.horizon() {
                return false;
            }
            sleep(remaining).await;
        }
        if let Some(reservation) = &self.reservation
            && let Some(time_ms) = forecast.shard_time_ms()
        {
            let keys: Vec<Bytes> = self.overlay.loaded_keys().cloned().collect();
            reservation.advance_holds(keys, time_ms, self.deadline).await;
        }
        true
    }

    pub(super) async fn check_watches(&self, batch: &AtomicBatch) -> Result<(), Error> {
        // Each check counts against its own connection.
        let call = Call { quota: batch.call.quota.clone(), ..self.call().clone() };
        let reply = self.executor.send_txn(&call, txn(batch.watches.clone(), Vec::new())).await?;
        batch.has_failed_watch.fetch_or(reply.code() == Code::CompareFailed, Ordering::Relaxed);
        Ok(())
    }
}
