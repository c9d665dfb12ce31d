//! The reserved keys, under which Redis databases, the pages of collections and etcd keyspaces are stored.
//!
//! ```text
//!   name                                    a key of database 0, which all APIs share
//!   R 01 database(1) name                   a key of databases 1 to 15
//!   R 02 slot(2) generation(16) page(8)     a page of a collection
//!   R 03 slot(2) generation(16)             a garbage row: the pages of this generation await deletion
//!   R 04 slot(2) id(16)                     a receipt, which has the replies of forwarded Redis commands
//!   R 05 slot(2) name                       the header of an etcd keyspace
//!   R 02 slot(2) generation(16) row         any other row of a keyspace
//! ```
//!
//! `R` is eight 0xFF bytes, so reserved keys sort after all others. Only a node may name them. A name has the
//! same slot in every database.
//!
//! The key of a collection holds its *metadata row*, whose value starts with a *generation*: a random number
//! that identifies its pages, or 0 if it has none. The pages have the slot of the metadata row. The header of
//! a keyspace is a metadata row too, and the keyspace's other rows count as its pages.

use bytes::Bytes;

use crate::engine::prefix_end;
use crate::slot::{Slot, slot_of_key};

/// The number of databases.
pub const DATABASES: u8 = 16;
/// By how many bytes a stored key of databases 1 to 15 is longer than its name.
pub const DATABASE_PREFIX_BYTES: usize = MARKER.len() + 2;
/// The smallest reserved key, which is the exclusive end of database 0.
pub const RESERVED_START: &[u8] = b"\xff\xff\xff\xff\xff\xff\xff\xff\x00";
/// The error message for a request that names a reserved key.
pub const RESERVED_MESSAGE: &str =
    "keys of more than 8 bytes that start with eight 0xFF bytes are reserved: choose another key";
/// The size of a generation.
pub const GENERATION_BYTES: usize = 16;
/// The keyspace of a caller that has been granted no other.
pub const DEFAULT_KEYSPACE: &str = "default";
/// The maximum length of a keyspace's name.
const KEYSPACE_NAME_BYTES_MAX: usize = 64;

const MARKER: &[u8] = &[0xff; 8];
const DATABASE: u8 = 1;
const PAGE: u8 = 2;
const GARBAGE: u8 = 3;
const RECEIPT: u8 = 4;
const KEYSPACE: u8 = 5;

/// Returns whether only a node may name `key`.
pub fn is_reserved(key: &[u8]) -> bool {
    key.len() > MARKER.len() && key.starts_with(MARKER)
}

/// Returns whether `key` belongs to no database, like a page or a garbage row.
pub fn is_hidden(key: &[u8]) -> bool {
    split_database(key).is_none()
}

/// Returns the stored form of a key or a prefix of `database`, which must be below [`DATABASES`].
pub fn database_key(database: u8, name: &Bytes) -> Bytes {
    if database == 0 { name.clone() } else { [MARKER, &[DATABASE, database], &name[..]].concat().into() }
}

/// Returns the prefix of the stored keys of `database`. It is empty for database 0.
pub fn database_prefix(database: u8) -> Bytes {
    database_key(database, &Bytes::new())
}

/// Returns the database and the name of a stored key, unless it is [hidden](is_hidden).
pub fn split_database(key: &[u8]) -> Option<(u8, &[u8])> {
    match key.strip_prefix(MARKER) {
        None | Some([]) => Some((0, key)),
        Some([DATABASE, database @ 1..DATABASES, name @ ..]) => Some((*database, name)),
        Some(_) => None,
    }
}

/// Returns the set that has only the database of `key`, as one bit for each. It is empty for a hidden key.
pub fn database_bit(key: &[u8]) -> u32 {
    split_database(key).map_or(0, |(database, _)| 1 << database)
}

/// Returns whether the stored `key` starts with `prefix`. A prefix of database 0 has no reserved keys.
pub fn has_prefix(key: &[u8], prefix: &[u8]) -> bool {
    key.starts_with(prefix) && is_reserved(key) == is_reserved(prefix)
}

