//! The entries of the command table for scripts.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_server::auth::Caller;

use super::{Mode, NamedBy, Scripts};
use crate::commands::table::{Command, Flags, Handler, Keys, Script, ScriptHandler};
use crate::resp::value::Value;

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
];

type Prepared = Result<Arc<dyn Script>, Value>;

const fn eval_command(name: &'static str, flags: Flags, prepare: ScriptHandler) -> Command {
    Command::new(name, -3, Handler::Script(prepare)).flags(flags).keys(Keys::Script)
}

fn eval(scripts: &Scripts, caller: &Caller, args: &[Bytes], named_by: NamedBy, mode: Mode) -> Prepared {
    Ok(Arc::new(scripts.prepare(caller, args, named_by, mode)?))
}
