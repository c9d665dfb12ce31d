//! [`Vm`]: a Luau VM that runs one script at a time and keeps nothing of it but its code.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;

use flotilla_server::quota::SCRIPT_THREADS;
use mlua::chunk::ChunkMode;
use mlua::{
    Function, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value as LuaValue, VmState, ffi,
};

use super::Eval;
use super::control::Control;
use super::convert::{Reader, Writer};
use super::msgpack;
use super::source::{Sha, sha};
use crate::overlay::{Overlay, Stop};
use crate::resp::value::{Protocol, Value};

/// The memory above which a VM is dropped after its run. This also bounds the code that it has loaded.
const IDLE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The bytes of a message that `redis.log` writes.
const LOG_BYTES_MAX: usize = 1024;
/// The most instructions between two interrupts. One on huge strings takes tens of milliseconds.
const INSTRUCTIONS_PER_INTERRUPT: u8 = 32;

/// The libraries that `sandbox.luau` loads. They are written in Lua so that the limits apply to them.
const LIBRARIES: [(&str, &str); 5] = [
    ("bit", include_str!("lua/bit.luau")),
    ("cjson", include_str!("lua/cjson.luau")),
    ("cmsgpack", include_str!("lua/cmsgpack.luau")),
    ("redis", include_str!("lua/redis.luau")),
    ("struct", include_str!("lua/struct.luau")),
];

/// What `run` in `sandbox.luau` returns: whether the script succeeded, its result or error, the line of the
/// error, and whether it has selected RESP3.
type Outcome = (bool, LuaValue, Option<i64>, bool);

/// A VM with the sandbox loaded.
pub(super) struct Vm {
    pub control: Arc<Control>,
    /// The read-only globals of all scripts.
    globals: Table,
    /// The function `run` of `sandbox.luau`.
    runner: Function,
    loaded: HashMap<Sha, Function>,
    lua: Lua,
}

impl Vm {
    /// Creates a VM, which takes a few milliseconds.
    pub fn new() -> mlua::Result<Self> {
        let common = StdLib::TABLE | StdLib::STRING | StdLib::MATH | StdLib::OS | StdLib::COROUTINE;
        let lua = Lua::new_with(common | StdLib::BIT | StdLib::UTF8 | StdLib::DEBUG, LuaOptions::new())?;
        // Nothing changes the VM's own globals, so Luau may resolve them when it loads the libraries.
        lua.globals().set_safeenv(true);
        let control = Arc::new(Control::default());
        let load_library = lua.create_function(|lua, (name, arguments): (String, MultiValue)| {
            let library = LIBRARIES.iter().find(|library| library.0 == name);
            let (_, text) = library.ok_or_else(|| mlua::Error::runtime("no such library"))?;
            lua.load(*text).set_name(format!("={name}")).call::<MultiValue>(arguments)
        })?;
        let sandbox = lua.load(include_str!("lua/sandbox.luau")).set_name("=sandbox");
        let (globals, runner) = sandbox.call((native_functions(&lua, &control)?, load_library))?;
        let interrupt = Arc::clone(&control);
        lua.set_interrupt(move |_| interrupt.check().map(|()| VmState::Continue));
        interrupt_between_instructions(&lua)?;
        Ok(Self { control, globals, runner, loaded: HashMap::new(), lua })
    }

    /// Returns whether the VM is small enough to be kept for another run, if all VMs have `share_bytes`.
    pub fn is_reusable(&self, share_bytes: usize) -> bool {
        self.lua.used_memory() <= IDLE_BYTES_MAX.min(share_bytes / 4 / SCRIPT_THREADS)
    }

    /// Runs `eval`, whose script compiles to `bytecode`, within its limits.
    pub fn run(&mut self, eval: &Eval, bytecode: &[u8], overlay: &mut Overlay) -> Result<Value, Stop> {
        let script = self.load(eval.source.sha, bytecode).map_err(|error| failure(&error, &self.control))?;
        self.control.begin(eval.caller.clone(), eval.seed, eval.time_max, overlay.limits);
        if overlay.has_missing_keys() {
            self.control.speculate();
        }
        let reply = self.call(script, eval, overlay).and_then(|outcome| self.reply(outcome, eval));
        let reply = reply.map_err(|error| failure(&error, &self.control));
        self.control.end().map_or(reply, Err)
    }

    fn load(&mut self, sha: Sha, bytecode: &[u8]) -> mlua::Result<Function> {
        if let Some(script) = self.loaded.get(&sha) {
            return Ok(script.clone());
        }
        let chunk = self.lua.load(bytecode).set_name("@user_script").set_mode(ChunkMode::Binary);
        let script = chunk.set_environment(self.globals.clone()).into_function()?;
        self.loaded.insert(sha, script.clone());
        Ok(script)
    }

