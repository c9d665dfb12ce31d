//! What hashes, sets and sorted sets share: entries that are found by a name, scans and random picks.
//!
//! The key of a member is `m hash(6) name`, and members are the first entries of their tree. The hash is the
//! cursor of a scan, which therefore needs no state and is valid on every node. It needs no secret seed,
//! because collisions do not unbalance the tree.
//!
//! Redis returns a small hash or set in the order of insertion, and applications come to rely on that. So
//! their values begin with a sequence number, and the header of the tree holds the next one.

use std::collections::HashMap;

use bytes::Bytes;
use flotilla_types::limits::KEY_BYTES_MAX;
use xxhash_rust::xxh3::xxh3_64;

use super::arguments::{self, is};
use crate::overlay::entries::{Entry, corrupt};
use crate::overlay::glob::Glob;
use crate::overlay::working_memory::DECODED_ELEMENT_BYTES;
use crate::overlay::{Collection, Overlay, Stop, Type};
use crate::resp::error;
use crate::resp::value::Value;
use crate::tree::{put_varint, take_varint};

/// JavaScript clients convert a cursor to a double, so it must have fewer than 53 bits.
const HASH_BITS: u32 = 48;
const PREFIX_BYTES: usize = 7;
/// The number of members that a scan examines without `COUNT`.
const SCAN_COUNT_DEFAULT: usize = 10;
/// The number of members up to which one call returns all of them, as Redis does for a listpack.
const SINGLE_CALL_MEMBERS: usize = 128;
/// About how much one call of a scan reads at most, whatever `COUNT` says.
const SCAN_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The memory of choosing one random rank.
pub(crate) const PICK_BYTES: usize = 32;

/// Returns the key of the entry for the member `name`.
pub(crate) fn key(name: &[u8]) -> Bytes {
    [&prefix(hash(name))[..], name].concat().into()
}

/// Reverses [`key`].
pub(crate) fn name(key: &Bytes) -> Bytes {
    key.slice(PREFIX_BYTES.min(key.len())..)
}

fn hash(name: &[u8]) -> u64 {
    xxh3_64(name) >> (u64::BITS - HASH_BITS)
}

/// Returns the start of the keys with `hash`. For a larger number than any hash, it is above all members.
fn prefix(hash: u64) -> [u8; PREFIX_BYTES] {
    let [_, prefix @ ..] = ((u64::from(b'm') << HASH_BITS) + hash.min(1 << HASH_BITS)).to_be_bytes();
    prefix
}

/// Returns the keys of the members `names`, once their pages are loaded.
pub(crate) fn prefetch<'a>(
    collection: &mut Collection<'_>,
    names: impl IntoIterator<Item = &'a Bytes>,
) -> Result<Vec<Bytes>, Stop> {
    let charged_key =
        |name: &Bytes| collection.charge(DECODED_ELEMENT_BYTES + name.len()).map(|()| key(name));
    let keys: Vec<Bytes> = names.into_iter().map(charged_key).collect::<Result<_, _>>()?;
    collection.prefetch(&keys)?;
    Ok(keys)
}

/// Sets a member of a hash or set, and returns whether it is new.
pub(crate) fn put(collection: &mut Collection<'_>, key: Bytes, value: &[u8]) -> Result<bool, Stop> {
    let numbered = |sequence: u64, value: &[u8]| {
        let mut stored = Vec::with_capacity(size_of::<u64>() + value.len());
        put_varint(&mut stored, sequence);
        stored.extend_from_slice(value);
        Bytes::from(stored)
    };
    collection.write(|tree, pages| {
        let old = tree.get(pages, &key)?;
        let sequence = match old.clone() {
            Some(mut old) => take_varint(&mut old)?,
            None if tree.is_empty() => 0,
            None => take_varint(&mut tree.header.clone())?,
        };
        if old.is_none() {
            tree.header = numbered(sequence + 1, b"");
        }
        tree.insert(pages, key, numbered(sequence, value))?;
        Ok(old.is_none())
    })
}

