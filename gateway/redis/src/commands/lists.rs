//! The commands on lists. Each element is an entry without a key, whose rank is its index.

use std::ops::Range;

use bytes::Bytes;

use super::arguments::parse_timeout_seconds;
use super::arguments::{self, index_range, is};
use super::strings::on_key;
use super::table::{Access, Command, Flags, Handler, Keys};
use crate::overlay::{Collection, Need, Overlay, Stop, Type};
use crate::resp::error;
use crate::resp::value::Value;

/// The most elements that a search holds at a time.
const SEARCH_ELEMENTS_MAX: usize = 1 << 18;
const BLOCKING: Flags = Flags::WRITE.union(Flags::BLOCKING);
const MOVE_KEYS: Keys = Keys::Range { first: 1, last: 2, step: 1, access: Access::Rename };
const POP_KEYS: Keys = Keys::Range { first: 1, last: -2, step: 1, access: Access::ReadWrite };

pub(crate) const COMMANDS: &[Command] = &[
    on_key("lpush", -3, Access::Write, |overlay, args| push(overlay, &args[1], End::Left, &args[2..])),
    on_key("rpush", -3, Access::Write, |overlay, args| push(overlay, &args[1], End::Right, &args[2..])),
    on_key("lpushx", -3, Access::Write, |overlay, args| pushx(overlay, args, End::Left)),
    on_key("rpushx", -3, Access::Write, |overlay, args| pushx(overlay, args, End::Right)),
    on_key("lpop", -2, Access::ReadWrite, |overlay, args| pop(overlay, args, End::Left)),
    on_key("rpop", -2, Access::ReadWrite, |overlay, args| pop(overlay, args, End::Right)),
    on_key("llen", 2, Access::Read, llen),
    on_key("lindex", 3, Access::Read, lindex).flags(Flags::READONLY),
    on_key("lrange", 4, Access::Read, lrange).flags(Flags::READONLY),
    on_key("lpos", -3, Access::Read, lpos).flags(Flags::READONLY),
    on_key("lset", 4, Access::Write, lset).flags(Flags::WRITE),
    on_key("ltrim", 4, Access::Write, ltrim).flags(Flags::WRITE),
    on_key("linsert", 5, Access::ReadWrite, linsert).flags(Flags::WRITE),
    on_key("lrem", 4, Access::ReadWrite, lrem).flags(Flags::WRITE),
    Command::new("lmove", 5, Handler::Data(lmove)).flags(Flags::WRITE).keys(MOVE_KEYS),
    Command::new("blmove", 6, Handler::Data(lmove)).flags(BLOCKING).keys(MOVE_KEYS),
    Command::new("rpoplpush", 3, Handler::Data(lmove)).flags(Flags::WRITE).keys(MOVE_KEYS),
    Command::new("brpoplpush", 4, Handler::Data(lmove)).flags(BLOCKING).keys(MOVE_KEYS),
    Command::new("blpop", -3, Handler::Data(|overlay, args| blocking_pop(overlay, args, End::Left)))
        .flags(BLOCKING)
        .keys(POP_KEYS),
    Command::new("brpop", -3, Handler::Data(|overlay, args| blocking_pop(overlay, args, End::Right)))
        .flags(BLOCKING)
        .keys(POP_KEYS),
    Command::new("lmpop", -4, Handler::Data(|overlay, args| lmpop(overlay, &args[1..], None)))
        .flags(Flags::WRITE)
        .keys(Keys::Counted { at: 1, access: Access::ReadWrite }),
    Command::new("blmpop", -5, Handler::Data(|overlay, args| lmpop(overlay, &args[2..], Some(&args[1]))))
        .flags(BLOCKING)
        .keys(Keys::Counted { at: 2, access: Access::ReadWrite }),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Left,
    Right,
}

const ENDS: &[(&str, End)] = &[("left", End::Left), ("right", End::Right)];

impl End {
    /// Returns the end from which `count` counts, and its magnitude.
    fn of_count(count: i64) -> (Self, usize) {
        let end = if count < 0 { Self::Right } else { Self::Left };
        (end, usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX))
    }

    /// Returns the indexes of the elements at `distances` from this end of a list of `length`.
    fn indexes(self, distances: Range<usize>, length: usize) -> Range<usize> {
        match self {
            Self::Left => distances,
            Self::Right => length.saturating_sub(distances.end)..length.saturating_sub(distances.start),
        }
    }
}

/// Returns the elements at `distances` from `end`, the nearest first.
fn read(list: &mut Collection<'_>, end: End, distances: Range<usize>) -> Result<Vec<Bytes>, Stop> {
    let values = list.entries(end.indexes(distances, list.len()))?.into_iter().map(|entry| entry.value);
    Ok(if end == End::Left { values.collect() } else { values.rev().collect() })
}

