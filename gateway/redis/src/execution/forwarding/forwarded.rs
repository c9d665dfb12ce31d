//! The home's side of receipts: a commit compares and fills those of the [`Forwarded`] windows that it has
//! written for.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flotilla_client::{Op, Reply};
use flotilla_gateway::{Call, Error, Gateway, Reason};
use flotilla_proto::kv_v1::op::{Kind, Put};
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{Compare, Txn};
use flotilla_proto::redis_v1::{ReceiptRow, ReceiptValue};
use flotilla_types::Wire;
use flotilla_types::limits::VALUE_BYTES_MAX;
use flotilla_types::mutants::{self, Mutant};
use futures::TryStreamExt;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::receipt::TTL_MS;
use super::wire;
use crate::execution::batch::{AtomicBatch, BatchOutcome};
use crate::execution::blocking::Served;

/// The size of the replies that a receipt holds. Larger ones would cost more than forwarding saves.
const REPLY_BYTES_MAX: usize = 1024 * 1024;
/// The same for a blocked command, nearly all that a value holds. To decline it would cost its place.
const BLOCKED_REPLY_BYTES_MAX: usize = VALUE_BYTES_MAX - 1024;

/// A window of another node's client.
pub(crate) struct Forwarded {
    receipt: ReceiptRow,
    /// Ends the wait, if the window is a command that blocks here.
    wait: Option<CancellationToken>,
    is_declined: AtomicBool,
    /// The receipt's version once it is filled, or 0 once it is known to be unusable.
    new_version: Mutex<Option<u64>>,
}

/// Returns the error of a forwarded batch that this node leaves to its sender. No client gets it.
pub(crate) fn declined() -> Error {
    Error::new(Reason::Overloaded, "the node to which the request was forwarded has declined it")
}

impl Forwarded {
    pub(super) fn new(receipt: ReceiptRow, wait: Option<CancellationToken>) -> Self {
        Self { receipt, wait, is_declined: false.into(), new_version: Mutex::default() }
    }

    /// Returns whether further runs must skip the window.
    pub fn is_declined(&self) -> bool {
        self.is_declined.load(Ordering::Relaxed)
    }

    /// Returns the `receipt_version` of the response.
    pub(super) fn new_version(&self) -> Option<u64> {
        *self.new_version.lock()
    }

    fn decline(&self) {
        self.is_declined.store(true, Ordering::Relaxed);
        self.wait.iter().for_each(CancellationToken::cancel);
    }
}

/// The forwarded windows for which a run has written, each with its outcomes unless it is still blocked.
#[derive(Default)]
pub(crate) struct Receipts(Vec<(Arc<Forwarded>, Vec<BatchOutcome>)>);

impl Receipts {
    /// Returns the receipts of a run that has given its first `batches` these `outcomes`. Returns `None` if
    /// it has declined a window instead, so that the run must be repeated.
    pub fn of_run(batches: &[Arc<AtomicBatch>], outcomes: &[BatchOutcome], served: &Served) -> Option<Self> {
        let mut receipts = Self::default();
        let mut is_valid = true;
        let origin = |batch: &AtomicBatch| batch.forwarded.as_ref().map(Arc::as_ptr);
        let mut rest = outcomes;
        for window in batches[..outcomes.len()].chunk_by(|left, right| origin(left) == origin(right)) {
            let outcomes = rest.split_off(..window.len()).unwrap_or_default();
            let Some(forwarded) = &window[0].forwarded else { continue };
            // In a transaction or a script, a command that finds nothing has its final reply.
            let is_blocked = forwarded.wait.is_some() && window[0].effects.lock().blocked.is_some();
            is_valid &= receipts.add(forwarded, window, if is_blocked { &[] } else { outcomes });
        }
        for (batch, reply) in served.attempts() {
            let Some(forwarded) = &batch.forwarded else { continue };
            let outcome = reply.map(|reply| BatchOutcome::Done(vec![reply.clone()]));
            is_valid &= receipts.add(forwarded, std::slice::from_ref(batch), outcome.as_slice());
        }
        is_valid.then_some(receipts)
    }

    /// Returns false if it declines the window.
    fn add(
        &mut self,
        forwarded: &Arc<Forwarded>,
        window: &[Arc<AtomicBatch>],
        outcomes: &[BatchOutcome],
    ) -> bool {
        let has_written = window.iter().any(|batch| batch.effects.lock().has_written);
        // Messages leave after the commit, so this node could fail in between.
        let has_published = window.iter().any(|batch| batch.effects.lock().published.bytes > 0);
        let reply_bytes = || outcomes.iter().map(BatchOutcome::reply_bytes).sum::<usize>();
        let bytes_max = if forwarded.wait.is_some() { BLOCKED_REPLY_BYTES_MAX } else { REPLY_BYTES_MAX };
        if has_published || has_written && reply_bytes() > bytes_max {
            forwarded.decline();
            return false;
        }
        // Work that has written nothing may be repeated.
        if has_written && !mutants::is_injected(Mutant::ForwardWithoutId) {
            self.0.push((forwarded.clone(), outcomes.to_vec()));
        }
        true
    }

    fn filled(&self) -> impl DoubleEndedIterator<Item = &(Arc<Forwarded>, Vec<BatchOutcome>)> {
        self.0.iter().filter(|(_, outcomes)| !outcomes.is_empty())
    }

    /// Makes `txn` fail if a sender has aborted its window, and otherwise fill the receipts.
    pub fn add_to(&self, txn: &mut Txn) {
        txn.compares.extend(self.0.iter().map(|(forwarded, _)| Compare {
            key: forwarded.receipt.key.clone(),
            condition: Some(Condition::Version(forwarded.receipt.version)),
        }));
        // A full disk allows pops, and a receipt only replaces the previous replies.
        let frees_space = !txn.then_ops.iter().any(Op::may_grow);
        txn.then_ops.extend(self.filled().map(|(forwarded, outcomes)| {
            let key = forwarded.receipt.key.clone();
            let outcomes = outcomes.iter().cloned().map(wire::encode_outcome).collect();
            let value = ReceiptValue { outcomes }.to_bytes();
            Op { kind: Some(Kind::Put(Put { key, value, ttl_ms: TTL_MS, frees_space, ..Put::default() })) }
        }));
    }

    /// Notes the new versions from the `results` of a transaction that [`Self::add_to`] has ended.
    pub fn record(&self, results: &[Reply]) {
        for ((forwarded, _), result) in self.filled().rev().zip(results.iter().rev()) {
            *forwarded.new_version.lock() = Some(result.version);
        }
    }

    /// After a failed comparison, declines the windows whose receipts have changed or expired.
    ///
    /// # Errors
    /// Fails if they cannot be read.
    pub async fn check(&self, gateway: &Gateway, call: &Call) -> Result<(), Error> {
        if self.0.is_empty() {
            return Ok(());
        }
        let keys = self.0.iter().map(|(forwarded, _)| (forwarded.receipt.key.clone(), forwarded)).collect();
        let mut reads = gateway.load(call, keys);
        while let Some(gets) = reads.try_next().await? {
            for ((_, forwarded), reply) in gets {
                if reply.value.map_or(0, |_| reply.version) != forwarded.receipt.version {
                    *forwarded.new_version.lock() = Some(0);
                    forwarded.decline();
                }
            }
        }
        Ok(())
    }
}
