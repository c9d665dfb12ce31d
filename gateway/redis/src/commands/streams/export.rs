//! Turns a stream into commands, with its groups, their consumers and their pending entries.
//!
//! An entry stays pending after it is deleted, but `XCLAIM` accepts only entries that exist. So the copy gets
//! a *placeholder* for each such entry, until it has been claimed.

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_proto::export_v1::RedisCommand;
use flotilla_types::engine::prefix_end;

use super::id::Id;
use super::layout::{ENTRIES, GROUPS, Group, Header, Pending, StreamEntry, id_of, name_of, with_id};
use crate::commands::export::{Position, TreeReader, command, text};
use crate::overlay::Stop;
use crate::overlay::entries::{Entry, corrupt};
use crate::resp::value::Value;

/// The phases, in their order. The first and the last go by ids, and the others by ranks.
const ADD_ENTRIES: u8 = 0;
const CREATE_GROUPS: u8 = 1;
const CREATE_CONSUMERS: u8 = 2;
const CLAIM: u8 = 3;
const REMOVE_PLACEHOLDERS: u8 = 4;
/// The first bytes of the keys of consumers and of pending entries.
const CONSUMERS: &[u8] = b"c";
const PENDING: &[u8] = b"p";
/// The most entries and placeholders of one part.
const PART_IDS_MAX: usize = 1024;

struct Exporter<'a, 'r> {
    reader: &'a mut TreeReader<'r>,
    commands: &'a mut Vec<RedisCommand>,
    header: Header,
    groups: Vec<Group>,
}

/// Entries with ascending ids, which lack fields if they are placeholders, and the id at which more follow.
type Entries = (Vec<StreamEntry>, Option<Id>);

/// Appends the commands at a position, and returns the next position, if there is one.
pub(in crate::commands) fn part(
    reader: &mut TreeReader<'_>,
    (phase, at): Position,
    commands: &mut Vec<RedisCommand>,
) -> Result<Option<Position>, Stop> {
    let header = Header::decode(reader.tree.header.clone())?;
    let mut exporter = Exporter { reader, commands, header, groups: Vec::new() };
    let mut next = Some(0);
    while let Some(skipped) = next {
        let entries;
        (entries, next) = exporter.entries_after(GROUPS, skipped)?;
        for entry in entries {
            exporter.groups.push(decode_group(entry)?);
        }
    }
    let rest = match phase {
        ADD_ENTRIES => exporter.add_entries(Id(at))?,
        CREATE_GROUPS => exporter.for_each(GROUPS, at, Exporter::create_group)?,
        CREATE_CONSUMERS => exporter.for_each(CONSUMERS, at, Exporter::create_consumer)?,
        CLAIM => exporter.for_each(PENDING, at, Exporter::claim)?,
        REMOVE_PLACEHOLDERS => return Ok(exporter.finish(Id(at))?.map(|at| (phase, at))),
        _ => return Err(corrupt()),
    };
    Ok(Some(rest.map_or((phase + 1, 0), |at| (phase, at))))
}

fn decode_group(entry: Entry) -> Result<Group, Stop> {
    Group::decode(name_of(&entry.key, GROUPS)?, entry.value)
}

impl Exporter<'_, '_> {
    fn add_entries(&mut self, start: Id) -> Result<Option<u128>, Stop> {
        let (mut entries, next) = self.entries_and_placeholders(start)?;
        if start == Id::MIN && entries.is_empty() {
            // `XADD` is what creates the stream.
            entries.push(StreamEntry { id: Id(1), fields: None });
        }
        for entry in entries {
            let mut args = vec![entry.id.text()];
            let Value::Array(mut reply) = entry.reply()? else { return Err(corrupt()) };
            match reply.pop() {
                Some(Value::Array(fields)) => {
                    args.extend(fields.into_iter().filter_map(|field| match field {
                        Value::Bulk(field) => Some(field),
                        _ => None,
                    }))
                }
                _ => args.extend([Bytes::new(), Bytes::new()]),
            }
            self.commands.push(command("XADD", args));
        }
        Ok(next.map(|id| id.0))
    }

    fn create_group(&self, entry: Entry) -> Result<RedisCommand, Stop> {
        let Group { name, last_id, entries_read, .. } = decode_group(entry)?;
        let args = vec![name, last_id.text(), text("ENTRIESREAD"), text(entries_read.unwrap_or(-1))];
        Ok(command("XGROUP CREATE", args))
    }

    fn create_consumer(&self, entry: Entry) -> Result<RedisCommand, Stop> {
        let group = self.group_of(&entry, Group::consumer_prefix)?;
        let name = name_of(&entry.key, &group.consumer_prefix())?;
        Ok(command("XGROUP CREATECONSUMER", vec![group.name.clone(), name]))
    }

