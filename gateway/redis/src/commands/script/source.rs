//! [`Source`]: a script's text, its shebang line and its bytecode.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread;

use bytes::Bytes;
use mlua::chunk::Compiler;

use super::dialect::{may_use_receivers, names_publish, translate};
use crate::overlay::working_memory::INLINE_STEPS_MAX;
use crate::resp::value::Value;

/// The size of the largest script. It also bounds the compiler's time and memory.
pub(super) const SOURCE_BYTES_MAX: usize = 128 * 1024;

/// The compiler's stack for an empty script, which covers the 1,000 levels to which Luau's parser recurses.
const STACK_BYTES_MIN: usize = 16 * 1024 * 1024;
/// The further stack for each byte of a script. The parser's limit does not bound the depth of the syntax
/// tree: long chains such as `a.b.c`, in nested parentheses, add a level for every two bytes.
const STACK_BYTES_PER_BYTE: usize = 2 * 1024;
/// Longer scripts are compiled one at a time, because their stacks may take many megabytes.
const SHORT_BYTES_MAX: usize = 8 * 1024;

/// The SHA-1 of a script's text, by which clients name it.
pub(super) type Sha = sha1_smol::Digest;

/// Returns the SHA-1 of `text`.
pub(super) fn sha(text: &[u8]) -> Sha {
    sha1_smol::Sha1::from(text).digest()
}

/// What a script's shebang line says about writes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Writes {
    /// The script has no shebang line.
    Undeclared,
    /// The line lacks the flag `no-writes`.
    Allowed,
    /// The line has the flag `no-writes`.
    Forbidden,
}

/// A script. It is compiled when it is first needed, and at most once.
pub(super) struct Source {
    pub sha: Sha,
    pub text: Bytes,
    pub writes: Writes,
    pub names_publish: bool,
    /// Whether any run has come to an end without depending on a guess.
    pub has_run: AtomicBool,
    /// Whether any run has written a key that its call did not declare.
    pub has_undeclared_writes: AtomicBool,
    /// See [`Script::expected_steps`](crate::commands::table::Script::expected_steps).
    pub expected_steps: AtomicU64,
    /// The length of the shebang line without its line break, so that line numbers stay the same.
    shebang_bytes: usize,
    may_use_receivers: OnceLock<bool>,
    bytecode: OnceLock<Result<Vec<u8>, Value>>,
}

impl Source {
    /// Checks the size of `text` and returns its SHA-1.
    pub fn identify(text: &[u8]) -> Result<Sha, Value> {
        if text.len() > SOURCE_BYTES_MAX {
            return Err(Value::error(format!(
                "ERR the script has {} bytes, and the limit is {SOURCE_BYTES_MAX}: pass data as arguments",
                text.len()
            )));
        }
        Ok(sha(text))
    }

    /// Reads the shebang line of `text`, and copies `text` so that it does not keep a request's buffer.
    pub fn new(sha: Sha, text: &[u8]) -> Result<Self, Value> {
        let mut writes = Writes::Undeclared;
        let mut shebang_bytes = 0;
        if text.starts_with(b"#!") {
            let end = text.iter().position(|&byte| byte == b'\n');
            shebang_bytes = end.ok_or_else(|| Value::error("ERR Invalid script shebang"))?;
            writes = parse_shebang(&String::from_utf8_lossy(&text[..shebang_bytes]))?;
        }
        Ok(Self {
            sha,
            text: Bytes::copy_from_slice(text),
            writes,
            names_publish: names_publish(text),
            has_run: AtomicBool::new(false),
            has_undeclared_writes: AtomicBool::new(false),
            expected_steps: AtomicU64::new(INLINE_STEPS_MAX),
            shebang_bytes,
            may_use_receivers: OnceLock::new(),
            bytecode: OnceLock::new(),
        })
    }

    /// Returns false if the script is certain to discard every reply to `PUBLISH`.
    pub fn may_use_receivers(&self) -> bool {
        *self.may_use_receivers.get_or_init(|| may_use_receivers(&self.text[self.shebang_bytes..]))
    }

    /// Returns whether [`Self::bytecode`] would return at once.
    pub fn is_compiled(&self) -> bool {
        self.bytecode.get().is_some()
    }

    /// Returns the script's bytecode, or the reply that says why it does not compile. The first call blocks.
    pub fn bytecode(&self) -> Result<&[u8], Value> {
        let compiled = self.bytecode.get_or_init(|| {
            compile(&self.text[self.shebang_bytes..])
                .map_err(|why| Value::error(format!("ERR Error compiling script (new function): {why}")))
        });
        compiled.as_deref().map_err(Value::clone)
    }
}

fn parse_shebang(line: &str) -> Result<Writes, Value> {
    let mut words = line.split_ascii_whitespace();
    let engine = words.next().unwrap_or_default();
    if engine != "#!lua" {
        return Err(Value::error(format!("ERR Unexpected engine in script shebang: {engine}")));
    }
    let mut writes = Writes::Allowed;
    for word in words {
        let Some(flags) = word.strip_prefix("flags=") else {
            return Err(Value::error(format!("ERR Unknown lua shebang option: {word}")));
        };
        for flag in flags.split_terminator(',') {
            match flag {
                "no-writes" => writes = Writes::Forbidden,
                // These concern states and restrictions that Flotilla does not have.
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return Err(Value::error(format!("ERR Unexpected flag in script shebang: {flag}"))),
            }
        }
    }
    Ok(writes)
}

/// Compiles `text` on a thread whose stack suffices for any text of that length. Only the pages that the
/// compiler touches take memory, and only until it ends.
fn compile(text: &[u8]) -> Result<Vec<u8>, String> {
    static LONG_SCRIPT: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _alone = (text.len() > SHORT_BYTES_MAX).then(|| LONG_SCRIPT.lock());
    // Optimised code calls built-in functions without an interrupt, and folding string constants can take a
    // thousand times the memory of the text.
    let compiler = || Compiler::new().set_optimization_level(0).compile(translate(text)).map_err(describe);
    let stack_bytes = STACK_BYTES_MIN + STACK_BYTES_PER_BYTE * text.len();
    let builder = thread::Builder::new().name("lua-compiler".to_owned()).stack_size(stack_bytes);
    thread::scope(|scope| {
        let thread = builder.spawn_scoped(scope, compiler);
        let thread = thread.map_err(|error| format!("cannot start the compiler's thread: {error}"))?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

fn describe(error: mlua::Error) -> String {
    match error {
        mlua::Error::SyntaxError { message, .. } => format!("user_script:{message}"),
        other => other.to_string(),
    }
}
