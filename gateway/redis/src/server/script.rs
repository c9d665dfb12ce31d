//! The subcommands of `SCRIPT`.

use bytes::Bytes;

use super::connection_state::ConnectionState;
use super::{answer, is_flush_mode};
use crate::commands::table::{Command, Flags, Handler};
use crate::resp::error::{self, OutcomeUnknown};
use crate::resp::value::Value;

pub(super) const COMMANDS: &[Command] = &[Command::new("script", -2, Handler::Subcommands(SUBCOMMANDS))];

const SUBCOMMANDS: &[Command] = &[
    Command::new("script|exists", -3, Handler::Stateful(exists)).flags(Flags::NOSCRIPT),
    Command::new("script|flush", -2, Handler::Stateful(flush)).flags(Flags::NOSCRIPT.union(Flags::ADMIN)),
    Command::new("script|help", 2, Handler::Stateful(help)),
    Command::new("script|kill", 2, Handler::Stateful(kill)).flags(Flags::NOSCRIPT),
    Command::new("script|load", 3, Handler::Async(|state, args| Box::pin(load(state, args))))
        .flags(Flags::NOSCRIPT),
    Command::new("script|show", 3, Handler::Stateful(show)).flags(Flags::NOSCRIPT),
];

/// Returns the reply of `command` if the connection's user may run scripts.
fn if_permitted(state: &ConnectionState, command: impl FnOnce() -> Value) -> Value {
    state.caller().check_script().map_or_else(error::reply, |()| command())
}

fn exists(state: &mut ConnectionState, args: &[Bytes]) -> Value {
    let is_cached = |name: &Bytes| Value::Integer(state.scripts().text(name).is_ok().into());
    if_permitted(state, || Value::Array(args[2..].iter().map(is_cached).collect()))
}

fn flush(state: &mut ConnectionState, args: &[Bytes]) -> Value {
    if !is_flush_mode(&args[2..]) {
        return Value::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option");
    }
    state.scripts().flush();
    Value::OK
}

fn help(_: &mut ConnectionState, _: &[Bytes]) -> Value {
    let lines = [
        "SCRIPT <subcommand> [<arg> ...]. Each one concerns only this node. Subcommands are:",
        "EXISTS <sha1> [<sha1> ...]: Tell which scripts are cached.",
        "FLUSH [ASYNC|SYNC]: Empty the cache.",
        "KILL: Stop your long-running scripts, or as an admin those of all users.",
        "LOAD <script>: Cache a script without running it.",
        "SHOW <sha1>: Return a cached script.",
    ];
    Value::Array(lines.map(Value::simple).into())
}

fn kill(state: &mut ConnectionState, _: &[Bytes]) -> Value {
    if_permitted(state, || {
        let has_killed = state.scripts().kill(state.caller());
        if has_killed { Value::OK } else { Value::error("NOTBUSY No scripts in execution right now.") }
    })
}

fn show(state: &mut ConnectionState, args: &[Bytes]) -> Value {
    let text = || state.scripts().text(&args[2]).map(Value::Bulk);
    if_permitted(state, || answer(text()))
}

async fn load(state: &mut ConnectionState, args: &[Bytes]) -> Result<Value, OutcomeUnknown> {
    let (scripts, caller) = (state.scripts().clone(), state.caller().clone());
    Ok(answer(scripts.load(&caller, &args[2]).await))
}