/// Splits what [`put`] has stored into the sequence number and the value.
pub(crate) fn split_value(mut stored: Bytes) -> Result<(u64, Bytes), Stop> {
    let sequence = take_varint(&mut stored).map_err(|_| corrupt())?;
    Ok((sequence, stored))
}

/// Returns the names and values of `entries` of a hash or set, in the order of their insertion.
pub(crate) fn in_order(entries: Vec<Entry>) -> Result<impl Iterator<Item = (Bytes, Bytes)>, Stop> {
    let mut members = Vec::with_capacity(entries.len());
    for entry in entries {
        let (sequence, value) = split_value(entry.value)?;
        members.push((sequence, name(&entry.key), value));
    }
    members.sort_unstable_by_key(|(sequence, ..)| *sequence);
    Ok(members.into_iter().map(|(_, name, value)| (name, value)))
}

/// `HDEL` and `SREM`.
pub(crate) fn remove(overlay: &mut Overlay, args: &[Bytes], kind: Type) -> Result<Value, Stop> {
    let mut collection = overlay.collection(&args[1], kind)?;
    let before = collection.len();
    for key in prefetch(&mut collection, &args[2..])? {
        collection.remove(&key)?;
    }
    Ok(Value::count(before - collection.len()))
}

/// `HEXISTS` and `SISMEMBER`.
pub(crate) fn contains(overlay: &mut Overlay, args: &[Bytes], kind: Type) -> Result<Value, Stop> {
    Ok(Value::Integer(overlay.collection(&args[1], kind)?.get(&key(&args[2]))?.is_some().into()))
}

/// Returns the number of members. A sorted set has two entries for each.
fn count(collection: &Collection<'_>, kind: Type) -> usize {
    if kind == Type::SortedSet { collection.len() / 2 } else { collection.len() }
}

struct ScanOptions {
    glob: Option<Glob>,
    count: usize,
    omits_values: bool,
}

impl ScanOptions {
    fn parse(words: &[Bytes], kind: Type) -> Result<Self, Value> {
        let mut pattern = None;
        let mut count = SCAN_COUNT_DEFAULT;
        let mut omits_values = false;
        let mut words = words.iter();
        while let Some(option) = words.next() {
            if is(option, "match") {
                pattern = Some(words.next().ok_or_else(error::syntax)?);
            } else if is(option, "count") {
                let wanted = error::integer(words.next().ok_or_else(error::syntax)?)?;
                count = usize::try_from(wanted).ok().filter(|count| *count > 0).ok_or_else(error::syntax)?;
            } else {
                let flags = [
                    ("novalues", (Type::Hash, "ERR NOVALUES option can only be used in HSCAN")),
                    ("noscores", (Type::SortedSet, "ERR NOSCORES option can only be used in ZSCAN")),
                ];
                let (required, message) = arguments::choice(option, &flags)?;
                if kind != required {
                    return Err(Value::error(message));
                }
                omits_values = true;
            }
        }
        if pattern.is_some_and(|pattern| pattern.len() > KEY_BYTES_MAX) {
            return Err(Value::error(format!("ERR the pattern exceeds {KEY_BYTES_MAX} bytes: shorten it")));
        }
        Ok(Self { glob: pattern.map(|pattern| Glob::new(pattern)), count, omits_values })
    }
}

