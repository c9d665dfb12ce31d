//! The commands on hashes. Each field is one entry, as [`members`] describes.

use bytes::Bytes;

use super::float::LongDouble;
use super::members;
use super::strings::on_key;
use super::table::{Access, Command, Flags};
use crate::overlay::entries::Entry;
use crate::overlay::{Collection, Overlay, Stop, Type};
use crate::resp::error;
use crate::resp::parser::parse_integer;
use crate::resp::value::Value;

pub(crate) const COMMANDS: &[Command] = &[
    on_key("hset", -4, Access::Write, |overlay, args| hset(overlay, args, "hset").map(Value::count)),
    on_key("hmset", -4, Access::Write, |overlay, args| hset(overlay, args, "hmset").map(|_| Value::OK)),
    on_key("hsetnx", 4, Access::Write, hsetnx),
    on_key("hdel", -3, Access::Write, |overlay, args| members::remove(overlay, args, Type::Hash)),
    on_key("hincrby", 4, Access::ReadWrite, hincrby),
    on_key("hincrbyfloat", 4, Access::ReadWrite, hincrbyfloat),
    on_key("hget", 3, Access::Read, hget),
    on_key("hmget", -3, Access::Read, hmget),
    on_key("hexists", 3, Access::Read, |overlay, args| members::contains(overlay, args, Type::Hash)),
    on_key("hlen", 2, Access::Read, hlen),
    on_key("hstrlen", 3, Access::Read, hstrlen),
    on_key("hgetall", 2, Access::Read, hgetall).flags(Flags::READONLY),
    on_key("hkeys", 2, Access::Read, hkeys).flags(Flags::READONLY),
    on_key("hvals", 2, Access::Read, hvals).flags(Flags::READONLY),
    on_key("hscan", -3, Access::Read, hscan).flags(Flags::READONLY),
    on_key("hrandfield", -2, Access::Read, hrandfield).flags(Flags::READONLY),
];

/// Returns the value of `field`.
pub(crate) fn get(hash: &mut Collection<'_>, field: &[u8]) -> Result<Option<Bytes>, Stop> {
    hash.get(&members::key(field))?.map(value_of).transpose()
}

fn value_of(stored: Bytes) -> Result<Bytes, Stop> {
    Ok(members::split_value(stored)?.1)
}

/// `HSET` and `HMSET`. Returns the number of new fields.
fn hset(overlay: &mut Overlay, args: &[Bytes], command: &str) -> Result<usize, Stop> {
    let (pairs, []) = args[2..].as_chunks::<2>() else { return Err(error::arity(command).into()) };
    let mut hash = overlay.collection(&args[1], Type::Hash)?;
    let keys = members::prefetch(&mut hash, pairs.iter().map(|[field, _]| field))?;
    let mut added = 0;
    for (key, [_, value]) in keys.into_iter().zip(pairs) {
        added += usize::from(members::put(&mut hash, key, value)?);
    }
    Ok(added)
}

fn hsetnx(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut hash = overlay.collection(&args[1], Type::Hash)?;
    let key = members::key(&args[2]);
    let is_added = hash.get(&key)?.is_none() && members::put(&mut hash, key, &args[3])?;
    Ok(Value::Integer(is_added.into()))
}

fn hincrby(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let delta = error::integer(&args[3])?;
    let mut hash = overlay.collection(&args[1], Type::Hash)?;
    let old = get(&mut hash, &args[2])?.map_or(Some(0), |old| parse_integer(&old));
    let old = old.ok_or_else(|| Value::error("ERR hash value is not an integer"))?;
    let new =
        old.checked_add(delta).ok_or_else(|| Value::error("ERR increment or decrement would overflow"))?;
    members::put(&mut hash, members::key(&args[2]), new.to_string().as_bytes())?;
    Ok(Value::Integer(new))
}

fn hincrbyfloat(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let delta = LongDouble::parse(&args[3]).ok_or_else(|| Value::error("ERR value is not a valid float"))?;
    if matches!(delta, LongDouble::Infinite) {
        return Err(Value::error("ERR value is NaN or Infinity").into());
    }
    let mut hash = overlay.collection(&args[1], Type::Hash)?;
    let old = LongDouble::parse(get(&mut hash, &args[2])?.as_deref().unwrap_or(b"0"));
    let old = old.ok_or_else(|| Value::error("ERR hash value is not a float"))?;
    let new =
        old.format_sum(&delta).ok_or_else(|| Value::error("ERR increment would produce NaN or Infinity"))?;
    members::put(&mut hash, members::key(&args[2]), new.as_bytes())?;
    Ok(Value::bulk(new))
}

fn hget(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(get(&mut overlay.collection(&args[1], Type::Hash)?, &args[2])?.into())
}

fn hmget(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut hash = overlay.collection(&args[1], Type::Hash)?;
    hash.prefetch(args[2..].iter().map(|field| members::key(field)))?;
    let values = args[2..].iter().map(|field| get(&mut hash, field).map(Value::from));
    values.collect::<Result<_, _>>().map(Value::Array)
}

fn hlen(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::count(overlay.collection(&args[1], Type::Hash)?.len()))
}

fn hstrlen(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let value = get(&mut overlay.collection(&args[1], Type::Hash)?, &args[2])?;
    Ok(Value::count(value.map_or(0, |value| value.len())))
}

fn pairs(entries: Vec<Entry>) -> Result<impl Iterator<Item = (Value, Value)>, Stop> {
    Ok(members::in_order(entries)?.map(|(field, value)| (Value::Bulk(field), Value::Bulk(value))))
}

fn all_entries(overlay: &mut Overlay, key: &Bytes) -> Result<Vec<Entry>, Stop> {
    overlay.collection(key, Type::Hash)?.entries(0..usize::MAX)
}

fn hgetall(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::Map(pairs(all_entries(overlay, &args[1])?)?.collect()))
}

fn hkeys(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::Array(pairs(all_entries(overlay, &args[1])?)?.map(|(field, _)| field).collect()))
}

fn hvals(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::Array(pairs(all_entries(overlay, &args[1])?)?.map(|(_, value)| value).collect()))
}

fn hscan(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    members::scan(overlay, args, Type::Hash, |entries| {
        Ok(pairs(entries)?.flat_map(<[Value; 2]>::from).collect())
    })
}

fn hrandfield(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    members::random(overlay, args, Type::Hash, |entry| value_of(entry.value.clone()).map(Value::Bulk))
}
