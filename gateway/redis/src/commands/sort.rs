//! `SORT` and `SORT_RO`.

use std::cmp::Ordering;
use std::ops::Range;

use bytes::Bytes;
use flotilla_types::limits::KEY_BYTES_MAX;

use super::arguments::{self, is};
use super::strings::on_key;
use super::table::{Access, Command, Flags, Handler, Keys};
use super::{hashes, sets, sorted_sets};
use crate::overlay::entries::gather;
use crate::overlay::working_memory::DECODED_ELEMENT_BYTES;
use crate::overlay::{Overlay, Stop, Type};
use crate::resp::error;
use crate::resp::value::Value;

pub(crate) const COMMANDS: &[Command] = &[
    Command::new("sort", -2, Handler::Data(sort))
        .flags(Flags::WRITE)
        .keys(Keys::Found { find: find_keys, access: Access::Copy }),
    on_key("sort_ro", -2, Access::Read, sort).flags(Flags::READONLY),
];

#[derive(Default)]
struct Options<'a> {
    is_descending: bool,
    is_alpha: bool,
    /// Whether a `BY` pattern has no `*`.
    keeps_order: bool,
    by: Option<&'a Bytes>,
    gets: Vec<&'a Bytes>,
    offset: usize,
    count: Option<usize>,
    /// The index of the argument after `STORE`.
    destination: Option<usize>,
}

impl<'a> Options<'a> {
    fn parse(args: &'a [Bytes]) -> Result<Self, Value> {
        let mut options = Self::default();
        let mut words = args[2..].iter();
        while let Some(word) = words.next() {
            let mut operand = || words.next().ok_or_else(error::syntax);
            if is(word, "asc") || is(word, "desc") {
                options.is_descending = is(word, "desc");
            } else if is(word, "alpha") {
                options.is_alpha = true;
            } else if is(word, "limit") {
                let offset = operand()?;
                let count = operand()?;
                options.offset = usize::try_from(error::integer(offset)?).unwrap_or(0);
                options.count = usize::try_from(error::integer(count)?).ok();
            } else if is(word, "by") {
                let pattern = operand()?;
                options.keeps_order |= !pattern.contains(&b'*');
                options.by = Some(pattern);
            } else if is(word, "get") {
                options.gets.push(operand()?);
            } else if is(word, "store") && is(&args[0], "sort") {
                operand()?;
                options.destination = Some(args.len() - words.len() - 1);
            } else {
                return Err(error::syntax());
            }
        }
        Ok(options)
    }

    /// Returns the positions that `LIMIT` selects among `length` ascending elements.
    fn limit(&self, length: usize) -> Range<usize> {
        let start = self.offset.min(length);
        let end = self.count.map_or(length, |count| start.saturating_add(count).min(length));
        if self.is_descending { length - end..length - start } else { start..end }
    }
}

/// Uses the command's own parser, so the key whose permission is checked is the one that is written.
fn find_keys(args: &[Bytes]) -> Vec<usize> {
    let destination = Options::parse(args).ok().and_then(|options| options.destination);
    [1].into_iter().chain(destination).collect()
}

/// Returns the string or the hash field that `pattern` names for `element`.
fn look_up(overlay: &mut Overlay, pattern: &[u8], element: &Bytes) -> Result<Option<Bytes>, Stop> {
    overlay.meter.charge(DECODED_ELEMENT_BYTES + pattern.len() + element.len())?;
    let Some(star) = pattern.iter().position(|byte| *byte == b'*') else {
        return Ok((pattern == b"#").then(|| element.clone()));
    };
    let rest = &pattern[star + 1..];
    // An arrow without a field is part of the key.
    let arrow = rest.windows(3).position(|window| window.starts_with(b"->"));
    let key = Bytes::from([&pattern[..star], element, &rest[..arrow.unwrap_or(rest.len())]].concat());
    if key.is_empty() || overlay.stored_key(&key).len() > KEY_BYTES_MAX {
        return Ok(None);
    }
    overlay.check_read(&key)?;
    let value = match arrow {
        None => overlay.get_if_string(&key)?,
        Some(arrow) if overlay.type_of(&key)? == Some(Type::Hash) => {
            hashes::get(&mut overlay.collection(&key, Type::Hash)?, &rest[arrow + 2..])?
        }
        Some(_) => None,
    };
    let bytes = value.as_ref().map_or(0, Bytes::len);
    overlay.meter.charge(bytes)?;
    Ok(value)
}

#[derive(PartialEq, PartialOrd)]
enum Weight {
    /// Never NaN. The element breaks a tie.
    Number(f64, Bytes),
    Text(Option<Bytes>),
}

/// Returns the elements that `LIMIT` selects, in ascending order.
fn select(overlay: &mut Overlay, key: &Bytes, options: &Options<'_>) -> Result<Vec<Bytes>, Stop> {
    let kind = overlay.type_of(key)?.filter(|kind| matches!(kind, Type::Set | Type::SortedSet));
    let mut source = overlay.collection(key, kind.unwrap_or(Type::List))?;
    let length = if kind == Some(Type::SortedSet) { source.len() / 2 } else { source.len() };
    // A set has no order to keep, and is sorted by name instead.
    let is_in_order = options.keeps_order && kind != Some(Type::Set);
    let ranks = if is_in_order { options.limit(length) } else { 0..length };
    let mut elements = match kind {
        Some(Type::Set) => sets::members(&mut source)?,
        Some(_) => sorted_sets::names(source, ranks)?,
        None => source.entries(ranks)?.into_iter().map(|entry| entry.value).collect(),
    };
    if is_in_order {
        return Ok(elements);
    }
    if options.is_descending {
        // Elements of equal weight keep their order when the result is reversed.
        elements.reverse();
    }
    let mut weighted = gather(elements.into_iter().map(|element| {
        let text = match options.by {
            Some(pattern) if !options.keeps_order => look_up(overlay, pattern, &element)?,
            _ => Some(element.clone()),
        };
        if options.is_alpha || options.keeps_order {
            return Ok((Weight::Text(text), element));
        }
        let number = arguments::parse_lenient_double(&text.unwrap_or_default())
            .ok_or_else(|| Value::error("ERR One or more scores can't be converted into double"))?;
        Ok((Weight::Number(number, element.clone()), element))
    }))?;
    weighted.sort_by(|(a, _), (b, _)| a.partial_cmp(b).unwrap_or(Ordering::Equal));
    Ok(weighted.drain(options.limit(weighted.len())).map(|(_, element)| element).collect())
}

fn sort(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let options = Options::parse(args)?;
    let mut elements = select(overlay, &args[1], &options)?;
    if options.is_descending {
        elements.reverse();
    }
    let values = if options.gets.is_empty() {
        elements.into_iter().map(Some).collect()
    } else {
        let cells = elements.iter().flat_map(|element| options.gets.iter().map(move |get| (get, element)));
        gather(cells.map(|(pattern, element)| look_up(overlay, pattern, element)))?
    };
    let Some(destination) = options.destination else {
        return Ok(Value::Array(values.into_iter().map(Value::from).collect()));
    };
    overlay.delete(&args[destination])?;
    let mut list = overlay.collection(&args[destination], Type::List)?;
    for (rank, value) in values.into_iter().enumerate() {
        list.insert_at(rank, value.unwrap_or_default())?;
    }
    Ok(Value::count(list.len()))
}
