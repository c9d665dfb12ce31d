//! The entries of the command table for scripts, and the subcommands of `SCRIPT`.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_gateway::Error;
use futures::future::BoxFuture;

use super::NamedBy;
use super::cache::{Cache, Origin};
use crate::command::{Command, Flags, Handler, Keys, Script};
use crate::error::{self, OutcomeUnknown};
use crate::server::{answer, is_flush_mode};
use crate::session::Session;
use crate::value::Value;

const READ_ONLY: Flags = Flags::NOSCRIPT.union(Flags::READONLY);

/// The commands of this module.
pub(crate) const COMMANDS: &[Command] = &[
    eval_command("eval", Flags::NOSCRIPT, |session, args| eval(session, args, NamedBy::Text, false)),
    eval_command("eval_ro", READ_ONLY, |session, args| eval(session, args, NamedBy::Text, true)),
    eval_command("evalsha", Flags::NOSCRIPT, |session, args| eval(session, args, NamedBy::Sha, false)),
    eval_command("evalsha_ro", READ_ONLY, |session, args| eval(session, args, NamedBy::Sha, true)),
    Command::new("script", -2, Handler::Subcommands(SUBCOMMANDS)),
];

const SUBCOMMANDS: &[Command] = &[
    Command::new("script|exists", -3, Handler::Session(exists)).flags(Flags::NOSCRIPT),
    Command::new("script|flush", -2, Handler::Session(flush)).flags(Flags::NOSCRIPT.union(Flags::ADMIN)),
    Command::new("script|help", 2, Handler::Session(help)),
    Command::new("script|kill", 2, Handler::Session(kill)).flags(Flags::NOSCRIPT),
    Command::new("script|load", 3, Handler::Async(load)).flags(Flags::NOSCRIPT),
    Command::new("script|show", 3, Handler::Session(show)).flags(Flags::NOSCRIPT),
];

type Prepared = Result<Arc<dyn Script>, Value>;

const fn eval_command(
    name: &'static str,
    flags: Flags,
    prepare: fn(&Session, &[Bytes]) -> Prepared,
) -> Command {
    Command::new(name, -3, Handler::Script(prepare)).flags(flags).keys(Keys::Script)
}

fn eval(session: &Session, args: &[Bytes], named_by: NamedBy, is_read_only: bool) -> Prepared {
    Ok(Arc::new(session.scripts().prepare(session.caller(), args, named_by, is_read_only)?))
}

/// Returns the reply of `command` if the session's user may run scripts.
fn if_permitted(session: &Session, command: impl FnOnce() -> Value) -> Value {
    session.caller().check_script().map_or_else(error::reply, |()| command())
}

fn exists(session: &mut Session, args: &[Bytes]) -> Value {
    let is_cached = |name: &Bytes| Value::Integer(session.scripts().find(name).is_ok().into());
    if_permitted(session, || Value::Array(args[2..].iter().map(is_cached).collect()))
}

fn flush(session: &mut Session, args: &[Bytes]) -> Value {
    if !is_flush_mode(&args[2..]) {
        return Value::error("ERR SCRIPT FLUSH only support SYNC|ASYNC option");
    }
    *session.scripts().0.cache.lock() = Cache::default();
    Value::OK
}

fn help(_: &mut Session, _: &[Bytes]) -> Value {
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

fn kill(session: &mut Session, _: &[Bytes]) -> Value {
    if_permitted(session, || {
        let has_killed = session.scripts().kill(session.caller());
        if has_killed { Value::OK } else { Value::error("NOTBUSY No scripts in execution right now.") }
    })
}

fn load<'a>(session: &'a mut Session, args: &'a [Bytes]) -> BoxFuture<'a, Result<Value, OutcomeUnknown>> {
    let (scripts, permission) = (session.scripts().clone(), session.caller().check_script());
    let load = async move {
        permission.map_err(error::reply)?;
        let permit = Arc::clone(&scripts.0.loads).acquire_owned().await;
        let source = scripts.add(&args[2], Origin::Load)?;
        // The thread keeps the permit, because it goes on if this future is dropped.
        let thread = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            scripts.compile(&source).map(|_| Value::bulk(source.sha.to_string()))
        });
        thread.await.map_err(|_| error::reply(Error::shutting_down()))?
    };
    Box::pin(async { Ok(answer(load.await)) })
}

fn show(session: &mut Session, args: &[Bytes]) -> Value {
    let text = || session.scripts().find(&args[2]).map(|source| Value::Bulk(source.text.clone()));
    if_permitted(session, || answer(text()))
}
