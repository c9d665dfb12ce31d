//! The rows of a tree. A number without a width in bytes is an LEB128 varint, and a string has its length
//! first.
//!
//! ```text
//!   root         format(1) page_bytes last_page header node
//!   page         stamp(8) node
//!   node         height(1) item_count item...
//!   leaf item    key value
//!   inner item   separator page_number stamp(8) entries bytes
//! ```

use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use prost::encoding::{decode_varint, encode_varint};

use super::node::{Content, ENTRY_OVERHEAD_BYTES, Item, Node, Position};
use super::{Encoded, Entry, Fault, PageId, Tree};

const FORMAT: u8 = 1;
/// The size of a row without its items and header, rounded up.
pub(super) const FRAMING_BYTES: usize = 16;
/// Numbers are limited to this many bits, so that arithmetic on those of a corrupt row cannot overflow.
const VARINT_BITS: u32 = 56;
/// The numbers below this take one byte. Most lengths do, and a scan of a leaf reads little else.
const VARINT_ONE_BYTE_END: u8 = 0x80;
/// Each level takes twice as many insertions as the one below, so no tree is this high.
const HEIGHT_MAX: u8 = 64;
/// More items than fit into a page.
const ITEMS_MAX: usize = 1 << 16;

/// A well-formed page. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct Page {
    stamp: u64,
    pub(super) body: Body,
}

#[derive(Clone)]
pub(super) enum Body {
    Node(Arc<Node>),
    /// A stored leaf is decoded only when that is needed, because it then takes several times the memory.
    Leaf(EncodedLeaf),
}

#[derive(Clone)]
pub(super) struct EncodedLeaf {
    count: usize,
    items: Bytes,
}

impl Page {
    /// Checks the value of a page's row, and keeps references into it.
    pub fn decode(mut row: Bytes) -> Result<Self, Fault> {
        let stamp = row.try_get_u64().map_err(|_| Fault::Corrupt)?;
        Ok(Self { stamp, body: Body::decode(row)? })
    }

    pub fn stamp(&self) -> u64 {
        self.stamp
    }

    /// Returns the approximate size in memory, including the row.
    pub fn memory_bytes(&self) -> usize {
        let body_bytes = match &self.body {
            Body::Node(node) => size_of_val(node.items()) + node.totals().own_bytes,
            Body::Leaf(leaf) => leaf.items.len().max(leaf.count * ENTRY_OVERHEAD_BYTES),
        };
        size_of::<Self>() + body_bytes
    }
}

impl Body {
    fn decode(mut row: Bytes) -> Result<Self, Fault> {
        let height = row.try_get_u8().map_err(|_| Fault::Corrupt)?;
        let count = take_size(&mut row)?;
        if height > HEIGHT_MAX || count > ITEMS_MAX {
            return Err(Fault::Corrupt);
        }
        if height == 0 {
            let mut rest = &row[..];
            let is_valid = (0..2 * count).all(|_| take_slice(&mut rest).is_some()) && rest.is_empty();
            return is_valid.then_some(Self::Leaf(EncodedLeaf { count, items: row })).ok_or(Fault::Corrupt);
        }
        let node = Node::new(height, (0..count).map(|_| take_child(&mut row)).collect::<Result<_, _>>()?);
        let is_valid = count > 0 && row.is_empty() && (node.totals().bytes as u64) < 1 << VARINT_BITS;
        is_valid.then(|| Self::Node(Arc::new(node))).ok_or(Fault::Corrupt)
    }

    pub fn height_and_entries(&self) -> (u8, usize) {
        match self {
            Self::Node(node) => (node.height, node.totals().entries),
            Self::Leaf(leaf) => (0, leaf.count),
        }
    }

    pub fn into_node(self) -> Arc<Node> {
        let leaf = match self {
            Self::Node(node) => return node,
            Self::Leaf(leaf) => leaf,
        };
        let mut items = Vec::with_capacity(leaf.count + 1);
        let entries = leaf.entries(0..leaf.count);
        items.extend(entries.map(|Entry { key, value }| Item { key, content: Content::Value(value) }));
        Arc::new(Node::new(0, items))
    }
}

impl EncodedLeaf {
    fn pairs(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = &self.items[..];
        std::iter::from_fn(move || Some((take_slice(&mut rest)?, take_slice(&mut rest)?)))
    }

    fn entry(&self, (key, value): (&[u8], &[u8])) -> Entry {
        Entry { key: self.items.slice_ref(key), value: self.items.slice_ref(value) }
    }

    pub fn entries(&self, ranks: Range<usize>) -> impl Iterator<Item = Entry> {
        self.pairs().skip(ranks.start).take(ranks.len()).map(|pair| self.entry(pair))
    }

