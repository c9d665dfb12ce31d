//! The commands on all keys: `KEYS`, `DBSIZE`, `FLUSHDB` and `FLUSHALL`.
//!
//! Each is a scan of the whole cluster, on whichever node receives it. A scan is not atomic, so these
//! commands are refused in transactions and scripts.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use flotilla_gateway::{Call, Error, Gateway, Reason, Size, WaitFor};
use flotilla_proto::kv_v1::{ShardPhase, ShardStatus};
use flotilla_proto::v1;
use flotilla_server::auth::audit;
use flotilla_types::limits::TXN_KEYS_MAX;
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
/// How often `DBSIZE` asks whether the shards have applied the earlier transactions.
const STATUS_INTERVAL: Duration = Duration::from_millis(50);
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

/// Passes the keys with `prefixes` to `visit`, in ascending order, and returns their number. Returns `None`
/// if there are more than `limit`, or if `visit` breaks.
pub(super) async fn visit_keys(
    gateway: &Gateway,
    call: &Call,
    prefixes: &[Bytes],
    limit: usize,
    mut visit: impl FnMut(&[u8]) -> ControlFlow<()>,
) -> Result<Option<usize>, Error> {
    let mut count = 0;
    for prefix in prefixes {
        let mut scan = gateway.scan(call, keys_request(prefix, limit - count + 1))?;
        while let Some(page) = Box::pin(scan.next_page()).await? {
            count += page.entries.len();
            if count > limit || page.entries.iter().try_for_each(|entry| visit(&entry.key)).is_break() {
                return Ok(None);
            }
        }
    }
    Ok(Some(count))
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
    let prefixes = readable_prefixes(call, glob.prefix())?;
    let mut matches = Matches::default();
    let mut reservations = Vec::new();
    let mut reserved = 0;
    let visit = |key: &[u8]| {
        matches.offer(glob, key);
        let bytes = matches.bytes + size_of_val(&matches.keys[..]);
        // The quota does not count a small amount, which is therefore offered again with the next key.
        if let Some(reservation) = call.quota.reserve(bytes - reserved) {
            reservations.push(reservation);
            reserved = bytes;
        }
        let fits = matches.keys.len() <= RETURNED_KEYS_MAX && matches.bytes <= RETURNED_BYTES_MAX;
        if fits { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    Ok(match visit_keys(gateway, call, &prefixes, EXAMINED_KEYS_MAX, visit).await? {
        Some(_) => Value::Array(matches.keys),
        None => Value::error(format!(
            "ERR KEYS examines at most {EXAMINED_KEYS_MAX} keys, and returns at most {RETURNED_KEYS_MAX} \
             keys and {RETURNED_BYTES_MAX} bytes: use SCAN, or start the pattern with a longer prefix"
        )),
    })
}

fn database_size<'a>(
    state: &'a mut ConnectionState,
    _: &'a [Bytes],
) -> BoxFuture<'a, Result<Value, OutcomeUnknown>> {
    Box::pin(async move { Ok(answer(count_keys(state.server().gateway(), &state.call()).await.map(number))) })
}

/// Returns the number of keys that the caller may read.
///
/// The shards' statistics include expired keys that are not deleted yet, as the count of Redis does. That
/// would show in a small database, so its keys are counted.
pub(super) async fn count_keys(gateway: &Gateway, call: &Call) -> Result<u64, Value> {
    let prefixes = readable_prefixes(call, b"").map_err(error::reply)?;
    let reads_all = prefixes.first().is_some_and(Bytes::is_empty);
    let limit = if reads_all { COUNTED_KEYS_MAX } else { EXAMINED_KEYS_MAX };
    let counted = visit_keys(gateway, call, &prefixes, limit, |_| ControlFlow::Continue(())).await;
    match counted.map_err(error::reply)? {
        Some(count) => Ok(count as u64),
        None if reads_all => Box::pin(stored_keys(gateway, call)).await.map_err(error::reply),
        None => {
            Err(Value::error(format!("ERR this user may read more than {limit} keys: count them with SCAN")))
        }
    }
}

/// Returns the sum of the shards' numbers of keys. A transaction is acknowledged before all of its shards
/// have applied it, so a shard counts only once it has resolved the intents that it had at first.
async fn stored_keys(gateway: &Gateway, call: &Call) -> Result<u64, Error> {
    let deadline = call.deadline();
    let _in_flight = gateway.begin(deadline).await?;
    let _permit = call.scan_permit(WaitFor::Permit, deadline).await?;
    let mut shards = shard_statuses(gateway, deadline).await?;
    let mut uncounted: BTreeMap<u32, u64> =
        shards.values().map(|shard| (shard.shard, shard.time_ms)).collect();
    let mut keys = 0;
    loop {
        for shard in shards.values() {
            if let Some(&first_time_ms) = uncounted.get(&shard.shard)
                && shard.oldest_intent.is_none_or(|intent| intent.prepared_at_ms > first_time_ms)
            {
                keys += shard.keys;
                uncounted.remove(&shard.shard);
            }
        }
        let Some(&shard) = uncounted.keys().next() else { return Ok(keys) };
        sleep(STATUS_INTERVAL).await;
        if Instant::now() >= deadline {
            let message =
                format!("a transaction keeps keys of shard {shard} locked: retry, or check flotilla status");
            return Err(Error::new(Reason::Overloaded, message));
        }
        shards = shard_statuses(gateway, deadline).await?;
    }
}

/// Returns the status of the newest complete copy of each shard.
async fn shard_statuses(gateway: &Gateway, deadline: Instant) -> Result<BTreeMap<u32, ShardStatus>, Error> {
    let status = gateway.client(Size::Large, deadline)?.status().await;
    let replicas = status.nodes.iter().flat_map(|node| &node.response).flat_map(|node| &node.replicas);
    // An abort removes an intent without raising the version.
    let progress = |shard: &ShardStatus| (shard.version, Reverse(shard.intents));
    let mut newest: BTreeMap<u32, ShardStatus> = BTreeMap::new();
    for shard in replicas.flat_map(|replica| &replica.group).flat_map(|group| &group.shards) {
        if !matches!(shard.phase(), ShardPhase::Absent | ShardPhase::Pulling)
            && newest.get(&shard.shard).is_none_or(|known| progress(known) < progress(shard))
        {
            newest.insert(shard.shard, shard.clone());
        }
    }
    match (0..status.registry.shards).find(|shard| !newest.contains_key(shard)) {
        None => Ok(newest),
        Some(shard) => {
            let message =
                format!("no replica of shard {shard} has responded: retry, or check flotilla status");
            Err(Error::new(Reason::Unavailable, message))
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
        match delete_all(&gateway, &call, &mut deleted).await {
            Ok(()) => Ok(Value::OK),
            // An error reply would say that nothing was deleted.
            Err(_) if deleted > 0 => Err(OutcomeUnknown),
            Err(failure) => error::outcome(failure),
        }
    };
    Box::pin(audited(state, &super::quote(&args[0]).to_ascii_uppercase(), command))
}

/// Deletes every key that exists during the whole call, in one transaction if they fit into one.
/// Adds the keys that were or may have been deleted to `deleted`.
async fn delete_all(gateway: &Gateway, call: &Call, deleted: &mut usize) -> Result<(), Error> {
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
        let (count, result) = delete_keys(gateway, call, keys).await;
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
