//! [`Vm`]: a Luau VM that runs one script at a time and keeps nothing of it but its code.

use std::cell::Cell;
use std::collections::HashMap;
use std::sync::Arc;

use flotilla_server::quota::SCRIPT_THREADS;
use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value as LuaValue};

use super::control::Control;
use super::convert::{Reader, Writer};
use super::source::{Sha, sha};
use super::watchdog::Hooks;
use super::{Eval, INLINE_BYTES_MAX, json, msgpack};
use crate::overlay::limits::Limits;
use crate::overlay::working_memory::INLINE_STEPS_MAX;
use crate::overlay::{Overlay, Stop};
use crate::resp::value::{Protocol, Value};

/// The memory above which a VM is dropped after its run. This also bounds the code that it has loaded.
const IDLE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The bytes of a message that `redis.log` writes.
const LOG_BYTES_MAX: usize = 1024;

/// The libraries that `sandbox.luau` loads. Their work in Rust checks the limits by itself.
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
    control: Arc<Control>,
    hooks: Arc<Hooks>,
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
        let hooks = Hooks::install(&lua, &control)?;
        Ok(Self { control, hooks, globals, runner, loaded: HashMap::new(), lua })
    }

    /// Returns whether the VM is small enough to be kept for another run, if all VMs have `share_bytes`.
    pub fn is_reusable(&self, share_bytes: usize) -> bool {
        self.lua.used_memory() <= IDLE_BYTES_MAX.min(share_bytes / 4 / SCRIPT_THREADS)
    }

    /// Runs `eval`, whose script compiles to `bytecode`, within `limits`. Also returns the
    /// [steps](Control::end) of the run.
    pub fn run(
        &mut self,
        eval: &Eval,
        bytecode: &[u8],
        overlay: &mut Overlay,
        limits: Limits,
    ) -> (Result<Value, Stop>, u64) {
        let used_bytes = self.lua.used_memory();
        let script = self.load(eval.source.sha, bytecode);
        let inline_steps = overlay.meter.inline_steps();
        self.control.begin(eval.caller.clone(), eval.seed, eval.time_max, limits, inline_steps);
        if overlay.has_missing_keys() {
            self.control.speculate();
        }
        let reply = script.and_then(|script| {
            let _watch = eval.scripts.0.watchdog.watch(&self.hooks)?;
            self.reply(self.call(script, eval, overlay, limits.script_bytes)?, eval)
        });
        let reply = reply.map_err(|error| failure(&error, &self.control));
        let (stop, steps) = self.control.end();
        let is_large = self.lua.used_memory() > used_bytes + INLINE_BYTES_MAX;
        (stop.map_or(reply, Err), if is_large { INLINE_STEPS_MAX } else { steps })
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

    fn call(
        &self,
        script: Function,
        eval: &Eval,
        overlay: &mut Overlay,
        bytes_max: usize,
    ) -> mlua::Result<Outcome> {
        let lua = &self.lua;
        let control = &*self.control;
        let writer = Writer { lua, control };
        let arguments = |list: &Table, count: usize| Reader::new(control, "a command").arguments(list, count);
        let database = Cell::new(overlay.database());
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

/// Returns a value, or else the message of an error that the script may catch. If the run was stopped
/// instead, the next interrupt ends it.
fn with_problem(result: mlua::Result<LuaValue>) -> mlua::Result<(LuaValue, Option<String>)> {
    match result {
        Err(mlua::Error::RuntimeError(problem)) => Ok((LuaValue::Nil, Some(problem))),
        value => Ok((value?, None)),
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
    let [encoder, decoder, searcher] = [control; 3].map(Arc::clone);
    // `globals` would panic in a script that has used up its memory.
    let next: Function = lua.globals().raw_get("next")?;
    let encode_json = lua.create_function(move |lua, (settings, value): (Table, LuaValue)| {
        with_problem(json::encode(lua, &encoder, &next, &settings, value))
    })?;
    let decode_json = lua.create_function(move |lua, (settings, text): (Table, LuaString)| {
        with_problem(json::decode(lua, &decoder, &settings, &text))
    })?;
    let begin_long_work = lua.create_function(move |_, ()| searcher.begin_long_work())?;
    let functions = [
        ("encode_json", encode_json),
        ("decode_json", decode_json),
        ("begin_long_work", begin_long_work),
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
