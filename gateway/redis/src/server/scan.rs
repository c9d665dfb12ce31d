//! `SCAN`: an iteration over the keys whose only state at the client is an integer.
//!
//! The iteration reads one shard after another, each in key order. Its position is a shard and the next key
//! to read there. A key does not fit into an integer, so the node keeps it in a table:
//!
//! ```text
//!   cursor = | position: 37 bits | pass: 2 bits | shard: 14 bits |
//! ```
//!
//! The position is the key's random id in the table, or 0 for the shard's start. A cursor has 53 bits because
//! JavaScript clients convert it to a double.
//!
//! A node that does not know the id begins another pass over the shard. That happens if the cursor is from
//! another node, from before a restart, or has been used or evicted. `SCAN` may return a key twice, so this
//! is correct. But a client that keeps changing nodes would never finish. The last pass therefore needs no
//! table: it goes in the order of the keys' hashes, and its position is a hash. Each of its calls has to read
//! the whole shard.
//!
//! An iteration that ends with its first call returns the keys of one instant.

use std::collections::{BTreeMap, BinaryHeap};
use std::ops::ControlFlow;

use bytes::Bytes;
use flotilla_client::{ShardPage, ShardPosition};
use flotilla_env::Random;
use flotilla_gateway::{Call, Error};
use flotilla_proto::v1::Entry;
use flotilla_types::ShardId;
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::split_database;
use flotilla_types::limits::SHARDS_MAX;
use flotilla_types::slot::shard_of_range;
use parking_lot::Mutex;

use super::keyspace::{ListLimits, keys_request, list_at_one_instant};
use super::{Server, answer, is, quote};
use crate::commands::table::{Command, Flags, Handler};
use crate::overlay::access::readable_prefixes;
use crate::overlay::glob::Glob;
use crate::overlay::{Need, Overlay, Stop, Type};
use crate::resp::error::{self, OutcomeUnknown};
use crate::resp::value::Value;
use crate::server::connection_state::ConnectionState;

const SHARD_BITS: u32 = SHARDS_MAX.ilog2();
const PASS_BITS: u32 = 2;
const POSITION_BITS: u32 = f64::MANTISSA_DIGITS - PASS_BITS - SHARD_BITS;
/// The pass that goes in the order of hashes. The earlier ones are cheaper after a failover.
const HASHED_PASS: u64 = (1 << PASS_BITS) - 1;
const _: () = assert!(SHARDS_MAX.is_power_of_two());
/// The number of unfinished iterations whose positions a node keeps. Each holds one key.
const CURSORS_MAX: usize = 4096;
/// The number of keys that one call examines without `COUNT`. Redis takes 10, but here a call reads from a
/// leader, which costs as much as hundreds of keys.
const COUNT_DEFAULT: usize = 250;
/// The most keys that one call examines, or in the [`HASHED_PASS`] returns.
const COUNT_MAX: usize = 10_000;
/// The total length of the keys at which a call ends its reply.
const RETURNED_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The number of keys up to which the first call returns all of them, whatever `COUNT` says.
const SINGLE_CALL_KEYS: usize = 100;
/// The number of requests to leaders after which a call ends with the current shard.
const REQUESTS_PER_CALL_MAX: usize = 16;

pub(crate) const COMMANDS: &[Command] =
    &[Command::new("scan", -2, Handler::Async(|state, args| Box::pin(scan(state, args))))
        .flags(Flags::READONLY)
        .in_batch(scan_in_batch)];

fn encode_cursor(position: u64, pass: u64, shard: u32) -> u64 {
    (((position << PASS_BITS) | pass) << SHARD_BITS) | u64::from(shard)
}

/// The next keys of the unfinished iterations.
#[derive(Default)]
pub(super) struct Cursors(Mutex<CursorTable>);

#[derive(Default)]
struct CursorTable {
    /// The sequence number and the next key of each cursor.
    by_cursor: BTreeMap<u64, (u64, Bytes)>,
    by_sequence: BTreeMap<u64, u64>,
}

