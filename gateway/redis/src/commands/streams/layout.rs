//! [`Stream`]: how a stream and its consumer groups are stored in one tree.
//!
//! ```text
//! key                              value
//! c group(8) name                  a consumer: number(8) seen_ms(8) active_ms(8)
//! g name                           a group: number(8) last_id(16) entries_read(8)
//! p group(8) id(16)                a pending entry: delivered_ms(8) deliveries(8) consumer(8) its name
//! q group(8) consumer(8) id(16)    nothing: this indexes the pending entries by consumer
//! s id(16)                         an entry: count(4), and length(4) bytes for each field and value
//! ```
//!
//! Numbers are big endian. The entries come last, so that `XADD` appends to the tree and fills its pages.

use std::ops::{Range, RangeInclusive};

use bytes::{Buf, BufMut, Bytes, TryGetError};

use super::id::Id;
use crate::overlay::entries::{Entry, corrupt};
use crate::overlay::{Collection, Overlay, Stop, Type};
use crate::resp::value::Value;

/// The limit on the name of a group or a consumer. Each pending entry repeats its consumer's.
const NAME_BYTES_MAX: usize = 4096;
pub(super) const ENTRIES: &[u8] = b"s";
pub(super) const GROUPS: &[u8] = b"g";

/// The part of a stream that is in the root of its tree.
#[derive(Default)]
pub(super) struct Header {
    pub length: usize,
    /// New entries must have a greater id, even if this one was deleted.
    pub last_id: Id,
    /// The greatest id that `XDEL` has removed.
    pub max_deleted_id: Id,
    pub entries_added: i64,
    /// The number of the newest group or consumer.
    last_number: u64,
}

/// An entry of a stream, as opposed to one of its tree.
pub(super) struct StreamEntry {
    pub id: Id,
    /// The encoded fields, or `None` for a pending entry that was deleted.
    pub fields: Option<Bytes>,
}

pub(super) struct Group {
    pub name: Bytes,
    number: u64,
    /// The greatest id that was delivered.
    pub last_id: Id,
    /// How many entries were ever added up to `last_id`, if that is known.
    pub entries_read: Option<i64>,
}

pub(super) struct Consumer {
    pub name: Bytes,
    number: u64,
    /// The Unix time of its last read or claim.
    pub seen_ms: i64,
    /// The Unix time of the last one that gave it an entry.
    pub active_ms: Option<i64>,
}

/// An entry that was delivered and not acknowledged.
pub(super) struct Pending {
    pub id: Id,
    pub delivered_ms: i64,
    pub deliveries: i64,
    consumer_number: u64,
    pub consumer: Bytes,
}

/// An open stream. A missing key is an empty stream, which any write creates.
pub(super) struct Stream<'a> {
    tree: Collection<'a>,
    pub header: Header,
    /// The Unix time of the command.
    pub now_ms: i64,
}

/// The header and the entries.
impl<'a> Stream<'a> {
    pub fn open(overlay: &'a mut Overlay, key: &Bytes) -> Result<Self, Stop> {
        let now_ms = overlay.now_ms() as i64;
        let tree = overlay.collection(key, Type::Stream)?;
        let header = if tree.exists() { Header::decode(tree.header())? } else { Header::default() };
        if header.length > tree.len() {
            return Err(corrupt());
        }
        Ok(Self { tree, header, now_ms })
    }

    /// Like [`Self::open`], but a missing key is an error.
    pub fn open_existing(overlay: &'a mut Overlay, key: &Bytes) -> Result<Self, Stop> {
        let stream = Self::open(overlay, key)?;
        if stream.exists() { Ok(stream) } else { Err(Value::error("ERR no such key").into()) }
    }

    pub fn exists(&self) -> bool {
        self.tree.exists()
    }

    pub fn average_bytes(&self) -> usize {
        self.tree.tree().average_bytes()
    }

    /// Returns the milliseconds since `time_ms`, which a node with a faster clock may have written.
    pub fn elapsed_ms(&self, time_ms: i64) -> i64 {
        self.now_ms.saturating_sub(time_ms).max(0)
    }

    pub fn save_header(&mut self) -> Result<(), Stop> {
        let mut bytes = Vec::new();
        bytes.put_u64(self.header.length as u64);
        bytes.put_u128(self.header.last_id.0);
        bytes.put_u128(self.header.max_deleted_id.0);
        bytes.put_i64(self.header.entries_added);
        bytes.put_u64(self.header.last_number);
        self.tree.set_header(bytes.into())
    }

