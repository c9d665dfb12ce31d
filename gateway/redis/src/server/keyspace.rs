//! The commands on all keys of a database: `KEYS`, `RANDOMKEY`, `DBSIZE`, `FLUSHDB` and `FLUSHALL`.
//!
//! `DBSIZE` is a count at the leaders. The others scan the whole cluster, and start again if a
//! [`KeySetReader`] finds that the set of keys has changed meanwhile. Only `KEYS` also runs on an overlay,
//! and so in transactions and scripts.

use std::collections::BTreeSet;
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Code, Op};
use flotilla_gateway::{Call, Error, Gateway, KeySetReader, Memory, Reason};
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Delete, KeyCount, Txn};
use flotilla_proto::v1;
use flotilla_server::auth::{Permission, audit};
use flotilla_server::quota::MemoryPermit;
use flotilla_types::ShardId;
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::{DATABASES, database_prefix};
use flotilla_types::limits::TXN_KEYS_MAX;
use futures::StreamExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::{Server, audited, is, is_flush_mode, number};
use crate::commands::table::{Command, Flags, Handler};
use crate::execution::lister::SKEW_MS_MAX;
use crate::overlay::access::{name_of, readable_prefixes};
use crate::overlay::glob::Glob;
use crate::overlay::limits::Limits;
use crate::overlay::{Overlay, Stop};
use crate::resp::error::{self, OutcomeUnknown};
use crate::resp::value::Value;
use crate::server::connection_state::ConnectionState;

/// The maximum number of keys that `KEYS` examines, and that `DBSIZE` counts for a user with prefixes.
pub(super) const EXAMINED_KEYS_MAX: usize = 1_000_000;
/// The number of live keys up to which `DBSIZE` leaves out those that have expired.
const COUNTED_KEYS_MAX: usize = 10_000;
/// The time between a `DBSIZE` that has made writers wait and the next one, as a multiple of that wait, and
/// its maximum.
const COUNT_PAUSE_FACTOR: u32 = 30;
const COUNT_PAUSE_MAX: Duration = Duration::from_secs(2);
/// How often a flush deletes all keys in steps, until those that are left fit into one transaction.
const FLUSH_PASSES_MAX: usize = 16;
/// The total length of the keys at which a flush deletes those that it has found so far.
const FLUSHED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The number of keys from which `RANDOMKEY` picks.
const SAMPLED_KEYS_MAX: usize = 1000;

/// The flags of a command that scans.
const SCANS: Flags = Flags::NOSCRIPT.union(Flags::NO_MULTI);
const FLUSHES: Flags = SCANS.union(Flags::WRITE);

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("dbsize", 1, Handler::Async(|state, _| Box::pin(database_size(state))))
        .flags(SCANS.union(Flags::READONLY)),
    Command::new("flushall", -1, Handler::Async(flush)).flags(FLUSHES.union(Flags::ADMIN)),
    Command::new("flushdb", -1, Handler::Async(flush)).flags(FLUSHES),
    Command::new("keys", 2, Handler::Async(|state, args| Box::pin(keys(state, args))))
        .flags(Flags::READONLY)
        .in_batch(keys_in_batch),
    Command::new("randomkey", 1, Handler::Async(|state, _| Box::pin(random_key(state))))
        .flags(SCANS.union(Flags::READONLY)),
];

/// Returns a request for at most `limit` keys with `prefix`, without their values.
pub(super) fn keys_request(prefix: &Bytes, limit: usize) -> v1::ScanRequest {
    let limit = limit.try_into().unwrap_or(0);
    v1::ScanRequest { prefix: prefix.clone(), limit, keys_only: true, ..v1::ScanRequest::default() }
}

async fn keys(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, OutcomeUnknown> {
    let glob = Glob::new(&args[1]);
    let found = find_keys(state.server().gateway(), &state.call(), state.database(), &glob).await;
    Ok(found.unwrap_or_else(error::reply))
}

fn keys_in_batch(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::Array(overlay.list(&Glob::new(&args[1]))?.into_iter().map(Value::Bulk).collect()))
}