impl Cursors {
    /// Returns a new cursor for the keys of `shard` from `key` on. A full table evicts the oldest.
    fn insert(&self, random: &dyn Random, pass: u64, shard: u32, key: &[u8]) -> u64 {
        let mut table = self.0.lock();
        let cursor = loop {
            let cursor = encode_cursor(1 + random.below((1 << POSITION_BITS) - 1), pass, shard);
            if !table.by_cursor.contains_key(&cursor) {
                break cursor;
            }
        };
        let sequence = table.by_sequence.last_key_value().map_or(0, |(last, _)| last + 1);
        table.by_sequence.insert(sequence, cursor);
        table.by_cursor.insert(cursor, (sequence, Bytes::copy_from_slice(key)));
        if table.by_cursor.len() > CURSORS_MAX
            && let Some((_, oldest)) = table.by_sequence.pop_first()
        {
            table.by_cursor.remove(&oldest);
        }
        cursor
    }

    fn get(&self, cursor: u64) -> Option<Bytes> {
        self.0.lock().by_cursor.get(&cursor).map(|(_, key)| key.clone())
    }

    /// Forgets a cursor that has been used, so that a fast iteration does not evict a slow one.
    fn remove(&self, cursor: u64) {
        let mut table = self.0.lock();
        if let Some((sequence, _)) = table.by_cursor.remove(&cursor) {
            table.by_sequence.remove(&sequence);
        }
    }
}

/// The keys of a reply.
#[derive(Default)]
struct Matches {
    keys: Vec<Value>,
    bytes: usize,
}

impl Matches {
    /// Adds a copy of the key's name if it matches. A slice would keep the key's whole page in memory.
    fn offer(&mut self, arguments: &Arguments, key: &[u8], collection: &str) {
        if let Some(name) = arguments.matching_name(key, collection) {
            self.bytes += name.len();
            self.keys.push(Value::Bulk(Bytes::copy_from_slice(name)));
        }
    }
}

/// The arguments of one call.
struct Arguments {
    database: u8,
    cursor: u64,
    glob: Glob,
    count: usize,
    /// The [`Entry::collection`] that `TYPE` asks for.
    collection: Option<&'static str>,
}

impl Arguments {
    fn parse(database: u8, args: &[Bytes]) -> Result<Self, Value> {
        let cursor = str::from_utf8(&args[1]).ok().and_then(|cursor| cursor.parse().ok());
        let cursor = cursor.ok_or_else(|| Value::error("ERR invalid cursor"))?;
        let mut pattern = &b"*"[..];
        let mut count = COUNT_DEFAULT;
        let mut collection = None;
        for option in args[2..].chunks(2) {
            match option {
                [name, value] if is(name, "match") => pattern = value,
                [name, value] if is(name, "count") => {
                    let wanted = usize::try_from(error::integer(value)?).ok().filter(|count| *count > 0);
                    count = wanted.ok_or_else(error::syntax)?.min(COUNT_MAX);
                }
                [name, value] if is(name, "type") && is(value, "string") => collection = Some(""),
                [name, value] if is(name, "type") => {
                    collection =
                        ["list", "set", "zset", "hash", "stream"].into_iter().find(|it| is(value, it));
                    if collection.is_none() {
                        return Err(Value::error(format!("ERR unknown type name '{}'", quote(value))));
                    }
                }
                _ => return Err(error::syntax()),
            }
        }
        Ok(Self { database, cursor, glob: Glob::new(pattern), count, collection })
    }

    /// Returns the name of the key if it passes `MATCH` and `TYPE`.
    fn matching_name<'k>(&self, key: &'k [u8], collection: &str) -> Option<&'k [u8]> {
        let (_, name) = split_database(key).filter(|(database, _)| *database == self.database)?;
        (self.collection.is_none_or(|it| it == collection) && self.glob.matches(name)).then_some(name)
    }
}