/// `HSCAN`, `SSCAN` and `ZSCAN`. `reply` orders the matching entries, and returns each name and any value.
pub(crate) fn scan(
    overlay: &mut Overlay,
    args: &[Bytes],
    kind: Type,
    reply: fn(Vec<Entry>) -> Result<Vec<Value>, Stop>,
) -> Result<Value, Stop> {
    let page = |cursor: u64, items| Value::Array(vec![Value::bulk(cursor.to_string()), Value::Array(items)]);
    let cursor = str::from_utf8(&args[2]).ok().and_then(|cursor| cursor.parse().ok());
    let cursor = cursor.ok_or_else(|| Value::error("ERR invalid cursor"))?;
    let mut collection = overlay.collection(&args[1], kind)?;
    if collection.is_empty() {
        return Ok(page(0, Vec::new()));
    }
    let options = ScanOptions::parse(&args[3..], kind)?;
    let total = count(&collection, kind);
    let wanted = if total <= SINGLE_CALL_MEMBERS { total } else { options.count };
    let start = collection.rank(&prefix(cursor))?;
    let end = total.min(start + wanted.min(SCAN_BYTES_MAX.div_ceil(collection.tree().average_bytes())));
    let mut entries = collection.entries(start..end)?;
    let mut next = 0;
    if let Some(last) = entries.last().filter(|_| end < total) {
        // A cursor cannot point between members with the same hash.
        next = hash(&name(&last.key)) + 1;
        let collisions = end..collection.rank(&prefix(next))?;
        entries.extend(collection.entries(collisions)?);
    }
    if let Some(glob) = &options.glob {
        entries.retain(|entry| glob.matches(&name(&entry.key)));
    }
    let step = if options.omits_values { 2 } else { 1 };
    Ok(page(next, reply(entries)?.into_iter().step_by(step).collect()))
}

/// Returns `count` different random ranks below `total`, or all of them, in random order.
pub(crate) fn sample(collection: &mut Collection<'_>, total: usize, count: usize) -> Vec<usize> {
    // These are the first steps of a Fisher-Yates shuffle, which stores only the ranks that it has moved.
    let mut moved = HashMap::new();
    let pick = |first: usize| {
        let chosen = first + collection.random_below(total - first);
        let replacement = moved.get(&first).copied().unwrap_or(first);
        moved.insert(chosen, replacement).unwrap_or(chosen)
    };
    (0..count.min(total)).map(pick).collect()
}

/// `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER`. `value` serves `WITHVALUES` and `WITHSCORES`.
pub(crate) fn random(
    overlay: &mut Overlay,
    args: &[Bytes],
    kind: Type,
    value: fn(&Entry) -> Result<Value, Stop>,
) -> Result<Value, Stop> {
    if kind == Type::Set && args.len() > 3 {
        return Err(error::syntax().into());
    }
    let wanted = args.get(2).map_or(Ok(1), |wanted| arguments::signed_count(wanted))?;
    let has_values = match args.get(3..).unwrap_or_default() {
        [] => false,
        [option] if is(option, if kind == Type::Hash { "withvalues" } else { "withscores" }) => true,
        _ => return Err(error::syntax().into()),
    };
    if has_values && wanted.abs() > i64::MAX / 2 {
        return Err(Value::error("ERR value is out of range").into());
    }
    let total = count(&overlay.collection(&args[1], kind)?, kind);
    let may_repeat = wanted < 0 && total > 0;
    let picks = usize::try_from(wanted.abs()).unwrap_or(usize::MAX);
    let picks = if may_repeat { picks } else { picks.min(total) };
    overlay.check_reply_size(picks.saturating_mul(size_of::<Entry>()))?;
    overlay.meter.charge(picks * PICK_BYTES)?;
    let mut collection = overlay.collection(&args[1], kind)?;
    let ranks = if may_repeat {
        (0..picks).map(|_| collection.random_below(total)).collect()
    } else {
        sample(&mut collection, total, picks)
    };
    let entries = collection.entries_at(&ranks)?;
    let mut names = entries.iter().map(|entry| Value::Bulk(name(&entry.key)));
    if has_values {
        let values = entries.iter().map(value).collect::<Result<Vec<_>, _>>()?;
        return Ok(Value::Pairs(names.zip(values).collect()));
    }
    Ok(if args.len() == 2 { names.next().unwrap_or(Value::Null) } else { Value::Array(names.collect()) })
}
