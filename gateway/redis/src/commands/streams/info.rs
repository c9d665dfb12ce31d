//! `XPENDING` and `XINFO`, which describe a stream and its groups.

use bytes::Bytes;

use super::id::Id;
use super::layout::{Consumer, Group, Header, Stream, StreamEntry, head, tail};
use super::{entries_reply, no_group, no_key_or_group, parse_count, refuse_subcommand};
use crate::commands::arguments::{is, unlimited_if_zero};
use crate::overlay::{Overlay, Stop};
use crate::resp::error;
use crate::resp::value::Value;
use crate::resp::value::map;

/// The default `COUNT` of `XINFO STREAM FULL`.
const FULL_COUNT: usize = 10;

/// Returns how many entries were ever added up to `id`, in the cases in which Redis can tell.
pub(super) fn entries_added_until(header: &Header, first_id: Id, id: Id) -> Option<i64> {
    let Header { length, last_id, max_deleted_id, entries_added, .. } = *header;
    if entries_added == 0 || id == last_id || (length == 0 && id < last_id) {
        return Some(entries_added);
    }
    let is_known = id <= first_id && max_deleted_id < first_id && (id == Id::MIN || id >= max_deleted_id);
    is_known.then(|| entries_added.saturating_sub(length as i64) + i64::from(id == first_id))
}

/// Returns the fields that say how far `group` has read.
fn position(stream: &mut Stream<'_>, group: &Group) -> Result<[(&'static str, Value); 3], Stop> {
    let first_id = stream.first_id()?;
    let header = &stream.header;
    let has_gap = header.length > 0 && header.max_deleted_id >= group.last_id.max(Id(1));
    let counted = group.entries_read.filter(|_| header.entries_added > 0 && !has_gap);
    let read = counted.or_else(|| entries_added_until(header, first_id, group.last_id));
    Ok([
        ("last-delivered-id", group.last_id.into()),
        ("entries-read", group.entries_read.map_or(Value::Null, Value::Integer)),
        ("lag", read.map_or(Value::Null, |read| header.entries_added.saturating_sub(read).into())),
    ])
}

pub(super) fn xpending(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let (idle_ms_min, words) = match args.len() {
        3 => return pending_summary(overlay, args),
        6..=9 if is(&args[3], "idle") => (error::integer(&args[4])?, &args[5..]),
        6..=9 => (0, &args[3..]),
        _ => return Err(error::syntax().into()),
    };
    let [start, end, count, rest @ ..] = words else { return Err(error::syntax().into()) };
    let count = parse_count(count)?;
    let ids = Id::parse_range(start, end)?;
    let mut stream = Stream::open(overlay, &args[1])?;
    let group = stream.group(&args[2])?.ok_or_else(|| no_key_or_group(&args[1], &args[2], ""))?;
    let mut ranks = match rest.first().map(|name| stream.consumer(&group, name)).transpose()? {
        Some(None) => 0..0,
        consumer => stream.pending_ranks(&group, consumer.flatten().as_ref(), ids)?,
    };
    let mut found = Vec::new();
    // The search for idle entries doubles its step, so that it takes few loads.
    let mut step = count;
    while found.len() < count && !ranks.is_empty() {
        let part = head(ranks.clone(), step);
        ranks.start = part.end;
        step = step.saturating_mul(2);
        for pending in stream.pending_at(&group, part)? {
            let idle_ms = stream.elapsed_ms(pending.delivered_ms);
            if idle_ms >= idle_ms_min && found.len() < count {
                let consumer = Value::Bulk(pending.consumer);
                found.push(vec![pending.id.into(), consumer, idle_ms.into(), pending.deliveries.into()]);
            }
        }
    }
    Ok(Value::Array(found.into_iter().map(Value::Array).collect()))
}

fn pending_summary(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut stream = Stream::open(overlay, &args[1])?;
    let group = stream.group(&args[2])?.ok_or_else(|| no_key_or_group(&args[1], &args[2], ""))?;
    let ranks = stream.pending_ranks(&group, None, Id::ALL)?;
    let first = stream.ids(head(ranks.clone(), 1))?.pop().map_or(Value::Null, Value::from);
    let last = stream.ids(tail(ranks.clone(), 1))?.pop().map_or(Value::Null, Value::from);
    let mut counts = Vec::new();
    for consumer in stream.consumers(&group)? {
        let count = stream.pending_ranks(&group, Some(&consumer), Id::ALL)?.len();
        if count > 0 {
            counts.push(Value::Array(vec![Value::Bulk(consumer.name), Value::bulk(count.to_string())]));
        }
    }
    let counts = if counts.is_empty() { Value::NullArray } else { Value::Array(counts) };
    Ok(Value::Array(vec![Value::count(ranks.len()), first, last, counts]))
}

