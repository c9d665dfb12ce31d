//! The commands on the bits of a string. Bit 0 is the most significant bit of the first byte.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;

use super::arguments::{self, is};
use super::strings::on_key;
use super::table::{Access, Command, Flags, Handler, Keys, check_value_length};
use crate::overlay::{Overlay, Stop};
use crate::resp::error;
use crate::resp::parser::parse_integer;
use crate::resp::value::Value;

pub(crate) const COMMANDS: &[Command] = &[
    on_key("getbit", 3, Access::Read, getbit),
    on_key("setbit", 4, Access::ReadWrite, setbit).flags(Flags::WRITE),
    on_key("bitcount", -2, Access::Read, bitcount).flags(Flags::READONLY),
    on_key("bitpos", -3, Access::Read, bitpos).flags(Flags::READONLY),
    on_key("bitfield", -2, Access::ReadWrite, bitfield).flags(Flags::WRITE),
    on_key("bitfield_ro", -2, Access::Read, bitfield),
    Command::new("bitop", -4, Handler::Data(bitop)).flags(Flags::WRITE).keys(BITOP_KEYS),
];

const BITOP_KEYS: Keys = Keys::Range { first: 2, last: -1, step: 1, access: Access::Store };

/// Parses an offset in units of `unit_bits`, and returns it in bits. As in Redis, it must be below 2^32.
fn parse_offset(text: &[u8], unit_bits: usize) -> Result<usize, Value> {
    let offset = parse_integer(text).and_then(|units| usize::try_from(units).ok()?.checked_mul(unit_bits));
    let offset = offset.filter(|offset| u32::try_from(*offset).is_ok());
    offset.ok_or_else(|| Value::error("ERR bit offset is not an integer or out of range"))
}

/// An integer within a string.
struct Field {
    bits: Range<usize>,
    values: RangeInclusive<i128>,
}

impl Field {
    fn bit(offset: &[u8]) -> Result<Self, Value> {
        parse_offset(offset, 1).map(|offset| Self { bits: offset..offset + 1, values: 0..=1 })
    }

    fn parse(kind: &[u8], offset: &[u8]) -> Result<Self, Value> {
        let (width, values) = match kind.split_first().map(|(sign, width)| (*sign, parse_integer(width))) {
            Some((b'i', Some(width @ 1..=64))) => {
                (width, -(1_i128 << (width - 1))..=(1_i128 << (width - 1)) - 1)
            }
            Some((b'u', Some(width @ 1..=63))) => (width, 0..=(1_i128 << width) - 1),
            _ => {
                return Err(Value::error(
                    "ERR Invalid bitfield type. Use something like i16 u8. \
                     Note that u64 is not supported but i64 is.",
                ));
            }
        };
        let width = width as usize;
        let start = match offset.strip_prefix(b"#") {
            Some(index) => parse_offset(index, width)?,
            None => parse_offset(offset, 1)?,
        };
        Ok(Self { bits: start..start + width, values })
    }

    fn wrap(&self, number: i128) -> i128 {
        (number - self.values.start()).rem_euclid(1 << self.bits.len()) + self.values.start()
    }

    /// Bits beyond the end of `string` are 0.
    fn read(&self, string: &[u8]) -> i128 {
        let bit = |at: usize| string.get(at / 8).map_or(0, |byte| (byte >> (7 - at % 8)) & 1);
        self.wrap(self.bits.clone().fold(0, |number, at| (number << 1) | i128::from(bit(at))))
    }

    fn write(&self, string: &mut [u8], number: i128) {
        for (shift, at) in self.bits.clone().rev().enumerate() {
            let mask = 0x80_u8 >> (at % 8);
            let byte = &mut string[at / 8];
            *byte = if (number >> shift) & 1 == 1 { *byte | mask } else { *byte & !mask };
        }
    }
}

#[derive(Clone, Copy)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

#[derive(Clone, Copy)]
enum Action {
    Get,
    Set(i64, Overflow),
    Increment(i64, Overflow),
}

