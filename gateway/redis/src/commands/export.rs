//! Turns a stored collection into the commands that rebuild it, for `flotilla export`.
//!
//! It works in parts of a bounded size, and keeps no state between them. The first command deletes the key,
//! so an import can be repeated. The commands do not set the key's expiry time.

use std::ops::Range;

use bytes::{Buf, Bytes};
use flotilla_proto::export_v1::RedisCommand;
use flotilla_proto::kv_v1::ValueType;
use flotilla_types::keys::{GENERATION_BYTES, generation_of, page_key};
use flotilla_types::{Slot, slot_of_key};

use super::{members, sorted_sets, streams};
use crate::overlay::Stop;
use crate::overlay::entries::corrupt;
use crate::tree::{Entry, Fault, Page, PageId, Pages, Tree};

/// The most entries that one read returns.
const READ_ENTRIES_MAX: usize = 1024;
/// A read of several entries loads no further page once it has this much.
const READ_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The most elements of one command. Each may change its own pages in the cluster that imports it.
const COMMAND_ELEMENTS_MAX: usize = 128;
/// The size of a command beyond which it gets no further element.
const COMMAND_BYTES: usize = 256 * 1024;

/// A collection in a store that does not change.
pub struct StoredCollection<'a> {
    /// Its type.
    pub kind: ValueType,
    /// Its stored key.
    pub key: &'a [u8],
    /// The value of that key's row.
    pub metadata: &'a Bytes,
}

/// Some of the commands that rebuild a collection.
pub struct Part {
    /// The commands, of which there may be none.
    pub commands: Vec<RedisCommand>,
    /// The position of the next part, if there is one. It is not empty.
    pub next: Option<Bytes>,
    /// The size of the pages that were loaded for this part, in bytes.
    pub read_bytes: usize,
}

/// Where a part begins: a phase, which only a stream has several of, and a rank or an id within it.
pub(super) type Position = (u8, u128);

/// Reads a tree, and loads each page when it is needed.
pub(super) struct TreeReader<'a> {
    pub tree: Tree,
    pages: LoadedPages<'a>,
}

struct LoadedPages<'a> {
    load: &'a mut dyn FnMut(Bytes) -> Option<Bytes>,
    slot: Slot,
    generation: u128,
    bytes: usize,
    /// The value of `bytes` from which pages count as missing.
    bytes_max: usize,
}

/// Returns the command `name`, whose key precedes `args`.
pub fn command(name: &str, args: Vec<Bytes>) -> RedisCommand {
    RedisCommand { name: name.to_owned(), args }
}

pub(super) fn text(value: impl ToString) -> Bytes {
    value.to_string().into()
}

impl StoredCollection<'_> {
    /// Returns the part at `position`, which is empty for the first. `load` returns the value of a page's
    /// row. Returns `None` if `load` does, or if the collection is corrupt.
    pub fn part(&self, mut position: &[u8], load: &mut dyn FnMut(Bytes) -> Option<Bytes>) -> Option<Part> {
        let tree = Tree::decode(self.metadata.slice_ref(self.metadata.get(GENERATION_BYTES..)?)).ok()?;
        let slot = slot_of_key(self.key);
        let pages =
            LoadedPages { load, slot, generation: generation_of(self.metadata), bytes: 0, bytes_max: 0 };
        let mut reader = TreeReader { tree, pages };
        let mut commands = Vec::new();
        let position = if position.is_empty() {
            commands.push(command("DEL", Vec::new()));
            (0, 0)
        } else {
            (position.try_get_u8().ok()?, position.try_get_u128().ok()?)
        };
        let next = match self.kind {
            ValueType::Stream => streams::export::part(&mut reader, position, &mut commands),
            kind => elements(&mut reader, kind, usize::try_from(position.1).ok()?, &mut commands),
        };
        let next = next.ok()?.map(|(phase, at)| [&[phase][..], &at.to_be_bytes()].concat().into());
        Some(Part { commands, next, read_bytes: reader.pages.bytes })
    }
}