    fn call(&self, script: Function, eval: &Eval, overlay: &mut Overlay) -> mlua::Result<Outcome> {
        let lua = &self.lua;
        let control = &*self.control;
        let writer = Writer { lua, control };
        let arguments = |list: &Table, count: usize| Reader::new(control, "a command").arguments(list, count);
        let database = Cell::new(overlay.database());
        let bytes_max = overlay.limits.script_bytes;
        lua.scope(|scope| {
            let call = scope.create_function_mut(|_, (list, count, version): (Table, usize, u8)| {
                let reply = match arguments(&list, count)? {
                    Ok(args) => eval.call(overlay, args).map_err(|stop| control.stop(stop))?,
                    Err(reply) => reply,
                };
                database.set(overlay.database());
                control.extend_time(overlay.earned_time());
                if overlay.has_missing_keys() {
                    control.speculate();
                }
                writer.reply(&reply, protocol(version == 3))
            })?;
            let is_allowed = scope.create_function(|_, (list, count): (Table, usize)| {
                let (Ok(reply) | Err(reply)) =
                    arguments(&list, count)?.map(|args| eval.check(database.get(), args));
                writer.reply(&reply, Protocol::Resp3)
            })?;
            lua.set_memory_limit(lua.used_memory() + bytes_max)?;
            let outcome = writer.strings(&eval.keys).and_then(|keys| {
                self.runner.call((script, keys, writer.strings(&eval.arguments)?, call, is_allowed))
            });
            lua.set_memory_limit(0)?;
            outcome
        })
    }

    fn reply(&self, (is_ok, result, line, is_resp3): Outcome, eval: &Eval) -> mlua::Result<Value> {
        let mut reader = Reader::new(&self.control, "its reply");
        if is_ok {
            return reader.reply(&result, protocol(is_resp3), 0);
        }
        let mut error = reader.error(&result)?;
        if let Some(line) = line {
            error.extend(format!(" script: {}, on @user_script:{line}.", eval.source.sha).bytes());
        }
        Ok(Value::Error(error.into()))
    }
}

/// Makes the VM call its interrupt after every few instructions. By itself it does so only in loops and
/// calls, and a script without either can compare or concatenate huge strings for minutes.
#[allow(unsafe_code, reason = "mlua has no instruction hook for Luau")]
fn interrupt_between_instructions(lua: &Lua) -> mlua::Result<()> {
    thread_local! {
        static INSTRUCTIONS: Cell<u8> = const { Cell::new(0) };
    }
    unsafe extern "C-unwind" fn step(state: *mut ffi::lua_State, _: *mut ffi::lua_Debug) {
        /// The argument of an interrupt that does not come from the garbage collector.
        const NOT_COLLECTING: std::ffi::c_int = -1;
        INSTRUCTIONS.set((INSTRUCTIONS.get() + 1) % INSTRUCTIONS_PER_INTERRUPT);
        if INSTRUCTIONS.get() != 0 {
            return;
        }
        // SAFETY: Luau passes its running thread, with the position saved as for an interrupt. It lets this
        // hook raise an error, and this frame has nothing to drop.
        unsafe {
            if let Some(interrupt) = (*ffi::lua_callbacks(state)).interrupt {
                interrupt(state, NOT_COLLECTING);
            }
        }
    }
    // SAFETY: the closure only sets two fields of the VM, which `exec_raw` has locked. Scripts run on this
    // Lua thread, and their coroutines inherit its setting.
    unsafe {
        lua.exec_raw((), |state| {
            (*ffi::lua_callbacks(state)).debugstep = Some(step);
            ffi::lua_singlestep(state, 1);
        })
    }
}

fn protocol(is_resp3: bool) -> Protocol {
    if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 }
}

/// Returns the end of a run in which the VM failed, rather than the script.
pub(super) fn failure(error: &mlua::Error, control: &Control) -> Stop {
    match error {
        mlua::Error::MemoryError(_) => control.out_of_memory(),
        mlua::Error::CallbackError { cause, .. } => failure(cause, control),
        _ => Stop::Abort(Value::error(format!("ERR the script failed, and nothing was written: {error}"))),
    }
}

/// Returns the table `native` of `sandbox.luau`. No function takes a variable number of arguments, because
/// each would need one of mlua's limited references.
fn native_functions(lua: &Lua, control: &Arc<Control>) -> mlua::Result<Table> {
    let [stopper, aborter, random, seeder] = [control; 4].map(Arc::clone);
    let stop = lua.create_function(move |_, ()| Err::<(), _>(stopper.stop(stopper.out_of_memory())))?;
    let abort = lua.create_function(move |_, text: String| {
        Err::<(), _>(aborter.stop(Stop::Abort(Value::error(text))))
    })?;
    let random = lua.create_function(move |_, ()| Ok(random.random()))?;
    let seed = lua.create_function(move |_, seed: f64| {
        seeder.seed(seed as i64);
        Ok(())
    })?;
    let sha1hex = lua.create_function(|_, text: LuaString| Ok(sha(&text.as_bytes()).to_string()))?;
    let log = lua.create_function(|_, text: LuaString| {
        let text = text.as_bytes();
        let text = text.get(..LOG_BYTES_MAX).unwrap_or(&text);
        tracing::debug!(text = %text.escape_ascii(), "a script called redis.log");
        Ok(())
    })?;
    let [packer, unpacker] = [control; 2].map(Arc::clone);
    let pack = lua.create_function(move |lua, (values, count): (Table, usize)| {
        lua.create_string(msgpack::pack(&packer, &values, count)?)
    })?;
    let unpack =
        lua.create_function(move |lua, (data, offset, limit, values): (LuaString, f64, f64, Table)| {
            let data = data.as_bytes();
            let input = data.get(offset as usize..).unwrap_or_default();
            msgpack::unpack(lua, &unpacker, input, limit as usize, &values)
        })?;
    let functions = [
        ("pack", pack),
        ("unpack", unpack),
        ("out_of_memory", stop),
        ("abort", abort),
        ("random", random),
        ("seed", seed),
        ("sha1hex", sha1hex),
        ("log", log),
    ];
    let native = lua.create_table_from(functions)?;
    native.raw_set("null", LuaValue::NULL)?;
    Ok(native)
}
