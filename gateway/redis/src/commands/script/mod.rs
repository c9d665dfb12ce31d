//! Lua scripts: `EVAL`, `EVALSHA`, and their read-only forms.
//!
//! A script runs in the gateway, on an [`Overlay`], and only its writes are replicated. The executor runs it
//! again from its start after a wrong guess about a key, or when its commit conflicts. Its random
//! numbers are the same in each run, so it asks for the same keys again.
//!
//! Scripts are untrusted. They run in Luau (`wiki/Decisions.md`), within these bounds:
//!
//! * [`source`] limits a script's size and compiles it. Bytecode from a client is never loaded.
//! * `lua/sandbox.luau` builds the globals. They are read-only, so a run leaves nothing for the next one, and
//!   all users can share the same few [`Vm`]s.
//! * [`control`] ends a run that exceeds its time or memory, in a way that `pcall` cannot catch. The
//!   [`watchdog`] decides when it checks that.
//! * [`convert`] limits what is copied out of a VM.
//! * [`cache`] limits the scripts that a node remembers. It is not replicated: a client that gets `NOSCRIPT`
//!   sends its script again.

mod cache;
mod commands;
mod control;
mod convert;
mod dialect;
mod json;
mod msgpack;
mod number;
mod source;
#[cfg(test)]
mod tests;
mod vm;
mod watchdog;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::pausable_process::Process;
use flotilla_env::{Environment, Random};
use flotilla_gateway::Error;
use flotilla_resources::memory::Share;
use flotilla_resources::resource::Resource;
use flotilla_server::auth::Caller;
use flotilla_server::quota::SCRIPT_THREADS;
use flotilla_types::shares::{Account, UNMETERED};
use parking_lot::Mutex;

use self::cache::{Cache, Origin};
pub(crate) use self::commands::COMMANDS;
use self::control::{Control, RUN_TIME_MAX, killed};
use self::source::{Sha, Source, Writes};
use self::vm::Vm;
use self::watchdog::Watchdog;
use super::table::{Flags, Request, Script};
use crate::overlay::working_memory::INLINE_STEPS_MAX;
use crate::overlay::{Overlay, Stop};
use crate::resp::error;
use crate::resp::value::Value;

/// What a script may allocate in an inline run, and what it may copy at once. Nothing interrupts an
/// instruction or a call such as `string.rep`, so this bounds their time.
const INLINE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// A node's cached scripts and VMs. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Scripts(Arc<Inner>);

struct Inner {
    cache: Mutex<Cache>,
    /// The VMs that run no script, of which there are at most [`SCRIPT_THREADS`].
    idle: Mutex<Vec<Vm>>,
    watchdog: Arc<Watchdog>,
    /// Lets one `SCRIPT LOAD` compile at a time.
    loads: Resource,
    random: Arc<dyn Random>,
    /// Each run counts as the memory that it may allocate.
    memory: Resource,
}

/// How a command names its script.
#[derive(Clone, Copy)]
enum NamedBy {
    Text,
    Sha,
}

/// Whether a script was started by one of the `_RO` commands.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    ReadWrite,
    ReadOnly,
}

impl Scripts {
    /// Returns an empty cache. VMs are created when scripts need them.
    pub fn new(env: &Environment) -> Self {
        Self(Arc::new(Inner {
            cache: Mutex::default(),
            idle: Mutex::default(),
            watchdog: Arc::default(),
            loads: Resource::new(1),
            random: Arc::clone(&env.random),
            memory: env.memory.pool(Share::Scripts).clone(),
        }))
    }

    /// Returns the number of cached scripts and the bytes of their texts.
    pub fn cached(&self) -> (usize, usize) {
        self.0.cache.lock().size()
    }

    /// Empties the cache.
    pub fn flush(&self) {
        *self.0.cache.lock() = Cache::default();
    }

    /// Returns the text of a cached script, or the error reply. `name` is its SHA-1 in hexadecimal digits.
    pub fn text(&self, name: &[u8]) -> Result<Bytes, Value> {
        self.find(name).map(|source| source.text.clone())
    }

    /// Caches and compiles the script `text`. Returns its SHA-1, or the error reply.
    pub async fn load(self, caller: &Caller, text: &[u8]) -> Result<Value, Value> {
        caller.check_script().map_err(error::reply)?;
        let permit = self.0.loads.acquire(caller.account(), 1).await;
        let source = self.add(text, Origin::Load, caller.account())?;
        // The thread keeps the permit, because it goes on if this future is dropped.
        let thread = Process::current().spawn_blocking(move || {
            let _permit = permit;
            self.compile(&source).map(|_| Value::bulk(source.sha.to_string()))
        });
        thread.await.map_err(|_| error::reply(Error::shutting_down()))?
    }

