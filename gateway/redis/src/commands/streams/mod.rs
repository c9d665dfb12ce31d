//! The commands on streams.
//!
//! A stream is a log of entries with ascending ids. A *consumer group* remembers the last id that it has
//! delivered, and gives each later entry to one of its consumers. That entry is then *pending* until `XACK`,
//! and another consumer may claim it. All of this is one collection ([`layout`]), so it changes atomically.

mod entries;
pub(super) mod export;
mod groups;
mod id;
mod info;
mod layout;
mod read;

use self::entries::Order;
use self::layout::StreamEntry;
use crate::commands::strings::on_key;
use crate::commands::table::{Access, Command, DataHandler, Flags, Handler, Keys};
use crate::overlay::{Overlay, Stop};
use crate::resp::error;
use crate::resp::error::{QUOTED_BYTES_MAX, quote};
use crate::resp::value::Value;

pub(crate) const COMMANDS: &[Command] = &[
    on_key("xadd", -5, Access::Write, entries::xadd),
    on_key("xtrim", -4, Access::Write, entries::xtrim).flags(Flags::WRITE),
    on_key("xdel", -3, Access::Write, entries::xdel),
    on_key("xsetid", -3, Access::Write, entries::xsetid),
    on_key("xlen", 2, Access::Read, entries::xlen),
    on_key("xrange", -4, Access::Read, |overlay, args| entries::xrange(overlay, args, Order::Ascending))
        .flags(Flags::READONLY),
    on_key("xrevrange", -4, Access::Read, |overlay, args| entries::xrange(overlay, args, Order::Descending))
        .flags(Flags::READONLY),
    Command::new("xread", -4, Handler::Data(read::xread))
        .flags(Flags::READONLY.union(Flags::BLOCKING))
        .keys(Keys::Found { find: read::find_keys, access: Access::Read }),
    Command::new("xreadgroup", -7, Handler::Data(read::xreadgroup))
        .flags(Flags::WRITE.union(Flags::BLOCKING))
        .keys(Keys::Found { find: read::find_keys, access: Access::ReadWrite }),
    on_key("xack", -4, Access::Write, groups::xack),
    on_key("xclaim", -6, Access::ReadWrite, groups::xclaim),
    on_key("xautoclaim", -6, Access::ReadWrite, groups::xautoclaim),
    on_key("xpending", -3, Access::Read, info::xpending).flags(Flags::READONLY),
    Command::new("xgroup", -2, Handler::Subcommands(XGROUP)),
    Command::new("xinfo", -2, Handler::Subcommands(XINFO)),
];

const XGROUP: &[Command] = &[
    subcommand("xgroup|create", -5, Access::Write, groups::create),
    subcommand("xgroup|setid", -5, Access::Write, groups::set_id),
    subcommand("xgroup|destroy", 4, Access::Write, groups::destroy),
    subcommand("xgroup|createconsumer", 5, Access::Write, groups::create_consumer),
    subcommand("xgroup|delconsumer", 5, Access::Write, groups::delete_consumer),
    Command::new("xgroup|help", 2, Handler::Data(|_, _| Ok(Value::help(XGROUP_HELP)))),
];
const XGROUP_HELP: &str = "XGROUP <subcommand> <key> <group> [<argument> ...]. Subcommands are:
CREATE <key> <group> <id>|$ [MKSTREAM] [ENTRIESREAD <count>]
SETID <key> <group> <id>|$ [ENTRIESREAD <count>]
DESTROY <key> <group>
CREATECONSUMER <key> <group> <consumer>
DELCONSUMER <key> <group> <consumer>";

const XINFO: &[Command] = &[
    subcommand("xinfo|stream", -3, Access::Read, info::stream),
    subcommand("xinfo|groups", 3, Access::Read, info::groups),
    subcommand("xinfo|consumers", 4, Access::Read, info::consumers),
    Command::new("xinfo|help", 2, Handler::Data(|_, _| Ok(Value::help(XINFO_HELP)))),
];
const XINFO_HELP: &str = "XINFO <subcommand> <key> [<argument> ...]. Subcommands are:
STREAM <key> [FULL [COUNT <count>]]
GROUPS <key>
CONSUMERS <key> <group>";

/// Returns a subcommand whose key follows its name.
const fn subcommand(name: &'static str, arity: i32, access: Access, handler: DataHandler) -> Command {
    let flags = if matches!(access, Access::Read) { Flags::READONLY } else { Flags::WRITE };
    on_key(name, arity, access, handler).flags(flags).keys(Keys::Range { first: 2, last: 2, step: 1, access })
}

fn entries_reply(overlay: &mut Overlay, entries: Vec<StreamEntry>) -> Result<Value, Stop> {
    let bytes = entries.iter().map(StreamEntry::reply_bytes).sum();
    overlay.check_reply_size(bytes)?;
    overlay.meter.charge(bytes)?;
    entries.into_iter().map(StreamEntry::reply).collect::<Result<_, _>>().map(Value::Array)
}

/// Parses a count, of which a negative one means 0.
fn parse_count(text: &[u8]) -> Result<usize, Value> {
    Ok(usize::try_from(error::integer(text)?).unwrap_or(0))
}

/// Fails with the error reply `ERR message`.
fn refuse<T>(message: &str) -> Result<T, Stop> {
    Err(Value::error(format!("ERR {message}")).into())
}

fn quoted(name: &[u8]) -> String {
    format!("'{}'", quote(name, QUOTED_BYTES_MAX))
}

fn no_group(key: &[u8], group: &[u8]) -> Value {
    Value::error(format!("NOGROUP No such consumer group {} for key name {}", quoted(group), quoted(key)))
}

fn no_key_or_group(key: &[u8], group: &[u8], context: &str) -> Value {
    Value::error(format!("NOGROUP No such key {} or consumer group {}{context}", quoted(key), quoted(group)))
}

fn refuse_subcommand<T>(command: &str, subcommand: &[u8]) -> Result<T, Stop> {
    let name = quoted(subcommand);
    refuse(&format!("unknown subcommand or wrong number of arguments for {name}. Try {command} HELP."))
}
