//! [`KeySetReader`]: lists or deletes the keys that exist at one instant.
//!
//! Each shard has a version of its set of keys. An attempt reads those versions, scans, and reads them again.
//! If none has changed and no transaction is about to change one, the scan has seen a single state. Further
//! attempts reserve the prefixes, so that their writers wait and other keys no longer change the versions.
//! Only the versions decide correctness.
//!
//! A prefix belongs to one database, and the empty one is all of database 0. Other databases are unaffected.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Code, Op};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{Compare, Delete, KeyCount, KeySet, KeySetVersion, ReserveRequest, Txn};
use flotilla_proto::v1;
use flotilla_reserver::Reserver;
use flotilla_types::ShardId;
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::{DATABASES, database_bit, database_key, database_prefix, split_database};
use flotilla_types::slot::{key_in_shard, shard_of_range};
use tokio::time::{Instant, sleep};

use crate::call::{Call, TIMEOUT_DEFAULT, WaitFor};
use crate::error::{Error, Reason};
use crate::gateway::{Gateway, Size};
use crate::operations::Memory;
use crate::scan::check_bounds;

/// The first lease. Only progress renews it, so an unavailable group does not stop the writers of the others.
const LEASE_MIN: Duration = Duration::from_secs(1);
const RENEW_INTERVAL: Duration = Duration::from_millis(250);
/// A reader times out once it has made this many attempts and has also kept writers waiting for this long.
const ATTEMPTS_MIN: usize = 3;
const RESERVED_TIME_MAX: Duration = Duration::from_secs(5);
/// How often a locked shard is read, without and with a reservation. The pauses double from 2 ms.
const UNRESERVED_POLLS: u32 = 4;
const RESERVED_POLLS: u32 = 9;
/// The longest pause of [`Gateway::key_counts`] between two reads of a shard.
const COUNT_PAUSE_MAX: Duration = Duration::from_millis(128);

/// The attempts to read the keys with some prefixes atomically. Dropping it releases its reservation.
pub struct KeySetReader {
    gateway: Gateway,
    call: Call,
    prefixes: Vec<Bytes>,
    /// The prefixes whose keys it visits. Each starts with one of `prefixes`.
    visited: Vec<Bytes>,
    shard_count: u32,
    /// The shards that can have keys with the prefixes, in ascending order.
    shards: Vec<ShardId>,
    /// Their state at the start of the attempt.
    key_sets: BTreeMap<ShardId, KeySet>,
    attempts: usize,
    lease: Option<Lease>,
    /// When it stops waiting for its user's quota. See [`Reserver::back_off`].
    backoff_deadline: Instant,
}

struct Lease {
    reserver: Reserver,
    granted_at: Instant,
    renewed_at: Instant,
}

impl Gateway {
    /// Returns a reader of the keys with `prefixes`, which must ascend. None may include another.
    ///
    /// # Errors
    /// The same as [`Gateway::begin_on_keys`], and fails if a prefix is longer than a key.
    pub async fn key_set_reader(&self, call: &Call, prefixes: Vec<Bytes>) -> Result<KeySetReader, Error> {
        drop(self.begin_on_keys(call.deadline()).await?);
        prefixes.iter().try_for_each(|prefix| check_bounds([("prefix", prefix)]))?;
        let shard_count = self.topology().registry.shards;
        let tagged: Option<BTreeSet<ShardId>> =
            prefixes.iter().map(|prefix| shard_of_range(prefix, &prefix_end(prefix), shard_count)).collect();
        let shards: Vec<ShardId> = match tagged {
            Some(shards) => shards.into_iter().collect(),
            None => (0..shard_count).map(ShardId).collect(),
        };
        Ok(KeySetReader {
            gateway: self.clone(),
            call: call.clone(),
            visited: prefixes.clone(),
            prefixes,
            shard_count,
            shards,
            key_sets: BTreeMap::new(),
            attempts: 0,
            lease: None,
            backoff_deadline: call.deadline(),
        })
    }

    /// Returns the statistics of each database. They include all acknowledged writes, and expired keys that
    /// are not removed yet. No writer waits. The caller must check the user's permissions.
    ///
    /// # Errors
    /// Fails if a shard is unavailable, or does not finish an earlier transaction in time.
    pub async fn key_counts(&self, call: &Call) -> Result<Vec<KeyCount>, Error> {
        let deadline = call.deadline();
        let _in_flight = self.begin_on_keys(deadline).await?;
        let mut shards: Vec<_> = (0..self.topology().registry.shards).map(ShardId).collect();
        let mut key_sets = BTreeMap::new();
        // Only the transactions that the first read finds may have been acknowledged before the call.
        let mut awaited = BTreeMap::new();
        let mut pause = Duration::from_millis(2);
        loop {
            for (shard, set) in self.key_sets(call, take(&mut shards), vec![Bytes::new()], deadline).await? {
                if (1..=*awaited.entry(shard).or_insert(set.newest_writer)).contains(&set.oldest_writer) {
                    shards.push(shard);
                }
                key_sets.insert(shard, set);
            }
            let Some(shard) = shards.first() else { break };
            if Instant::now() + pause >= deadline {
                let message = format!(
                    "the keys of shard {shard} cannot be counted until a transaction finishes: retry, and \
                     see `flotilla status` if it lasts"
                );
                return Err(Error::new(Reason::Unavailable, message));
            }
            sleep(pause).await;
            pause = COUNT_PAUSE_MAX.min(pause * 2);
        }
        Ok((0..DATABASES).map(|database| key_count(&key_sets, database)).collect())
    }

