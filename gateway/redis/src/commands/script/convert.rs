//! Conversions between Lua's values and a command's arguments and replies.
//!
//! The rules are those of <https://valkey.io/topics/lua-api/#data-type-conversion>. Tables are read without
//! their metamethods, so no code of the script runs during a conversion.

use bytes::Bytes;
use mlua::{Lua, Table, Value as LuaValue};

use super::control::{Control, exceeded};
use crate::resp::value::format_double;
use crate::resp::value::{Protocol, Value};

/// The most arguments of a command, which is a few more than Lua 5.1 can pass.
const ARGUMENTS_MAX: usize = 8192;
/// The depth of nested tables in a reply.
pub(super) const REPLY_DEPTH_MAX: usize = 100;

/// Copies values out of a VM, within the limits of the run.
pub(super) struct Reader<'a> {
    control: &'a Control,
    /// What is being copied, for the error.
    what: &'static str,
    bytes: usize,
    bytes_max: usize,
}

impl<'a> Reader<'a> {
    pub fn new(control: &'a Control, what: &'static str) -> Self {
        Self { control, what, bytes: 0, bytes_max: control.limits().copied_bytes }
    }

    fn count(&mut self, bytes: usize) -> mlua::Result<()> {
        self.bytes += bytes;
        if self.bytes > self.bytes_max {
            return Err(self.control.stop(exceeded(self.what, self.bytes_max)));
        }
        Ok(())
    }

    fn copy(&mut self, bytes: &[u8]) -> mlua::Result<Bytes> {
        self.count(bytes.len())?;
        Ok(Bytes::copy_from_slice(bytes))
    }

    /// Returns the field `name` of `table` if it is a string.
    fn string(&mut self, table: &Table, name: &str) -> mlua::Result<Option<Bytes>> {
        match table.raw_get(name)? {
            LuaValue::String(text) => self.copy(&text.as_bytes()).map(Some),
            _ => Ok(None),
        }
    }

    /// Returns a string as it is, and a number as Redis prints it.
    fn text(&mut self, value: &LuaValue) -> mlua::Result<Bytes> {
        Ok(match value {
            LuaValue::String(text) => self.copy(&text.as_bytes())?,
            LuaValue::Integer(integer) => {
                Bytes::copy_from_slice(itoa::Buffer::new().format(*integer).as_bytes())
            }
            // The addition turns -0 into 0.
            LuaValue::Number(number) => format_double(number + 0.0).into(),
            other => other.to_string()?.into(),
        })
    }

    /// Converts a list of `count` strings and numbers to the arguments of a command, or to an error reply.
    pub fn arguments(&mut self, list: &Table, count: usize) -> mlua::Result<Result<Vec<Bytes>, Value>> {
        let refuse = |problem: &str| Ok(Err(Value::error(format!("ERR {problem}"))));
        if count == 0 {
            return refuse("Please specify at least one argument for this call");
        }
        if count > ARGUMENTS_MAX {
            return refuse(&format!("A script may pass at most {ARGUMENTS_MAX} arguments to a command"));
        }
        let mut arguments = Vec::with_capacity(count);
        for value in list.sequence_values::<LuaValue>().take(count) {
            let value = value?;
            if matches!(value, LuaValue::String(_) | LuaValue::Integer(_) | LuaValue::Number(_)) {
                arguments.push(self.text(&value)?);
            }
        }
        if arguments.len() < count {
            return refuse("Command arguments must be strings or integers");
        }
        Ok(Ok(arguments))
    }

    /// Converts an error that a script raised to the text of an error reply.
    pub fn error(&mut self, error: &LuaValue) -> mlua::Result<Vec<u8>> {
        /// The end of a message of Luau's, which Redis begins with a capital.
        const READ_ONLY: &[u8] = b"attempt to modify a readonly table";
        if let LuaValue::Table(table) = error {
            return Ok(self.string(table, "err")?.map_or_else(|| b"ERR unknown error".to_vec(), Vec::from));
        }
        let text = self.text(error)?;
        Ok(match text.strip_suffix(READ_ONLY) {
            Some(position) => [b"ERR ", position, b"A", &READ_ONLY[1..]].concat(),
            None => [b"ERR ", &text[..]].concat(),
        })
    }