async fn find_keys(gateway: &Gateway, call: &Call, database: u8, glob: &Glob) -> Result<Value, Error> {
    let prefixes = readable_prefixes(&call.caller, database, glob.prefix())?;
    let matches = |entry: &v1::Entry| glob.matches(&name_of(&entry.key));
    let mut reader = gateway.key_set_reader(call, prefixes).await?;
    let Limits { listed_keys, listed_bytes, .. } = Limits::large(gateway);
    let limits = ListLimits { examined_keys: EXAMINED_KEYS_MAX, keys: listed_keys, bytes: listed_bytes };
    let Some(names) = list_at_one_instant(gateway, &mut reader, limits, &matches).await? else {
        let error = format!(
            "KEYS examines at most {EXAMINED_KEYS_MAX} keys, and returns at most {listed_keys} keys and \
             {listed_bytes} bytes: use SCAN, or start the pattern with a longer prefix"
        );
        call.quota.report_oversized(&call.caller, "keys", &error);
        return Err(Error::new(Reason::TooLarge, error));
    };
    Ok(Value::Array(names))
}

/// The most keys that a listing examines, and the most keys and bytes that it returns.
#[derive(Clone, Copy)]
pub(super) struct ListLimits {
    pub examined_keys: usize,
    pub keys: usize,
    pub bytes: usize,
}

/// Returns the names of the reader's keys that exist at one instant and match, unless they exceed `limits`.
pub(super) async fn list_at_one_instant(
    gateway: &Gateway,
    reader: &mut KeySetReader,
    limits: ListLimits,
    matches: &(dyn Fn(&v1::Entry) -> bool + Sync),
) -> Result<Option<Vec<Value>>, Error> {
    let call = reader.call().clone();
    loop {
        reader.begin_attempt().await?;
        let mut found = FoundKeys::default();
        let visit = |entry: &v1::Entry, expires_at_ms: Option<u64>| {
            if matches(entry) {
                found.push(&call, entry, expires_at_ms);
            }
            found.continue_within(limits.keys, limits.bytes)
        };
        if reader.visit_keys(limits.examined_keys, visit).await?.is_none() {
            return Ok(None);
        }
        if found.remove_expired(gateway, reader).await? && reader.is_unchanged().await? {
            return Ok(Some(found.keys.iter().map(|(key, _)| Value::Bulk(name_of(key))).collect()));
        }
    }
}

async fn random_key(state: &mut ConnectionState) -> Result<Value, OutcomeUnknown> {
    let key = pick_key(state.server().gateway(), &state.call(), state.database()).await;
    let reply = |key: Option<Bytes>| key.map_or(Value::Null, |key| Value::bulk(name_of(&key).to_vec()));
    Ok(key.map_or_else(error::reply, reply))
}

