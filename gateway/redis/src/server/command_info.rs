//! `COMMAND`: the command table, from which cluster clients learn which arguments are keys.
//!
//! There is no `COMMAND DOCS`. After an error redis-cli uses its built-in help, whereas an empty reply would
//! leave it without any.

use bytes::Bytes;

use super::answer;
use crate::commands::table::{self, Access, Command, Flags, Handler, Keys, Request};
use crate::resp::value::Value;
use crate::server::connection_state::ConnectionState;

/// The maximum number of names in one `COMMAND INFO`. Each makes the reply far larger than the request.
const NAMES_MAX: usize = 256;

pub(crate) const COMMANDS: &[Command] = &[Command::new("command", -1, Handler::Subcommands(SUBCOMMANDS))];

// A transaction holds all of its replies at once, and the table is large.
const SUBCOMMANDS: &[Command] = &[
    Command::new("command", 1, Handler::Stateful(info)).flags(Flags::NO_MULTI),
    Command::new("command|count", 2, Handler::Stateful(|_, _| Value::count(table::all().count()))),
    Command::new("command|getkeys", -3, Handler::Stateful(|_, args| answer(keys(&args[2..])))),
    Command::new("command|info", -2, Handler::Stateful(info)).flags(Flags::NO_MULTI),
    Command::new("command|list", -2, Handler::Stateful(list)).flags(Flags::NO_MULTI),
];

fn subcommands(command: &Command) -> impl Iterator<Item = &'static Command> + use<> {
    let entries = if let Handler::Subcommands(entries) = command.handler { entries } else { &[] };
    entries.iter().filter(|entry| entry.name.contains('|'))
}

fn list(_: &mut ConnectionState, args: &[Bytes]) -> Value {
    if args.len() > 2 {
        return Value::error("ERR COMMAND LIST has no filters here: filter its reply instead");
    }
    let commands = table::all().flat_map(|command| std::iter::once(command).chain(subcommands(command)));
    Value::Array(commands.map(|command| Value::bulk(command.name)).collect())
}

fn info(_: &mut ConnectionState, args: &[Bytes]) -> Value {
    match args.get(2..).unwrap_or_default() {
        [] => Value::Array(table::all().map(describe).collect()),
        names if names.len() > NAMES_MAX => {
            Value::error(format!("ERR COMMAND INFO takes at most {NAMES_MAX} names: omit them to get all"))
        }
        names => {
            Value::Array(names.iter().map(|name| table::find(name).map_or(Value::Null, describe)).collect())
        }
    }
}

/// Returns a command's entry. Its ACL categories, tips and key specifications are empty, so clients use the
/// key positions, or `COMMAND GETKEYS`.
fn describe(command: &Command) -> Value {
    let (first, last, step) = match command.keys {
        Keys::Range { first, last, step, .. } => (first, last, step),
        Keys::Counted { access: Access::Store, .. } | Keys::Found { access: Access::Copy, .. } => (1, 1, 1),
        // Cluster clients route a shard channel like a key.
        _ if command.name == "spublish" => (1, 1, 1),
        _ if matches!(command.name, "ssubscribe" | "sunsubscribe") => (1, -1, 1),
        _ => (0, 0, 0),
    };
    let has_movable_keys = !matches!(command.keys, Keys::None | Keys::Range { .. });
    let flags = command.flags.names().chain(has_movable_keys.then_some("movablekeys"));
    Value::Array(vec![
        Value::bulk(command.name),
        Value::Integer(command.arity.into()),
        Value::Set(flags.map(Value::simple).collect()),
        Value::count(first),
        Value::Integer(last as i64),
        Value::count(step),
        Value::Set(Vec::new()),
        Value::Set(Vec::new()),
        Value::Set(Vec::new()),
        Value::Array(subcommands(command).map(describe).collect()),
    ])
}

/// Returns the keys of the command `args`.
fn keys(args: &[Bytes]) -> Result<Value, Value> {
    let command = table::find(&args[0]).ok_or_else(|| Value::error("ERR Invalid command specified"))?;
    let command = args.get(1).and_then(|name| command.subcommand(Some(name))).unwrap_or(command);
    if matches!(command.keys, Keys::None) {
        return Err(Value::error("ERR The command has no key arguments"));
    }
    let request = Request::resolve(args.to_vec())
        .map_err(|_| Value::error("ERR Invalid number of arguments specified for command"))?;
    Ok(Value::Array(request.keys().cloned().map(Value::Bulk).collect()))
}