impl Action {
    /// Returns the reply, and the new value of `field` if it changes.
    fn evaluate(self, field: &Field, string: &[u8]) -> (Value, Option<i128>) {
        let old = field.read(string);
        let (exact, overflow) = match self {
            Self::Get => (old, Overflow::Wrap),
            // Redis takes a negative value for an unsigned field as a large one.
            Self::Set(value, overflow) if *field.values.start() == 0 => (i128::from(value as u64), overflow),
            Self::Set(value, overflow) => (i128::from(value), overflow),
            Self::Increment(delta, overflow) => (old + i128::from(delta), overflow),
        };
        let new = match overflow {
            Overflow::Fail if !field.values.contains(&exact) => return (Value::Null, None),
            Overflow::Fail | Overflow::Wrap => field.wrap(exact),
            Overflow::Saturate => exact.clamp(*field.values.start(), *field.values.end()),
        };
        let reply = if matches!(self, Self::Set(..)) { old } else { new };
        (Value::Integer(reply as i64), (new != old).then_some(new))
    }
}

/// Runs `actions` in their order, and returns their replies. It writes `key` only if that changes it.
fn run(overlay: &mut Overlay, key: &Bytes, actions: &[(Field, Action)]) -> Result<Vec<Value>, Stop> {
    let written = actions.iter().filter(|(_, action)| !matches!(action, Action::Get));
    let length = written.map(|(field, _)| field.bits.end.div_ceil(8)).max().unwrap_or(0);
    let string = overlay.get(key)?.unwrap_or_default();
    check_value_length(length)?;
    let results = actions.iter().map(|(field, action)| action.evaluate(field, &string));
    let mut replies: Vec<_> = results.map_while(|(reply, new)| new.is_none().then_some(reply)).collect();
    if replies.len() < actions.len() || length > string.len() {
        // The update would have to copy a string that is shared.
        drop(string);
        overlay.update(key, |string| {
            string.resize(length.max(string.len()), 0);
            for (field, action) in &actions[replies.len()..] {
                let (reply, new) = action.evaluate(field, string);
                replies.push(reply);
                if let Some(new) = new {
                    field.write(string, new);
                }
            }
        })?;
    }
    Ok(replies)
}

fn getbit(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    Ok(run(overlay, &args[1], &[(Field::bit(&args[2])?, Action::Get)])?.remove(0))
}

fn setbit(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let field = Field::bit(&args[2])?;
    let Some(bit @ (0 | 1)) = parse_integer(&args[3]) else {
        return Err(Value::error("ERR bit is not an integer or out of range").into());
    };
    Ok(run(overlay, &args[1], &[(field, Action::Set(bit, Overflow::Wrap))])?.remove(0))
}

/// `BITFIELD` and `BITFIELD_RO`.
fn bitfield(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let mut actions = Vec::new();
    let mut overflow = Overflow::Wrap;
    let mut words = &args[2..];
    while let [name, operands @ ..] = words {
        words = match operands {
            [mode, rest @ ..] if is(name, "overflow") => {
                let modes = [("wrap", Overflow::Wrap), ("sat", Overflow::Saturate), ("fail", Overflow::Fail)];
                overflow = arguments::choice(mode, &modes)
                    .map_err(|_| Value::error("ERR Invalid OVERFLOW type specified"))?;
                rest
            }
            [kind, offset, rest @ ..] if is(name, "get") => {
                actions.push((Field::parse(kind, offset)?, Action::Get));
                rest
            }
            [kind, offset, number, rest @ ..] if is(name, "set") || is(name, "incrby") => {
                let action = if is(name, "set") { Action::Set } else { Action::Increment };
                actions.push((Field::parse(kind, offset)?, action(error::integer(number)?, overflow)));
                rest
            }
            _ => return Err(error::syntax().into()),
        };
    }
    if is(&args[0], "bitfield_ro") && actions.iter().any(|(_, action)| !matches!(action, Action::Get)) {
        return Err(Value::error("ERR BITFIELD_RO only supports the GET subcommand").into());
    }
    run(overlay, &args[1], &actions).map(Value::Array)
}

/// The arguments `[start [end [BYTE | BIT]]]`.
struct Span {
    first: i64,
    last: Option<i64>,
    unit_bits: usize,
}