/// Picks among the first keys of a random shard or, if that has none, among the first of all shards.
async fn pick_key(gateway: &Gateway, call: &Call, database: u8) -> Result<Option<Bytes>, Error> {
    let prefixes = readable_prefixes(&call.caller, database, b"")?;
    let mut reader = gateway.key_set_reader(call, prefixes.clone()).await?;
    let random = &gateway.env().random;
    let pick = |keys: &[Bytes]| keys.get(random.below(keys.len().max(1) as u64) as usize).cloned();
    let Some(prefix) = pick(&prefixes) else { return Ok(None) };
    let shard = ShardId(random.below(gateway.topology().registry.shards.into()) as u32);
    let request = keys_request(&prefix, SAMPLED_KEYS_MAX);
    let mut scan = gateway.scan_database(call, database, request)?.in_shard(shard);
    let page = Box::pin(scan.next_page()).await?.unwrap_or_default();
    let mut keys: Vec<Bytes> = page.entries.into_iter().map(|entry| entry.key).collect();
    while keys.is_empty() {
        reader.begin_attempt().await?;
        let visit = |entry: &v1::Entry, _: Option<u64>| {
            keys.push(entry.key.clone());
            if keys.len() < SAMPLED_KEYS_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        reader.visit_keys(EXAMINED_KEYS_MAX, visit).await?;
        if keys.is_empty() && reader.is_unchanged().await? {
            break;
        }
    }
    Ok(pick(&keys))
}

/// The keys that one attempt has found. They count against the connection's memory.
#[derive(Default)]
struct FoundKeys {
    /// Each key, with its expiry time.
    keys: Vec<(Bytes, Option<u64>)>,
    bytes: usize,
    memory: Vec<MemoryPermit>,
    counted_bytes: usize,
}

impl FoundKeys {
    fn push(&mut self, call: &Call, entry: &v1::Entry, expires_at_ms: Option<u64>) {
        self.keys.push((Bytes::copy_from_slice(&entry.key), expires_at_ms));
        self.bytes += entry.key.len();
        let bytes = self.bytes + size_of_val(&self.keys[..]);
        // The quota does not count a small amount, which is therefore offered again with the next key.
        if let Some(permit) = call.quota.acquire_memory(bytes - self.counted_bytes) {
            self.memory.push(permit);
            self.counted_bytes = bytes;
        }
    }

    fn continue_within(&self, keys_max: usize, bytes_max: usize) -> ControlFlow<()> {
        let fits = self.keys.len() <= keys_max && self.bytes <= bytes_max;
        if fits { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }

    /// Removes the keys that have expired since their page was read, because later pages omit such keys.
    /// It waits until all shards have reached the latest deadline that has passed in any.
    /// Returns false if the attempt must be repeated.
    async fn remove_expired(&mut self, gateway: &Gateway, reader: &KeySetReader) -> Result<bool, Error> {
        let horizon_ms = gateway.env().clock.now_ms().saturating_add(SKEW_MS_MAX);
        if self.keys.iter().all(|(_, at_ms)| at_ms.is_none_or(|at_ms| at_ms > horizon_ms)) {
            return Ok(true);
        }
        let time_ms = reader.passed_deadline_ms().await?;
        if time_ms > horizon_ms {
            // A clock is wrong, and no wait would help.
            return self.remove_due(gateway, reader, gateway.env().clock.now_ms()).await.map(|_| true);
        }
        let deadline = reader.call().deadline();
        let mut pause = Duration::ZERO;
        while let Some(ttl_ms) = self.remove_due(gateway, reader, time_ms).await? {
            // Only the key set tells a key that was kept alive from one in a grace period.
            if !reader.is_unchanged().await? {
                return Ok(false);
            }
            // The TTLs of a frozen group do not shrink.
            pause = Duration::from_millis(ttl_ms.clamp(1, SKEW_MS_MAX)).max(pause * 3 / 2);
            if Instant::now() + pause >= deadline {
                let message = "a backup's freeze or a slow clock keeps some keys from expiring together with \
                               the others: see `flotilla status` and retry, or use SCAN";
                return Err(Error::new(Reason::Overloaded, message));
            }
            sleep(pause).await;
        }
        Ok(true)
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
            .map(|(key, _)| (key.clone(), ()))
            .collect();
        let mut expired = BTreeSet::new();
        let mut reads = gateway.load(reader.call(), due);
        while let Some(gets) = reads.next().await {
            for ((key, ()), reply) in gets? {
                if reply.code() == Code::NoKey {
                    expired.insert(key);
                } else {
                    ttl_ms = ttl_ms.max(Some(reply.ttl_ms));
                }
            }
        }
        self.keys.retain(|(key, _)| !expired.contains(key));
        Ok(ttl_ms)
    }
}

/// When the next `DBSIZE` of each database may begin. A count of several groups that change has to make their
/// writers wait for a moment, and a loop of them must not do that most of the time.
#[derive(Default)]
pub(super) struct CountPauses(Mutex<[Option<Instant>; DATABASES as usize]>);

impl CountPauses {
    async fn wait(&self, database: u8) {
        let until = self.0.lock()[usize::from(database)];
        if let Some(until) = until.filter(|until| *until > Instant::now()) {
            sleep_until(until).await;
        }
    }

    fn record(&self, database: u8, held: Duration) {
        let until = Instant::now() + COUNT_PAUSE_MAX.min(held * COUNT_PAUSE_FACTOR);
        let latest = &mut self.0.lock()[usize::from(database)];
        *latest = (*latest).max(Some(until));
    }
}

async fn database_size(state: &mut ConnectionState) -> Result<Value, OutcomeUnknown> {
    let size = count_keys(state.server(), &state.call(), state.database()).await;
    Ok(size.unwrap_or_else(error::reply))
}

/// Reduces the `totals` of the databases to the keys that the caller may read, and drops the empty ones. No
/// writer waits, so the counts are not of one instant. A database that the caller may read only in part is
/// scanned, and is left out if that part has more than `scanned_max` keys.
pub(super) async fn count_databases(
    gateway: &Gateway,
    call: &Call,
    totals: Vec<KeyCount>,
    scanned_max: usize,
) -> Result<Vec<(u8, KeyCount)>, Error> {
    let mut counts = Vec::new();
    for (database, mut count) in (0..DATABASES).zip(totals) {
        let prefixes = readable_prefixes(&call.caller, database, b"")?;
        if count.keys > 0 && prefixes != [database_prefix(database)] {
            let mut expiring = 0;
            let visit = |_: &v1::Entry, expires_at_ms: Option<u64>| {
                expiring += u64::from(expires_at_ms.is_some());
                ControlFlow::Continue(())
            };
            let keys = gateway.key_set_reader(call, prefixes).await?.visit_keys(scanned_max, visit).await?;
            count = KeyCount { keys: keys.unwrap_or(0) as u64, expiring };
        }
        counts.extend((count.keys > 0).then_some((database, count)));
    }
    Ok(counts)
}

/// Returns the number of keys of `database` that the caller may read. Before cluster version 3, it reflects
/// all acknowledged writes but is not of one instant.
async fn count_keys(server: &Server, call: &Call, database: u8) -> Result<Value, Error> {
    let gateway = server.gateway();
    let prefixes = readable_prefixes(&call.caller, database, b"")?;
    server.count_pauses.wait(database).await;
    let counting = gateway.count_prefixes(call, database, prefixes.clone(), COUNTED_KEYS_MAX as u32);
    if let Some(counted) = Box::pin(counting).await? {
        server.count_pauses.record(database, counted.held);
        return Ok(number(counted.keys));
    }
    if prefixes != [database_prefix(database)] {
        let count = count_by_scan(gateway, call, prefixes, EXAMINED_KEYS_MAX).await?;
        let too_many =
            format!("ERR this user may read more than {EXAMINED_KEYS_MAX} keys: count them with SCAN");
        return Ok(count.map_or_else(|| Value::error(too_many), number));
    }
    let KeyCount { keys, expiring } = gateway.key_counts(call).await?[usize::from(database)];
    // Statistics include expired keys until they are removed. If few others remain, a client would notice
    // that, because Redis removes a key as soon as a read or a flush meets it.
    if expiring == 0 || keys.saturating_sub(expiring) > COUNTED_KEYS_MAX as u64 {
        return Ok(number(keys));
    }
    Ok(number(count_by_scan(gateway, call, prefixes, COUNTED_KEYS_MAX).await?.unwrap_or(keys)))
}

/// Returns the number of live keys with `prefixes`, unless there are more than `limit`.
async fn count_by_scan(
    gateway: &Gateway,
    call: &Call,
    prefixes: Vec<Bytes>,
    limit: usize,
) -> Result<Option<u64>, Error> {
    let mut reader = gateway.key_set_reader(call, prefixes).await?;
    Ok(reader.visit_keys(limit, |_, _| ControlFlow::Continue(())).await?.map(|count| count as u64))
}

fn flush<'a>(
    state: &'a mut ConnectionState,
    args: &'a [Bytes],
) -> BoxFuture<'a, Result<Value, OutcomeUnknown>> {
    let gateway = state.server().gateway().clone();
    let call = state.call();
    let database = state.database();
    let databases = if is(&args[0], "flushall") { 0..DATABASES } else { database..database + 1 };
    if let Err(denial) = check_flush(&call, databases.start) {
        return Box::pin(std::future::ready(Ok(error::reply(denial))));
    }
    let command = async move {
        if !is_flush_mode(&args[1..]) {
            return Ok(error::syntax());
        }
        let mut deleted = 0;
        match Box::pin(delete_all(&gateway, &call, databases, &mut deleted)).await {
            Ok(()) => Ok(Value::OK),
            // An error reply would say that nothing was deleted.
            Err(_) if deleted > 0 => Err(OutcomeUnknown),
            Err(failure) => error::outcome(failure),
        }
    };
    audited(state, &super::quote(&args[0]).to_ascii_uppercase(), Box::pin(command))
}