    /// Returns the ranks of all entries.
    pub fn all(&self) -> Range<usize> {
        self.tree.len().saturating_sub(self.header.length)..self.tree.len()
    }

    /// Returns the ranks of the entries with these ids.
    pub fn ranks(&mut self, ids: RangeInclusive<Id>) -> Result<Range<usize>, Stop> {
        let start = self.rank(*ids.start())?;
        let end = match ids.end().next() {
            Some(excluded) => self.rank(excluded)?,
            None => self.tree.len(),
        };
        Ok(start..end.max(start))
    }

    /// Returns the rank of the first entry from `id` on. A reader that has caught up needs no page for it.
    pub fn rank(&mut self, id: Id) -> Result<usize, Stop> {
        match id {
            Id::MIN => Ok(self.all().start),
            _ if id > self.header.last_id => Ok(self.tree.len()),
            _ => self.tree.rank(&with_id(ENTRIES, id)),
        }
    }

    pub fn entries(&mut self, ranks: Range<usize>) -> Result<Vec<StreamEntry>, Stop> {
        let decode = |entry: Entry| Ok(StreamEntry { id: id_of(&entry.key)?, fields: Some(entry.value) });
        self.tree.entries(ranks)?.into_iter().map(decode).collect()
    }

    pub fn first(&mut self) -> Result<Option<StreamEntry>, Stop> {
        Ok(self.entries(head(self.all(), 1))?.pop())
    }

    pub fn last(&mut self) -> Result<Option<StreamEntry>, Stop> {
        Ok(self.entries(tail(self.all(), 1))?.pop())
    }

    /// Returns the id of the first entry, or 0-0.
    pub fn first_id(&mut self) -> Result<Id, Stop> {
        Ok(self.first()?.map_or(Id::MIN, |entry| entry.id))
    }

    /// Returns one entry for each of `ids`, without fields if it does not exist.
    pub fn find(&mut self, ids: &[Id]) -> Result<Vec<StreamEntry>, Stop> {
        self.prefetch(ENTRIES, ids)?;
        ids.iter().map(|&id| Ok(StreamEntry { id, fields: self.tree.get(&with_id(ENTRIES, id))? })).collect()
    }

    /// Adds an entry, whose id is greater than the last one.
    pub fn append(&mut self, id: Id, fields: &[Bytes]) -> Result<(), Stop> {
        let mut value = Vec::new();
        value.put_u32(fields.len() as u32);
        for field in fields {
            value.put_u32(field.len() as u32);
            value.put_slice(field);
        }
        self.tree.insert(with_id(ENTRIES, id), value.into())?;
        self.header.length += 1;
        self.header.last_id = id;
        self.header.entries_added = self.header.entries_added.saturating_add(1);
        self.save_header()
    }

    /// Deletes entries, and returns how many existed.
    pub fn delete(&mut self, ids: &[Id]) -> Result<usize, Stop> {
        self.prefetch(ENTRIES, ids)?;
        let length = self.header.length;
        for &id in ids {
            if self.tree.remove(&with_id(ENTRIES, id))?.is_some() {
                self.header.length = self.header.length.saturating_sub(1);
                self.header.max_deleted_id = self.header.max_deleted_id.max(id);
                self.save_header()?;
            }
        }
        Ok(length - self.header.length)
    }

    pub fn remove_oldest(&mut self, count: usize) -> Result<(), Stop> {
        let ranks = head(self.all(), count);
        if ranks.is_empty() {
            return Ok(());
        }
        self.header.length -= ranks.len();
        self.tree.remove_range(ranks)?;
        self.save_header()
    }

    fn prefetch(&mut self, prefix: &[u8], ids: &[Id]) -> Result<(), Stop> {
        self.tree.prefetch(ids.iter().map(|id| with_id(prefix, *id)))
    }

    fn ranks_between(&mut self, start: &[u8], end: &[u8]) -> Result<Range<usize>, Stop> {
        self.tree.prefetch([start, end])?;
        let start = self.tree.rank(start)?;
        Ok(start..self.tree.rank(end)?.max(start))
    }
}

