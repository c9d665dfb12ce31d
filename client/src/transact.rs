//! Interactive transactions, with optimistic concurrency control.
//!
//! The closure of [`Client::transact`] reads without locks and buffers its writes. The commit is one [`Txn`]
//! that compares each key that was read with the version that was seen, and applies the writes if all match.
//! Versions are never reused, so at the commit the closure would have read exactly the same values. This is
//! the method of H. T. Kung and J. T. Robinson, "On Optimistic Methods for Concurrency Control", ACM TODS,
//! 1981, with the retry closure of FoundationDB.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_types::Bytes;
use flotilla_types::limits::TXN_KEYS_MAX;
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{BACKOFF, Client, ClientError, Expected, Ops, Txn, VersionedValue};

impl Client {
    /// Runs `body` as a strictly serializable transaction on keys of any shards, and returns its result.
    ///
    /// `body` reads and writes through a [`Transaction`]. If it returns `Ok`, its writes are committed
    /// atomically. If it returns `Err`, they are discarded. If another writer has changed a key that it read,
    /// it **runs again** after a backoff, so it should have no other side effects.
    ///
    /// While it runs, `body` may see keys from different moments, so it must not panic on a broken invariant.
    /// Its result, whether `Ok` or `Err`, is returned only if all that it read held at one moment.
    ///
    /// Each read and the commit has the client's timeout, and a new run starts only within one timeout of the
    /// first. The keys that are read and the writes together have the limits of [`Client::txn`].
    ///
    /// # Errors
    /// * The error of `body`. If one of its reads had failed, that read's error is returned instead.
    /// * [`ClientError::Conflict`] if every run until the timeout conflicted with another writer.
    /// * [`ClientError::Invalid`] if this client has an idempotency key. A repeated call would read other
    ///   values and make a different write, which the cluster could not recognize as a repeat.
    /// * The errors of [`Client::txn`].
    ///
    /// If [`ClientError::is_indeterminate`] is true, the writes of the last run may have been applied or may
    /// still be, and `body` is not run again. To make the call safe to repeat, have `body` write a key that
    /// names the request, and do nothing if that key exists.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
    /// use flotilla_client::ClientError;
    ///
    /// let renamed = client
    ///     .transact(|tx| async move {
    ///         let Some(value) = tx.get("draft").await? else { return Ok(false) };
    ///         tx.put("published", value);
    ///         tx.delete("draft");
    ///         Ok::<_, ClientError>(true)
    ///     })
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn transact<T, E, F, Fut>(&self, mut body: F) -> Result<T, E>
    where
        F: FnMut(Transaction) -> Fut,
        Fut: Future<Output = Result<T, E>>,
        E: From<ClientError>,
    {
        if self.has_idempotency_key() {
            let message = "transact does not support an idempotency key: have the transaction write a key \
                           that names the request, and do nothing if that key exists";
            return Err(ClientError::Invalid(message.to_owned()).into());
        }
        let started = Instant::now();
        let deadline = self.deadline();
        let mut backoff = BACKOFF;
        let mut attempts = 0u32;
        loop {
            let transaction = Transaction::new(self.clone());
            let result = body(transaction.clone()).await;
            let mut run = transaction.finish()?;
            if result.is_err() {
                // Validating the other reads could only replace the cause with a conflict.
                if let Some(error) = run.read_error {
                    return Err(error.into());
                }
                run.writes.clear();
            }
            // One linearizable read is consistent by itself.
            let needs_commit = run.reads.len() > 1 || !run.writes.is_empty();
            if !needs_commit || self.txn(run.into_txn()).await?.succeeded {
                return result;
            }
            attempts = attempts.saturating_add(1);
            let delay = backoff.next_delay(&*self.context().env.random);
            if Instant::now() + delay >= deadline {
                return Err(ClientError::Conflict { attempts, after: started.elapsed() }.into());
            }
            sleep(delay).await;
        }
    }
}

/// The reads and buffered writes of one run of the closure of [`Client::transact`].
///
/// Clones refer to the same run. Do not keep one after the closure has returned: its reads then fail, and its
/// writes are discarded. There are no scans. To guard a set of keys, read a key that all of its writers
/// update.
#[derive(Clone, Debug)]
pub struct Transaction {
    client: Client,
    /// `None` once the closure has returned.
    run: Arc<Mutex<Option<Run>>>,
}

#[derive(Debug, Default)]
struct Run {
    /// The first result of reading each key from the cluster.
    reads: BTreeMap<Bytes, Option<VersionedValue>>,
    /// The net effect of the writes to each key.
    writes: BTreeMap<Bytes, Write>,
    /// The error of the first read that failed.
    read_error: Option<ClientError>,
}

#[derive(Clone, Debug)]
enum Write {
    Put { value: Bytes, ttl: Option<Duration> },
    Append(Bytes),
    Delete,
}

impl Transaction {
    fn new(client: Client) -> Self {
        Self { client, run: Arc::new(Mutex::new(Some(Run::default()))) }
    }

    /// Returns the value of `key` after this transaction's writes so far, or `None` if it does not exist.
    ///
    /// A key is read from the cluster at most once in a run, and not at all if the run has put or deleted it.
    ///
    /// # Errors
    /// The same as [`Client::get`], and [`ClientError::Invalid`] if the run has read 16,384 other keys.
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> {
        let key = key.into();
        match self.with_run(|run| run.writes.get(&key).cloned())? {
            Some(Write::Put { value, .. }) => Ok(Some(value)),
            Some(Write::Delete) => Ok(None),
            Some(Write::Append(suffix)) => {
                let value = self.read(key).await?.map(|found| found.value);
                Ok(Some(concat(value.unwrap_or_default(), &suffix)))
            }
            None => Ok(self.read(key).await?.map(|found| found.value)),
        }
    }

