//! The entries of the command table for scripts, and the subcommands of `SCRIPT`.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_env::pausable_process::Process;
use flotilla_gateway::Error;
use flotilla_server::auth::Caller;
use futures::future::BoxFuture;

use super::cache::{Cache, Origin};
use super::{Mode, NamedBy, Scripts};
use crate::command::{Command, Flags, Handler, Keys, Script, ScriptHandler};
use crate::connection_state::ConnectionState;
use crate::error::{self, OutcomeUnknown};
use crate::server::{answer, is_flush_mode};
use crate::value::Value;

const READ_ONLY: Flags = Flags::NOSCRIPT.union(Flags::READONLY);

/// The commands of this module.
pub(crate) const COMMANDS: &[Command] = &[
    eval_command("eval", Flags::NOSCRIPT, |it, user, args| {
        eval(it, user, args, NamedBy::Text, Mode::ReadWrite)
    }),
    eval_command("eval_ro", READ_ONLY, |it, user, args| eval(it, user, args, NamedBy::Text, Mode::ReadOnly)),
    eval_command("evalsha", Flags::NOSCRIPT, |it, user, args| {
        eval(it, user, args, NamedBy::Sha, Mode::ReadWrite)
    }),
    eval_command("evalsha_ro", READ_ONLY, |it, user, args| {
        eval(it, user, args, NamedBy::Sha, Mode::ReadOnly)
    }),
    Command::new("script", -2, Handler::Subcommands(SUBCOMMANDS)),
];

const SUBCOMMANDS: &[Command] = &[
    Command::new("script|exists", -3, Handler::Stateful(exists)).flags(Flags::NOSCRIPT),
    Command::new("script|flush", -2, Handler::Stateful(flush)).flags(Flags::NOSCRIPT.union(Flags::ADMIN)),
    Command::new("script|help", 2, Handler::Stateful(help)),
    Command::new("script|kill", 2, Handler::Stateful(kill)).flags(Flags::NOSCRIPT),
    Command::new("script|load", 3, Handler::Async(load)).flags(Flags::NOSCRIPT),
    Command::new("script|show", 3, Handler::Stateful(show)).flags(Flags::NOSCRIPT),
];

type Prepared = Result<Arc<dyn Script>, Value>;

const fn eval_command(name: &'static str, flags: Flags, prepare: ScriptHandler) -> Command {
    Command::new(name, -3, Handler::Script(prepare)).flags(flags).keys(Keys::Script)
}

fn eval(scripts: &Scripts, caller: &Caller, args: &[Bytes], named_by: NamedBy, mode: Mode) -> Prepared {
    Ok(Arc::new(scripts.prepare(caller, args, named_by, mode)?))
}

/// Returns the reply of `command` if the connection's user may run scripts.
fn if_permitted(state: &ConnectionState, command: impl FnOnce() -> Value) -> Value {
    state.caller().check_script().map_or_else(error::reply, |()| command())
}

fn exists(state: &mut ConnectionState, args: &[Bytes]) -> Value {
    let is_cached = |name: &Bytes| Value::Integer(state.scripts().find(name).is_ok().into());
    if_permitted(state, || Value::Array(args[2..].iter().map(is_cached).collect()))
}

fn flush(state: &mut ConnectionState, args: &[Bytes]) -> Value {
    if !is_flush_mode(&args[2..]) {
        return Value::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option");
    }
    *state.scripts().0.cache.lock() = Cache::default();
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

fn load<'a>(
    state: &'a mut ConnectionState,
    args: &'a [Bytes],
) -> BoxFuture<'a, Result<Value, OutcomeUnknown>> {
    let scripts = state.scripts().clone();
    let permission = state.caller().check_script();
    let account = state.caller().account();
    let load = async move {
        permission.map_err(error::reply)?;
        let permit = scripts.0.loads.acquire(account, 1).await;
        let source = scripts.add(&args[2], Origin::Load, account)?;
        // The thread keeps the permit, because it goes on if this future is dropped.
        let thread = Process::current().spawn_blocking(move || {
            let _permit = permit;
            scripts.compile(&source).map(|_| Value::bulk(source.sha.to_string()))
        });
        thread.await.map_err(|_| error::reply(Error::shutting_down()))?
    };
    Box::pin(async { Ok(answer(load.await)) })
}

fn show(state: &mut ConnectionState, args: &[Bytes]) -> Value {
    let text = || state.scripts().find(&args[2]).map(|source| Value::Bulk(source.text.clone()));
    if_permitted(state, || answer(text()))
}