    /// Returns the cached script whose SHA-1 has the hexadecimal digits `name`.
    fn find(&self, name: &[u8]) -> Result<Arc<Source>, Value> {
        // The parser would accept a sign, and can panic on text that is not ASCII.
        let digits = str::from_utf8(name).ok().filter(|_| name.iter().all(u8::is_ascii_hexdigit));
        let sha = digits.and_then(|digits| digits.parse::<Sha>().ok());
        let source = sha.and_then(|sha| self.0.cache.lock().get(sha));
        source.ok_or_else(|| Value::error("NOSCRIPT No matching script. Please use EVAL."))
    }

    /// Caches the script `text`, without compiling it.
    fn add(&self, text: &[u8], origin: Origin, account: Account) -> Result<Arc<Source>, Value> {
        let sha = Source::identify(text)?;
        let mut cache = self.0.cache.lock();
        let source = cache.get(sha).map_or_else(|| Source::new(sha, text).map(Arc::new), Ok)?;
        cache.insert(&source, origin, account);
        Ok(source)
    }

    /// Returns the bytecode of `source`, and may block. A script that does not compile leaves the cache.
    fn compile<'a>(&self, source: &'a Source) -> Result<&'a [u8], Value> {
        source.bytecode().inspect_err(|_| {
            self.0.cache.lock().remove(source.sha);
        })
    }

    /// Returns what the arguments of `EVAL` or of one of its forms ask for.
    fn prepare(&self, caller: &Caller, args: &[Bytes], named_by: NamedBy, mode: Mode) -> Result<Eval, Value> {
        let [_, script, count, rest @ ..] = args else { return Err(error::syntax()) };
        let count = usize::try_from(error::integer(count)?);
        let count = count.map_err(|_| Value::error("ERR Number of keys can't be negative"))?;
        let Some((keys, arguments)) = rest.split_at_checked(count) else {
            return Err(Value::error("ERR Number of keys can't be greater than number of args"));
        };
        let source = match named_by {
            NamedBy::Text => self.add(script, Origin::Eval, caller.account())?,
            NamedBy::Sha => self.find(script)?,
        };
        if mode == Mode::ReadOnly && source.writes == Writes::Allowed {
            return Err(Value::error("ERR Can not execute a script with write flag using *_ro command."));
        }
        Ok(Eval {
            scripts: self.clone(),
            caller: caller.clone(),
            keys: keys.to_vec(),
            declared: keys.iter().cloned().collect(),
            arguments: arguments.to_vec(),
            is_read_only: mode == Mode::ReadOnly || source.writes == Writes::Forbidden,
            source,
            seed: self.0.random.next_u64(),
            time_max: RUN_TIME_MAX,
            is_killed: AtomicBool::new(false),
        })
    }

    /// Returns an idle VM, or else a new one.
    fn take_vm(&self) -> Result<Vm, Stop> {
        if let Some(vm) = self.0.idle.lock().pop() {
            return Ok(vm);
        }
        Vm::new().map_err(|error| vm::failure(&error, &Control::default()))
    }

    fn keep_vm(&self, vm: Vm) {
        let mut idle = self.0.idle.lock();
        if idle.len() < SCRIPT_THREADS && vm.is_reusable(self.0.memory.capacity()) {
            idle.push(vm);
        }
    }

    /// Stops the long-running scripts that `caller` may stop. Returns whether there were any.
    pub fn kill(&self, caller: &Caller) -> bool {
        self.0.watchdog.kill(caller)
    }
}

/// Runs the script `text`, which must use no key, with one `argument`. Returns `None` unless it ends with a
/// reply. For the fuzz targets.
#[doc(hidden)]
pub fn run_script(text: &'static str, argument: &[u8]) -> Option<Value> {
    static SCRIPTS: LazyLock<Scripts> = LazyLock::new(|| Scripts::new(&Environment::real()));
    let caller = Caller::unrestricted();
    let args = ["eval".into(), text.into(), "0".into(), Bytes::copy_from_slice(argument)];
    let mut overlay = Overlay::new(1);
    overlay.begin_batch(&caller);
    SCRIPTS.prepare(&caller, &args, NamedBy::Text, Mode::ReadWrite).ok()?.run(&mut overlay).ok()
}

/// One call of a script.
struct Eval {
    scripts: Scripts,
    source: Arc<Source>,
    caller: Caller,
    keys: Vec<Bytes>,
    /// The same keys, for lookups.
    declared: BTreeSet<Bytes>,
    arguments: Vec<Bytes>,
    is_read_only: bool,
    /// The seed of `math.random`.
    seed: u64,
    /// The time limit of each run.
    time_max: Duration,
    /// Whether a run was killed. The script then does not start again, even if that run is discarded.
    is_killed: AtomicBool,
}

