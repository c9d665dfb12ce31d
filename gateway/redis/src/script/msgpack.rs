//! Encodes and decodes Lua's values for `cmsgpack`, within the limits of the run. The format is at
//! <https://github.com/msgpack/msgpack/blob/master/spec.md>.

use mlua::{Error, Lua, Table, Value};

use super::control::{Control, exceeded};
use super::convert::COPY_BYTES_MAX;

/// As in Redis, tables that are nested deeper are packed as nil, which also ends cycles.
const PACK_DEPTH_MAX: usize = 16;
/// Bounds the stack of the thread.
const UNPACK_DEPTH_MAX: usize = 200;
/// The number of values that are unpacked between two checks of the time.
const VALUES_PER_CHECK: usize = 64;

/// Encodes the first `count` elements of `values`.
pub(super) fn pack(control: &Control, values: &Table, count: usize) -> mlua::Result<Vec<u8>> {
    let mut encoder = Encoder { control, output: Vec::new() };
    (1..=count).try_for_each(|index| encoder.value(&values.raw_get(index)?, 0))?;
    Ok(encoder.output)
}

/// Decodes up to `limit` values into `values`. Returns their number, the number of unread bytes, and the
/// message of an error that the script may catch.
pub(super) fn unpack(
    lua: &Lua,
    control: &Control,
    input: &[u8],
    limit: usize,
    values: &Table,
) -> mlua::Result<(usize, usize, Option<String>)> {
    let mut decoder = Decoder { lua, control, input, values: 0 };
    let mut count = 0;
    while count < limit && !decoder.input.is_empty() {
        count += 1;
        match decoder.value(0) {
            // If the run was stopped, the next interrupt ends it.
            Err(Error::RuntimeError(problem)) => return Ok((0, 0, Some(problem))),
            value => values.raw_seti(count, value?)?,
        }
    }
    Ok((count, decoder.input.len(), None))
}

/// Returns 0, 1, 2 or 3 if `number` needs 1, 2, 4 or 8 bytes.
fn width(number: u64) -> u8 {
    [8, 16, 32].into_iter().map(|bits| u8::from(number >> bits != 0)).sum()
}

struct Encoder<'a> {
    control: &'a Control,
    output: Vec<u8>,
}

impl Encoder<'_> {
    fn write(&mut self, bytes: &[u8]) -> mlua::Result<()> {
        if self.output.len() + bytes.len() > COPY_BYTES_MAX {
            return Err(self.control.stop(exceeded("the result of cmsgpack.pack", COPY_BYTES_MAX)));
        }
        self.output.extend_from_slice(bytes);
        Ok(())
    }

    /// Writes the tag `base + width`, and then `number` with that [`width`].
    fn tagged(&mut self, base: u8, width: u8, number: u64) -> mlua::Result<()> {
        self.write(&[base + width])?;
        self.write(&number.to_be_bytes()[8 - (1_usize << width)..])
    }

    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        match *value {
            Value::Boolean(boolean) => self.write(&[0xc2 + u8::from(boolean)]),
            Value::Integer(number @ -32..128) => self.write(&[number as u8]),
            Value::Integer(number @ 0..) => self.tagged(0xcc, width(number as u64), number as u64),
            Value::Integer(number) => self.tagged(0xd0, width(2 * !(number as u64)), number as u64),
            // This is -0. All other whole numbers of 64 bits arrive as integers.
            Value::Number(0.0) => self.write(&[0]),
            Value::Number(number) if f64::from(number as f32) == number => {
                self.tagged(0xc8, 2, (number as f32).to_bits().into())
            }
            Value::Number(number) => self.tagged(0xc8, 3, number.to_bits()),
            Value::String(ref text) => {
                let text = text.as_bytes();
                match text.len() as u64 {
                    length @ ..32 => self.write(&[0xa0 + length as u8])?,
                    length => self.tagged(0xd9, width(length), length)?,
                }
                self.write(&text)
            }
            Value::Table(ref table) if depth < PACK_DEPTH_MAX => self.table(table, depth + 1),
            _ => self.write(&[0xc0]),
        }
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        self.control.check()?;
        let mut count = 0_u64;
        let mut last_index = 0;
        table.for_each(|key: Value, _: Value| {
            count += 1;
            last_index = match key {
                Value::Integer(index @ 1..) => u64::max(last_index, index as u64),
                _ => u64::MAX,
            };
            Ok(())
        })?;
        let is_array = last_index == count;
        let (short, long) = if is_array { (0x90, 0xdb) } else { (0x80, 0xdd) };
        match count {
            ..16 => self.write(&[short + count as u8])?,
            _ => self.tagged(long, width(count).max(1), count)?,
        }
        if is_array {
            return table.sequence_values().try_for_each(|element| self.value(&element?, depth));
        }
        table.for_each(|key: Value, element: Value| {
            self.value(&key, depth)?;
            self.value(&element, depth)
        })
    }
}