/// Returns the end of the part of `start..end` that is in the database of `start`. An empty `end` means
/// unbounded. The result is never empty. The headers of keyspaces count as a database.
pub fn range_end(start: &[u8], end: &Bytes) -> Bytes {
    let limit = match split_database(start) {
        Some((0, _)) => Bytes::from_static(RESERVED_START),
        Some(_) => prefix_end(&start[..DATABASE_PREFIX_BYTES]).into(),
        None if is_keyspace(start) => prefix_end(&keyspaces_prefix()).into(),
        None => Bytes::copy_from_slice(start),
    };
    if end.is_empty() || *end > limit { limit } else { end.clone() }
}

/// Returns a long prefix that all keys in `start..end` share. An empty `end` means unbounded.
pub fn covering_prefix(start: &Bytes, end: &Bytes) -> Bytes {
    let end = range_end(start, end);
    let common = start.iter().zip(&end[..]).take_while(|(left, right)| left == right).count();
    let longer = start.get(..=common).filter(|longer| prefix_end(longer) == end[..]);
    start.slice(..common + usize::from(longer.is_some()))
}

/// Returns the key of a page of the collection whose metadata row is in `slot`.
pub fn page_key(slot: Slot, generation: u128, page: u64) -> Bytes {
    [MARKER, &[PAGE], &slot.get().to_be_bytes(), &generation.to_be_bytes(), &page.to_be_bytes()]
        .concat()
        .into()
}

/// Returns the common prefix of the pages of a generation.
pub fn pages_prefix(slot: Slot, generation: u128) -> Vec<u8> {
    [MARKER, &[PAGE], &slot.get().to_be_bytes(), &generation.to_be_bytes()].concat()
}

/// Returns whether `key` is that of a page.
pub fn is_page(key: &[u8]) -> bool {
    matches!(key.strip_prefix(MARKER), Some([PAGE, ..]))
}

/// Returns the key of a receipt in `slot`.
pub fn receipt_key(slot: Slot, id: u128) -> Bytes {
    [MARKER, &[RECEIPT], &slot.get().to_be_bytes(), &id.to_be_bytes()].concat().into()
}

/// Returns whether `key` is that of a receipt.
pub fn is_receipt(key: &[u8]) -> bool {
    matches!(key.strip_prefix(MARKER), Some([RECEIPT, ..]))
}

/// Checks that `name` is a valid name for a keyspace.
///
/// # Errors
/// Returns a message that states the rule.
pub fn check_keyspace_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-{}".contains(&byte);
    if (1..=KEYSPACE_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        return Ok(());
    }
    let shown: String = name.chars().take(KEYSPACE_NAME_BYTES_MAX + 1).collect();
    Err(format!(
        "{shown:?} is not a valid keyspace name: use 1 to {KEYSPACE_NAME_BYTES_MAX} ASCII letters, digits \
         and the characters ._-{{}}"
    ))
}

/// Returns the key of the header of the keyspace `name`. It has the slot of the name.
pub fn keyspace_key(name: &[u8]) -> Bytes {
    [MARKER, &[KEYSPACE], &slot_of_key(name).get().to_be_bytes(), name].concat().into()
}

/// Returns the name in the key of a keyspace's header, or `None` for any other key.
pub fn keyspace_name(key: &[u8]) -> Option<&[u8]> {
    match key.strip_prefix(MARKER)? {
        [KEYSPACE, _, _, name @ ..] => Some(name),
        _ => None,
    }
}

/// Returns the common prefix of the headers of all keyspaces.
pub fn keyspaces_prefix() -> Bytes {
    [MARKER, &[KEYSPACE]].concat().into()
}

/// Returns whether `key` starts with [`keyspaces_prefix`].
pub fn is_keyspace(key: &[u8]) -> bool {
    matches!(key.strip_prefix(MARKER), Some([KEYSPACE, ..]))
}

