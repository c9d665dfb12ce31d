//! Writes results to stdout or to a file, and diagnostics to stderr.
//!
//! All output of the commands passes through this module. Keys, values, names and errors may hold any bytes,
//! so whatever goes to a terminal is made [`printable`] here. A pipe or a file gets the bytes unchanged.

use std::fmt;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::path::Path;
use std::sync::LazyLock;

use anyhow::Result;
use flotilla_dump::escape;
use flotilla_proto::printable;
use serde_json::{Map, Value};
use tempfile::{NamedTempFile, PersistError};

static STDOUT_IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// A failed write to stdout. It has its own type because a broken pipe on stdout only means that the reader
/// has seen enough, whereas a broken pipe anywhere else is a failure.
#[derive(Debug, thiserror::Error)]
#[error("cannot write to standard output: {0}")]
pub(crate) struct StdoutError(io::Error);

impl StdoutError {
    /// Returns whether the reader has closed the pipe.
    pub fn is_broken_pipe(&self) -> bool {
        self.0.kind() == io::ErrorKind::BrokenPipe
    }
}

/// What to do with a file that already has the name of a new one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Existing {
    /// Leave it unchanged, and fail.
    Keep,
    /// Replace it, as `--overwrite` asks.
    Replace,
}

impl Existing {
    /// Atomically renames the finished `file` to `path`.
    pub fn persist(self, file: NamedTempFile, path: &Path) -> Result<File, PersistError> {
        match self {
            Self::Keep => file.persist_noclobber(path),
            Self::Replace => file.persist(path),
        }
    }
}

/// Returns the directory of the file at `path`, which is `.` for a bare name.
pub(crate) fn dir_of(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Standard output, which escapes text for a terminal. A character that is split between two writes counts as
/// invalid UTF-8.
pub(crate) struct Stdout;

impl Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match *STDOUT_IS_TERMINAL {
            true => io::stdout().write_all(printable::text(bytes).as_bytes()).map(|()| bytes.len()),
            false => io::stdout().write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        io::stdout().flush()
    }
}

/// Writes `parts` to stdout and flushes it.
///
/// # Errors
/// Fails if stdout cannot be written.
pub fn raw(parts: &[&[u8]]) -> Result<()> {
    // The lock is reentrant, and keeps the parts together.
    let _lock = io::stdout().lock();
    let written = parts.iter().try_for_each(|part| Stdout.write_all(part)).and_then(|()| Stdout.flush());
    Ok(written.map_err(StdoutError)?)
}

/// Writes a line to stdout.
///
/// # Errors
/// Fails if stdout cannot be written.
pub fn line(text: impl fmt::Display) -> Result<()> {
    raw(&[format!("{text}\n").as_bytes()])
}

/// Writes one line of JSON to stdout.
///
/// # Errors
/// Fails if stdout cannot be written.
pub fn json(value: &Value) -> Result<()> {
    json_part(&format!("{value}\n"))
}

/// Writes compact JSON, or a part of it, to stdout. It has the same value on a terminal as in a pipe.
pub(crate) fn json_part(json: &str) -> Result<()> {
    if *STDOUT_IS_TERMINAL { raw(&[printable::json(json).as_bytes()]) } else { raw(&[json.as_bytes()]) }
}

/// Returns `text` as it may be written to stderr.
pub(crate) fn for_stderr(text: String) -> String {
    if io::stderr().is_terminal() { printable::text(text.as_bytes()) } else { text }
}

/// Writes a line to stderr. Errors are ignored, because there is nowhere to report them.
pub fn stderr_line(text: impl fmt::Display) {
    let text = for_stderr(text.to_string());
    if !flotilla_node::logging::queue_error(&text) {
        drop(io::stderr().lock().write_all(format!("{text}\n").as_bytes()));
    }
}

/// Inserts `bytes` into `object`: under `name` if they are UTF-8, and otherwise hex-encoded under
/// `{name}_hex`.
pub(crate) fn put_bytes(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.to_owned(), text.into()),
        Err(_) => object.insert(format!("{name}_hex"), hex::encode(bytes).into()),
    };
}

/// Escapes and truncates a key or value for use in a message.
pub(crate) fn abbreviate(bytes: &[u8]) -> String {
    let text = String::from_utf8_lossy(&escape::escape(bytes)).into_owned();
    match text.char_indices().nth(DISPLAY_CHARS_MAX) {
        Some((cut, _)) => format!("{}...", &text[..cut]),
        None => text,
    }
}

/// The number of characters after which [`abbreviate`] truncates.
const DISPLAY_CHARS_MAX: usize = 80;
