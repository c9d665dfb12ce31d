//! The commands that manage consumer groups, and that acknowledge and claim their pending entries.

use std::ops::Range;

use bytes::Bytes;

use super::id::Id;
use super::layout::{Consumer, Group, Pending, Stream, StreamEntry, head, unless_negative};
use super::{entries_reply, no_group, no_key_or_group, quoted, refuse, refuse_subcommand};
use crate::commands::arguments::is;
use crate::overlay::{Overlay, Stop};
use crate::resp::error;
use crate::resp::parser::parse_integer;
use crate::resp::value::Value;

/// The default `COUNT` of `XAUTOCLAIM`.
const AUTOCLAIM_COUNT: usize = 100;
/// The greatest `COUNT` that Redis accepts.
const AUTOCLAIM_COUNT_MAX: i64 = i64::MAX / 16;
/// How many pending entries `XAUTOCLAIM` examines for each that it may return.
const AUTOCLAIM_ATTEMPTS: usize = 10;
/// It returns its cursor earlier once it has read entries of this size.
const AUTOCLAIM_BYTES: usize = 8 * 1024 * 1024;

/// The options of `XGROUP CREATE` and `XGROUP SETID`.
#[derive(Default)]
struct GroupOptions {
    creates_stream: bool,
    entries_read: Option<i64>,
}

impl GroupOptions {
    fn parse(args: &[Bytes]) -> Result<Self, Stop> {
        let mut options = Self::default();
        let mut words = args[5..].iter();
        while let Some(name) = words.next() {
            if is(name, "mkstream") && is(&args[1], "create") {
                options.creates_stream = true;
                continue;
            }
            let Some(value) = words.next().filter(|_| is(name, "entriesread")) else {
                return refuse_subcommand("XGROUP", &args[1]);
            };
            options.entries_read = match error::integer(value)? {
                ..-1 => return refuse("value for ENTRIESREAD must be positive or -1"),
                count => unless_negative(count),
            };
        }
        Ok(options)
    }
}

/// Opens the stream that `XGROUP` names, which must exist.
fn open<'a>(overlay: &'a mut Overlay, args: &[Bytes]) -> Result<Stream<'a>, Stop> {
    let stream = Stream::open(overlay, &args[2])?;
    if !stream.exists() {
        return refuse(
            "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the \
             MKSTREAM option to create an empty stream automatically.",
        );
    }
    Ok(stream)
}

fn open_group<'a>(overlay: &'a mut Overlay, args: &[Bytes]) -> Result<(Stream<'a>, Group), Stop> {
    let mut stream = open(overlay, args)?;
    let group = stream.group(&args[3])?.ok_or_else(|| no_group(&args[2], &args[3]))?;
    Ok((stream, group))
}

pub(super) fn create(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let options = GroupOptions::parse(args)?;
    let mut stream =
        if options.creates_stream { Stream::open(overlay, &args[2]) } else { open(overlay, args) }?;
    if args.len() > 8 {
        return refuse_subcommand("XGROUP", &args[1]);
    }
    let last_id = if is(&args[4], "$") { stream.header.last_id } else { Id::parse(&args[4])? };
    if stream.group(&args[3])?.is_some() {
        return Err(Value::error("BUSYGROUP Consumer Group name already exists").into());
    }
    stream.create_group(&args[3], last_id, options.entries_read).map(|()| Value::OK)
}

pub(super) fn set_id(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let options = GroupOptions::parse(args)?;
    let (mut stream, mut group) = open_group(overlay, args)?;
    if args.len() > 7 {
        return refuse_subcommand("XGROUP", &args[1]);
    }
    group.last_id = if is(&args[4], "$") { stream.header.last_id } else { Id::parse_bound(&args[4], 0)? };
    group.entries_read = options.entries_read;
    stream.save_group(&group).map(|()| Value::OK)
}

pub(super) fn destroy(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut stream = open(overlay, args)?;
    let Some(group) = stream.group(&args[3])? else { return Ok(Value::Integer(0)) };
    stream.remove_group(&group).map(|()| Value::Integer(1))
}