/// Removes and returns up to `count` elements.
fn take(list: &mut Collection<'_>, end: End, count: usize) -> Result<Vec<Bytes>, Stop> {
    let elements = read(list, end, 0..count)?;
    list.remove_range(end.indexes(0..count, list.len()))?;
    Ok(elements)
}

/// Returns the indexes of up to `count` occurrences of `element` among the `window` elements nearest to
/// `end`.
fn find(
    list: &mut Collection<'_>,
    element: &Bytes,
    end: End,
    count: usize,
    window: usize,
) -> Result<Vec<usize>, Stop> {
    let length = list.len();
    let window = window.min(length);
    let mut found = Vec::new();
    // Doubling bounds both the number of loads and what is read in vain.
    let mut distances = 0..count.min(window).min(SEARCH_ELEMENTS_MAX);
    while !distances.is_empty() && found.len() < count {
        for (distance, candidate) in distances.clone().zip(read(list, end, distances.clone())?) {
            if candidate == *element {
                found.push(end.indexes(distance..distance + 1, length).start);
            }
        }
        distances = distances.end..window.min(distances.end + distances.end.min(SEARCH_ELEMENTS_MAX));
    }
    found.truncate(count);
    Ok(found)
}

fn array(elements: Vec<Bytes>) -> Value {
    Value::Array(elements.into_iter().map(Value::Bulk).collect())
}

fn push(overlay: &mut Overlay, key: &Bytes, end: End, elements: &[Bytes]) -> Result<Value, Stop> {
    let mut list = overlay.collection(key, Type::List)?;
    for element in elements {
        let index = if end == End::Left { 0 } else { list.len() };
        list.insert_at(index, element.clone())?;
    }
    Ok(Value::count(list.len()))
}

fn pushx(overlay: &mut Overlay, args: &[Bytes], end: End) -> Result<Value, Stop> {
    if overlay.collection(&args[1], Type::List)?.is_empty() {
        return Ok(Value::Integer(0));
    }
    push(overlay, &args[1], end, &args[2..])
}

fn pop(overlay: &mut Overlay, args: &[Bytes], end: End) -> Result<Value, Stop> {
    if args.len() > 3 {
        return Err(error::arity(if end == End::Left { "lpop" } else { "rpop" }).into());
    }
    let count = args.get(2).map(|count| arguments::count(count)).transpose()?;
    let mut list = overlay.collection(&args[1], Type::List)?;
    Ok(match count {
        None => take(&mut list, end, 1)?.pop().into(),
        Some(_) if list.is_empty() => Value::NullArray,
        Some(count) => array(take(&mut list, end, count)?),
    })
}

/// Returns the first of the lists `keys` that has elements. If none has, a command with a `timeout` blocks.
fn first_ready<'a>(
    overlay: &mut Overlay,
    keys: &'a [Bytes],
    timeout: Option<&Bytes>,
) -> Result<Option<&'a Bytes>, Stop> {
    let timeout = timeout.map(|timeout| parse_timeout_seconds(timeout, overlay.now_ms())).transpose()?;
    for key in keys {
        if !overlay.collection(key, Type::List)?.is_empty() {
            return Ok(Some(key));
        }
    }
    if let Some(timeout) = timeout {
        overlay.would_block(keys, Type::List, timeout, None);
    }
    Ok(None)
}

/// `BLPOP` and `BRPOP`.
fn blocking_pop(overlay: &mut Overlay, args: &[Bytes], end: End) -> Result<Value, Stop> {
    let keys = &args[1..args.len() - 1];
    let Some(key) = first_ready(overlay, keys, args.last())? else { return Ok(Value::NullArray) };
    let element = take(&mut overlay.collection(key, Type::List)?, end, 1)?.pop();
    Ok(Value::Array(vec![Value::Bulk(key.clone()), element.into()]))
}

/// `LMPOP` and `BLMPOP`. `words` begin with the number of keys.
fn lmpop(overlay: &mut Overlay, words: &[Bytes], timeout: Option<&Bytes>) -> Result<Value, Stop> {
    let (keys, end, count) = arguments::multi_pop(words, ENDS)?;
    let Some(key) = first_ready(overlay, keys, timeout)? else { return Ok(Value::NullArray) };
    let elements = take(&mut overlay.collection(key, Type::List)?, end, count)?;
    Ok(Value::Array(vec![Value::Bulk(key.clone()), array(elements)]))
}

