//! The keys and values of the rows.

use std::sync::LazyLock;

use bytes::Bytes;
use rand::RngCore;

use super::rows::Row;

/// The prefix of all keys.
pub const PREFIX: Bytes = Bytes::from_static(b"key:");
/// The first key after all keys.
pub const PREFIX_END: Bytes = Bytes::from_static(b"key;");
/// The generation of the values that a row is loaded with.
pub const LOADED: usize = 0;

const LETTERS_BYTES: usize = 8 << 20;

/// Random letters, of which each value is a slice. That costs no copy, and compresses as little as text can.
static LETTERS: LazyLock<Bytes> = LazyLock::new(|| {
    let mut bytes = vec![0; LETTERS_BYTES];
    rand::rng().fill_bytes(&mut bytes);
    bytes.into_iter().map(|byte| b'a' + byte % 26).collect()
});

/// Returns key number `index`. Keys are in the order of their numbers.
pub fn key(index: usize) -> Bytes {
    format!("key:{index:08}").into()
}

/// Returns a generation of values that no earlier round is likely to have written.
pub fn new_generation() -> usize {
    rand::random_range(1..LETTERS_BYTES / 2)
}

/// Returns the value of key number `index` in `generation`.
pub fn value(row: &Row, index: usize, generation: usize) -> Bytes {
    let start = (index * row.value_bytes + generation) % (LETTERS_BYTES - row.value_bytes);
    LETTERS.slice(start..start + row.value_bytes)
}

/// Returns key number `index` with its value in `generation`.
pub fn entry(row: &Row, index: usize, generation: usize) -> (Bytes, Bytes) {
    (key(index), value(row, index, generation))
}

/// Returns the numbers of `count` consecutive keys at a random position.
pub fn random_range(row: &Row, count: usize) -> std::ops::Range<usize> {
    let first = rand::random_range(0..=row.keys - count);
    first..first + count
}
