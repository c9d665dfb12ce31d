//! The commands that add, list and remove entries.

use std::ops::RangeInclusive;

use bytes::Bytes;

use super::id::Id;
use super::layout::{Stream, head, tail};
use super::{entries_reply, parse_count, refuse};
use crate::commands::arguments::{is, unlimited_if_zero};
use crate::overlay::{Overlay, Stop};
use crate::resp::error;
use crate::resp::value::Value;

/// Trimming with `~` removes multiples of this many entries, so most calls of `XADD` change only one leaf.
pub(super) const TRIM_STEP: usize = 100;
/// It takes smaller steps if they would exceed about this size. Redis also keeps few large entries in excess.
const TRIM_STEP_BYTES: usize = 16 * 1024;
/// How many entries it removes at most, unless `LIMIT` is given.
const TRIM_LIMIT: usize = 10_000;

#[derive(Clone, Copy)]
enum Threshold {
    MaxLength(usize),
    MinId(Id),
}

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct Options {
    threshold: Option<Threshold>,
    is_approximate: bool,
    limit: Option<usize>,
    must_exist: bool,
}

impl Options {
    /// Parses the options after the key, and also returns the arguments that follow them.
    fn parse(args: &[Bytes]) -> Result<(Self, &[Bytes]), Stop> {
        let mut options = Self::default();
        let mut words = &args[2..];
        loop {
            words = match words {
                [name, first, rest @ ..] if is(name, "maxlen") || is(name, "minid") => {
                    if options.threshold.is_some() {
                        return refuse(
                            "syntax error, MAXLEN and MINID options at the same time are not compatible",
                        );
                    }
                    options.is_approximate = is(first, "~");
                    let has_operator = options.is_approximate || is(first, "=");
                    let (value, rest) = rest.split_first().filter(|_| has_operator).unwrap_or((first, rest));
                    options.threshold = Some(match is(name, "maxlen") {
                        true => Threshold::MaxLength(parse_size(value, "MAXLEN")?),
                        false => Threshold::MinId(Id::parse(value)?),
                    });
                    rest
                }
                [name, value, rest @ ..] if is(name, "limit") => {
                    options.limit = Some(parse_size(value, "LIMIT")?);
                    rest
                }
                [name, rest @ ..] if is(name, "nomkstream") && is(&args[0], "xadd") => {
                    options.must_exist = true;
                    rest
                }
                _ => return Ok((options, words)),
            };
        }
    }

    fn check(&self, command: &[u8]) -> Result<(), Stop> {
        let problem = match (self.threshold, self.limit) {
            (None, Some(1..)) => "LIMIT cannot be used without specifying a trimming strategy",
            (None, _) if is(command, "xtrim") => "XTRIM must be called with a trimming strategy",
            (_, Some(_)) if !self.is_approximate => "LIMIT cannot be used without the special ~ option",
            _ => return Ok(()),
        };
        refuse(&format!("syntax error, {problem}"))
    }

    /// Removes the oldest entries, and returns their number.
    fn trim(&self, stream: &mut Stream<'_>) -> Result<usize, Stop> {
        let length = stream.header.length;
        let excess = match self.threshold {
            None => 0,
            Some(Threshold::MaxLength(kept)) => length.saturating_sub(kept),
            Some(Threshold::MinId(id)) => stream.rank(id)?.saturating_sub(stream.all().start),
        };
        let limit = self.limit.map_or(TRIM_LIMIT, unlimited_if_zero);
        let is_exact = !self.is_approximate || (excess == length && excess <= limit);
        let step = (TRIM_STEP_BYTES / stream.average_bytes()).clamp(1, TRIM_STEP);
        let count = if is_exact { excess } else { limit.min(excess - excess % step) };
        stream.remove_oldest(count)?;
        Ok(count)
    }
}

fn parse_size(text: &[u8], option: &str) -> Result<usize, Stop> {
    usize::try_from(error::integer(text)?)
        .or_else(|_| refuse(&format!("The {option} argument must be >= 0.")))
}

/// Returns the ids that the argument of `XADD` allows. The entry gets the first one after the stream's last.
fn parse_new_ids(text: &[u8], now_ms: u64) -> Result<RangeInclusive<Id>, Value> {
    if text == b"*" {
        return Ok(Id::new(now_ms, 0)..=Id::MAX);
    }
    match text.strip_suffix(b"-*").filter(|ms| !ms.contains(&b'-')) {
        Some(ms) => Id::parse(ms).map(|id| id..=Id::new(id.ms(), u64::MAX)),
        None => Id::parse(text).map(|id| id..=id),
    }
}