/// Groups, consumers and pending entries.
impl Stream<'_> {
    pub fn group(&mut self, name: &Bytes) -> Result<Option<Group>, Stop> {
        check_name(name)?;
        let value = self.tree.get(&join(GROUPS, name))?;
        value.map(|value| Group::decode(name.clone(), value)).transpose()
    }

    /// Returns the groups in the order of their names.
    pub fn groups(&mut self) -> Result<Vec<Group>, Stop> {
        let ranks = self.ranks_between(GROUPS, b"h")?;
        let decode = |entry: Entry| Group::decode(name_of(&entry.key, GROUPS)?, entry.value);
        self.tree.entries(ranks)?.into_iter().map(decode).collect()
    }

    pub fn create_group(&mut self, name: &Bytes, last_id: Id, entries_read: Option<i64>) -> Result<(), Stop> {
        let number = self.next_number()?;
        self.save_group(&Group { name: name.clone(), number, last_id, entries_read })
    }

    pub fn save_group(&mut self, group: &Group) -> Result<(), Stop> {
        let mut value = Vec::new();
        value.put_u64(group.number);
        value.put_u128(group.last_id.0);
        value.put_i64(group.entries_read.unwrap_or(-1));
        self.tree.insert(join(GROUPS, &group.name), value.into()).map(drop)
    }

    pub fn remove_group(&mut self, group: &Group) -> Result<(), Stop> {
        for tag in *b"cpq" {
            let ranks = self.ranks_of_group(tag, group)?;
            self.tree.remove_range(ranks)?;
        }
        self.tree.remove(&join(GROUPS, &group.name)).map(drop)
    }

    fn ranks_of_group(&mut self, tag: u8, group: &Group) -> Result<Range<usize>, Stop> {
        self.ranks_between(&prefix(tag, &[group.number]), &prefix(tag, &[group.number.wrapping_add(1)]))
    }

    fn next_number(&mut self) -> Result<u64, Stop> {
        self.header.last_number = self.header.last_number.checked_add(1).ok_or_else(corrupt)?;
        self.save_header()?;
        Ok(self.header.last_number)
    }

    pub fn consumer(&mut self, group: &Group, name: &Bytes) -> Result<Option<Consumer>, Stop> {
        check_name(name)?;
        let value = self.tree.get(&join(&group.consumer_prefix(), name))?;
        value.map(|value| Consumer::decode(name.clone(), value)).transpose()
    }

    /// Returns the consumers sorted by name, and loads the pages that count their pending entries.
    pub fn consumers(&mut self, group: &Group) -> Result<Vec<Consumer>, Stop> {
        let ranks = self.ranks_of_group(b'c', group)?;
        let prefix = group.consumer_prefix();
        let decode = |entry: Entry| Consumer::decode(name_of(&entry.key, &prefix)?, entry.value);
        let consumers =
            self.tree.entries(ranks)?.into_iter().map(decode).collect::<Result<Vec<_>, Stop>>()?;
        let bounds = |it: &Consumer| [Id::MIN, Id::MAX].map(|id| with_id(&group.index_prefix(it.number), id));
        self.tree.prefetch(consumers.iter().flat_map(bounds))?;
        Ok(consumers)
    }

    pub fn consumer_count(&mut self, group: &Group) -> Result<usize, Stop> {
        Ok(self.ranks_of_group(b'c', group)?.len())
    }

    pub fn consumer_or_create(&mut self, group: &Group, name: &Bytes) -> Result<Consumer, Stop> {
        if let Some(consumer) = self.consumer(group, name)? {
            return Ok(consumer);
        }
        let number = self.next_number()?;
        let consumer = Consumer { name: name.clone(), number, seen_ms: self.now_ms, active_ms: None };
        self.save_as_seen(group, &consumer)?;
        Ok(consumer)
    }

    /// Stores `consumer`, as seen now.
    pub fn save_as_seen(&mut self, group: &Group, consumer: &Consumer) -> Result<(), Stop> {
        let mut value = Vec::new();
        value.put_u64(consumer.number);
        value.put_i64(self.now_ms);
        value.put_i64(consumer.active_ms.unwrap_or(-1));
        self.tree.mark_consumed();
        self.tree.insert(join(&group.consumer_prefix(), &consumer.name), value.into()).map(drop)
    }

    /// Removes `consumer` and its pending entries, and returns their number.
    pub fn remove_consumer(&mut self, group: &Group, consumer: &Consumer) -> Result<usize, Stop> {
        let ranks = self.pending_ranks(group, Some(consumer), Id::ALL)?;
        let ids = self.ids(ranks)?;
        let count = self.acknowledge(group, &ids)?;
        self.tree.remove(&join(&group.consumer_prefix(), &consumer.name))?;
        Ok(count)
    }

    /// Returns the ranks of the pending entries with these ids, of one consumer or of all.
    pub fn pending_ranks(
        &mut self,
        group: &Group,
        consumer: Option<&Consumer>,
        ids: RangeInclusive<Id>,
    ) -> Result<Range<usize>, Stop> {
        let prefix = consumer.map_or_else(|| group.pending_prefix(), |it| group.index_prefix(it.number));
        self.ranks_between(&with_id(&prefix, *ids.start()), &join(&with_id(&prefix, *ids.end()), &[0]))
    }

    /// Returns the ids at some of the [`Self::pending_ranks`].
    pub fn ids(&mut self, ranks: Range<usize>) -> Result<Vec<Id>, Stop> {
        self.tree.entries(ranks)?.iter().map(|entry| id_of(&entry.key)).collect()
    }

    /// Returns the pending entries at some of the [`Self::pending_ranks`].
    pub fn pending_at(&mut self, group: &Group, ranks: Range<usize>) -> Result<Vec<Pending>, Stop> {
        let ids = self.ids(ranks)?;
        self.prefetch(&group.pending_prefix(), &ids)?;
        ids.into_iter().map(|id| self.pending(group, id)?.ok_or_else(corrupt)).collect()
    }

    pub fn pending(&mut self, group: &Group, id: Id) -> Result<Option<Pending>, Stop> {
        let value = self.tree.get(&with_id(&group.pending_prefix(), id))?;
        value.map(|value| Pending::decode(id, value)).transpose()
    }

    /// Loads the pages that it takes to acknowledge `ids`, or to assign them to `consumer`.
    pub fn prefetch_pending(
        &mut self,
        group: &Group,
        consumer: Option<&Consumer>,
        ids: &[Id],
    ) -> Result<(), Stop> {
        self.prefetch(&group.pending_prefix(), ids)?;
        let mut keys = Vec::new();
        for &id in ids {
            let owner = self.pending(group, id)?.map(|pending| pending.consumer_number);
            let numbers = owner.into_iter().chain(consumer.map(|consumer| consumer.number));
            keys.extend(numbers.map(|number| with_id(&group.index_prefix(number), id)));
        }
        self.tree.prefetch(keys)
    }

    /// Makes the entry `id` pending for `consumer`, and for no other consumer of the group.
    pub fn assign(
        &mut self,
        group: &Group,
        consumer: &Consumer,
        id: Id,
        delivered_ms: i64,
        deliveries: i64,
    ) -> Result<(), Stop> {
        let mut value = Vec::new();
        value.put_i64(delivered_ms);
        value.put_i64(deliveries);
        value.put_u64(consumer.number);
        value.put_slice(&consumer.name);
        if let Some(old) = self.tree.insert(with_id(&group.pending_prefix(), id), value.into())? {
            self.remove_from_index(group, &Pending::decode(id, old)?)?;
        }
        self.tree.insert(with_id(&group.index_prefix(consumer.number), id), Bytes::new()).map(drop)
    }

    /// Removes pending entries, and returns how many existed.
    pub fn acknowledge(&mut self, group: &Group, ids: &[Id]) -> Result<usize, Stop> {
        self.prefetch_pending(group, None, ids)?;
        let mut count = 0;
        for &id in ids {
            if let Some(value) = self.tree.remove(&with_id(&group.pending_prefix(), id))? {
                self.remove_from_index(group, &Pending::decode(id, value)?)?;
                count += 1;
            }
        }
        Ok(count)
    }

    fn remove_from_index(&mut self, group: &Group, pending: &Pending) -> Result<(), Stop> {
        self.tree.remove(&with_id(&group.index_prefix(pending.consumer_number), pending.id)).map(drop)
    }
}