pub(super) fn consumers(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut stream = Stream::open_existing(overlay, &args[2])?;
    let group = stream.group(&args[3])?.ok_or_else(|| no_group(&args[2], &args[3]))?;
    let mut reply = Vec::new();
    for consumer in stream.consumers(&group)? {
        reply.push(map([
            ("name", Value::Bulk(consumer.name.clone())),
            ("pending", Value::count(stream.pending_ranks(&group, Some(&consumer), Id::ALL)?.len())),
            ("idle", stream.elapsed_ms(consumer.seen_ms).into()),
            ("inactive", Value::Integer(consumer.active_ms.map_or(-1, |time| stream.elapsed_ms(time)))),
        ]));
    }
    Ok(Value::Array(reply))
}

pub(super) fn groups(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut stream = Stream::open_existing(overlay, &args[2])?;
    let mut reply = Vec::new();
    for group in stream.groups()? {
        let mut fields = vec![
            ("name", Value::Bulk(group.name.clone())),
            ("consumers", Value::count(stream.consumer_count(&group)?)),
            ("pending", Value::count(stream.pending_ranks(&group, None, Id::ALL)?.len())),
        ];
        fields.extend(position(&mut stream, &group)?);
        reply.push(map(fields));
    }
    Ok(Value::Array(reply))
}

pub(super) fn stream(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut stream = Stream::open_existing(overlay, &args[2])?;
    let full_count = match &args[3..] {
        [] => None,
        [full] if is(full, "full") => Some(FULL_COUNT),
        [full, name, count] if is(full, "full") && is(name, "count") => {
            Some(usize::try_from(error::integer(count)?).map_or(FULL_COUNT, unlimited_if_zero))
        }
        _ => return refuse_subcommand("XINFO", &args[1]),
    };
    // There is no radix tree, but clients require its fields. They grow about as they do in Redis.
    let radix_keys = stream.header.length.div_ceil(super::entries::TRIM_STEP);
    let mut fields = vec![
        ("length", Value::count(stream.header.length)),
        ("radix-tree-keys", Value::count(radix_keys)),
        ("radix-tree-nodes", Value::count(radix_keys + 1)),
        ("last-generated-id", stream.header.last_id.into()),
        ("max-deleted-entry-id", stream.header.max_deleted_id.into()),
        ("entries-added", stream.header.entries_added.into()),
        ("recorded-first-entry-id", stream.first_id()?.into()),
    ];
    let groups = stream.groups()?;
    if let Some(count) = full_count {
        let entries = stream.entries(head(stream.all(), count))?;
        let groups = groups.iter().map(|group| full_group(&mut stream, group, count));
        let groups = Value::Array(groups.collect::<Result<_, _>>()?);
        fields.extend([("entries", entries_reply(overlay, entries)?), ("groups", groups)]);
    } else {
        fields.extend([
            ("groups", Value::count(groups.len())),
            ("first-entry", stream.first()?.map_or(Ok(Value::Null), StreamEntry::reply)?),
            ("last-entry", stream.last()?.map_or(Ok(Value::Null), StreamEntry::reply)?),
        ]);
    }
    Ok(map(fields))
}

fn full_group(stream: &mut Stream<'_>, group: &Group, count: usize) -> Result<Value, Stop> {
    let mut consumers = Vec::new();
    for consumer in stream.consumers(group)? {
        let mut fields = vec![
            ("name", Value::Bulk(consumer.name.clone())),
            ("seen-time", consumer.seen_ms.into()),
            ("active-time", consumer.active_ms.unwrap_or(-1).into()),
        ];
        fields.extend(full_pending(stream, group, Some(&consumer), count)?);
        consumers.push(map(fields));
    }
    let mut fields = vec![("name", Value::Bulk(group.name.clone()))];
    fields.extend(position(stream, group)?);
    fields.extend(full_pending(stream, group, None, count)?);
    fields.push(("consumers", Value::Array(consumers)));
    Ok(map(fields))
}

/// Returns the fields that list the first `count` pending entries, of one consumer or of all.
fn full_pending(
    stream: &mut Stream<'_>,
    group: &Group,
    consumer: Option<&Consumer>,
    count: usize,
) -> Result<[(&'static str, Value); 2], Stop> {
    let ranks = stream.pending_ranks(group, consumer, Id::ALL)?;
    let rows = stream.pending_at(group, head(ranks.clone(), count))?.into_iter().map(|pending| {
        let mut row = vec![Value::from(pending.id)];
        row.extend(consumer.is_none().then_some(Value::Bulk(pending.consumer)));
        row.extend([pending.delivered_ms, pending.deliveries].map(Value::Integer));
        Value::Array(row)
    });
    Ok([("pel-count", Value::count(ranks.len())), ("pending", Value::Array(rows.collect()))])
}