/// Returns the key of the garbage row of a generation.
pub fn garbage_key(slot: Slot, generation: u128) -> Bytes {
    [MARKER, &[GARBAGE], &slot.get().to_be_bytes(), &generation.to_be_bytes()].concat().into()
}

/// Returns the common prefix of the pages that a garbage row stands for, or `None` for any other key.
pub fn garbage_pages(key: &[u8]) -> Option<Vec<u8>> {
    match key.strip_prefix(MARKER)? {
        [GARBAGE, rest @ ..] if rest.len() == 2 + GENERATION_BYTES => Some([MARKER, &[PAGE], rest].concat()),
        _ => None,
    }
}

/// Returns the generation in the value of a metadata row, or 0 if the value is too short.
pub fn generation_of(value: &[u8]) -> u128 {
    value.first_chunk().copied().map_or(0, u128::from_be_bytes)
}

/// Returns the slot number in a hidden key, or 0 if the key is too short.
pub(crate) fn stored_slot(key: &[u8]) -> u16 {
    key.get(MARKER.len() + 1..).and_then(<[u8]>::first_chunk).copied().map_or(0, u16::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn databases_and_pages_keep_the_slot_of_the_name() {
        for name in [&b"plain"[..], b"a{tag}b", MARKER].map(Bytes::from_static) {
            let slot = slot_of_key(&name);
            for database in 0..DATABASES {
                let key = database_key(database, &name);
                assert_eq!(split_database(&key), Some((database, &name[..])));
                assert_eq!((slot_of_key(&key), is_reserved(&key)), (slot, database != 0));
            }
            let generation = generation_of(b"{not a hashtag}!");
            for key in [page_key(slot, generation, 7), garbage_key(slot, generation), receipt_key(slot, 7)] {
                assert_eq!((slot_of_key(&key), is_hidden(&key)), (slot, true));
            }
        }
    }

    #[test]
    fn keyspace_header_is_hidden_and_has_the_slot_of_its_name() {
        let key = keyspace_key(b"a{tag}b");
        assert_eq!((slot_of_key(&key), is_hidden(&key)), (slot_of_key(b"tag"), true));
        assert_eq!(keyspace_name(&key), Some(&b"a{tag}b"[..]));
        assert_eq!(keyspace_name(&receipt_key(slot_of_key(&key), 7)), None);
        assert!((keyspaces_prefix()..range_end(&keyspaces_prefix(), &Bytes::new())).contains(&key));
        assert!(range_end(&database_prefix(DATABASES - 1), &Bytes::new()) < keyspaces_prefix());
    }

    #[test]
    fn keyspace_names_are_short_and_plain() {
        for name in [DEFAULT_KEYSPACE, "{eu}.k8s_1-A", &"n".repeat(64)] {
            assert_eq!(check_keyspace_name(name), Ok(()));
        }
        for name in ["", "a b", "a/b", "a:b", "\u{e9}", &"n".repeat(65)] {
            assert!(check_keyspace_name(name).is_err(), "{name:?}");
        }
    }

    #[test]
    fn range_ends_with_the_database_of_its_start() {
        for end in [Bytes::new(), Bytes::from_static(&[0xff; 20])] {
            assert_eq!(range_end(b"", &end), RESERVED_START);
            assert_eq!(range_end(RESERVED_START, &end), RESERVED_START);
            assert_eq!(range_end(&database_prefix(1), &end), database_prefix(2));
        }
        assert_eq!(range_end(b"a", &Bytes::from_static(b"b")), "b");
    }

    #[test]
    fn covering_prefix_includes_the_whole_range_and_its_database() {
        let cases =
            [("a/", "a0", "a/"), ("a/1", "a/7", "a/"), ("a/1", "a0", "a/"), ("a", "a\0", "a"), ("a", "", "")];
        for (start, end, prefix) in cases {
            assert_eq!(covering_prefix(&start.into(), &end.into()), prefix, "{start:?}..{end:?}");
        }
        assert_eq!(covering_prefix(&database_key(3, &"a".into()), &Bytes::new()), database_prefix(3));
    }
}