struct Decoder<'a> {
    lua: &'a Lua,
    control: &'a Control,
    input: &'a [u8],
    values: usize,
}

impl<'a> Decoder<'a> {
    fn take(&mut self, length: u64) -> mlua::Result<&'a [u8]> {
        self.input.split_off(..length as usize).ok_or_else(|| Error::runtime("Missing bytes in input."))
    }

    /// Reads a number of the given [`width`].
    fn unsigned(&mut self, width: u8) -> mlua::Result<u64> {
        Ok(self.take(1 << width)?.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)))
    }

    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        self.values += 1;
        if self.values.is_multiple_of(VALUES_PER_CHECK) {
            self.control.check()?;
        }
        let tag = self.take(1)?[0];
        // The value's bits, or its length.
        let number = match tag {
            0x80..=0x9f => u64::from(tag % 16),
            0xa0..=0xbf => u64::from(tag % 32),
            0xc4..=0xc6 | 0xca..=0xd3 => self.unsigned(tag % 4)?,
            0xd9..=0xdb => self.unsigned(tag - 0xd9)?,
            0xdc..=0xdf => self.unsigned(1 + tag % 2)?,
            _ => 0,
        };
        Ok(match tag {
            0x00..=0x7f | 0xe0..=0xff => Value::Number(tag.cast_signed().into()),
            0x80..=0x8f | 0xde | 0xdf => self.table(number, depth, |it, _| it.key(depth + 1))?,
            0x90..=0x9f | 0xdc | 0xdd => {
                self.table(number, depth, |_, index| Ok(Value::Number(index as f64)))?
            }
            0xa0..=0xbf | 0xc4..=0xc6 | 0xd9..=0xdb => {
                Value::String(self.lua.create_string(self.take(number)?)?)
            }
            0xc0 => Value::Nil,
            0xc2 | 0xc3 => Value::Boolean(tag == 0xc3),
            0xca => Value::Number(f32::from_bits(number as u32).into()),
            0xcb => Value::Number(f64::from_bits(number)),
            0xcc..=0xcf => Value::Number(number as f64),
            0xd0..=0xd3 => {
                let unused_bits = 64 - (8_u32 << (tag % 4));
                Value::Number(((number << unused_bits).cast_signed() >> unused_bits) as f64)
            }
            _ => return Err(Error::runtime("Bad data format in input.")),
        })
    }

    fn key(&mut self, depth: usize) -> mlua::Result<Value> {
        match self.value(depth)? {
            Value::Nil => Err(Error::runtime("table index is nil")),
            Value::Number(number) if number.is_nan() => Err(Error::runtime("table index is NaN")),
            key => Ok(key),
        }
    }

    /// Reads `count` elements, each of which is stored under the `key` for its position.
    fn table(
        &mut self,
        count: u64,
        depth: usize,
        key: impl Fn(&mut Self, u64) -> mlua::Result<Value>,
    ) -> mlua::Result<Value> {
        if depth >= UNPACK_DEPTH_MAX {
            return Err(Error::runtime(format!(
                "stack overflow: the input may nest {UNPACK_DEPTH_MAX} tables"
            )));
        }
        let table = self.lua.create_table()?;
        for index in 1..=count {
            table.raw_set(key(self, index)?, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }
}
