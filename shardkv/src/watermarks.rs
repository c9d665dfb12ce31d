//! Which changes a copy need not send: a row that was written before the copy came to it has travelled as it is.
//!
//! ```text
//!   keys                 a . . . . . . g . . . . . . p . . . . . . z
//!   copied at change     0             400           900
//!   change 500 of c      is sent
//!   change 500 of r      is not: r was copied after it
//! ```
//!
//! Where writes fall evenly that is about half of what changes while the rows are copied. A watermark may be left out or lowered at any
//! time: then more is sent. It must never be higher than the moment of any piece from its key on.

use bytes::Bytes;

use crate::api::Watermark;

/// Each piece carries them twice, so there are no more than so many...
const WATERMARKS_MAX: usize = 32;
/// ... one for so many bytes that a piece may have, but at least one...
const PIECE_BYTES_EACH: usize = 1024;
/// ... with keys of so many bytes together: two of the longest.
const KEYS_BYTES_MAX: usize = 2 * flotilla_types::limits::KEY_BYTES_MAX;

/// A piece of rows that begins at `key`, of up to `bytes_max`, is cut with all changes up to `changes`. Those of this move begin after `first`.
pub(crate) fn note(marks: &mut Vec<Watermark>, key: &Bytes, bytes_max: usize, changes: u64, first: u64) {
    let count_max = (bytes_max / PIECE_BYTES_EACH).clamp(1, WATERMARKS_MAX);
    marks.truncate(WATERMARKS_MAX);
    // A replica that lags has cut it: what was said of all later keys is no longer true.
    marks.iter_mut().for_each(|mark| mark.changes = mark.changes.min(changes));
    if changes > marks.last().map_or(first, |last| last.changes) {
        // A slice would keep the whole message that it came in.
        marks.push(Watermark { key: Bytes::copy_from_slice(key), changes });
    }
    let keys_bytes = |marks: &[Watermark]| marks.iter().map(|mark| mark.key.len()).sum::<usize>();
    while marks.len() > count_max || keys_bytes(marks) > KEYS_BYTES_MAX {
        // The one whose neighbours are closest says least.
        let span = |at: &usize| {
            let before = at.checked_sub(1).map_or(first, |before| marks[before].changes);
            marks[at + 1].changes.saturating_sub(before)
        };
        marks.remove((0..marks.len() - 1).min_by_key(span).unwrap_or(0));
    }
}

/// Whether the data row of `key` was copied with change `number`.
pub(crate) fn covers(marks: &[Watermark], key: &Bytes, number: u64) -> bool {
    let reached = marks.partition_point(|mark| mark.key <= key);
    reached.checked_sub(1).is_some_and(|last| number <= marks[last].changes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LONG: usize = 1 << 20;

    fn key(piece: usize, len: usize) -> Bytes {
        format!("{piece:0len$}").into()
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn no_row_is_said_to_be_newer_than_its_piece(
            lags in prop::collection::vec(0u64..50, 1..100),
            len in prop_oneof![Just(4), Just(4096)],
            bytes_max in prop_oneof![Just(1), Just(5000), Just(LONG)],
        ) {
            let moments: Vec<u64> = lags.iter().zip(5..).map(|(lag, piece)| 10 * piece - lag).collect();
            let mut marks = Vec::new();
            for (piece, moment) in moments.iter().enumerate() {
                note(&mut marks, &key(2 * piece, len), bytes_max, *moment, 0);
                prop_assert!(marks.len() <= WATERMARKS_MAX.min(KEYS_BYTES_MAX / len));
                prop_assert!(marks.len() <= bytes_max.div_ceil(PIECE_BYTES_EACH));
            }
            for row in 0..2 * moments.len() {
                prop_assert!(!covers(&marks, &key(row, len), moments[row / 2] + 1), "row {}", row);
            }
        }
    }

    #[test]
    fn few_of_them_tell_nearly_all_of_many_pieces() {
        let mut marks = Vec::new();
        (0..10_000).for_each(|piece| note(&mut marks, &key(piece, 5), LONG, piece as u64, 0));
        for piece in 700..10_000 {
            assert!(covers(&marks, &key(piece, 5), piece as u64 - 700), "piece {piece} of {marks:?}");
        }
    }

    #[test]
    fn there_are_none_while_nobody_writes() {
        let mut marks = Vec::new();
        (0..10).for_each(|piece| note(&mut marks, &key(piece, 1), LONG, 7, 7));
        assert_eq!(marks, []);
    }
}
