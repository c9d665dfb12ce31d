//! The commands on all keys: `KEYS`, `DBSIZE`, `FLUSHDB` and `FLUSHALL`.
//!
//! Each scans the whole cluster, and starts again if a [`KeySetReader`] finds that the set of keys has
//! changed meanwhile. They do not run on an overlay, so they are refused in transactions and scripts.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::Code;
use flotilla_gateway::{Call, Error, Gateway, KeySetReader, Reason};
use flotilla_proto::v1;
use flotilla_server::auth::audit;
use flotilla_server::quota::Reservation;
use flotilla_types::limits::TXN_KEYS_MAX;
use futures::StreamExt;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};

use super::glob::Glob;
use super::{answer, audited, is_flush_mode, number};
use crate::command::{Command, Flags, Handler};
use crate::connection_state::ConnectionState;
use crate::error::{self, OutcomeUnknown};
use crate::value::Value;

/// The maximum number of keys that `KEYS` examines, and that `DBSIZE` counts for a user with prefixes.
const EXAMINED_KEYS_MAX: usize = 1_000_000;
/// The maximum number of keys that `KEYS` returns.
const RETURNED_KEYS_MAX: usize = 100_000;
/// The total length of the keys at which `KEYS` fails and `SCAN` ends its reply.
pub(super) const RETURNED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The number of keys up to which `DBSIZE` counts them, instead of using the shards' statistics.
const COUNTED_KEYS_MAX: usize = 10_000;
/// How long `DBSIZE` first expects its scan to take at most. It keeps the keys that expire within that time.
const COUNT_TIME_MS: u64 = 5000;
/// The difference between clocks up to which keys with one deadline are listed and counted together.
const SKEW_MS_MAX: u64 = 10_000;
/// How often a flush deletes all keys in steps, until those that are left fit into one transaction.
const FLUSH_PASSES_MAX: usize = 16;
/// The total length of the keys at which a flush deletes those that it has found so far.
const FLUSHED_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The flags of a command that scans.
pub(super) const SCANS: Flags = Flags::NOSCRIPT.union(Flags::NO_MULTI);
const FLUSHES: Flags = SCANS.union(Flags::WRITE).union(Flags::ADMIN);

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("dbsize", 1, Handler::Async(database_size)).flags(SCANS.union(Flags::READONLY)),
    Command::new("flushall", -1, Handler::Async(flush)).flags(FLUSHES),
    Command::new("flushdb", -1, Handler::Async(flush)).flags(FLUSHES),
    Command::new("keys", 2, Handler::Async(keys)).flags(SCANS.union(Flags::READONLY)),
];

/// Returns the prefixes that cover exactly the keys that start with `wanted` and that the caller may read.
/// They ascend, and none starts with another.
pub(super) fn readable_prefixes(call: &Call, wanted: &[u8]) -> Result<Vec<Bytes>, Error> {
    let intersect = |granted: Vec<u8>| match granted.starts_with(wanted) {
        true => Some(Bytes::from(granted)),
        false => wanted.starts_with(&granted).then(|| Bytes::copy_from_slice(wanted)),
    };
    Ok(call.caller.readable_prefixes()?.into_iter().filter_map(intersect).collect())
}

/// Returns a request for at most `limit` keys with `prefix`, without their values.
pub(super) fn keys_request(prefix: &Bytes, limit: usize) -> v1::ScanRequest {
    let limit = limit.try_into().unwrap_or(0);
    v1::ScanRequest { prefix: prefix.clone(), limit, keys_only: true, ..v1::ScanRequest::default() }
}

/// The keys of a reply.
#[derive(Default)]
pub(super) struct Matches {
    pub keys: Vec<Value>,
    pub bytes: usize,
}

impl Matches {
    /// Adds a copy of `key` if `glob` matches it. A slice would keep the key's whole page in memory.
    pub fn offer(&mut self, glob: &Glob, key: &[u8]) {
        if glob.matches(key) {
            self.bytes += key.len();
            self.keys.push(Value::Bulk(Bytes::copy_from_slice(key)));
        }
    }
}

fn keys<'a>(
    state: &'a mut ConnectionState,
    args: &'a [Bytes],
) -> BoxFuture<'a, Result<Value, OutcomeUnknown>> {
    Box::pin(async move {
        let found = find_keys(state.server().gateway(), &state.call(), &Glob::new(&args[1])).await;
        Ok(answer(found.map_err(error::reply)))
    })
}