    async fn key_sets(
        &self,
        call: &Call,
        shards: Vec<ShardId>,
        prefixes: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<BTreeMap<ShardId, KeySet>, Error> {
        let _permit = call.scan_permit(WaitFor::Permit, deadline).await?;
        let client = self.client_for(call, Size::Small, deadline)?;
        Ok(client.key_sets(shards, prefixes).await?)
    }
}

fn key_count(key_sets: &BTreeMap<ShardId, KeySet>, database: u8) -> KeyCount {
    let mut total = KeyCount::default();
    for count in key_sets.values().filter_map(|set| set.databases.get(usize::from(database))) {
        total.keys += count.keys;
        total.expiring += count.expiring;
    }
    total
}

impl KeySetReader {
    /// Extends a reader of whole databases to that of `key`. The current attempt may then fail needlessly.
    /// It cannot miss a change, which raises the version above those that any database had before.
    pub fn add_database_of(&mut self, key: &[u8]) {
        let Some((database, _)) = split_database(key) else { return };
        let prefix = database_prefix(database);
        if let Err(index) = self.prefixes.binary_search(&prefix) {
            self.prefixes.insert(index, prefix);
        }
    }

    /// Makes a reader of whole databases visit only the stored keys with `prefix`, of any database.
    pub fn visit_only(&mut self, prefix: Bytes) {
        self.add_database_of(&prefix);
        self.visited = vec![prefix];
    }

    /// Returns the call for requests that must not wait for this reader's reservation.
    pub fn call(&self) -> &Call {
        &self.call
    }

    /// Begins an attempt. All but the first make writers wait.
    ///
    /// # Errors
    /// Fails if a shard is unavailable, or with [`Reason::Overloaded`] if the attempts have taken too long.
    pub async fn begin_attempt(&mut self) -> Result<(), Error> {
        let is_late = self.lease.as_ref().is_some_and(|it| it.granted_at.elapsed() >= RESERVED_TIME_MAX);
        if is_late && self.attempts >= ATTEMPTS_MIN {
            let message = format!(
                "other requests kept creating, deleting or locking keys for {} seconds: retry, or use SCAN",
                RESERVED_TIME_MAX.as_secs()
            );
            return Err(Error::new(Reason::Overloaded, message));
        }
        if let Some(lease) = &mut self.lease {
            let started = Instant::now();
            lease.reserver.back_off(self.backoff_deadline).await;
            // No writer has waited meanwhile.
            lease.granted_at += started.elapsed();
        }
        if self.attempts > 0 {
            self.reserve().await;
        }
        self.attempts += 1;
        self.key_sets = Box::pin(self.read_key_sets()).await?;
        Ok(())
    }

    /// Makes the writers of the prefixes wait, or renews the lease with which they do.
    pub async fn reserve(&mut self) {
        let (reserver, granted_at) = match self.lease.take() {
            Some(lease) => (lease.reserver, Some(lease.granted_at)),
            None => (self.gateway.reserver(&self.call), None),
        };
        self.call.holder = Some(reserver.holder());
        let keys: Vec<Bytes> =
            self.shards.iter().map(|shard| key_in_shard(*shard, self.shard_count)).collect();
        // The lease grows, in case a single step takes longer than it.
        let duration = granted_at.map_or(LEASE_MIN, |at| at.elapsed().max(LEASE_MIN));
        let lease_ms = u32::try_from(duration.as_millis()).unwrap_or(u32::MAX);
        let deadline = Instant::now() + TIMEOUT_DEFAULT / 2;
        let (writable, readable): (Vec<Bytes>, Vec<Bytes>) =
            self.prefixes.iter().cloned().partition(|prefix| self.call.caller.may_write(prefix));
        for (prefixes, may_write) in [(writable, true), (readable, false)] {
            if !prefixes.is_empty() {
                let terms = ReserveRequest { lease_ms, prefixes, may_write, ..ReserveRequest::default() };
                reserver.reserve(keys.clone(), terms, deadline).await;
            }
        }
        let now = Instant::now();
        self.lease = Some(Lease { reserver, granted_at: granted_at.unwrap_or(now), renewed_at: now });
    }