    /// Converts the result of a script that has selected `protocol`. `depth` counts the enclosing tables.
    pub fn reply(&mut self, value: &LuaValue, protocol: Protocol, depth: usize) -> mlua::Result<Value> {
        self.count(size_of::<Value>())?;
        Ok(match value {
            LuaValue::String(text) => Value::Bulk(self.copy(&text.as_bytes())?),
            LuaValue::Integer(integer) => Value::Integer(*integer),
            LuaValue::Number(number) => Value::Integer(*number as i64),
            LuaValue::Boolean(boolean) if protocol == Protocol::Resp3 => Value::Boolean(*boolean),
            LuaValue::Boolean(true) => Value::Integer(1),
            LuaValue::Table(_) if depth >= REPLY_DEPTH_MAX => Value::error("ERR reached lua stack limit"),
            LuaValue::Table(table) => match self.scalar(table)? {
                Some(scalar) => scalar,
                None => self.aggregate(table, protocol, depth + 1)?,
            },
            _ => Value::Null,
        })
    }

    /// Converts a table whose fields make it a single value, such as `{ok = "OK"}`.
    fn scalar(&mut self, table: &Table) -> mlua::Result<Option<Value>> {
        if let Some(error) = self.string(table, "err")? {
            return Ok(Some(Value::Error(error)));
        }
        if let Some(status) = self.string(table, "ok")? {
            return Ok(Some(Value::Simple(status)));
        }
        match table.raw_get("double")? {
            LuaValue::Integer(integer) => return Ok(Some(Value::Double(integer as f64))),
            LuaValue::Number(number) => return Ok(Some(Value::Double(number))),
            _ => {}
        }
        if let Some(digits) = self.string(table, "big_number")? {
            let digits = digits.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte });
            return Ok(Some(Value::BigNumber(digits.collect())));
        }
        if let LuaValue::Table(verbatim) = table.raw_get("verbatim_string")?
            && let Some(name) = self.string(&verbatim, "format")?
            && let Some(text) = self.string(&verbatim, "string")?
        {
            let format = std::array::from_fn(|index| name.get(index).copied().unwrap_or(b' '));
            return Ok(Some(Value::Verbatim { format, text }));
        }
        Ok(None)
    }

    /// Converts a table to a map, a set or an array.
    fn aggregate(&mut self, table: &Table, protocol: Protocol, depth: usize) -> mlua::Result<Value> {
        // Finding the entries of a table whose other entries were removed takes time but copies nothing.
        self.control.check()?;
        if let LuaValue::Table(map) = table.raw_get("map")? {
            let mut entries = Vec::new();
            map.for_each(|key: LuaValue, value: LuaValue| {
                entries.push((self.reply(&key, protocol, depth)?, self.reply(&value, protocol, depth)?));
                Ok(())
            })?;
            return Ok(Value::Map(entries));
        }
        if let LuaValue::Table(set) = table.raw_get("set")? {
            let mut members = Vec::new();
            set.for_each(|member: LuaValue, _: LuaValue| {
                members.push(self.reply(&member, protocol, depth)?);
                Ok(())
            })?;
            return Ok(Value::Set(members));
        }
        let elements = table.sequence_values().map(|element| self.reply(&element?, protocol, depth));
        elements.collect::<mlua::Result<_>>().map(Value::Array)
    }
}

/// Copies values into a VM, within the limits of the run.
pub(super) struct Writer<'a> {
    pub lua: &'a Lua,
    pub control: &'a Control,
}