/// `LMOVE`, `BLMOVE`, `RPOPLPUSH` and `BRPOPLPUSH`, which differ in their number of arguments.
fn lmove(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let (from, to, rest) = match &args[3..] {
        [from, to, rest @ ..] => (arguments::choice(from, ENDS)?, arguments::choice(to, ENDS)?, rest),
        rest => (End::Right, End::Left, rest),
    };
    let destination = &args[2];
    overlay.prefetch([destination], Need::Value);
    let Some(source) = first_ready(overlay, &args[1..2], rest.first())? else { return Ok(Value::Null) };
    // A destination of another type must fail before the source changes.
    overlay.collection(destination, Type::List)?;
    let mut elements = take(&mut overlay.collection(source, Type::List)?, from, 1)?;
    push(overlay, destination, to, &elements)?;
    Ok(elements.pop().into())
}

fn llen(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::count(overlay.collection(&args[1], Type::List)?.len()))
}

/// Parses an index, which counts from the end if it is negative. Returns `None` if it is outside the list.
fn parse_index(text: &[u8], length: usize) -> Result<Option<usize>, Value> {
    let index = error::integer(text)?;
    Ok(index_range(index, index, length).next())
}

fn lindex(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut list = overlay.collection(&args[1], Type::List)?;
    if list.is_empty() {
        return Ok(Value::Null);
    }
    let Some(index) = parse_index(&args[2], list.len())? else { return Ok(Value::Null) };
    Ok(list.entry(index)?.map(|entry| entry.value).into())
}

fn lset(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut list = overlay.collection(&args[1], Type::List)?;
    if list.is_empty() {
        return Err(Value::error("ERR no such key").into());
    }
    let index = parse_index(&args[2], list.len())?.ok_or_else(|| Value::error("ERR index out of range"))?;
    list.set_at(index, args[3].clone())?;
    Ok(Value::OK)
}

fn lrange(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let first = error::integer(&args[2])?;
    let last = error::integer(&args[3])?;
    let mut list = overlay.collection(&args[1], Type::List)?;
    let indexes = index_range(first, last, list.len());
    read(&mut list, End::Left, indexes).map(array)
}

fn ltrim(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let first = error::integer(&args[2])?;
    let last = error::integer(&args[3])?;
    let mut list = overlay.collection(&args[1], Type::List)?;
    let kept = index_range(first, last, list.len());
    if kept.is_empty() && !list.is_empty() {
        overlay.delete(&args[1])?;
    } else if kept.len() < list.len() {
        // As one write, this is within the limits whenever little remains.
        list.write(|tree, pages| {
            tree.remove_range(pages, kept.end..usize::MAX)?;
            tree.remove_range(pages, 0..kept.start)
        })?;
    }
    Ok(Value::OK)
}

fn linsert(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let offset: usize = arguments::choice(&args[2], &[("before", 0), ("after", 1)])?;
    let mut list = overlay.collection(&args[1], Type::List)?;
    let Some(pivot) = find(&mut list, &args[3], End::Left, 1, usize::MAX)?.pop() else {
        return Ok(Value::Integer(if list.is_empty() { 0 } else { -1 }));
    };
    list.insert_at(pivot + offset, args[4].clone())?;
    Ok(Value::count(list.len()))
}

fn lrem(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let (end, count) = End::of_count(arguments::signed_count(&args[2])?);
    let count = arguments::unlimited_if_zero(count);
    let mut list = overlay.collection(&args[1], Type::List)?;
    let mut indexes = find(&mut list, &args[3], end, count, usize::MAX)?;
    indexes.sort_unstable();
    list.remove_ranks(&indexes)?;
    Ok(Value::count(indexes.len()))
}

fn lpos(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    const ZERO_RANK: &str = "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second \
                             ... or use negative to start from the end of the list";
    let mut rank = 1;
    let mut count = None;
    let mut window = usize::MAX;
    for option in args[3..].chunks(2) {
        match option {
            [name, value] if is(name, "rank") => {
                rank = arguments::signed_count(value)?;
                if rank == 0 {
                    return Err(Value::error(ZERO_RANK).into());
                }
            }
            [name, value] if is(name, "count") => {
                count = Some(arguments::limit(value, "ERR COUNT can't be negative")?);
            }
            [name, value] if is(name, "maxlen") => {
                window = arguments::limit(value, "ERR MAXLEN can't be negative")?;
            }
            _ => return Err(error::syntax().into()),
        }
    }
    let (end, rank) = End::of_count(rank);
    let skipped = rank - 1;
    let mut list = overlay.collection(&args[1], Type::List)?;
    let found = find(&mut list, &args[2], end, skipped.saturating_add(count.unwrap_or(1)), window)?;
    let mut indexes = found.into_iter().skip(skipped).map(Value::count);
    Ok(if count.is_some() { Value::Array(indexes.collect()) } else { indexes.next().unwrap_or(Value::Null) })
}
