//! Encodes and decodes Lua's values for `cmsgpack`, within the limits of the run.

use mlua::{Error, Lua, Table, Value};
use rmp::{Marker, decode, encode};

use super::control::{Control, exceeded};

/// As in Redis, tables that are nested deeper are packed as nil, which also ends cycles.
const PACK_DEPTH_MAX: usize = 16;
/// Bounds the stack of the thread.
const UNPACK_DEPTH_MAX: usize = 200;

/// Encodes the first `count` elements of `values`.
pub(super) fn pack(control: &Control, values: &Table, count: usize) -> mlua::Result<Vec<u8>> {
    let mut encoder = Encoder { control, output: Vec::new(), bytes_max: control.limits().copied_bytes };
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
    let mut decoder = Decoder { lua, control, input };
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

struct Encoder<'a> {
    control: &'a Control,
    output: Vec<u8>,
    bytes_max: usize,
}

impl Encoder<'_> {
    /// Stops the run unless the output has room for `bytes` more.
    fn check_size(&self, bytes: usize) -> mlua::Result<()> {
        if self.output.len() + bytes > self.bytes_max {
            return Err(self.control.stop(exceeded("the result of cmsgpack.pack", self.bytes_max)));
        }
        Ok(())
    }

    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        let output = &mut self.output;
        match *value {
            Value::Boolean(boolean) => encode::write_bool(output, boolean)?,
            Value::Integer(number) => {
                encode::write_sint(output, number).map(drop).map_err(Error::external)?
            }
            // This is -0. All other whole numbers of 64 bits arrive as integers.
            Value::Number(0.0) => encode::write_pfix(output, 0)?,
            Value::Number(number) if f64::from(number as f32) == number => {
                encode::write_f32(output, number as f32).map_err(Error::external)?;
            }
            Value::Number(number) => encode::write_f64(output, number).map_err(Error::external)?,
            Value::String(ref text) => {
                let text = text.as_bytes();
                encode::write_str_len(output, text.len() as u32).map_err(Error::external)?;
                self.check_size(text.len())?;
                self.output.extend_from_slice(&text);
            }
            Value::Table(ref table) if depth < PACK_DEPTH_MAX => self.table(table, depth + 1)?,
            _ => encode::write_nil(output)?,
        }
        self.check_size(0)
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        self.control.check()?;
        let mut count = 0_u32;
        let mut last_index = 0;
        table.for_each(|key: Value, _: Value| {
            count += 1;
            last_index = match key {
                Value::Integer(index @ 1..) => u64::max(last_index, index as u64),
                _ => u64::MAX,
            };
            Ok(())
        })?;
        if last_index == u64::from(count) {
            encode::write_array_len(&mut self.output, count).map_err(Error::external)?;
            return table.sequence_values().try_for_each(|element| self.value(&element?, depth));
        }
        encode::write_map_len(&mut self.output, count).map_err(Error::external)?;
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
}

/// Returns the error for a failed read. Its marker was checked, so the input has ended.
fn missing_bytes() -> Error {
    Error::runtime("Missing bytes in input.")
}

impl<'a> Decoder<'a> {
    fn read<T, E>(&mut self, read: fn(&mut &'a [u8]) -> Result<T, E>) -> mlua::Result<T> {
        read(&mut self.input).map_err(|_| missing_bytes())
    }

    fn string(&mut self, length: u32) -> mlua::Result<Value> {
        let bytes = self.input.split_off(..length as usize).ok_or_else(missing_bytes)?;
        self.lua.create_string(bytes).map(Value::String)
    }

    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        self.control.check()?;
        match Marker::from_u8(*self.input.first().ok_or_else(missing_bytes)?) {
            Marker::Null => self.read(decode::read_nil).map(|()| Value::Nil),
            Marker::False | Marker::True => self.read(decode::read_bool).map(Value::Boolean),
            Marker::FixPos(_)
            | Marker::FixNeg(_)
            | Marker::U8
            | Marker::U16
            | Marker::U32
            | Marker::U64
            | Marker::I8
            | Marker::I16
            | Marker::I32
            | Marker::I64 => self.read(decode::read_int).map(Value::Number),
            Marker::F32 => self.read(decode::read_f32).map(|number| Value::Number(number.into())),
            Marker::F64 => self.read(decode::read_f64).map(Value::Number),
            Marker::FixStr(_) | Marker::Str8 | Marker::Str16 | Marker::Str32 => {
                self.read(decode::read_str_len).and_then(|length| self.string(length))
            }
            Marker::Bin8 | Marker::Bin16 | Marker::Bin32 => {
                self.read(decode::read_bin_len).and_then(|length| self.string(length))
            }
            Marker::FixArray(_) | Marker::Array16 | Marker::Array32 => {
                let count = self.read(decode::read_array_len)?;
                self.table(count, depth, |_, index| Ok(Value::Number(index.into())))
            }
            Marker::FixMap(_) | Marker::Map16 | Marker::Map32 => {
                let count = self.read(decode::read_map_len)?;
                self.table(count, depth, |it, _| it.key(depth + 1))
            }
            _ => Err(Error::runtime("Bad data format in input.")),
        }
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
        count: u32,
        depth: usize,
        key: impl Fn(&mut Self, u32) -> mlua::Result<Value>,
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