async fn scan(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, OutcomeUnknown> {
    let arguments = match Arguments::parse(state.database(), args) {
        Ok(arguments) => arguments,
        Err(error) => return Ok(error),
    };
    let step = step(state.server(), &state.call(), &arguments).await.map_err(error::reply);
    let reply = |(cursor, matches): (u64, Matches)| {
        Value::Array(vec![Value::bulk(cursor.to_string()), Value::Array(matches.keys)])
    };
    Ok(answer(step.map(reply)))
}

/// Returns all keys and ends the iteration, whatever its cursor is.
fn scan_in_batch(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let Arguments { glob, collection, .. } = Arguments::parse(overlay.database(), args)?;
    let names = overlay.list(&glob)?;
    if collection.is_some() {
        overlay.prefetch(&names, Need::Metadata);
    }
    let mut keys = Vec::new();
    for name in names {
        if collection.is_none() || collection == Some(overlay.type_of(&name)?.map_or("", Type::name)) {
            keys.push(Value::Bulk(name));
        }
    }
    Ok(Value::Array(vec![Value::bulk("0"), Value::Array(keys)]))
}

/// Runs one call, and returns the next cursor and the keys.
async fn step(server: &Server, call: &Call, arguments: &Arguments) -> Result<(u64, Matches), Error> {
    let prefixes = readable_prefixes(&call.caller, arguments.database, arguments.glob.prefix())?;
    drop(server.gateway().begin_on_keys(call.deadline()).await?);
    if arguments.cursor != 0 {
        return read_shards(server, call, arguments, &prefixes).await;
    }
    loop {
        if let Some(matches) = Box::pin(read_all(server, call, arguments, &prefixes)).await? {
            return Ok((0, matches));
        }
        // The shards end in this call only if keys were deleted meanwhile. They are not of one instant.
        let (next, matches) = Box::pin(read_shards(server, call, arguments, &prefixes)).await?;
        if next != 0 {
            return Ok((next, matches));
        }
    }
}

/// Ends a small iteration with a merged scan of all shards. Returns `None` if there are too many keys.
async fn read_all(
    server: &Server,
    call: &Call,
    arguments: &Arguments,
    prefixes: &[Bytes],
) -> Result<Option<Matches>, Error> {
    let gateway = server.gateway();
    let limit = SINGLE_CALL_KEYS.max(arguments.count);
    if let [prefix] = prefixes {
        let page = gateway.scan_page(call, arguments.database, keys_request(prefix, limit)).await?;
        if !page.more {
            let mut matches = Matches::default();
            page.entries.iter().for_each(|entry| matches.offer(arguments, &entry.key, &entry.collection));
            return Ok(Some(matches));
        }
        if page.entries.len() == limit {
            return Ok(None);
        }
    }
    // Several prefixes or pages are validated like `KEYS`, which a longer iteration must not pay for.
    let mut reader = gateway.key_set_reader(call, prefixes.to_vec()).await?;
    if reader.visit_keys(limit, |_, _| ControlFlow::Continue(())).await?.is_none() {
        return Ok(None);
    }
    let limits = ListLimits { examined_keys: limit, keys: limit, bytes: 2 * RETURNED_BYTES_MAX };
    let matches = |entry: &Entry| arguments.matching_name(&entry.key, &entry.collection).is_some();
    let keys = list_at_one_instant(gateway, &mut reader, limits, &matches).await?;
    Ok(keys.map(|keys| Matches { keys, bytes: 0 }))
}

/// Reads the shards from the cursor on, and returns the next cursor and the keys.
async fn read_shards(
    server: &Server,
    call: &Call,
    arguments: &Arguments,
    prefixes: &[Bytes],
) -> Result<(u64, Matches), Error> {
    let Arguments { database, cursor, count, .. } = arguments;
    let is_in_database = |key: &Bytes| split_database(key).is_some_and(|(own, _)| own == *database);
    let key = server.cursors.get(*cursor).filter(is_in_database);
    let shard = u32::try_from(cursor % u64::from(SHARDS_MAX)).unwrap_or(0);
    let mut pass = (cursor >> SHARD_BITS) % (1 << PASS_BITS);
    let mut position = cursor >> (SHARD_BITS + PASS_BITS);
    if pass < HASHED_PASS && position != 0 && key.is_none() {
        pass += 1;
        position = 0;
    }
    if pass == HASHED_PASS {
        return Box::pin(read_by_hash(server, call, arguments, prefixes, shard, position)).await;
    }
    let mut reader = ShardReader {
        server,
        call,
        arguments,
        position: ShardPosition { shard, key: key.unwrap_or_default() },
        remaining: *count,
        requests: 0,
        matches: Matches::default(),
    };
    let shards = server.gateway().topology().registry.shards;
    reader.read(prefixes, shards).await?;
    let next = match reader.position {
        position if position.shard >= shards => 0,
        position if position.key.is_empty() => position.shard.into(),
        position => {
            let pass = if position.shard == shard { pass } else { 0 };
            server.cursors.insert(&*server.gateway().env().random, pass, position.shard, &position.key)
        }
    };
    server.cursors.remove(*cursor);
    Ok((next, reader.matches))
}

/// Runs one call of the [`HASHED_PASS`] over `shard`, from the hash `start` on.
async fn read_by_hash(
    server: &Server,
    call: &Call,
    arguments: &Arguments,
    prefixes: &[Bytes],
    shard: u32,
    start: u64,
) -> Result<(u64, Matches), Error> {
    let shards = server.gateway().topology().registry.shards;
    if shard >= shards {
        return Ok((0, Matches::default()));
    }
    let mut lowest = LowestHashes { start, ..LowestHashes::default() };
    for prefix in prefixes {
        let scan = server.gateway().scan_database(call, arguments.database, keys_request(prefix, 0))?;
        let mut scan = scan.in_shard(ShardId(shard));
        loop {
            let _memory = call.quota.acquire_memory(lowest.bytes + size_of_val(lowest.keys.as_slice()));
            let Some(page) = Box::pin(scan.next_page()).await? else { break };
            for name in page.entries.iter().filter_map(|it| arguments.matching_name(&it.key, &it.collection))
            {
                lowest.offer(name);
            }
        }
    }
    let next_shard = u64::from((shard + 1) % shards);
    let next = lowest.end.map_or(next_shard, |end| encode_cursor(end, HASHED_PASS, shard));
    let keys = lowest.keys.into_iter().map(|(_, key)| Value::Bulk(key)).collect();
    Ok((next, Matches { keys, bytes: lowest.bytes }))
}

/// The offered keys with the lowest hashes from `start` on, as many as fit into a reply.
#[derive(Default)]
struct LowestHashes {
    start: u64,
    /// The lowest hash of a key that did not fit.
    end: Option<u64>,
    keys: BinaryHeap<(u64, Bytes)>,
    bytes: usize,
}

impl LowestHashes {
    fn offer(&mut self, key: &[u8]) {
        // All nodes must agree on the hash, and no user should be able to fill a reply with equal ones.
        let digest = sha1_smol::Sha1::from(key).digest().bytes();
        let hash = u64::from_le_bytes(std::array::from_fn(|index| digest[index])) % (1 << POSITION_BITS);
        if hash < self.start || self.end.is_some_and(|end| hash >= end) {
            return;
        }
        self.bytes += key.len();
        self.keys.push((hash, Bytes::copy_from_slice(key)));
        while (self.keys.len() > COUNT_MAX || self.bytes > RETURNED_BYTES_MAX)
            && let Some((highest, dropped)) = self.keys.pop()
        {
            self.bytes -= dropped.len();
            self.end = Some(highest);
        }
    }
}

/// The progress of one call through the shards.
struct ShardReader<'a> {
    server: &'a Server,
    call: &'a Call,
    arguments: &'a Arguments,
    position: ShardPosition,
    /// The number of keys that the call may still examine.
    remaining: usize,
    requests: usize,
    matches: Matches,
}