async fn find_keys(gateway: &Gateway, call: &Call, glob: &Glob) -> Result<Value, Error> {
    let mut reader = gateway.key_set_reader(call, readable_prefixes(call, glob.prefix())?).await?;
    loop {
        reader.begin_attempt().await?;
        let mut found = FoundKeys::default();
        let visit = |key: &[u8], expires_at_ms: Option<u64>| {
            if glob.matches(key) {
                found.push(call, key, expires_at_ms);
            }
            found.continue_within(RETURNED_KEYS_MAX, RETURNED_BYTES_MAX)
        };
        if reader.visit_keys(EXAMINED_KEYS_MAX, visit).await?.is_none() {
            return Ok(Value::error(format!(
                "ERR KEYS examines at most {EXAMINED_KEYS_MAX} keys, and returns at most {RETURNED_KEYS_MAX} \
                 keys and {RETURNED_BYTES_MAX} bytes: use SCAN, or start the pattern with a longer prefix"
            )));
        }
        found.remove_expired(gateway, &reader).await?;
        if reader.is_unchanged().await? {
            return Ok(Value::Array(found.keys.into_iter().map(|(key, _)| Value::Bulk(key)).collect()));
        }
    }
}

/// The keys that one attempt has found. They count against the connection's memory.
#[derive(Default)]
struct FoundKeys {
    /// Each key, and when it expires.
    keys: Vec<(Bytes, Option<u64>)>,
    bytes: usize,
    memory: Vec<Reservation>,
    counted_bytes: usize,
}

impl FoundKeys {
    fn push(&mut self, call: &Call, key: &[u8], expires_at_ms: Option<u64>) {
        self.keys.push((Bytes::copy_from_slice(key), expires_at_ms));
        self.bytes += key.len();
        let bytes = self.bytes + size_of_val(&self.keys[..]);
        // The quota does not count a small amount, which is therefore offered again with the next key.
        if let Some(reservation) = call.quota.reserve(bytes - self.counted_bytes) {
            self.memory.push(reservation);
            self.counted_bytes = bytes;
        }
    }

    fn continue_within(&self, keys_max: usize, bytes_max: usize) -> ControlFlow<()> {
        let fits = self.keys.len() <= keys_max && self.bytes <= bytes_max;
        if fits { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }

    /// Removes the keys that have expired since their page was read, because later pages omit such keys.
    /// It waits until all shards have reached the latest deadline that has passed in any.
    async fn remove_expired(&mut self, gateway: &Gateway, reader: &KeySetReader) -> Result<(), Error> {
        let horizon_ms = gateway.env().clock.now_ms().saturating_add(SKEW_MS_MAX);
        if self.keys.iter().all(|(_, at_ms)| at_ms.is_none_or(|at_ms| at_ms > horizon_ms)) {
            return Ok(());
        }
        let time_ms = reader.passed_deadline_ms().await?;
        if time_ms > horizon_ms {
            // A clock is wrong, and no wait would help.
            return self.remove_due(gateway, reader, gateway.env().clock.now_ms()).await.map(drop);
        }
        let deadline = reader.call().deadline();
        let mut pause = Duration::ZERO;
        while let Some(ttl_ms) = self.remove_due(gateway, reader, time_ms).await? {
            // The TTLs of a frozen group do not shrink.
            pause = Duration::from_millis(ttl_ms.clamp(1, SKEW_MS_MAX)).max(pause * 3 / 2);
            if Instant::now() + pause >= deadline {
                let message = "a backup's freeze or a slow clock keeps some keys from expiring together with \
                               the others: see `flotilla status` and retry, or use SCAN";
                return Err(Error::new(Reason::Overloaded, message));
            }
            sleep(pause).await;
        }
        Ok(())
    }

    /// Removes the keys that are due at `time_ms` if their shards agree. Returns the longest TTL of the rest.
    async fn remove_due(
        &mut self,
        gateway: &Gateway,
        reader: &KeySetReader,
        time_ms: u64,
    ) -> Result<Option<u64>, Error> {
        let mut ttl_ms = None;
        let due: Vec<_> = self
            .keys
            .iter()
            .filter(|(_, at_ms)| at_ms.is_some_and(|at_ms| at_ms <= time_ms))
            .cloned()
            .collect();
        let mut expired = BTreeSet::new();
        let mut reads = gateway.load(reader.call(), due);
        while let Some(gets) = reads.next().await {
            for ((key, at_ms), reply) in gets? {
                if reply.code() == Code::NoKey {
                    expired.insert(key);
                } else if at_ms == Some(reply.expires_at_ms) {
                    ttl_ms = ttl_ms.max(Some(reply.ttl_ms));
                }
            }
        }
        self.keys.retain(|(key, _)| !expired.contains(key));
        Ok(ttl_ms)
    }
}

fn database_size<'a>(
    state: &'a mut ConnectionState,
    _: &'a [Bytes],
) -> BoxFuture<'a, Result<Value, OutcomeUnknown>> {
    Box::pin(async move {
        Ok(answer(count_keys(state.server().gateway(), &state.call(), Count::Atomic).await.map(number)))
    })
}

