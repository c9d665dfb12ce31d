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
use crate::overlay::unconfirmed::Source;
use crate::overlay::{Need, Overlay, txn};
use crate::tree::Page;

/// The pages of one read, and the keys of one read of a large request. More would take long at the leader.
const READ_KEYS_MAX: usize = 4096;
/// How many such reads are in flight.
const CONCURRENT_READS_MAX: usize = 2;
/// The keys and pages of one read of the node's own replicas, which runs on an async worker thread.
const LOCAL_KEYS_MAX: usize = 256;

impl Execution<'_> {
    /// Loads the keys that the overlay misses, and returns the size of their values.
    pub(super) async fn load(&mut self) -> Result<usize, Error> {
        self.overlay.check_load_limit()?;
        let prefixes = self.overlay.listing.take_missing();
        if !prefixes.is_empty() {
            self.may_use_unconfirmed_keys = false;
            let Overlay { listing, limits, .. } = &mut self.overlay;
            let (gateway, call) = (self.executor.gateway(), &self.first.call);
            let before = listing.memory_bytes();
            Box::pin(self.lister.scan(gateway, call, prefixes, listing, limits, self.deadline)).await?;
            self.count_memory(self.overlay.listing.memory_bytes() - before);
        }
        let mut missing = self.overlay.take_missing_keys();
        if missing.is_empty() {
            return Ok(0);
        }
        self.count_memory(missing.iter().map(|(key, _)| key.len()).sum());
        if let Some(bytes) = self.load_locally(&mut missing).await? {
            return Ok(bytes);
        }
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
                Ok(reply) => {
                    return self
                        .add(Source::LinearizableRead, missing.into_iter().zip(reply.results).collect());
                }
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
            bytes += self.add(Source::LinearizableRead, gets?)?;
        }
        Ok(bytes)
    }

    /// Takes all that is `missing` from the node's own replicas, and returns the size of the values. Returns
    /// `None` if the leaders must be asked. A page with the expected stamp needs no confirmation.
    async fn load_locally(&mut self, missing: &mut Vec<(Bytes, Need)>) -> Result<Option<usize>, Error> {
        let executor = self.executor;
        let is_allowed = |(_, need): &(Bytes, Need)| match need {
            Need::Page(stamp) => stamp.is_some(),
            _ => self.may_use_unconfirmed_keys,
        };
        let is_possible = missing.len() <= LOCAL_KEYS_MAX && missing.iter().all(is_allowed);
        let Some(replicas) = executor.local_loads().replicas.get().filter(|_| is_possible) else {
            return Ok(None);
        };
        let gets = missing.iter().map(|(key, _)| Get { key: key.clone(), any_type: true }).collect();
        let Some(read) = replicas.read(gets).await else { return Ok(None) };
        let is_usable = |((_, need), result): (&(Bytes, Need), &Reply)| match need {
            Need::Page(stamp) => {
                result.value.clone().and_then(|row| Some(Page::decode(row).ok()?.stamp())) == *stamp
            }
            _ => true,
        };
        if !missing.iter().zip(&read.results).all(is_usable) {
            return Ok(None);
        }
        executor.count(Work::LocalLoad);
        let source = if read.is_from_leaders { Source::LocalLeader } else { Source::LocalFollower };
        self.add(source, missing.drain(..).zip(read.results).collect()).map(Some)
    }

    /// Adds the results of one read to the overlay, and returns the size of the values that it keeps.
    fn add(&mut self, source: Source, mut gets: Vec<((Bytes, Need), Reply)>) -> Result<usize, Error> {
        self.overlay.apply_forecast(gets.iter_mut().map(|(_, reply)| reply), self.executor.now_ms());
        for ((key, _), reply) in &gets {
            let version = reply.value.as_ref().map_or(0, |_| reply.version);
            let has_changed = self.earlier_versions.remove(key).is_some_and(|earlier| earlier != version);
            if has_changed || reply.polling_node != 0 {
                self.executor.forwarding().mark(key, reply.polling_node);
                self.has_found_contention = true;
            }
        }
        let bytes = self.overlay.load_from(source, gets)?;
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