pub(super) fn create_consumer(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let (mut stream, group) = open_group(overlay, args)?;
    let is_new = stream.consumer(&group, &args[4])?.is_none();
    stream.consumer_or_create(&group, &args[4])?;
    Ok(Value::Integer(is_new.into()))
}

pub(super) fn delete_consumer(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let (mut stream, group) = open_group(overlay, args)?;
    let Some(consumer) = stream.consumer(&group, &args[4])? else { return Ok(Value::Integer(0)) };
    stream.remove_consumer(&group, &consumer).map(Value::count)
}

pub(super) fn xack(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut stream = Stream::open(overlay, &args[1])?;
    let Some(group) = stream.group(&args[2])? else { return Ok(Value::Integer(0)) };
    stream.acknowledge(&group, &Id::parse_all(&args[3..])?).map(Value::count)
}

/// The options of `XCLAIM`, of which `XAUTOCLAIM` has some.
#[derive(Default)]
struct Claim {
    idle_ms_min: i64,
    /// The new time of delivery, if it is not the current time.
    delivered_ms: Option<i64>,
    deliveries: Option<i64>,
    /// Whether to claim entries that are not pending.
    is_forced: bool,
    wants_only_ids: bool,
    last_id: Id,
}

impl Claim {
    fn new(idle_ms_min: &[u8], command: &str) -> Result<Self, Stop> {
        match parse_integer(idle_ms_min) {
            Some(idle_ms_min) => Ok(Self { idle_ms_min, ..Self::default() }),
            None => refuse(&format!("Invalid min-idle-time argument for {command}")),
        }
    }

    fn parse_options(&mut self, words: &[Bytes], now_ms: i64) -> Result<(), Stop> {
        let integer = |text: &[u8], name: &str| {
            let invalid = || Value::error(format!("ERR Invalid {name} option argument for XCLAIM"));
            parse_integer(text).ok_or_else(invalid)
        };
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let unknown = || Value::error(format!("ERR Unrecognized XCLAIM option {}", quoted(word)));
            let mut value = || words.next().map(|value| &value[..]).ok_or_else(unknown);
            match &word.to_ascii_lowercase()[..] {
                b"force" => self.is_forced = true,
                b"justid" => self.wants_only_ids = true,
                b"idle" => self.delivered_ms = now_ms.checked_sub(integer(value()?, "IDLE")?),
                b"time" => self.delivered_ms = Some(integer(value()?, "TIME")?),
                b"retrycount" => self.deliveries = unless_negative(integer(value()?, "RETRYCOUNT")?),
                b"lastid" => self.last_id = Id::parse(value()?)?,
                _ => return Err(unknown().into()),
            }
        }
        self.delivered_ms = self.delivered_ms.filter(|time| (0..now_ms).contains(time));
        Ok(())
    }

    fn is_idle(&self, stream: &Stream<'_>, pending: &Pending) -> bool {
        stream.elapsed_ms(pending.delivered_ms) >= self.idle_ms_min
    }

    /// Finds up to `count` pending entries that are idle or deleted, and advances `ranks` past those that it
    /// has examined.
    fn search(
        &self,
        stream: &mut Stream<'_>,
        group: &Group,
        ranks: &mut Range<usize>,
        count: usize,
    ) -> Result<Vec<StreamEntry>, Stop> {
        let first_id = stream.first()?.map(|first| first.id);
        let max_deleted_id = stream.header.max_deleted_id;
        let may_be_deleted = |id: Id| id <= max_deleted_id || first_id.is_none_or(|first| id < first);
        let mut found = Vec::new();
        let mut bytes = 0;
        for _ in 0..AUTOCLAIM_ATTEMPTS {
            let part = stream.pending_at(group, head(ranks.clone(), count))?;
            let candidates = part.iter().filter(|it| self.is_idle(stream, it) || may_be_deleted(it.id));
            let ids: Vec<Id> = candidates.map(|pending| pending.id).collect();
            let mut entries = stream.find(&ids)?.into_iter().peekable();
            for pending in &part {
                ranks.start += 1;
                let Some(entry) = entries.next_if(|entry| entry.id == pending.id) else { continue };
                bytes += entry.reply_bytes();
                if entry.fields.is_none() || self.is_idle(stream, pending) {
                    found.push(entry);
                }
                if found.len() == count {
                    return Ok(found);
                }
            }
            if bytes > AUTOCLAIM_BYTES {
                break;
            }
        }
        Ok(found)
    }

    /// Gives `consumer` those of `entries` that it may claim, and returns them. Deleted entries stop being
    /// pending.
    fn apply(
        &self,
        stream: &mut Stream<'_>,
        group: &Group,
        mut consumer: Consumer,
        entries: Vec<StreamEntry>,
    ) -> Result<Vec<StreamEntry>, Stop> {
        let ids: Vec<Id> = entries.iter().map(|entry| entry.id).collect();
        stream.prefetch_pending(group, Some(&consumer), &ids)?;
        let mut claimed = Vec::new();
        for entry in entries {
            if entry.fields.is_none() {
                stream.acknowledge(group, &[entry.id])?;
                continue;
            }
            let earlier = match stream.pending(group, entry.id)? {
                Some(pending) if self.is_idle(stream, &pending) => pending.deliveries,
                None if self.is_forced => 1,
                _ => continue,
            };
            let deliveries = self.deliveries.unwrap_or(earlier.saturating_add((!self.wants_only_ids).into()));
            let delivered_ms = self.delivered_ms.unwrap_or(stream.now_ms);
            stream.assign(group, &consumer, entry.id, delivered_ms, deliveries)?;
            consumer.active_ms = Some(stream.now_ms);
            claimed.push(entry);
        }
        stream.save_as_seen(group, &consumer)?;
        Ok(claimed)
    }

    fn reply(&self, overlay: &mut Overlay, claimed: Vec<StreamEntry>) -> Result<Value, Stop> {
        if self.wants_only_ids {
            return Ok(Value::Array(claimed.iter().map(|entry| entry.id.into()).collect()));
        }
        entries_reply(overlay, claimed)
    }
}