impl Header {
    pub fn decode(mut bytes: Bytes) -> Result<Self, Stop> {
        Ok(Self {
            length: bytes.try_get_u64()? as usize,
            last_id: Id(bytes.try_get_u128()?),
            max_deleted_id: Id(bytes.try_get_u128()?),
            entries_added: bytes.try_get_i64()?,
            last_number: bytes.try_get_u64()?,
        })
    }
}

impl StreamEntry {
    /// Returns the memory that [`Self::reply`] takes.
    pub fn reply_bytes(&self) -> usize {
        let mut fields = self.fields.as_deref().unwrap_or_default();
        let values = fields.try_get_u32().unwrap_or(0) as usize + 3;
        fields.len() + values * size_of::<Value>()
    }

    pub fn reply(self) -> Result<Value, Stop> {
        let Some(mut bytes) = self.fields else {
            return Ok(Value::Array(vec![self.id.into(), Value::NullArray]));
        };
        let count = bytes.try_get_u32()? as usize;
        let mut fields = Vec::with_capacity(count.min(bytes.len() / size_of::<u32>()));
        for _ in 0..count {
            let length = bytes.try_get_u32()? as usize;
            if length > bytes.len() {
                return Err(corrupt());
            }
            fields.push(Value::Bulk(bytes.split_to(length)));
        }
        Ok(Value::Array(vec![self.id.into(), Value::Array(fields)]))
    }
}