pub(super) fn xadd(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let (options, rest) = Options::parse(args)?;
    let allowed = rest.first().map(|text| parse_new_ids(text, overlay.now_ms())).transpose()?;
    options.check(&args[0])?;
    let has_pairs = rest.len() >= 3 && rest.len() % 2 == 1;
    let allowed = allowed.filter(|_| has_pairs).ok_or_else(|| error::arity("xadd"))?;
    if *allowed.end() == Id::MIN {
        return refuse("The ID specified in XADD must be greater than 0-0");
    }
    let mut stream = Stream::open(overlay, &args[1])?;
    if options.must_exist && !stream.exists() {
        return Ok(Value::Null);
    }
    let Some(next) = stream.header.last_id.next() else {
        return refuse("The stream has exhausted the last possible ID, unable to add more items");
    };
    let id = next.max(*allowed.start());
    if !allowed.contains(&id) {
        return refuse("The ID specified in XADD is equal or smaller than the target stream top item");
    }
    stream.append(id, &rest[1..])?;
    options.trim(&mut stream)?;
    Ok(id.into())
}

pub(super) fn xtrim(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let (options, []) = Options::parse(args)? else { return Err(error::syntax().into()) };
    options.check(&args[0])?;
    options.trim(&mut Stream::open(overlay, &args[1])?).map(Value::count)
}

pub(super) fn xdel(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut stream = Stream::open(overlay, &args[1])?;
    if !stream.exists() {
        return Ok(Value::Integer(0));
    }
    stream.delete(&Id::parse_all(&args[2..])?).map(Value::count)
}

pub(super) fn xlen(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(Value::count(Stream::open(overlay, &args[1])?.header.length))
}

#[derive(Clone, Copy)]
pub(super) enum Order {
    Ascending,
    Descending,
}

pub(super) fn xrange(overlay: &mut Overlay, args: &[Bytes], order: Order) -> Result<Value, Stop> {
    let ids = match order {
        Order::Ascending => Id::parse_range(&args[2], &args[3])?,
        Order::Descending => Id::parse_range(&args[3], &args[2])?,
    };
    let mut count = usize::MAX;
    for option in args[4..].chunks(2) {
        match option {
            [name, value] if is(name, "count") => count = parse_count(value)?,
            _ => return Err(error::syntax().into()),
        }
    }
    let mut stream = Stream::open(overlay, &args[1])?;
    if count == 0 && stream.exists() {
        return Ok(Value::NullArray);
    }
    let ranks = stream.ranks(ids)?;
    let entries = match order {
        Order::Ascending => stream.entries(head(ranks, count))?,
        Order::Descending => stream.entries(tail(ranks, count))?.into_iter().rev().collect(),
    };
    entries_reply(overlay, entries)
}

pub(super) fn xsetid(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let too_small = |bound: &str| refuse(&format!("The ID specified in XSETID is smaller than {bound}"));
    let id = Id::parse(&args[2])?;
    let mut entries_added = None;
    let mut max_deleted_id = Id::MIN;
    for option in args[3..].chunks(2) {
        match option {
            [name, value] if is(name, "entriesadded") => match error::integer(value)? {
                ..0 => return refuse("entries_added must be positive"),
                count => entries_added = Some(count),
            },
            [name, value] if is(name, "maxdeletedid") => max_deleted_id = Id::parse(value)?,
            _ => return Err(error::syntax().into()),
        }
        if id < max_deleted_id {
            return too_small("the provided max_deleted_entry_id");
        }
    }
    let mut stream = Stream::open_existing(overlay, &args[1])?;
    if id < stream.header.max_deleted_id {
        return too_small("current max_deleted_entry_id");
    }
    if stream.last()?.is_some_and(|last| id < last.id) {
        return too_small("the target stream top item");
    }
    let header = &mut stream.header;
    if entries_added.is_some_and(|count| count < header.length as i64) {
        return refuse("The entries_added specified in XSETID is smaller than the target stream length");
    }
    header.last_id = id;
    header.entries_added = entries_added.unwrap_or(header.entries_added);
    if max_deleted_id != Id::MIN {
        header.max_deleted_id = max_deleted_id;
    }
    stream.save_header().map(|()| Value::OK)
}