/// Checks that the caller may flush `database`. That takes an admin for database 0, which all APIs share.
fn check_flush(call: &Call, database: u8) -> Result<(), Error> {
    if database == 0 {
        return Ok(call.caller.check_admin()?);
    }
    let prefix = database_prefix(database);
    for permission in [Permission::Read, Permission::Write] {
        call.caller.check_range(permission, &prefix, &prefix_end(&prefix))?;
    }
    Ok(())
}

/// Deletes all keys of `databases`, so that none exists at some instant. Adds the keys that were or may have
/// been deleted to `deleted`.
async fn delete_all(
    gateway: &Gateway,
    call: &Call,
    databases: Range<u8>,
    deleted: &mut usize,
) -> Result<(), Error> {
    for _ in 0..FLUSH_PASSES_MAX {
        if delete_atomically(gateway, call, databases.clone(), deleted).await? {
            return Ok(());
        }
        for database in databases.clone() {
            delete_in_steps(gateway, call, database, deleted).await?;
        }
    }
    Err(Error::new(Reason::Overloaded, "other requests create keys as fast as the flush deletes them: retry"))
}

/// Deletes all keys at one instant. Returns false, and deletes none, if they do not fit into one transaction.
async fn delete_atomically(
    gateway: &Gateway,
    call: &Call,
    databases: Range<u8>,
    deleted: &mut usize,
) -> Result<bool, Error> {
    let mut reader = gateway.key_set_reader(call, databases.clone().map(database_prefix).collect()).await?;
    loop {
        reader.begin_attempt().await?;
        let mut found = FoundKeys::default();
        let visit = |entry: &v1::Entry, expires_at_ms: Option<u64>| {
            found.push(call, entry, expires_at_ms);
            found.continue_within(TXN_KEYS_MAX, FLUSHED_BYTES_MAX)
        };
        let Some(count) = reader.visit_keys(TXN_KEYS_MAX, visit).await? else { return Ok(false) };
        let keys: Vec<Bytes> = found.keys.into_iter().map(|(key, _)| key).collect();
        check_flush(call, databases.start)?;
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

/// Deletes every key of `database` that exists during the whole call.
async fn delete_in_steps(
    gateway: &Gateway,
    call: &Call,
    database: u8,
    deleted: &mut usize,
) -> Result<(), Error> {
    let mut scan = gateway.scan_database(call, database, keys_request(&database_prefix(database), 0))?;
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
        check_flush(call, database)?;
        // Writers wait during each step, or they could create keys faster than the steps delete them.
        let mut reader = gateway.key_set_reader(call, vec![database_prefix(database)]).await?;
        reader.reserve().await;
        let (count, result) = delete_keys(gateway, reader.call(), keys).await;
        *deleted += count;
        audit::detail(format_args!("deleted {deleted} keys"));
        result?;
    }
}

/// Deletes `keys`, in several transactions if their values are too large for one. Also returns the number of
/// keys that were or may have been deleted. The caller must check the user's permissions.
pub(crate) async fn delete_keys(
    gateway: &Gateway,
    call: &Call,
    keys: Vec<Bytes>,
) -> (usize, Result<(), Error>) {
    let mut deleted = 0;
    let mut count = keys.len();
    while deleted < keys.len() {
        count = count.min(keys.len() - deleted);
        let mut txn = Txn::default();
        for key in &keys[deleted..deleted + count] {
            txn.then_ops.push(Op { kind: Some(Kind::Delete(Delete { key: key.clone() })) });
        }
        let op = Op { kind: Some(Kind::Txn(txn)) };
        match Box::pin(gateway.execute(call, op, Memory::Required)).await {
            Ok(_) => deleted += count,
            Err(error) if error.is_outcome_unknown() => return (deleted + count, Err(error)),
            Err(error) if error.reason == Reason::TooLarge && count > 1 => count /= 2,
            Err(error) => return (deleted, Err(error)),
        }
    }
    (deleted, Ok(()))
}
