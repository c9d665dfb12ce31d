//! The command table: the name, arity, flags, keys and implementation of every command.
//!
//! Each module lists its own commands. To add one, write its [`Handler`] and add a [`Command`] to that list.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use flotilla_client::Reply;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_server::auth::{Caller, Permission};
use flotilla_types::keys::database_key;
use flotilla_types::limits::VALUE_BYTES_MAX;
use futures::future::BoxFuture;

use super::script::Scripts;
use crate::overlay::access::check_key;
use crate::overlay::{Overlay, Stop};
use crate::resp::error::{self, OutcomeUnknown, QUOTED_BYTES_MAX, quote};
use crate::resp::parser::parse_integer;
use crate::resp::value::Value;
use crate::server;
use crate::server::connection_state::ConnectionState;

const TABLES: &[&[Command]] = &[
    super::bitmaps::COMMANDS,
    super::hashes::COMMANDS,
    super::keys::COMMANDS,
    super::lists::COMMANDS,
    super::publish::COMMANDS,
    super::script::COMMANDS,
    super::sets::COMMANDS,
    super::sort::COMMANDS,
    super::sorted_sets::COMMANDS,
    super::streams::COMMANDS,
    super::strings::COMMANDS,
];

/// No command has a longer name.
const NAME_BYTES_MAX: usize = 32;

/// An entry of the command table.
pub(crate) struct Command {
    /// The name in lower case. That of a subcommand has the form `client|id`.
    pub name: &'static str,
    /// The number of arguments, including the name. A negative number is a minimum.
    pub arity: i32,
    pub flags: Flags,
    pub keys: Keys,
    pub handler: Handler,
    direct: Option<fn(&[Bytes], u64) -> Option<Direct>>,
    in_batch: Option<DataHandler>,
}

pub(crate) type DataHandler = fn(&mut Overlay, &[Bytes]) -> Result<Value, Stop>;

bitflags::bitflags! {
    /// The properties of a command.
    #[derive(Clone, Copy, PartialEq, Eq, Debug)]
    pub(crate) struct Flags: u16 {
        /// It may change keys.
        const WRITE = 1;
        /// It reads keys and changes none.
        const READONLY = 1 << 1;
        /// Only an admin may run it.
        const ADMIN = 1 << 2;
        /// A script may not run it.
        const NOSCRIPT = 1 << 3;
        /// Redis lists it as taking constant time.
        const FAST = 1 << 4;
        /// It may be sent before authentication.
        const NO_AUTH = 1 << 5;
        /// It is refused after `MULTI`.
        const NO_MULTI = 1 << 6;
        /// It runs at once after `MULTI`, instead of being queued.
        const IMMEDIATE = 1 << 7;
        /// It may wait for a key to change.
        const BLOCKING = 1 << 8;
        /// It names channels instead of keys.
        const PUBSUB = 1 << 9;
    }
}

impl Flags {
    /// Returns the names under which `COMMAND` reports the flags.
    pub(crate) fn names(self) -> impl Iterator<Item = &'static str> {
        const NAMES: [(Flags, &str); 9] = [
            (Flags::WRITE, "write"),
            (Flags::READONLY, "readonly"),
            (Flags::ADMIN, "admin"),
            (Flags::PUBSUB, "pubsub"),
            (Flags::NOSCRIPT, "noscript"),
            (Flags::BLOCKING, "blocking"),
            (Flags::FAST, "fast"),
            (Flags::NO_AUTH, "no_auth"),
            (Flags::NO_MULTI, "no_multi"),
        ];
        NAMES.into_iter().filter(move |(flag, _)| self.contains(*flag)).map(|(_, name)| name)
    }
}

/// Which arguments of a command are keys.
#[derive(Clone, Copy)]
pub(crate) enum Keys {
    None,
    /// Every `step`-th argument from `first` to `last`. A negative `last` counts from the end.
    Range {
        first: usize,
        last: isize,
        step: usize,
        access: Access,
    },
    /// The argument `at` is the number of keys, which follow it. With [`Access::Store`], the first argument
    /// after the name is a key too.
    Counted {
        at: usize,
        access: Access,
    },
    /// The arguments whose indexes `find` returns.
    Found {
        find: fn(&[Bytes]) -> Vec<usize>,
        access: Access,
    },
    /// The second argument after the name is the number of keys, which follow it.
    Script,
}

impl Keys {
    /// The first argument after the name.
    pub(crate) const fn first(access: Access) -> Self {
        Self::Range { first: 1, last: 1, step: 1, access }
    }