impl Group {
    pub fn decode(name: Bytes, mut value: Bytes) -> Result<Self, Stop> {
        Ok(Self {
            name,
            number: value.try_get_u64()?,
            last_id: Id(value.try_get_u128()?),
            entries_read: unless_negative(value.try_get_i64()?),
        })
    }

    pub fn consumer_prefix(&self) -> Vec<u8> {
        prefix(b'c', &[self.number])
    }

    pub fn pending_prefix(&self) -> Vec<u8> {
        prefix(b'p', &[self.number])
    }

    fn index_prefix(&self, consumer: u64) -> Vec<u8> {
        prefix(b'q', &[self.number, consumer])
    }
}

impl Consumer {
    pub fn decode(name: Bytes, mut value: Bytes) -> Result<Self, Stop> {
        Ok(Self {
            name,
            number: value.try_get_u64()?,
            seen_ms: value.try_get_i64()?,
            active_ms: unless_negative(value.try_get_i64()?),
        })
    }
}

impl Pending {
    pub fn decode(id: Id, mut value: Bytes) -> Result<Self, Stop> {
        Ok(Self {
            id,
            delivered_ms: value.try_get_i64()?,
            deliveries: value.try_get_i64()?,
            consumer_number: value.try_get_u64()?,
            consumer: value,
        })
    }
}

/// Returns the first `count` of `ranks`.
pub(super) fn head(ranks: Range<usize>, count: usize) -> Range<usize> {
    ranks.start..ranks.start + count.min(ranks.len())
}

/// Returns the last `count` of `ranks`.
pub(super) fn tail(ranks: Range<usize>, count: usize) -> Range<usize> {
    ranks.end - count.min(ranks.len())..ranks.end
}

pub(super) fn unless_negative(number: i64) -> Option<i64> {
    (number >= 0).then_some(number)
}

fn check_name(name: &[u8]) -> Result<(), Value> {
    if name.len() > NAME_BYTES_MAX {
        return Err(Value::error(format!(
            "ERR the name is {} bytes: names of groups and consumers must be at most {NAME_BYTES_MAX} bytes",
            name.len()
        )));
    }
    Ok(())
}

fn prefix(tag: u8, numbers: &[u64]) -> Vec<u8> {
    std::iter::once(tag).chain(numbers.iter().flat_map(|number| number.to_be_bytes())).collect()
}

fn join(prefix: &[u8], rest: &[u8]) -> Bytes {
    [prefix, rest].concat().into()
}

pub(super) fn with_id(prefix: &[u8], id: Id) -> Bytes {
    join(prefix, &id.0.to_be_bytes())
}

pub(super) fn id_of(key: &[u8]) -> Result<Id, Stop> {
    key.last_chunk().map(|bytes| Id(u128::from_be_bytes(*bytes))).ok_or_else(corrupt)
}

pub(super) fn name_of(key: &Bytes, prefix: &[u8]) -> Result<Bytes, Stop> {
    key.starts_with(prefix).then(|| key.slice(prefix.len()..)).ok_or_else(corrupt)
}

impl From<TryGetError> for Stop {
    fn from(_: TryGetError) -> Self {
        corrupt()
    }
}