    /// Returns the rank of `position`, and the entry there.
    pub fn locate(&self, position: Position<'_>) -> (usize, Option<Entry>) {
        match position {
            Position::Key(wanted) => match self.pairs().enumerate().find(|(_, (key, _))| *key >= wanted) {
                Some((rank, pair)) => (rank, (pair.0 == wanted).then(|| self.entry(pair))),
                None => (self.count, None),
            },
            Position::At(rank) => (rank, self.entries(rank..self.count).next()),
            Position::Before(rank) => (rank, None),
        }
    }
}

impl Tree {
    /// Decodes an [`Encoded::root`].
    pub fn decode(mut root: Bytes) -> Result<Self, Fault> {
        if root.try_get_u8().ok() != Some(FORMAT) {
            return Err(Fault::Corrupt);
        }
        let page_bytes = take_size(&mut root)?;
        let last_page = take_varint(&mut root)?;
        let header = take_string(&mut root)?;
        let root = Body::decode(root)?.into_node();
        Ok(Self { root, header, is_scattered: false, page_bytes, last_page, released: Arc::default() })
    }

    /// Returns the changes since the tree was decoded. No other call for this tree may use the same `stamp`.
    pub fn encode(&self, stamp: u64) -> Encoded {
        let mut encoder =
            Encoder { stamp, last_page: self.last_page, unused: self.released.to_vec(), pages: Vec::new() };
        let mut node = Vec::with_capacity(FRAMING_BYTES + self.root.totals().own_bytes);
        encoder.put_node(&mut node, &self.root);
        let mut root = vec![FORMAT];
        put_varint(&mut root, self.page_bytes as u64);
        put_varint(&mut root, encoder.last_page);
        put_string(&mut root, &self.header);
        root.append(&mut node);
        Encoded { root: root.into(), pages: encoder.pages, freed: encoder.unused }
    }
}

struct Encoder {
    stamp: u64,
    last_page: u64,
    /// The released page numbers. Reusing one replaces a deletion and a put with a put.
    unused: Vec<u64>,
    pages: Vec<(u64, Bytes)>,
}

impl Encoder {
    fn put_node(&mut self, row: &mut Vec<u8>, node: &Node) {
        row.push(node.height);
        put_varint(row, node.items().len() as u64);
        for item in node.items() {
            put_string(row, &item.key);
            let id = match &item.content {
                Content::Value(value) => {
                    put_string(row, value);
                    continue;
                }
                Content::Stored { id, .. } => *id,
                Content::Dirty(child) => self.add_page(child),
            };
            put_varint(row, id.number);
            row.put_u64(id.stamp);
            put_varint(row, item.entries() as u64);
            put_varint(row, item.subtree_bytes() as u64);
        }
    }

    fn add_page(&mut self, node: &Node) -> PageId {
        let mut row = Vec::with_capacity(FRAMING_BYTES + node.totals().own_bytes);
        row.put_u64(self.stamp);
        self.put_node(&mut row, node);
        let number = self.unused.pop().unwrap_or_else(|| {
            self.last_page += 1;
            self.last_page
        });
        self.pages.push((number, row.into()));
        PageId { number, stamp: self.stamp }
    }
}

fn take_child(row: &mut Bytes) -> Result<Item, Fault> {
    let key = take_string(row)?;
    let number = take_varint(row)?;
    let stamp = row.try_get_u64().map_err(|_| Fault::Corrupt)?;
    let entries = take_size(row)?;
    let bytes = take_size(row)?;
    let content = Content::Stored { id: PageId { number, stamp }, entries, bytes };
    (1..=bytes).contains(&entries).then_some(Item { key, content }).ok_or(Fault::Corrupt)
}

/// Appends `number`, which must be below 2^56.
pub(crate) fn put_varint(row: &mut Vec<u8>, number: u64) {
    if number < u64::from(VARINT_ONE_BYTE_END) { row.push(number as u8) } else { encode_varint(number, row) }
}

/// Removes a number from the start of `row`.
pub(crate) fn take_varint(row: &mut impl Buf) -> Result<u64, Fault> {
    decode_varint(row).ok().filter(|number| *number < 1 << VARINT_BITS).ok_or(Fault::Corrupt)
}

fn take_size(row: &mut impl Buf) -> Result<usize, Fault> {
    usize::try_from(take_varint(row)?).map_err(|_| Fault::Corrupt)
}

fn put_string(row: &mut Vec<u8>, string: &[u8]) {
    put_varint(row, string.len() as u64);
    row.extend_from_slice(string);
}

#[inline]
fn take_slice<'a>(row: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = match (*row).split_first()? {
        (&length, rest) if length < VARINT_ONE_BYTE_END => {
            *row = rest;
            length.into()
        }
        _ => take_size(row).ok()?,
    };
    let (string, rest) = row.split_at_checked(length)?;
    *row = rest;
    Some(string)
}

fn take_string(row: &mut Bytes) -> Result<Bytes, Fault> {
    let length = take_size(row)?;
    (length <= row.len()).then(|| row.split_to(length)).ok_or(Fault::Corrupt)
}