    /// All arguments after the name.
    pub(crate) const fn all(access: Access) -> Self {
        Self::Range { first: 1, last: -1, step: 1, access }
    }
}

/// The permissions that a command needs on its keys. A write needs read permission too if its reply, or the
/// value of another key, depends on the contents of the value. Existence, length and TTL do not count.
#[derive(Clone, Copy)]
pub(crate) enum Access {
    Read,
    Write,
    ReadWrite,
    /// Write, and read if the options include `GET`.
    Set,
    /// Read on the first key, and write on the second.
    Copy,
    /// Read on the first key, and write on both.
    Rename,
    /// Write on the first key, and read on the others.
    Store,
}

pub(crate) type ScriptHandler = fn(&Scripts, &Caller, &[Bytes]) -> Result<Arc<dyn Script>, Value>;

/// The implementation of a command. It receives all arguments including the name, and may rely on the arity.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// Needs at most keys and the time, so it can be part of a transaction or a script. It may run
    /// repeatedly.
    Data(DataHandler),
    /// Needs the connection's state.
    Stateful(fn(&mut ConnectionState, &[Bytes]) -> Value),
    /// Needs the connection's state, and may wait.
    Async(for<'a> fn(&'a mut ConnectionState, &'a [Bytes]) -> BoxFuture<'a, Result<Value, OutcomeUnknown>>),
    /// Returns the script to run, or an error reply.
    Script(ScriptHandler),
    /// The next argument selects one of these. One without `|` in its name serves the command alone.
    Subcommands(&'static [Command]),
}

/// A script with its arguments.
pub(crate) trait Script: Send + Sync {
    /// Runs the script from its start, and blocks meanwhile. It may be called several times.
    fn run(&self, overlay: &mut Overlay) -> Result<Value, Stop>;

    /// Returns the [steps](crate::overlay::working_memory::INLINE_STEPS_MAX) of the latest run of the same
    /// text. One that has not run, or that needed a blocking thread, has too many for an inline run.
    fn expected_steps(&self) -> u64;

    /// Returns the SHA-1 of the script if it may write keys that it does not declare: it has done so, or it
    /// has not completed a run yet. Its calls may then conflict whichever keys they declare.
    fn undeclared_writer(&self) -> Option<[u8; 20]>;

    /// Returns whether the text of the script names `PUBLISH`.
    fn names_publish(&self) -> bool;

    /// Returns the text of the script.
    fn text(&self) -> Bytes;
}

/// A command as operations of the store, which need no earlier read and so cannot conflict with other
/// writers.
pub(crate) struct Direct {
    /// At least one operation.
    pub ops: Vec<Kind>,
    /// Computes the command's reply from the results of `ops`.
    pub reply: fn(&[Reply]) -> Value,
}

impl Command {
    /// Returns a command without flags and keys.
    pub(crate) const fn new(name: &'static str, arity: i32, handler: Handler) -> Self {
        Self { name, arity, flags: Flags::empty(), keys: Keys::None, handler, direct: None, in_batch: None }
    }

    pub(crate) const fn flags(self, flags: Flags) -> Self {
        Self { flags, ..self }
    }

    pub(crate) const fn keys(self, keys: Keys) -> Self {
        Self { keys, ..self }
    }

    /// Adds a faster form of the handler, which must have the same effect and reply. It receives the
    /// arguments and the Unix time in milliseconds, and returns `None` for arguments that only the handler
    /// can serve.
    pub(crate) const fn direct(self, direct: fn(&[Bytes], u64) -> Option<Direct>) -> Self {
        Self { direct: Some(direct), ..self }
    }

    /// Adds the handler for transactions and scripts to a command that otherwise needs no overlay.
    pub(crate) const fn in_batch(self, handler: DataHandler) -> Self {
        Self { in_batch: Some(handler), ..self }
    }

    /// Returns the handler that runs the command on an overlay.
    pub(crate) fn data_handler(&self) -> Option<DataHandler> {
        if let Handler::Data(handler) = self.handler { Some(handler) } else { self.in_batch }
    }

    /// Returns whether the arity allows `count` arguments, including the name.
    pub(crate) fn accepts(&self, count: usize) -> bool {
        let arity = self.arity.unsigned_abs() as usize;
        if self.arity < 0 { count >= arity } else { count == arity }
    }

    /// Returns whether [`Request::run`] can run the command.
    pub(crate) fn is_data(&self) -> bool {
        self.data_handler().is_some()
    }