    fn claim(&self, entry: Entry) -> Result<RedisCommand, Stop> {
        let group = self.group_of(&entry, Group::pending_prefix)?;
        let Pending { id, delivered_ms, deliveries, consumer, .. } =
            Pending::decode(id_of(&entry.key)?, entry.value)?;
        let mut args = vec![group.name.clone(), consumer, text(0), id.text()];
        args.extend(format!("RETRYCOUNT {deliveries} TIME {delivered_ms} FORCE JUSTID").split(' ').map(text));
        Ok(command("XCLAIM", args))
    }

    /// Removes the placeholders from `start` on. After the last one, it sets the stream's ids and counter.
    fn finish(&mut self, start: Id) -> Result<Option<u128>, Stop> {
        let first_id = self.entries_from(ENTRIES, Id::MIN)?.0.first().map(|entry| entry.id);
        let has_pending = !self.reader.ranks(PENDING, &prefix_end(PENDING))?.is_empty();
        match first_id {
            None => self.commands.push(command("XTRIM", vec![text("MAXLEN"), text(0)])),
            Some(first_id) if has_pending => {
                // `XDEL` before the first real entry would make the lag of the groups unknown.
                if start == Id::MIN {
                    self.commands.push(command("XTRIM", vec![text("MINID"), first_id.text()]));
                }
                let (entries, next) = self.entries_and_placeholders(start.max(first_id))?;
                let placeholders = entries.iter().filter(|entry| entry.fields.is_none());
                self.commands.extend(placeholders.map(|entry| command("XDEL", vec![entry.id.text()])));
                if let Some(next) = next {
                    return Ok(Some(next.0));
                }
            }
            Some(_) => {}
        }
        let Header { last_id, max_deleted_id, entries_added, .. } = self.header;
        let mut args = vec![last_id.text(), text("ENTRIESADDED"), text(entries_added)];
        args.extend([text("MAXDELETEDID"), max_deleted_id.text()]);
        self.commands.push(command("XSETID", args));
        Ok(None)
    }

    /// Returns the next entries from `start` on, merged with the placeholders of all groups.
    fn entries_and_placeholders(&mut self, start: Id) -> Result<Entries, Stop> {
        let (entries, mut next) = self.entries_from(ENTRIES, start)?;
        let mut merged: BTreeMap<_, _> = entries.into_iter().map(|entry| (entry.id, entry.fields)).collect();
        for prefix in self.groups.iter().map(Group::pending_prefix).collect::<Vec<_>>() {
            let (pending, more) = self.entries_from(&prefix, start)?;
            for entry in pending {
                merged.entry(entry.id).or_insert(None);
            }
            next = [next, more, merged.keys().nth(PART_IDS_MAX).copied()].into_iter().flatten().min();
            merged.retain(|id, _| next.is_none_or(|next| *id < next));
        }
        Ok((merged.into_iter().map(|(id, fields)| StreamEntry { id, fields }).collect(), next))
    }

    /// Returns the first of the tree's entries whose keys are `prefix` and an id from `start` on.
    fn entries_from(&mut self, prefix: &[u8], start: Id) -> Result<Entries, Stop> {
        let ranks = self.reader.ranks(&with_id(prefix, start), &prefix_end(prefix))?;
        let count = ranks.len();
        let decode = |entry: Entry| Ok(StreamEntry { id: id_of(&entry.key)?, fields: Some(entry.value) });
        let entries = self.reader.first_entries(ranks)?.into_iter().map(decode);
        let entries = entries.collect::<Result<Vec<_>, Stop>>()?;
        let next = entries.last().filter(|_| entries.len() < count).and_then(|last| last.id.next());
        Ok((entries, next))
    }

    /// Returns the tree's next entries with `prefix` after the first `skipped`, and how many to skip next.
    fn entries_after(&mut self, prefix: &[u8], skipped: u128) -> Result<(Vec<Entry>, Option<u128>), Stop> {
        let ranks = self.reader.ranks(prefix, &prefix_end(prefix))?;
        let skipped = usize::try_from(skipped).unwrap_or(usize::MAX).min(ranks.len());
        let entries = self.reader.first_entries(ranks.start + skipped..ranks.end)?;
        let read = skipped + entries.len();
        Ok((entries, (read < ranks.len()).then_some(read as u128)))
    }

    /// Appends a command for each of [`Self::entries_after`].
    fn for_each(
        &mut self,
        prefix: &[u8],
        skipped: u128,
        to_command: fn(&Self, Entry) -> Result<RedisCommand, Stop>,
    ) -> Result<Option<u128>, Stop> {
        let (entries, next) = self.entries_after(prefix, skipped)?;
        for entry in entries {
            let command = to_command(self, entry)?;
            self.commands.push(command);
        }
        Ok(next)
    }

    fn group_of(&self, entry: &Entry, prefix: fn(&Group) -> Vec<u8>) -> Result<&Group, Stop> {
        self.groups.iter().find(|group| entry.key.starts_with(&prefix(group))).ok_or_else(corrupt)
    }
}