/// How [`count_keys`] treats concurrent writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Count {
    /// The number is that of one instant, for which writers may have to wait.
    Atomic,
    /// The shards are read at slightly different times, and no writer waits.
    Approximate,
}

/// Returns the number of keys that the caller may read.
///
/// The shards' statistics include expired keys that are not deleted yet, as the count of Redis does. That
/// would show in a small database, so its keys are counted.
pub(super) async fn count_keys(gateway: &Gateway, call: &Call, mode: Count) -> Result<u64, Value> {
    let prefixes = readable_prefixes(call, b"").map_err(error::reply)?;
    let reads_all = prefixes.first().is_some_and(Bytes::is_empty);
    let limit = if reads_all { COUNTED_KEYS_MAX } else { EXAMINED_KEYS_MAX };
    let mut reader = gateway.key_set_reader(call, prefixes).await.map_err(error::reply)?;
    let mut counted = Some(0_usize);
    let mut time_ms = COUNT_TIME_MS;
    loop {
        reader.begin_attempt().await.map_err(error::reply)?;
        let horizon_ms = gateway.env().clock.now_ms().saturating_add(time_ms).saturating_add(SKEW_MS_MAX);
        let mut expiring = FoundKeys::default();
        // Writers need not wait for a scan that has already found too many keys once.
        if counted.is_some() {
            let visit = |key: &[u8], expires_at_ms: Option<u64>| {
                if mode == Count::Atomic && expires_at_ms.is_some_and(|at_ms| at_ms <= horizon_ms) {
                    expiring.push(call, key, expires_at_ms);
                }
                expiring.continue_within(RETURNED_KEYS_MAX, RETURNED_BYTES_MAX)
            };
            counted = reader.visit_keys(limit, visit).await.map_err(error::reply)?;
        }
        let count = match counted {
            Some(_)
                if mode == Count::Atomic
                    && gateway.env().clock.now_ms().saturating_add(SKEW_MS_MAX) > horizon_ms =>
            {
                time_ms = time_ms.saturating_mul(4);
                continue;
            }
            Some(count) => {
                let lasting = count - expiring.keys.len();
                expiring.remove_expired(gateway, &reader).await.map_err(error::reply)?;
                (lasting + expiring.keys.len()) as u64
            }
            None if reads_all => reader.stored_keys(),
            None => {
                return Err(Value::error(format!(
                    "ERR this user may read more than {limit} keys, or more than {RETURNED_KEYS_MAX} keys or \
                     {RETURNED_BYTES_MAX} bytes of keys that are about to expire: count them with SCAN"
                )));
            }
        };
        if mode == Count::Approximate || reader.is_unchanged().await.map_err(error::reply)? {
            return Ok(count);
        }
    }
}

fn flush<'a>(
    state: &'a mut ConnectionState,
    args: &'a [Bytes],
) -> BoxFuture<'a, Result<Value, OutcomeUnknown>> {
    let gateway = state.server().gateway().clone();
    let call = state.call();
    let command = async move {
        if !is_flush_mode(&args[1..]) {
            return Ok(error::syntax());
        }
        let mut deleted = 0;
        match Box::pin(delete_all(&gateway, &call, &mut deleted)).await {
            Ok(()) => Ok(Value::OK),
            // An error reply would say that nothing was deleted.
            Err(_) if deleted > 0 => Err(OutcomeUnknown),
            Err(failure) => error::outcome(failure),
        }
    };
    Box::pin(audited(state, &super::quote(&args[0]).to_ascii_uppercase(), command))
}

