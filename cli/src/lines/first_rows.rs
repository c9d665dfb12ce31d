//! Tells a header row or a title from the data of a table.
//!
//! Only the names `key` and `value` are certain, so only they are skipped. What merely looks like a header
//! row or a title is refused.

use super::reader::Row;
use super::{LineError, Refusal};

/// The number of rows that [`check`] needs.
pub(super) const COUNT: usize = 10;

/// The last words of common column names, as in `user_id` or `Last name`.
const COLUMN_NAMES: &str = "address amount code content count data date description email id key keys label \
    login name number phone price score sku status text title token url user username uuid val value values";

/// The order of the columns `key` and `value`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Columns {
    KeyFirst,
    ValueFirst,
}

impl Columns {
    /// Returns the order that `row` names, if it is such a header row.
    pub fn named_by(row: &Row) -> Option<Self> {
        let [first, second, ..] = row.columns.as_slice() else { return None };
        let is = |column: &str, name: &str| column.trim().eq_ignore_ascii_case(name);
        let is_key_first = is(first, "key") && is(second, "value");
        let is_value_first = is(first, "value") && is(second, "key");
        is_key_first.then_some(Self::KeyFirst).or(is_value_first.then_some(Self::ValueFirst))
    }
}

/// Checks that the first of `rows` looks like data.
pub(super) fn check(rows: &[&Row]) -> Result<(), Refusal> {
    let [first, later @ ..] = rows else { return Ok(()) };
    if is_header(first, later.first().copied()) {
        return Err(LineError::HeaderRow.at(first.number));
    }
    let is_above_header = later.iter().enumerate().any(|(index, row)| {
        // A row of data may have such words too, but not after an empty row or a row without a value.
        let above = rows[index];
        let is_set_apart = row.number > above.number + 1 || has_only_key(above);
        Columns::named_by(row).is_some() || (is_set_apart && is_header(row, later.get(index + 1).copied()))
    });
    if is_above_header || later.first().is_some_and(|next| is_title(first, next)) {
        return Err(LineError::Title.at(first.number));
    }
    Ok(())
}

/// Returns whether `row` has two common column names, or one and another word above a key with a digit.
fn is_header(row: &Row, next: Option<&Row>) -> bool {
    let [key, value, ..] = row.columns.as_slice() else { return false };
    let is_above_id = next.is_some_and(|next| next.columns[0].contains(|it: char| it.is_ascii_digit()));
    is_column_name(key) && (is_column_name(value) || (is_words(value) && is_above_id))
}

/// Returns whether `row` has no value, and is a phrase or a capitalized word or stands apart from the rest.
fn is_title(row: &Row, next: &Row) -> bool {
    let text = row.columns[0].trim();
    // Excel takes the separator from a line such as `sep=;`.
    let is_heading =
        text.contains(' ') || text == "sep=" || (is_words(text) && text.starts_with(char::is_uppercase));
    let stands_out = is_heading || next.number > row.number + 1;
    row.columns.len() > 1 && has_only_key(row) && !has_only_key(next) && stands_out
}

fn has_only_key(row: &Row) -> bool {
    row.columns[1..].iter().all(|column| column.trim().is_empty())
}

fn is_words(text: &str) -> bool {
    !text.trim().is_empty() && text.chars().all(|it| it.is_alphabetic() || [' ', '_', '-'].contains(&it))
}

fn is_column_name(text: &str) -> bool {
    let last = text.trim().rsplit([' ', '_']).next().unwrap_or_default();
    is_words(text) && COLUMN_NAMES.split(' ').any(|name| name.eq_ignore_ascii_case(last))
}