pub(super) fn xclaim(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut stream = Stream::open(overlay, &args[1])?;
    let mut group = stream.group(&args[2])?.ok_or_else(|| no_key_or_group(&args[1], &args[2], ""))?;
    let mut claim = Claim::new(&args[4], "XCLAIM")?;
    let ids: Vec<Id> = args[5..].iter().map_while(|text| Id::parse(text).ok()).collect();
    claim.parse_options(&args[5 + ids.len()..], stream.now_ms)?;
    let consumer = stream.consumer_or_create(&group, &args[3])?;
    if claim.last_id > group.last_id {
        group.last_id = claim.last_id;
        stream.save_group(&group)?;
    }
    let entries = stream.find(&ids)?;
    let claimed = claim.apply(&mut stream, &group, consumer, entries)?;
    claim.reply(overlay, claimed)
}

pub(super) fn xautoclaim(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut claim = Claim::new(&args[4], "XAUTOCLAIM")?;
    let range = Id::parse_range(&args[5], b"+")?;
    let mut count = AUTOCLAIM_COUNT;
    let mut words = args[6..].iter();
    while let Some(name) = words.next() {
        if is(name, "justid") {
            claim.wants_only_ids = true;
            continue;
        }
        count = match parse_integer(words.next().filter(|_| is(name, "count")).ok_or_else(error::syntax)?) {
            Some(count @ 1..=AUTOCLAIM_COUNT_MAX) => count as usize,
            _ => return refuse("COUNT must be > 0"),
        };
    }
    let mut stream = Stream::open(overlay, &args[1])?;
    let group = stream.group(&args[2])?.ok_or_else(|| no_key_or_group(&args[1], &args[2], ""))?;
    let consumer = stream.consumer_or_create(&group, &args[3])?;
    let mut ranks = stream.pending_ranks(&group, None, range)?;
    let entries = claim.search(&mut stream, &group, &mut ranks, count)?;
    let cursor = stream.ids(head(ranks, 1))?.pop().unwrap_or(Id::MIN);
    let deleted =
        entries.iter().filter(|entry| entry.fields.is_none()).map(|entry| entry.id.into()).collect();
    let claimed = claim.apply(&mut stream, &group, consumer, entries)?;
    Ok(Value::Array(vec![cursor.into(), claim.reply(overlay, claimed)?, Value::Array(deleted)]))
}