impl Script for Eval {
    fn run(&self, overlay: &mut Overlay) -> Result<Value, Stop> {
        if self.is_killed.load(Ordering::Relaxed) {
            return Err(Stop::Abort(killed()));
        }
        let steps_left = overlay.meter.inline_steps();
        if steps_left.is_some_and(|left| left == 0 || !self.source.is_compiled()) {
            return Err(leave_inline(overlay));
        }
        let bytecode = self.scripts.compile(&self.source)?;
        let mut limits = overlay.limits;
        if steps_left.is_some() {
            limits.script_bytes = limits.script_bytes.min(INLINE_BYTES_MAX);
            limits.copied_bytes = limits.copied_bytes.min(INLINE_BYTES_MAX);
        }
        // The permit of a large request includes its VM.
        let bytes = if limits.is_large { 0 } else { limits.script_bytes };
        let _memory = self.scripts.0.memory.force_acquire(UNMETERED, bytes);
        let mut vm = self.scripts.take_vm()?;
        let (result, steps) = vm.run(self, bytecode, overlay, limits);
        self.scripts.keep_vm(vm);
        if matches!(&result, Err(Stop::Abort(reply)) if *reply == killed()) {
            self.is_killed.store(true, Ordering::Relaxed);
        }
        // Only a run within the real limits can tell whether the script exceeds them.
        if steps_left.is_some_and(|left| steps >= left || matches!(result, Err(Stop::Exceeded(_)))) {
            return Err(leave_inline(overlay));
        }
        overlay.meter.charge_steps(steps);
        self.source.expected_steps.store(steps, Ordering::Relaxed);
        if !overlay.has_missing_keys() {
            self.source.has_run.store(true, Ordering::Relaxed);
        }
        result
    }

    fn expected_steps(&self) -> u64 {
        self.source.expected_steps.load(Ordering::Relaxed)
    }

    fn undeclared_writer(&self) -> Option<[u8; 20]> {
        let Source { sha, has_run, has_undeclared_writes, .. } = &*self.source;
        (has_undeclared_writes.load(Ordering::Relaxed) || !has_run.load(Ordering::Relaxed))
            .then(|| sha.bytes())
    }

    fn names_publish(&self) -> bool {
        self.source.names_publish
    }

    fn text(&self) -> Bytes {
        self.source.text.clone()
    }
}

/// Makes an inline run void, so that it is repeated on a blocking thread.
fn leave_inline(overlay: &mut Overlay) -> Stop {
    overlay.meter.charge_steps(INLINE_STEPS_MAX);
    Stop::Missing
}

impl Eval {
    /// Runs a command for the script. An error reply is a result, which the script may handle.
    fn call(&self, overlay: &mut Overlay, args: Vec<Bytes>) -> Result<Value, Stop> {
        let request = match Request::resolve(args) {
            Ok(request) => request,
            Err(Value::Error(text)) if text.starts_with(b"ERR wrong number") => {
                return Ok(Value::error("ERR Wrong number of args calling command from script"));
            }
            Err(_) => return Ok(Value::error("ERR Unknown command called from script")),
        };
        Ok(match request.command.name {
            // No replica has the script's writes yet.
            "wait" => Value::Integer(0),
            "waitaof" => Value::Array(vec![Value::Integer(0); 2]),
            _ if request.command.flags.contains(Flags::NOSCRIPT) || !request.command.is_data() => {
                Value::error("ERR This Redis command is not allowed from script")
            }
            _ if self.is_read_only && request.command.flags.intersects(Flags::WRITE | Flags::PUBSUB) => {
                Value::error("ERR Write commands are not allowed from read-only scripts.")
            }
            _ => {
                if request.command.may_write() && request.keys().any(|key| !self.declared.contains(key)) {
                    self.source.has_undeclared_writes.store(true, Ordering::Relaxed);
                }
                overlay.effects().published.needs_count =
                    request.command.flags.contains(Flags::PUBSUB) && self.source.may_use_receivers();
                request.run(overlay)?
            }
        })
    }

    /// Returns whether the caller may run a command, or an error reply if it is not a valid one.
    fn check(&self, database: u8, args: Vec<Bytes>) -> Value {
        match Request::resolve(args) {
            Ok(request) => Value::Boolean(request.check(&self.caller, database).is_ok()),
            Err(_) => Value::error("ERR Invalid command passed to server.acl_check_cmd()"),
        }
    }
}
