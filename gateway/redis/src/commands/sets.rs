//! The commands on sets. A set is stored like a hash whose values are empty.

use std::collections::HashSet;

use bytes::Bytes;

use super::strings::on_key;
use super::table::{Access, Command, DataHandler, Flags, Handler, Keys};
use super::{arguments, members};
use crate::overlay::entries::{Entry, gather};
use crate::overlay::{Collection, Overlay, Stop, Type};
use crate::resp::error;
use crate::resp::parser::parse_integer;
use crate::resp::value::Value;

pub(crate) const COMMANDS: &[Command] = &[
    on_key("sadd", -3, Access::Write, |overlay, args| add(overlay, &args[1], &args[2..])),
    on_key("srem", -3, Access::Write, |overlay, args| members::remove(overlay, args, Type::Set)),
    on_key("spop", -2, Access::ReadWrite, spop),
    on_key("smove", 4, Access::Rename, smove).keys(Keys::Range {
        first: 1,
        last: 2,
        step: 1,
        access: Access::Rename,
    }),
    on_key("scard", 2, Access::Read, scard),
    on_key("sismember", 3, Access::Read, |overlay, args| members::contains(overlay, args, Type::Set)),
    on_key("smismember", -3, Access::Read, smismember),
    on_key("smembers", 2, Access::Read, smembers).flags(Flags::READONLY),
    on_key("sscan", -3, Access::Read, sscan).flags(Flags::READONLY),
    on_key("srandmember", -2, Access::Read, srandmember).flags(Flags::READONLY),
    reading("sunion", |overlay, args| union(overlay, &args[1..]).map(reply)),
    reading("sinter", |overlay, args| intersection(overlay, &args[1..]).map(reply)),
    reading("sdiff", |overlay, args| difference(overlay, &args[1..]).map(reply)),
    storing("sunionstore", |overlay, args| store(overlay, args, union)),
    storing("sinterstore", |overlay, args| store(overlay, args, intersection)),
    storing("sdiffstore", |overlay, args| store(overlay, args, difference)),
    Command::new("sintercard", -3, Handler::Data(sintercard))
        .flags(Flags::READONLY)
        .keys(Keys::Counted { at: 1, access: Access::Read }),
];

const fn reading(name: &'static str, handler: DataHandler) -> Command {
    Command::new(name, -2, Handler::Data(handler)).flags(Flags::READONLY).keys(Keys::all(Access::Read))
}

const fn storing(name: &'static str, handler: DataHandler) -> Command {
    Command::new(name, -3, Handler::Data(handler)).flags(Flags::WRITE).keys(Keys::all(Access::Store))
}

/// Returns all members, in the order of `SMEMBERS`.
pub(crate) fn members(set: &mut Collection<'_>) -> Result<Vec<Bytes>, Stop> {
    names(set.entries(0..usize::MAX)?)
}

fn names(entries: Vec<Entry>) -> Result<Vec<Bytes>, Stop> {
    Ok(sort_integers(members::in_order(entries)?.map(|(name, _)| name).collect()))
}

/// Sorts `names` if all are integers, as Redis does in a small set.
fn sort_integers(mut names: Vec<Bytes>) -> Vec<Bytes> {
    if names.iter().all(|name| parse_integer(name).is_some()) {
        names.sort_by_cached_key(|name| parse_integer(name));
    }
    names
}

fn reply(names: Vec<Bytes>) -> Value {
    Value::Set(names.into_iter().map(Value::Bulk).collect())
}

/// Adds `names` to the set `key`, and returns how many are new.
fn add(overlay: &mut Overlay, key: &Bytes, names: &[Bytes]) -> Result<Value, Stop> {
    let mut set = overlay.collection(key, Type::Set)?;
    let before = set.len();
    for key in members::prefetch(&mut set, names)? {
        if set.get(&key)?.is_none() {
            members::put(&mut set, key, b"")?;
        }
    }
    Ok(Value::count(set.len() - before))
}

fn spop(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let count = match &args[2..] {
        [] => 1,
        [count] => arguments::count(count)?,
        _ => return Err(error::syntax().into()),
    };
    let total = overlay.collection(&args[1], Type::Set)?.len();
    overlay.check_reply_size(count.min(total).saturating_mul(size_of::<Value>()))?;
    overlay.meter.charge(count.min(total) * members::PICK_BYTES)?;
    let mut set = overlay.collection(&args[1], Type::Set)?;
    let mut ranks = members::sample(&mut set, total, count);
    let mut popped = names(set.entries_at(&ranks)?)?;
    ranks.sort_unstable();
    set.remove_ranks(&ranks)?;
    Ok(if args.len() == 2 { popped.pop().into() } else { reply(popped) })
}

fn smove(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let source = &args[1];
    let destination = &args[2];
    if overlay.collection(source, Type::Set)?.is_empty() {
        return Ok(Value::Integer(0));
    }
    // A destination of another type must fail before the source changes.
    overlay.collection(destination, Type::Set)?;
    let key = members::key(&args[3]);
    let mut set = overlay.collection(source, Type::Set)?;
    let is_member = set.get(&key)?.is_some();
    if is_member && source != destination {
        set.remove(&key)?;
        add(overlay, destination, &args[3..])?;
    }
    Ok(Value::Integer(is_member.into()))
}

