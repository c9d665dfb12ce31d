//! The loads of an attempt: the keys, pages and listings that its overlay misses.

use bytes::Bytes;
use flotilla_client::Reply;
use flotilla_gateway::{Call, Error, Reason};
use flotilla_proto::kv_v1::op::{Get, Kind};
use flotilla_server::quota::ClientQuota;
use flotilla_types::limits::TXN_OPS_MAX;
use futures::stream::{self, StreamExt};
use tokio::time::Instant;

use super::Execution;
use crate::execution::executor::Work;
use crate::execution::{batch, large};
use crate::overlay::{Need, Overlay, txn};

/// The pages of one read, and the keys of one read of a large request. More would take long at the leader.
const READ_KEYS_MAX: usize = 4096;
/// How many such reads are in flight.
const CONCURRENT_READS_MAX: usize = 2;

impl Execution<'_> {
    /// Loads the keys that the overlay misses, and returns the size of their values.
    pub(super) async fn load(&mut self) -> Result<usize, Error> {
        self.overlay.check_load_limit()?;
        let prefixes = self.overlay.listing.take_missing();
        if !prefixes.is_empty() {
            let Overlay { listing, limits, .. } = &mut self.overlay;
            let (gateway, call) = (self.executor.gateway(), &self.first.call);
            let before = listing.memory_bytes();
            Box::pin(self.lister.scan(gateway, call, prefixes, listing, limits, self.deadline)).await?;
            self.count_memory(self.overlay.listing.memory_bytes() - before);
        }
        let missing = self.overlay.take_missing_keys();
        if missing.is_empty() {
            return Ok(0);
        }
        self.count_memory(missing.iter().map(|(key, _)| key.len()).sum());
        let executor = self.executor;
        let call = self.call_for_load();
        // The metadata row stands for the pages of a collection, in reservations and in validations.
        let keys = missing.iter().filter(|(_, need)| !matches!(need, Need::Page(_)));
        let keys: Vec<Bytes> = keys.map(|(key, _)| key.clone()).collect();
        let key_count = keys.len();
        executor.count(Work::Load);
        if let Some(reservation) = self.reservation.as_mut().filter(|_| key_count > 0) {
            let started = Instant::now();
            match self.is_large {
                true => large::reserve(reservation, keys, self.losses, self.deadline).await,
                false => reservation.acquire(keys, self.deadline).await,
            }
            self.waited += started.elapsed();
        }
        let is_small = missing.len() <= TXN_OPS_MAX;
        if key_count > 1 && is_small && (self.was_read_only || !batch::may_write(self.batches)) {
            // One atomic read costs less than a load from each group and a validation, and cannot conflict.
            let gets =
                missing.iter().map(|(key, _)| Kind::Get(Get { key: key.clone(), any_type: true })).collect();
            match executor.send_txn(&call, txn(Vec::new(), gets)).await {
                Ok(reply) => return self.add(missing.into_iter().zip(reply.results).collect()),
                Err(error) if error.reason == Reason::TooLarge => {}
                Err(error) => return Err(error),
            }
        }
        let mut bytes = 0;
        let gateway = executor.gateway();
        let mut reads = if missing.len() <= READ_KEYS_MAX || key_count == missing.len() && !self.is_large {
            gateway.load(&call, missing)
        } else {
            let parts: Vec<_> =
                missing.chunks(READ_KEYS_MAX).map(|it| gateway.load(&call, it.to_vec())).collect();
            stream::iter(parts).flatten_unordered(CONCURRENT_READS_MAX).boxed()
        };
        while let Some(gets) = reads.next().await {
            bytes += self.add(gets?)?;
        }
        Ok(bytes)
    }

    /// Adds the results of one atomic read to the overlay, and returns the size of the values that it keeps.
    fn add(&mut self, mut gets: Vec<((Bytes, Need), Reply)>) -> Result<usize, Error> {
        self.overlay.apply_forecast(gets.iter_mut().map(|(_, reply)| reply), self.executor.now_ms());
        for ((key, _), reply) in &gets {
            let version = reply.value.as_ref().map_or(0, |_| reply.version);
            let has_changed = self.earlier_versions.remove(key).is_some_and(|earlier| earlier != version);
            if has_changed || reply.polling_node != 0 {
                self.executor.forwarding().mark(key, reply.polling_node);
                self.has_found_contention = true;
            }
        }
        let bytes = self.overlay.load(gets)?;
        self.count_memory(bytes);
        Ok(bytes)
    }

    /// Counts `bytes` against the connection, unless the permit of a large request covers them.
    pub(super) fn count_memory(&mut self, bytes: usize) {
        if !self.is_large {
            self.memory.extend(self.first.call.quota.acquire_memory(bytes));
        }
    }

    /// A large request has its memory, so its reads must not wait for that of its connection.
    fn call_for_load(&self) -> Call {
        let call = self.call().clone();
        if self.is_large { Call { quota: ClientQuota::standalone(), ..call } } else { call }
    }
}
