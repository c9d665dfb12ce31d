//! `XREAD` and `XREADGROUP`.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use super::id::Id;
use super::layout::{Consumer, Group, Stream, StreamEntry, head};
use super::{entries_reply, info, no_key_or_group, parse_count, refuse};
use crate::commands::arguments::parse_timeout_ms;
use crate::commands::arguments::{is, unlimited_if_zero};
use crate::overlay::entries::gather;
use crate::overlay::{Overlay, Stop, Type};
use crate::resp::error;
use crate::resp::value::Value;

/// A blocking read that finds nothing marks its consumer as seen only this often, and only in its first
/// attempt. That write wakes the other blocked readers, which must not wake this one again.
const SEEN_INTERVAL_MS: i64 = 1000;

#[derive(Default)]
struct Options<'a> {
    count: usize,
    blocks: bool,
    timeout: Option<Duration>,
    /// The names of the group and of the consumer.
    reader: Option<(&'a Bytes, &'a Bytes)>,
    skips_ack: bool,
    /// The positions of the keys among the arguments. Their ids follow.
    keys: Range<usize>,
}

impl<'a> Options<'a> {
    fn parse(args: &'a [Bytes], now_ms: u64) -> Result<Self, Stop> {
        let is_xread = is(&args[0], "xread");
        let check_group_option = |name: &str| match is_xread {
            true => refuse(&format!(
                "The {name} option is only supported by XREADGROUP. You called XREAD instead."
            )),
            false => Ok(()),
        };
        let mut options = Self { count: usize::MAX, ..Self::default() };
        let mut words = &args[1..];
        let streams = loop {
            words = match words {
                [name, value, rest @ ..] if is(name, "block") => {
                    options.blocks = true;
                    options.timeout = parse_timeout_ms(value, now_ms)?;
                    rest
                }
                [name, value, rest @ ..] if is(name, "count") => {
                    options.count = unlimited_if_zero(parse_count(value)?);
                    rest
                }
                [name, group, consumer, rest @ ..] if is(name, "group") => {
                    check_group_option("GROUP")?;
                    options.reader = Some((group, consumer));
                    rest
                }
                [name, rest @ ..] if is(name, "noack") => {
                    check_group_option("NOACK")?;
                    options.skips_ack = true;
                    rest
                }
                [name, rest @ ..] if is(name, "streams") && !rest.is_empty() => break rest,
                _ => return Err(error::syntax().into()),
            };
        };
        if streams.len() % 2 == 1 {
            let (command, id) = if is_xread { ("xread", '$') } else { ("xreadgroup", '>') };
            return refuse(&format!(
                "Unbalanced '{command}' list of streams: for each stream key an ID or '{id}' must be \
                 specified."
            ));
        }
        options.keys = args.len() - streams.len()..args.len() - streams.len() / 2;
        Ok(options)
    }
}

/// Returns the positions of the keys. The handler uses the same parser, so it reads no other key.
pub(super) fn find_keys(args: &[Bytes]) -> Vec<usize> {
    Options::parse(args, 0).map_or_else(|_| Vec::new(), |options| options.keys.collect())
}

/// The streams that have something to report.
#[derive(Default)]
struct Found {
    streams: Vec<(Value, Value)>,
    bytes: usize,
}

impl Found {
    fn add(&mut self, overlay: &mut Overlay, key: &Bytes, entries: Vec<StreamEntry>) -> Result<(), Stop> {
        self.bytes += entries.iter().map(StreamEntry::reply_bytes).sum::<usize>();
        overlay.check_reply_size(self.bytes)?;
        self.streams.push((Value::Bulk(key.clone()), entries_reply(overlay, entries)?));
        Ok(())
    }

    fn reply(self) -> Value {
        if self.streams.is_empty() { Value::NullArray } else { Value::NestedMap(self.streams) }
    }
}

pub(super) fn xread(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let options = Options::parse(args, overlay.now_ms())?;
    let keys = &args[options.keys.clone()];
    let mut resolved = args[..options.keys.end].to_vec();
    let mut found = Found::default();
    gather(keys.iter().zip(&args[options.keys.end..]).map(|(key, text)| {
        let mut stream = Stream::open(overlay, key)?;
        let after = match &text[..] {
            b"$" => stream.header.last_id,
            b"+" => Id(stream.header.last_id.0.saturating_sub(1)),
            b">" => {
                return refuse(
                    "The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
                     <consumer> option.",
                );
            }
            _ => Id::parse(text)?,
        };
        resolved.push(if is(text, "$") { after.text() } else { text.clone() });
        let ranks = stream.ranks(after.later())?;
        let entries = stream.entries(head(ranks, options.count))?;
        if entries.is_empty() { Ok(()) } else { found.add(overlay, key, entries) }
    }))?;
    if options.blocks && found.streams.is_empty() {
        overlay.would_block(keys, Type::Stream, options.timeout, Some(resolved));
    }
    Ok(found.reply())
}