    /// Passes each key and its expiry time to `visit`, and returns the number of keys. Returns `None` if
    /// there are more than `limit`, or if `visit` breaks. Outside an attempt, this is a plain scan.
    ///
    /// # Errors
    /// The same as [`Gateway::scan_page`].
    pub async fn visit_keys(
        &mut self,
        limit: usize,
        mut visit: impl FnMut(&v1::Entry, Option<u64>) -> ControlFlow<()>,
    ) -> Result<Option<usize>, Error> {
        let mut count = 0;
        let prefixes = self.visited.clone();
        for prefix in prefixes {
            let database = split_database(&prefix).map_or(0, |(database, _)| database);
            let wanted = (limit - count + 1) as u64;
            let request = v1::ScanRequest { prefix, limit: wanted, keys_only: true, ..Default::default() };
            let mut scan = self.gateway.scan_database(&self.call, database, request)?;
            while let Some((rows, _)) = Box::pin(scan.next_rows()).await? {
                count += rows.len();
                if count > limit || rows.iter().any(|row| visit(&row.entry, row.expires_at_ms).is_break()) {
                    return Ok(None);
                }
                if self.lease.as_ref().is_some_and(|lease| lease.renewed_at.elapsed() >= RENEW_INTERVAL) {
                    self.reserve().await;
                }
            }
        }
        Ok(Some(count))
    }

    /// Returns an upper bound on the Unix times at which keys of the shards have expired.
    ///
    /// # Errors
    /// Fails if a shard is unavailable.
    pub async fn passed_deadline_ms(&self) -> Result<u64, Error> {
        let latest = Box::pin(self.read_key_sets()).await?;
        Ok(latest.values().map(|set| set.passed_deadline_ms).max().unwrap_or(0))
    }

    /// Returns whether no key has been created, deleted or given another expiry time during this attempt.
    ///
    /// # Errors
    /// Fails if a shard is unavailable.
    pub async fn is_unchanged(&self) -> Result<bool, Error> {
        let latest = Box::pin(self.read_key_sets()).await?;
        Ok(self.key_sets.iter().all(|(shard, first)| {
            latest.get(shard).is_some_and(|last| last.version == first.version && !last.is_locked)
        }))
    }

    /// Returns the comparisons that hold while [`Self::is_unchanged`] does. The reader's prefixes must be
    /// whole databases.
    pub fn compares(&self) -> Vec<Compare> {
        let databases: u32 = self.prefixes.iter().map(|prefix| database_bit(prefix)).sum();
        // A comparison also locks its key, which must therefore not be in another database.
        let first =
            self.prefixes.first().and_then(|it| split_database(it)).map_or(0, |(database, _)| database);
        let compare = |(shard, set): (&ShardId, &KeySet)| Compare {
            key: database_key(first, &key_in_shard(*shard, self.shard_count)),
            condition: Some(Condition::KeySetVersion(KeySetVersion { databases, version: set.version })),
        };
        self.key_sets.iter().map(compare).collect()
    }

    /// Deletes `keys` at an instant at which [`Self::is_unchanged`] holds, or returns false. The reader must
    /// read whole databases, and the caller must check the user's permissions.
    ///
    /// # Errors
    /// Fails like [`Gateway::execute`].
    pub async fn delete_if_unchanged(&self, keys: Vec<Bytes>) -> Result<bool, Error> {
        if keys.is_empty() {
            return self.is_unchanged().await;
        }
        let mut txn = Txn { compares: self.compares(), ..Txn::default() };
        txn.then_ops.extend(keys.into_iter().map(|key| Op { kind: Some(Kind::Delete(Delete { key })) }));
        let op = Op { kind: Some(Kind::Txn(txn)) };
        let reply = Box::pin(self.gateway.execute(&self.call, op, Memory::Preferred)).await?;
        Ok(reply.code() == Code::Ok)
    }

    /// Reads the state of each shard, and gives the transactions that lock it a moment to finish.
    async fn read_key_sets(&self) -> Result<BTreeMap<ShardId, KeySet>, Error> {
        let deadline = self.call.deadline();
        let _in_flight = self.gateway.begin(deadline).await?;
        let polls = if self.lease.is_some() { RESERVED_POLLS } else { UNRESERVED_POLLS };
        let mut key_sets = BTreeMap::new();
        let mut shards = self.shards.clone();
        for poll in 0..polls {
            if poll > 0 {
                sleep(Duration::from_millis(1 << poll)).await;
            }
            let read = self.gateway.key_sets(&self.call, shards, self.prefixes.clone(), deadline).await?;
            shards = read.iter().filter(|(_, set)| set.is_locked).map(|(shard, _)| *shard).collect();
            key_sets.extend(read);
            if shards.is_empty() {
                break;
            }
        }
        Ok(key_sets)
    }
}