/// Appends the commands for the elements from `rank` on of a list, hash, set or sorted set.
fn elements(
    reader: &mut TreeReader<'_>,
    kind: ValueType,
    rank: usize,
    commands: &mut Vec<RedisCommand>,
) -> Result<Option<Position>, Stop> {
    // The second half of a sorted set's entries is an index.
    let count = if kind == ValueType::SortedSet { reader.tree.len() / 2 } else { reader.tree.len() };
    let entries = reader.first_entries(rank..count)?;
    let next = rank + entries.len();
    match kind {
        ValueType::List => add("RPUSH", entries.into_iter().map(|entry| [entry.value]), commands),
        ValueType::Set => add("SADD", members::in_order(entries)?.map(|(name, _)| [name]), commands),
        ValueType::Hash => {
            add("HSET", members::in_order(entries)?.map(|(name, value)| [name, value]), commands)
        }
        ValueType::SortedSet => {
            let scored = |entry: &Entry| {
                let score = sorted_sets::decode_score(&entry.value)? + 0.0;
                Ok([text(format_args!("{score:?}")), members::name(&entry.key)])
            };
            add("ZADD", entries.iter().map(scored).collect::<Result<Vec<_>, Stop>>()?, commands);
        }
        ValueType::String | ValueType::Stream | ValueType::Keyspace => return Err(corrupt()),
    }
    Ok((next < count).then_some((0, next as u128)))
}

/// Appends as many commands `name` as it takes to add `elements`.
fn add<const WORDS: usize>(
    name: &str,
    elements: impl IntoIterator<Item = [Bytes; WORDS]>,
    commands: &mut Vec<RedisCommand>,
) {
    let mut args = Vec::new();
    let mut bytes = 0;
    for element in elements {
        bytes += element.iter().map(Bytes::len).sum::<usize>();
        args.extend(element);
        if bytes >= COMMAND_BYTES || args.len() >= COMMAND_ELEMENTS_MAX * WORDS {
            commands.push(command(name, std::mem::take(&mut args)));
            bytes = 0;
        }
    }
    if !args.is_empty() {
        commands.push(command(name, args));
    }
}

impl TreeReader<'_> {
    /// Returns the entries at the start of `ranks`: a bounded number and size, but at least one if it exists.
    pub fn first_entries(&mut self, ranks: Range<usize>) -> Result<Vec<Entry>, Stop> {
        let mut count = ranks.len().min(READ_ENTRIES_MAX);
        loop {
            self.pages.bytes_max = if count > 1 { self.pages.bytes + READ_BYTES_MAX } else { usize::MAX };
            match self.tree.entries(&mut self.pages, ranks.start..ranks.start + count) {
                Err(Fault::Missing) if count > 1 => count = count.div_ceil(4),
                result => return result.map_err(|_| corrupt()),
            }
        }
    }

    /// Returns the ranks of the entries whose keys are from `start` up to but excluding `end`.
    pub fn ranks(&mut self, start: &[u8], end: &[u8]) -> Result<Range<usize>, Stop> {
        self.pages.bytes_max = usize::MAX;
        let mut rank = |key: &[u8]| self.tree.rank(&mut self.pages, key).map_err(|_| corrupt());
        Ok(rank(start)?..rank(end)?)
    }
}

impl Pages for LoadedPages<'_> {
    fn get(&mut self, id: PageId) -> Option<Page> {
        if self.bytes >= self.bytes_max {
            return None;
        }
        let row = (self.load)(page_key(self.slot, self.generation, id.number))?;
        self.bytes += row.len();
        Page::decode(row).ok().filter(|page| page.stamp() == id.stamp)
    }

    fn request(&mut self, _: PageId, _: usize) {}

    fn readahead_bytes(&self) -> usize {
        0
    }
}