impl ShardReader<'_> {
    /// Reads the keys with `prefixes` until the call is full or the `shards` end. The position always
    /// advances, so it is never that of cursor 0.
    async fn read(&mut self, prefixes: &[Bytes], shards: u32) -> Result<(), Error> {
        let ends: Vec<Vec<u8>> = prefixes.iter().map(|prefix| prefix_end(prefix)).collect();
        // A prefix that contains a hashtag has keys in one shard only.
        let only_shards: Vec<_> =
            prefixes.iter().zip(&ends).map(|(prefix, end)| shard_of_range(prefix, end, shards)).collect();
        while self.position.shard < shards {
            let ShardPosition { shard, key } = self.position.clone();
            let is_left = |index: &usize| {
                only_shards[*index].is_none_or(|only| only.get() == shard)
                    && (ends[*index].is_empty() || key < ends[*index])
            };
            let mut left = (0..prefixes.len()).filter(is_left).map(|index| &prefixes[index]);
            let Some(prefix) = left.next() else {
                self.position = ShardPosition { shard: shard + 1, key: Bytes::new() };
                continue;
            };
            if self.is_full() || (self.requests >= REQUESTS_PER_CALL_MAX && key.is_empty()) {
                break;
            }
            // Several prefixes are read one after another in each shard.
            let end = if matches!(only_shards[..], [None]) { shards } else { shard + 1 };
            let read =
                self.server.gateway().keys_by_shard(self.call, prefix, shard..end, &key, self.remaining);
            let ShardPage { rows, next } = Box::pin(read).await?;
            self.requests += 1;
            self.remaining = self.remaining.saturating_sub(rows.len());
            for row in &rows {
                let value_type = row.found.value_type;
                let collection = if value_type.is_collection() { value_type.name() } else { "" };
                self.matches.offer(self.arguments, &row.key, collection);
            }
            self.position = match left.next() {
                Some(following) if next.shard > shard => ShardPosition { shard, key: following.clone() },
                _ => next,
            };
        }
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.remaining == 0 || self.matches.bytes >= RETURNED_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use flotilla_env::Environment;

    use super::*;

    #[test]
    fn hashed_pass_returns_each_lasting_key_while_others_come_and_go() {
        let lasting: Vec<Bytes> = (0..COUNT_MAX + 500).map(|n| format!("k{n:05}").into()).collect();
        let mut found = Vec::new();
        let mut next = Some(0);
        for call in 0..2 {
            let mut lowest = LowestHashes { start: next.unwrap(), ..LowestHashes::default() };
            (0..500).for_each(|n| lowest.offer(format!("{call}:{n}").as_bytes()));
            lasting.iter().for_each(|key| lowest.offer(key));
            next = lowest.end;
            found.extend(lowest.keys.into_iter().map(|(_, key)| key).filter(|key| key.starts_with(b"k")));
        }
        found.sort();
        assert!(next.is_none() && found == lasting);
    }

    #[tokio::test]
    async fn only_unfinished_iterations_evict_a_cursor() {
        let cursors = Cursors::default();
        let random = Environment::real().random;
        let slow = cursors.insert(&*random, 0, SHARDS_MAX - 1, b"slow");
        assert!(slow < 1 << 53 && slow % u64::from(SHARDS_MAX) == u64::from(SHARDS_MAX - 1));
        (0..2 * CURSORS_MAX).for_each(|_| cursors.remove(cursors.insert(&*random, 0, 0, b"fast")));
        let abandoned: Vec<u64> =
            (1..CURSORS_MAX).map(|_| cursors.insert(&*random, 0, 0, b"abandoned")).collect();
        assert_eq!(cursors.get(slow).as_deref(), Some(&b"slow"[..]));
        cursors.insert(&*random, 0, 0, b"one more");
        assert!(cursors.get(slow).is_none() && abandoned.iter().all(|cursor| cursors.get(*cursor).is_some()));
    }
}