    /// Returns the version of `key` before this transaction's writes, or 0 if it does not exist.
    ///
    /// This is a read, so the run commits only if the key still has that version. To write only while holding
    /// a lock, compare the result with [`Lock::token`](crate::Lock::token).
    ///
    /// # Errors
    /// The same as [`Transaction::get`].
    pub async fn version(&self, key: impl Into<Bytes>) -> Result<u64, ClientError> {
        Ok(self.read(key.into()).await?.map_or(0, |found| found.version))
    }

    /// Like [`Transaction::get`] for each of `keys`, concurrently. The values are in the order of `keys`.
    ///
    /// # Errors
    /// The same as [`Transaction::get`].
    pub fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl Into<Bytes>>,
    ) -> impl Future<Output = Result<Vec<Option<Bytes>>, ClientError>> + Send {
        let keys: Vec<Bytes> = keys.into_iter().map(Into::into).collect();
        let gets: Vec<_> = keys.into_iter().map(|key| self.get(key)).collect();
        try_join_all(gets)
    }

    /// Sets `key` to `value` at the commit, and removes its TTL.
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let value = value.into();
        self.write(key.into(), |_| Write::Put { value, ttl: None });
    }

    /// Like [`Transaction::put`], but the key expires `ttl` after the commit, or 1 ms if `ttl` is shorter.
    pub fn put_with_ttl(&self, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Duration) {
        let value = value.into();
        self.write(key.into(), |_| Write::Put { value, ttl: Some(ttl) });
    }

    /// Appends `suffix` to the value of `key` at the commit. A missing key counts as empty. This does not
    /// read the key, so it does not conflict with other writers.
    pub fn append(&self, key: impl Into<Bytes>, suffix: impl Into<Bytes>) {
        let suffix = suffix.into();
        self.write(key.into(), |earlier| match earlier {
            None => Write::Append(suffix),
            Some(Write::Append(first)) => Write::Append(concat(first, &suffix)),
            Some(Write::Put { value, ttl }) => Write::Put { value: concat(value, &suffix), ttl },
            Some(Write::Delete) => Write::Put { value: suffix, ttl: None },
        });
    }

    /// Deletes `key` at the commit, if it exists.
    pub fn delete(&self, key: impl Into<Bytes>) {
        self.write(key.into(), |_| Write::Delete);
    }

    /// Returns the value of `key` without this transaction's writes.
    async fn read(&self, key: Bytes) -> Result<Option<VersionedValue>, ClientError> {
        match self.with_run(|run| run.reads.get(&key).cloned())? {
            Some(found) => Ok(found),
            None => {
                let result = self.client.get(key.clone()).await;
                self.with_run(|run| run.record_read(key, result))?
            }
        }
    }

    /// Replaces the buffered write to `key`, which `merge` receives.
    fn write(&self, key: Bytes, merge: impl FnOnce(Option<Write>) -> Write) {
        if let Some(run) = self.run.lock().as_mut() {
            let write = merge(run.writes.remove(&key));
            run.writes.insert(key, write);
        }
    }

    fn with_run<T>(&self, access: impl FnOnce(&mut Run) -> T) -> Result<T, ClientError> {
        self.run.lock().as_mut().map(access).ok_or_else(ended_error)
    }

    fn finish(self) -> Result<Run, ClientError> {
        self.run.lock().take().ok_or_else(ended_error)
    }
}

impl Run {
    /// Stores the result of reading `key`, and returns what the closure sees. Of two concurrent reads of one
    /// key, both see the result that arrived first, because the commit can compare only one version.
    fn record_read(
        &mut self,
        key: Bytes,
        result: Result<Option<VersionedValue>, ClientError>,
    ) -> Result<Option<VersionedValue>, ClientError> {
        if self.reads.len() == TXN_KEYS_MAX && !self.reads.contains_key(&key) {
            let message = format!("the transaction reads more than {TXN_KEYS_MAX} keys: split it");
            return Err(ClientError::Invalid(message));
        }
        match result {
            Ok(found) => Ok(self.reads.entry(key).or_insert(found).clone()),
            Err(error) => {
                self.read_error.get_or_insert_with(|| error.clone());
                Err(error)
            }
        }
    }

    fn into_txn(self) -> Txn {
        let ops = self.writes.into_iter().fold(Ops::new(), |ops, (key, write)| match write {
            Write::Put { value, ttl: None } => ops.put(key, value),
            Write::Put { value, ttl: Some(ttl) } => ops.put_with_ttl(key, value, ttl),
            Write::Append(suffix) => ops.append(key, suffix),
            Write::Delete => ops.delete(key),
        });
        // `Absent` is enough for a missing key, because all comparisons hold at one moment.
        self.reads.into_iter().fold(Txn::from(ops), |txn, (key, found)| {
            txn.when(key, found.map_or(Expected::Absent, |found| Expected::Version(found.version)))
        })
    }
}

/// Appends `suffix` to `value`, in place unless `value` is shared.
fn concat(value: Bytes, suffix: &[u8]) -> Bytes {
    let mut value = Vec::from(value);
    value.extend_from_slice(suffix);
    value.into()
}

fn ended_error() -> ClientError {
    ClientError::Invalid("the transaction has ended: use it only inside the closure of transact".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_reads_only_as_many_keys_as_it_can_also_write() {
        let mut run = Run::default();
        let mut read = |key: usize| run.record_read(key.to_string().into(), Ok(None));
        assert!((0..TXN_KEYS_MAX).chain([0]).all(|key| read(key).is_ok()));
        assert!(matches!(read(TXN_KEYS_MAX), Err(ClientError::Invalid(_))));
    }
}