    /// Returns whether the command may change keys.
    pub(crate) fn may_write(&self) -> bool {
        match self.handler {
            Handler::Script(_) => !self.flags.contains(Flags::READONLY),
            _ => self.flags.contains(Flags::WRITE),
        }
    }

    /// Returns the subcommand `name`, or for `None` the entry for the command alone.
    pub(crate) fn subcommand(&self, name: Option<&[u8]>) -> Option<&'static Self> {
        let Handler::Subcommands(subcommands) = self.handler else { return None };
        subcommands.iter().find(|command| match (command.name.split_once('|'), name) {
            (Some((_, own)), Some(name)) => own.as_bytes().eq_ignore_ascii_case(name),
            (own, name) => own.is_none() && name.is_none(),
        })
    }
}

/// Returns all commands, without their subcommands.
pub(crate) fn all() -> impl Iterator<Item = &'static Command> {
    TABLES.iter().chain(server::TABLES).copied().flatten()
}

/// Returns the command or subcommand with the [`Command::name`] `name`, in any case.
pub(crate) fn find(name: &[u8]) -> Option<&'static Command> {
    let mut parts = name.splitn(2, |byte| *byte == b'|');
    let command = find_top_level(parts.next()?)?;
    parts.next().map_or(Some(command), |name| command.subcommand(Some(name)))
}

fn find_top_level(name: &[u8]) -> Option<&'static Command> {
    static BY_NAME: LazyLock<HashMap<&'static [u8], &'static Command>> =
        LazyLock::new(|| all().map(|command| (command.name.as_bytes(), command)).collect());
    let mut buffer = [0; NAME_BYTES_MAX];
    let lower = buffer.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    BY_NAME.get(&*lower).copied()
}

/// A known command with a valid number of arguments.
#[derive(Clone)]
pub(crate) struct Request {
    /// Its handler is never [`Handler::Subcommands`].
    pub command: &'static Command,
    /// The arguments, beginning with the name.
    pub args: Vec<Bytes>,
}

impl Request {
    /// Finds the command that `args` names.
    ///
    /// # Errors
    /// Returns the reply to an unknown command or subcommand, or to a wrong number of arguments.
    pub(crate) fn resolve(args: Vec<Bytes>) -> Result<Self, Value> {
        let Some(mut command) = args.first().and_then(|name| find_top_level(name)) else {
            return Err(unknown_command(&args));
        };
        if let Handler::Subcommands(_) = command.handler {
            let name = args.get(1).map(|name| &name[..]);
            command = command.subcommand(name).ok_or_else(|| match name {
                None => error::arity(command.name),
                Some(name) => Value::error(format!(
                    "ERR unknown subcommand '{}'. Try {} HELP.",
                    quote(name, QUOTED_BYTES_MAX),
                    command.name.to_ascii_uppercase()
                )),
            })?;
        }
        if command.accepts(args.len()) { Ok(Self { command, args }) } else { Err(error::arity(command.name)) }
    }

    /// Runs the command on `overlay`, with the permissions of the current batch's caller.
    pub(crate) fn run(&self, overlay: &mut Overlay) -> Result<Value, Stop> {
        let Some(handler) = self.command.data_handler() else {
            return Ok(Value::error("ERR This Redis command is not allowed from script"));
        };
        overlay.call(self.read_keys(), |overlay| {
            self.check(overlay.authenticated_caller()?, overlay.database())?;
            handler(overlay, &self.args)
        })
    }