pub(super) fn xreadgroup(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let options = Options::parse(args, overlay.now_ms())?;
    let Some((group_name, consumer_name)) = options.reader else {
        return refuse("Missing GROUP option for XREADGROUP");
    };
    let find_group = |stream: &mut Stream<'_>, key: &Bytes| -> Result<Group, Stop> {
        let missing = || no_key_or_group(key, group_name, " in XREADGROUP with GROUP option").into();
        stream.group(group_name)?.ok_or_else(missing)
    };
    let keys = &args[options.keys.clone()];
    let texts = &args[options.keys.end..];
    // Later attempts ask for new entries with the greatest id instead.
    let is_first_attempt = is(&texts[0], ">");
    // An error in a later stream must not consume the entries of an earlier one.
    let ids = gather(keys.iter().zip(texts).map(|(key, text)| {
        find_group(&mut Stream::open(overlay, key)?, key)?;
        parse_group_position(text)
    }))?;
    let mut found = Found::default();
    gather(keys.iter().zip(ids).map(|(key, after)| {
        let mut stream = Stream::open(overlay, key)?;
        let mut group = find_group(&mut stream, key)?;
        let mut consumer = stream.consumer_or_create(&group, consumer_name)?;
        let entries = match after {
            Id::MAX => deliver_new(&mut stream, &mut group, &mut consumer, &options)?,
            _ => Some(deliver_again(&mut stream, &group, &consumer, after, options.count)?),
        };
        let is_due = is_first_attempt && stream.elapsed_ms(consumer.seen_ms) > SEEN_INTERVAL_MS;
        if entries.is_some() || !options.blocks || is_due {
            stream.save_as_seen(&group, &consumer)?;
        }
        entries.map_or(Ok(()), |entries| found.add(overlay, key, entries))
    }))?;
    if options.blocks && found.streams.is_empty() {
        let mut retry = args.to_vec();
        retry[options.keys.end..].fill(Id::MAX.text());
        overlay.would_block(keys, Type::Stream, options.timeout, Some(retry));
    }
    Ok(found.reply())
}

/// Parses an id of `XREADGROUP`. As in Redis, `>` and the greatest id both ask for new entries.
fn parse_group_position(text: &[u8]) -> Result<Id, Stop> {
    match text {
        b">" => Ok(Id::MAX),
        [symbol @ (b'$' | b'+')] => refuse(&format!(
            "The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this \
             consumer by specifying a proper ID, or use the > ID to get new messages. The {0} ID would just \
             return an empty result set.",
            char::from(*symbol)
        )),
        _ => Ok(Id::parse(text)?),
    }
}

/// Gives `consumer` the entries that the group has not delivered yet, if there are any.
fn deliver_new(
    stream: &mut Stream<'_>,
    group: &mut Group,
    consumer: &mut Consumer,
    options: &Options<'_>,
) -> Result<Option<Vec<StreamEntry>>, Stop> {
    let ranks = stream.ranks(group.last_id.later())?;
    if ranks.is_empty() {
        return Ok(None);
    }
    let entries = stream.entries(head(ranks, options.count))?;
    let ids: Vec<Id> = entries.iter().map(|entry| entry.id).collect();
    let first_id = stream.first_id()?;
    for &id in &ids {
        let has_no_gap = group.last_id >= first_id && group.last_id > stream.header.max_deleted_id;
        group.entries_read = match group.entries_read {
            Some(count) if has_no_gap => count.checked_add(1),
            _ => info::entries_added_until(&stream.header, first_id, id),
        };
        group.last_id = id;
    }
    if !options.skips_ack {
        let now_ms = stream.now_ms;
        consumer.active_ms = Some(now_ms);
        stream.prefetch_pending(group, Some(consumer), &ids)?;
        ids.iter().try_for_each(|id| stream.assign(group, consumer, *id, now_ms, 1))?;
    }
    stream.save_group(group)?;
    Ok(Some(entries))
}

/// Returns the pending entries of `consumer` with ids above `after`, and counts that as a delivery.
fn deliver_again(
    stream: &mut Stream<'_>,
    group: &Group,
    consumer: &Consumer,
    after: Id,
    count: usize,
) -> Result<Vec<StreamEntry>, Stop> {
    let ranks = stream.pending_ranks(group, Some(consumer), after.later())?;
    let pending = stream.pending_at(group, head(ranks, count))?;
    let ids: Vec<Id> = pending.iter().map(|pending| pending.id).collect();
    let entries = stream.find(&ids)?;
    for (pending, entry) in pending.iter().zip(&entries) {
        if entry.fields.is_some() {
            stream.assign(group, consumer, entry.id, stream.now_ms, pending.deliveries.saturating_add(1))?;
        }
    }
    Ok(entries)
}