/// Deletes all keys, so that none exists at some instant. Adds the keys that were or may have been deleted to
/// `deleted`.
async fn delete_all(gateway: &Gateway, call: &Call, deleted: &mut usize) -> Result<(), Error> {
    for _ in 0..FLUSH_PASSES_MAX {
        if delete_atomically(gateway, call, deleted).await? {
            return Ok(());
        }
        delete_in_steps(gateway, call, deleted).await?;
    }
    Err(Error::new(Reason::Overloaded, "other requests create keys as fast as the flush deletes them: retry"))
}

/// Deletes all keys at one instant. Returns false, and deletes none, if they do not fit into one transaction.
async fn delete_atomically(gateway: &Gateway, call: &Call, deleted: &mut usize) -> Result<bool, Error> {
    let mut reader = gateway.key_set_reader(call, vec![Bytes::new()]).await?;
    loop {
        reader.begin_attempt().await?;
        let mut found = FoundKeys::default();
        let visit = |key: &[u8], expires_at_ms: Option<u64>| {
            found.push(call, key, expires_at_ms);
            found.continue_within(TXN_KEYS_MAX, FLUSHED_BYTES_MAX)
        };
        let Some(count) = reader.visit_keys(TXN_KEYS_MAX, visit).await? else { return Ok(false) };
        let keys: Vec<Bytes> = found.keys.into_iter().map(|(key, _)| key).collect();
        match reader.delete_if_unchanged(keys).await {
            Ok(false) => {}
            Err(error) if error.reason == Reason::TooLarge => return Ok(false),
            Err(error) if !error.is_outcome_unknown() => return Err(error),
            result => {
                *deleted += count;
                audit::detail(format_args!("deleted {deleted} keys"));
                return result;
            }
        }
    }
}

/// Deletes every key that exists during the whole call.
async fn delete_in_steps(gateway: &Gateway, call: &Call, deleted: &mut usize) -> Result<(), Error> {
    let mut scan = gateway.scan(call, keys_request(&Bytes::new(), 0))?;
    loop {
        let mut keys = Vec::new();
        let mut bytes = 0;
        while keys.len() < TXN_KEYS_MAX
            && bytes < FLUSHED_BYTES_MAX
            && let Some(page) = Box::pin(scan.next_page()).await?
        {
            bytes += page.entries.iter().map(|entry| entry.key.len()).sum::<usize>();
            keys.extend(page.entries.into_iter().map(|entry| entry.key));
        }
        if keys.is_empty() {
            return Ok(());
        }
        // Writers wait during each step, or they could create keys faster than the steps delete them.
        let mut reader = gateway.key_set_reader(call, vec![Bytes::new()]).await?;
        reader.reserve().await;
        let (count, result) = delete_keys(gateway, reader.call(), keys).await;
        *deleted += count;
        audit::detail(format_args!("deleted {deleted} keys"));
        result?;
    }
}

/// Deletes `keys`, in several transactions if their values are too large for one. Also returns the number of
/// keys that were or may have been deleted.
pub(crate) async fn delete_keys(
    gateway: &Gateway,
    call: &Call,
    keys: Vec<Bytes>,
) -> (usize, Result<(), Error>) {
    let mut deleted = 0;
    let mut count = keys.len();
    while deleted < keys.len() {
        count = count.min(keys.len() - deleted);
        let mut txn = v1::TxnRequest::default();
        for key in &keys[deleted..deleted + count] {
            let delete = v1::DeleteRequest { key: key.clone(), ..v1::DeleteRequest::default() };
            txn.then_ops.push(v1::Operation { request: Some(v1::operation::Request::Delete(delete)) });
        }
        match Box::pin(gateway.txn(call, txn)).await {
            Ok(_) => deleted += count,
            Err(error) if error.is_outcome_unknown() => return (deleted + count, Err(error)),
            Err(error) if error.reason == Reason::TooLarge && count > 1 => count /= 2,
            Err(error) => return (deleted, Err(error)),
        }
    }
    (deleted, Ok(()))
}