fn scard(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::count(overlay.collection(&args[1], Type::Set)?.len()))
}

/// Returns for each of `names` whether the set `key` has it.
fn contains_each(overlay: &mut Overlay, key: &Bytes, names: &[Bytes]) -> Result<Vec<bool>, Stop> {
    let mut set = overlay.collection(key, Type::Set)?;
    members::prefetch(&mut set, names)?.iter().map(|key| Ok(set.get(key)?.is_some())).collect()
}

/// Returns those of `names` that the set `key` has.
fn common(overlay: &mut Overlay, key: &Bytes, names: Vec<Bytes>) -> Result<Vec<Bytes>, Stop> {
    let found = contains_each(overlay, key, &names)?;
    Ok(names.into_iter().zip(found).filter_map(|(name, is_member)| is_member.then_some(name)).collect())
}

fn smismember(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let found = contains_each(overlay, &args[1], &args[2..])?;
    Ok(Value::Array(found.into_iter().map(|is_member| Value::Integer(is_member.into())).collect()))
}

fn smembers(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    members(&mut overlay.collection(&args[1], Type::Set)?).map(reply)
}

fn sscan(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    members::scan(overlay, args, Type::Set, |entries| {
        Ok(names(entries)?.into_iter().map(Value::Bulk).collect())
    })
}

fn srandmember(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    members::random(overlay, args, Type::Set, |_| Ok(Value::Null))
}

/// Checks the types of `keys`, and returns each different one with its number of members.
fn operands<'a>(overlay: &mut Overlay, keys: &'a [Bytes]) -> Result<Vec<(&'a Bytes, usize)>, Stop> {
    let mut seen = HashSet::new();
    let keys = keys.iter().filter(|key| seen.insert(*key));
    keys.map(|key| Ok((key, overlay.collection(key, Type::Set)?.len()))).collect()
}

fn union(overlay: &mut Overlay, keys: &[Bytes]) -> Result<Vec<Bytes>, Stop> {
    let sets = operands(overlay, keys)?;
    let sets = gather(sets.into_iter().map(|(key, _)| members(&mut overlay.collection(key, Type::Set)?)))?;
    let mut all: Vec<Bytes> = sets.into_iter().flatten().collect();
    let mut seen = HashSet::new();
    all.retain(|name| seen.insert(name.clone()));
    Ok(sort_integers(all))
}

fn intersection(overlay: &mut Overlay, keys: &[Bytes]) -> Result<Vec<Bytes>, Stop> {
    partial_intersection(overlay, keys, usize::MAX)
}

/// Returns members that all the sets `keys` have. It may stop once it has `limit`, which must not be 0.
fn partial_intersection(overlay: &mut Overlay, keys: &[Bytes], limit: usize) -> Result<Vec<Bytes>, Stop> {
    let mut sets = operands(overlay, keys)?;
    sets.sort_by_key(|(_, count)| *count);
    let (smallest, count) = sets[0];
    let mut found = Vec::new();
    let mut ranks = 0..limit.min(count);
    while ranks.start < count && found.len() < limit {
        let mut candidates = names(overlay.collection(smallest, Type::Set)?.entries(ranks.clone())?)?;
        for (key, _) in &sets[1..] {
            candidates = common(overlay, key, candidates)?;
        }
        found.append(&mut candidates);
        ranks = ranks.end..2 * ranks.end;
    }
    Ok(found)
}

fn difference(overlay: &mut Overlay, keys: &[Bytes]) -> Result<Vec<Bytes>, Stop> {
    let others = operands(overlay, &keys[1..])?;
    let mut kept = members(&mut overlay.collection(&keys[0], Type::Set)?)?;
    let mut removed = HashSet::new();
    for (key, count) in others {
        // The work depends on the smaller of the two sets.
        if count < kept.len() {
            removed.extend(members(&mut overlay.collection(key, Type::Set)?)?);
        } else {
            removed.extend(common(overlay, key, kept.clone())?);
        }
    }
    kept.retain(|name| !removed.contains(name));
    Ok(sort_integers(kept))
}

fn store(
    overlay: &mut Overlay,
    args: &[Bytes],
    operation: fn(&mut Overlay, &[Bytes]) -> Result<Vec<Bytes>, Stop>,
) -> Result<Value, Stop> {
    let names = operation(overlay, &args[2..])?;
    overlay.delete(&args[1])?;
    add(overlay, &args[1], &names)
}

fn sintercard(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let count = arguments::at_least(&args[1], 1, "ERR numkeys should be greater than 0")?;
    let Some((keys, options)) = args[2..].split_at_checked(count) else {
        return Err(Value::error("ERR Number of keys can't be greater than number of args").into());
    };
    let mut limit = usize::MAX;
    for option in options.chunks(2) {
        match option {
            [name, value] if arguments::is(name, "limit") => {
                limit = arguments::limit(value, "ERR LIMIT can't be negative")?;
            }
            _ => return Err(error::syntax().into()),
        }
    }
    Ok(Value::count(partial_intersection(overlay, keys, limit)?.len().min(limit)))
}
