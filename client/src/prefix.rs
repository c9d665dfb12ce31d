//! Counting and deleting the keys with a prefix. A count is of one instant, but a deletion is not atomic.

use std::collections::BTreeMap;

use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{self as kv, Code, Op, Reply};
use flotilla_types::keys::{RESERVED_MESSAGE, is_reserved};
use flotilla_types::{Bytes, GroupId, ShardConfig, shard_of_key};
use futures::future::join_all;
use tokio::time::Instant;

use crate::{Client, ClientError, ErrorKind, Scan, ScanOptions, ScanRange};

/// The number of transactions that one deletion has in flight.
const CONCURRENT_DELETES_MAX: usize = 64;

impl Client {
    /// Returns the number of keys that start with `prefix`. The empty prefix counts all keys.
    ///
    /// The leaders count the keys, all at one instant during the call. If keys keep being created or deleted,
    /// their writers wait for a moment. If a leader would have to read over 500,000 keys or 128 MiB of
    /// values, and before cluster version 3, the call scans the keys page by page and is not atomic.
    ///
    /// # Errors
    /// The same as [`Scan::next_page`].
    pub async fn count(&self, prefix: impl Into<Bytes>) -> Result<u64, ClientError> {
        let prefix = prefix.into();
        if let Some(counted) = self.count_ranges(vec![ScanRange::Prefix(prefix.clone())], 0).await? {
            return Ok(counted.keys);
        }
        let mut scan = self.scan_keys(prefix);
        let mut count = 0;
        while let Some(page) = scan.next_page().await? {
            count += page.len() as u64;
        }
        Ok(count)
    }

    /// Deletes the keys that start with `prefix`, including Redis collections, and returns their number.
    ///
    /// The deletion is not atomic: readers see the keys disappear in batches, and a key that is written
    /// during the call may remain. The client's timeout applies to each batch. The user must be allowed to
    /// read and write the keys.
    ///
    /// # Errors
    /// * [`ClientError::Invalid`] if `prefix` is empty, or if this client has an idempotency key.
    /// * [`ClientError::Unknown`] after any failure once keys may have been deleted. Its message has their
    ///   number and the cause. Repeat the call to delete the rest.
    /// * The other errors of [`Scan::next_page`] and [`Client::delete`], after which nothing was deleted.
    pub async fn delete_prefix(&self, prefix: impl Into<Bytes>) -> Result<u64, ClientError> {
        let prefix = prefix.into();
        if self.has_idempotency_key() {
            let message = "a deletion by prefix is many writes, so it takes no idempotency key: omit the key";
            return Err(ClientError::Invalid(message.to_owned()));
        }
        let started = Instant::now();
        let mut deletion = PrefixDeletion::new(&prefix)?;
        let mut scan = self.scan_keys(prefix);
        let error = loop {
            let keys = match scan.next_page().await {
                Ok(Some(page)) => page.into_iter().map(|(key, _)| key).collect(),
                Ok(None) => return Ok(deletion.deleted),
                Err(error) => break error,
            };
            let is_too_large = |error: &ClientError| error.kind() == ErrorKind::Refused(Code::TooLarge);
            let errors = deletion.delete(keys, &self.config(), |op| self.execute(op), is_too_large).await;
            if let Some(error) = errors.into_iter().max_by_key(ClientError::is_indeterminate) {
                break error;
            }
        };
        if deletion.deleted == 0 {
            return Err(error);
        }
        Err(ClientError::Unknown {
            operation: "the deletion by prefix".to_owned(),
            after: started.elapsed(),
            last_error: deletion.describe_failure(&error),
        })
    }

    fn scan_keys(&self, prefix: Bytes) -> Scan {
        self.scan(ScanRange::Prefix(prefix), ScanOptions { keys_only: true, ..ScanOptions::default() })
            .unvalidated()
    }
}

/// The progress of a deletion by prefix. The gateway uses it with its own scans and writes.
#[derive(Debug)]
pub struct PrefixDeletion {
    /// The number of keys that are known to have been deleted.
    pub deleted: u64,
}

impl PrefixDeletion {
    /// Starts a deletion.
    ///
    /// # Errors
    /// [`ClientError::Invalid`] if `prefix` is empty or reserved.
    pub fn new(prefix: &[u8]) -> Result<Self, ClientError> {
        if prefix.is_empty() {
            let message = "the prefix is empty, which would delete every key: give one of at least 1 byte";
            return Err(ClientError::Invalid(message.to_owned()));
        }
        if is_reserved(prefix) {
            return Err(ClientError::Invalid(RESERVED_MESSAGE.to_owned()));
        }
        Ok(Self { deleted: 0 })
    }

    /// Deletes up to 1,000 `keys` with one transaction for each group, which needs no two-phase commit.
    /// After a failure it waits for the writes in flight, starts no others, and returns all of their errors.
    pub async fn delete<E, F: Future<Output = Result<Reply, E>>>(
        &mut self,
        keys: Vec<Bytes>,
        config: &ShardConfig,
        execute: impl Fn(Op) -> F,
        is_too_large: fn(&E) -> bool,
    ) -> Vec<E> {
        let shards = (config.shards.len() as u32).max(1);
        let mut by_group: BTreeMap<GroupId, Vec<Op>> = BTreeMap::new();
        for key in keys {
            let batch = by_group.entry(config.owner(shard_of_key(&key, shards))).or_default();
            batch.push(Op { kind: Some(Kind::Delete(kv::Delete { key })) });
        }
        let mut pending: Vec<Vec<Op>> = by_group.into_values().collect();
        let mut errors = Vec::new();
        while errors.is_empty() && !pending.is_empty() {
            let batches = pending.split_off(pending.len().saturating_sub(CONCURRENT_DELETES_MAX));
            let mut writes = Vec::new();
            for batch in &batches {
                let txn = kv::Txn { then_ops: batch.clone(), ..kv::Txn::default() };
                writes.push(execute(Op { kind: Some(Kind::Txn(txn)) }));
            }
            let results = join_all(writes).await;
            for (batch, result) in batches.iter().zip(results) {
                match result {
                    Ok(reply) => self.deleted += deleted_keys(&reply),
                    // The stored values count against a transaction's limit, and the scan does not size them.
                    Err(error) if is_too_large(&error) && batch.len() > 1 => {
                        pending.extend(batch.chunks(batch.len().div_ceil(2)).map(<[Op]>::to_vec));
                    }
                    Err(error) => errors.push(error),
                }
            }
        }
        errors
    }

    /// Returns the message for a deletion that `cause` has interrupted.
    pub fn describe_failure(&self, cause: &dyn std::error::Error) -> String {
        format!(
            "at least {} of the keys were deleted, and repeating the call deletes the rest; one of its steps \
             failed: {cause}",
            self.deleted
        )
    }
}

/// A key that has expired or was deleted since the scan does not count.
fn deleted_keys(reply: &Reply) -> u64 {
    reply.results.iter().filter(|result| result.code() == Code::Ok).count() as u64
}