impl Writer<'_> {
    fn string(&self, bytes: &[u8]) -> mlua::Result<LuaValue> {
        // Equal strings are stored once, so the memory limit does not bound the time that they take.
        self.control.check()?;
        self.lua.create_string(bytes).map(LuaValue::String)
    }

    fn list(&self, elements: impl Iterator<Item = mlua::Result<LuaValue>>) -> mlua::Result<LuaValue> {
        let table = self.lua.create_table_with_capacity(elements.size_hint().0, 0)?;
        for (index, element) in elements.enumerate() {
            table.raw_seti(index + 1, element?)?;
        }
        Ok(LuaValue::Table(table))
    }

    /// Returns a table with the one field `name`.
    fn field(&self, name: &str, value: LuaValue) -> mlua::Result<LuaValue> {
        self.lua.create_table_from([(name, value)]).map(LuaValue::Table)
    }

    /// Returns a list of strings.
    pub fn strings(&self, strings: &[Bytes]) -> mlua::Result<LuaValue> {
        self.list(strings.iter().map(|string| self.string(string)))
    }

    /// Converts a command's reply for a script that has selected `protocol`.
    pub fn reply(&self, reply: &Value, protocol: Protocol) -> mlua::Result<LuaValue> {
        let convert = |element: &Value| self.reply(element, protocol);
        match (reply, protocol) {
            (Value::Simple(status), _) => self.field("ok", self.string(status)?),
            (Value::Error(error), _) => self.field("err", self.string(error)?),
            (Value::Integer(integer), _) => Ok(LuaValue::Number(*integer as f64)),
            (Value::Bulk(text), _)
            | (Value::BigNumber(text) | Value::Verbatim { text, .. }, Protocol::Resp2) => self.string(text),
            (Value::Array(elements) | Value::Push(elements) | Value::Replies(elements), _)
            | (Value::Set(elements), Protocol::Resp2) => self.list(elements.iter().map(convert)),
            (Value::Null | Value::NullArray, Protocol::Resp2) => Ok(LuaValue::Boolean(false)),
            (Value::Null | Value::NullArray, Protocol::Resp3) => Ok(LuaValue::Nil),
            (Value::Boolean(boolean), Protocol::Resp2) => Ok(LuaValue::Number(u8::from(*boolean).into())),
            (Value::Boolean(boolean), Protocol::Resp3) => Ok(LuaValue::Boolean(*boolean)),
            (Value::Double(number), Protocol::Resp2) => self.string(format_double(*number).as_bytes()),
            (Value::Double(number), Protocol::Resp3) => self.field("double", LuaValue::Number(*number)),
            (Value::BigNumber(digits), Protocol::Resp3) => self.field("big_number", self.string(digits)?),
            (Value::Verbatim { format, text }, Protocol::Resp3) => {
                let fields = [("format", self.string(format)?), ("string", self.string(text)?)];
                self.field("verbatim_string", LuaValue::Table(self.lua.create_table_from(fields)?))
            }
            (Value::NestedMap(pairs), Protocol::Resp2) | (Value::Pairs(pairs), Protocol::Resp3) => self.list(
                pairs.iter().map(|(first, second)| self.list([first, second].into_iter().map(convert))),
            ),
            (Value::Map(entries) | Value::Pairs(entries), Protocol::Resp2) => {
                self.list(entries.iter().flat_map(|(key, value)| [key, value]).map(convert))
            }
            (Value::Map(entries) | Value::NestedMap(entries), Protocol::Resp3) => {
                let map = self.lua.create_table()?;
                entries.iter().try_for_each(|(key, value)| map.raw_set(convert(key)?, convert(value)?))?;
                self.field("map", LuaValue::Table(map))
            }
            (Value::Set(members), Protocol::Resp3) => {
                let set = self.lua.create_table()?;
                members.iter().try_for_each(|member| set.raw_set(convert(member)?, true))?;
                self.field("set", LuaValue::Table(set))
            }
        }
    }
}