impl Span {
    fn parse(words: &[Bytes]) -> Result<Self, Value> {
        if words.len() > 3 {
            return Err(error::syntax());
        }
        let first = words.first().map_or(Ok(0), |first| error::integer(first))?;
        let unit_bits =
            words.get(2).map_or(Ok(8), |unit| arguments::choice(unit, &[("bit", 1), ("byte", 8)]))?;
        let last = words.get(1).map(|last| error::integer(last)).transpose()?;
        Ok(Self { first, last, unit_bits })
    }

    fn bits(&self, string: &[u8]) -> Range<usize> {
        let length = string.len() * 8 / self.unit_bits;
        // An end before the string means its first unit.
        let last = self.last.unwrap_or(-1).max(-(length as i64));
        let units = arguments::index_range(self.first, last, length);
        units.start * self.unit_bits..units.end * self.unit_bits
    }
}

/// Returns the index of each byte that overlaps `bits`, with the mask of the overlap.
fn masks(bits: Range<usize>) -> impl Iterator<Item = (usize, u8)> {
    (bits.start / 8..bits.end.div_ceil(8)).map(move |index| {
        let before = bits.start.saturating_sub(index * 8);
        let after = (index * 8 + 8).saturating_sub(bits.end);
        (index, (u8::MAX >> before) & (u8::MAX << after))
    })
}

fn bitcount(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let span = Span::parse(&args[2..])?;
    let string = overlay.get(&args[1])?.unwrap_or_default();
    if span.first < 0 && span.last.is_some_and(|last| last < span.first) {
        return Ok(Value::Integer(0));
    }
    let bits = span.bits(&string);
    overlay.meter.charge(bits.len() / 8)?;
    let counts = masks(bits).map(|(index, mask)| i64::from((string[index] & mask).count_ones()));
    Ok(Value::Integer(counts.sum()))
}

fn bitpos(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    let bit @ (0 | 1) = error::integer(&args[2])? else {
        return Err(Value::error("ERR The bit argument must be 1 or 0.").into());
    };
    let span = Span::parse(&args[3..])?;
    let Some(string) = overlay.get(&args[1])? else {
        return Ok(Value::Integer(if bit == 0 { 0 } else { -1 }));
    };
    let bits = span.bits(&string);
    overlay.meter.charge(bits.len() / 8)?;
    // Without an end, the string counts as followed by zeros.
    let beyond = (bit == 0 && span.last.is_none() && !bits.is_empty()).then_some(bits.end);
    let found = masks(bits).find_map(|(index, mask)| {
        let matching = mask & if bit == 0 { !string[index] } else { string[index] };
        (matching != 0).then(|| index * 8 + matching.leading_zeros() as usize)
    });
    Ok(found.or(beyond).map_or(Value::Integer(-1), Value::count))
}

fn bitop(overlay: &mut Overlay, args: &[Bytes]) -> Result<Value, Stop> {
    #[derive(Clone, Copy)]
    enum Operator {
        And,
        Or,
        Xor,
    }
    // Each operator has the byte that the result starts from.
    let operators = [
        ("and", (Operator::And, u8::MAX)),
        ("or", (Operator::Or, 0)),
        ("xor", (Operator::Xor, 0)),
        ("not", (Operator::Xor, u8::MAX)),
    ];
    let (operator, initial) = arguments::choice(&args[1], &operators)?;
    if is(&args[1], "not") && args.len() != 4 {
        return Err(Value::error("ERR BITOP NOT must be called with a single source key.").into());
    }
    let sources = args[3..].iter().map(|key| overlay.get(key).map(Option::unwrap_or_default));
    let sources = sources.collect::<Result<Vec<_>, _>>()?;
    let bytes = sources.iter().map(Bytes::len).sum();
    overlay.meter.charge(bytes)?;
    let length = sources.iter().map(Bytes::len).max().unwrap_or(0);
    let mut result = vec![initial; length];
    for source in &sources {
        let pairs = result.iter_mut().zip(source.iter());
        match operator {
            Operator::And => {
                pairs.for_each(|(byte, other)| *byte &= other);
                result.truncate(source.len());
            }
            Operator::Or => pairs.for_each(|(byte, other)| *byte |= other),
            Operator::Xor => pairs.for_each(|(byte, other)| *byte ^= other),
        }
    }
    result.resize(length, 0);
    if length == 0 {
        overlay.delete(&args[2])?;
    } else {
        overlay.put(&args[2], result.into(), None)?;
    }
    Ok(Value::count(length))
}