    /// Returns the declared keys, with repetitions. An invalid number of keys counts as 0.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Bytes> {
        self.key_indexes().filter_map(|index| self.args.get(index))
    }

    /// Returns whether the command is a form of `GET`, which replies with the value that a string had.
    pub(crate) fn is_get(&self) -> bool {
        match self.command.name {
            "set" => self.permissions(0).contains(&Permission::Read),
            name => matches!(name, "get" | "getdel" | "getex" | "getset"),
        }
    }

    /// Returns the keys that Redis looks up for reading: those that a command only reads, or gets.
    pub(crate) fn read_keys(&self) -> impl Iterator<Item = &Bytes> {
        let is_read = |index| self.is_get() || matches!(self.permissions(index), [Permission::Read]);
        self.keys().enumerate().filter(move |(index, _)| is_read(*index)).map(|(_, key)| key)
    }

    fn key_indexes(&self) -> impl Iterator<Item = usize> + use<> {
        let counted = |at: usize| {
            let count = usize::try_from(parse_integer(self.args.get(at)?)?).ok()?;
            Some(at + 1..count.checked_add(at + 1)?)
        };
        let (listed, range, step) = match self.command.keys {
            Keys::None => (Vec::new(), None, 1),
            Keys::Range { first, last, step, .. } => {
                let last = usize::try_from(last).ok().or_else(|| self.args.len().checked_add_signed(last));
                (Vec::new(), last.map(|last| first..last + 1), step)
            }
            Keys::Counted { at, access: Access::Store } => (vec![1], counted(at), 1),
            Keys::Counted { at, .. } => (Vec::new(), counted(at), 1),
            Keys::Found { find, .. } => (find(&self.args), None, 1),
            Keys::Script => (Vec::new(), counted(2), 1),
        };
        let range = range.filter(|range| range.end <= self.args.len()).unwrap_or_default();
        listed.into_iter().chain(range.step_by(step.max(1)))
    }

    /// Checks that `caller` may run the command on its keys, and that the store can hold its keys and values.
    ///
    /// # Errors
    /// Returns the error reply if not.
    pub(crate) fn check(&self, caller: &Caller, database: u8) -> Result<(), Value> {
        if self.command.flags.contains(Flags::ADMIN) {
            caller.check_admin().map_err(error::reply)?;
        }
        if matches!(self.command.handler, Handler::Script(_)) {
            caller.check_script().map_err(error::reply)?;
        }
        if self.command.flags.contains(Flags::PUBSUB) {
            super::publish::check(self, caller)?;
        }
        for (index, key) in self.keys().enumerate() {
            // Some libraries pass an empty name for a key that their script does not use.
            if key.is_empty() && matches!(self.command.keys, Keys::Script) {
                continue;
            }
            for permission in self.permissions(index) {
                check_key(caller, *permission, database, key)?;
            }
        }
        if self.command.flags.contains(Flags::WRITE) {
            self.args.iter().try_for_each(|arg| check_value_length(arg.len()))?;
        }
        Ok(())
    }

    /// Returns the permissions that the key at `index` of [`Self::keys`] needs.
    fn permissions(&self, index: usize) -> &'static [Permission] {
        let access = match self.command.keys {
            Keys::Range { access, .. } | Keys::Counted { access, .. } | Keys::Found { access, .. } => access,
            _ if self.command.may_write() => Access::ReadWrite,
            _ => Access::Read,
        };
        let has_option = |name: &[u8]| self.args.iter().skip(3).any(|it| it.eq_ignore_ascii_case(name));
        match (access, index) {
            (Access::Read, _) | (Access::Copy, 0) | (Access::Store, 1..) => &[Permission::Read],
            (Access::ReadWrite, _) | (Access::Rename, 0) => &[Permission::Read, Permission::Write],
            // The handler checks the target in its own database.
            (Access::Copy, _) if self.command.name == "copy" && has_option(b"db") => &[],
            (Access::Set, _) if has_option(b"get") => &[Permission::Read, Permission::Write],
            (Access::Write | Access::Set | Access::Copy | Access::Rename | Access::Store, _) => {
                &[Permission::Write]
            }
        }
    }

    /// Returns the command as operations of the store, if it has such a form with these arguments.
    pub(crate) fn direct(&self, database: u8, now_ms: u64) -> Option<Direct> {
        let direct = self.command.direct?;
        if database == 0 {
            return direct(&self.args, now_ms);
        }
        let mut args = self.args.clone();
        for index in self.key_indexes() {
            args[index] = database_key(database, &args[index]);
        }
        direct(&args, now_ms)
    }

    /// Returns the database that the request selects, if it is a valid `SELECT`.
    pub(crate) fn selected_database(&self) -> Option<u8> {
        error::database(self.args.get(1).filter(|_| self.command.name == "select")?).ok()
    }
}

/// Checks that the store can hold a value of `bytes`.
///
/// # Errors
/// Returns the error reply if not.
pub(crate) fn check_value_length(bytes: usize) -> Result<(), Value> {
    if bytes > VALUE_BYTES_MAX {
        return Err(Value::error("ERR string exceeds maximum allowed size (proto-max-bulk-len)"));
    }
    Ok(())
}

fn unknown_command(args: &[Bytes]) -> Value {
    let name = args.first().map(|name| quote(name, QUOTED_BYTES_MAX)).unwrap_or_default();
    let mut quoted = String::new();
    for arg in args.iter().skip(1) {
        let Some(remaining @ 1..) = QUOTED_BYTES_MAX.checked_sub(quoted.len()) else { break };
        quoted += &format!("'{}' ", quote(arg, remaining));
    }
    Value::error(format!("ERR unknown command '{name}', with args beginning with: {quoted}"))
}
