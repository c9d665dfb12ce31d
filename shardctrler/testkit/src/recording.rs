//! Saves the commands that the tests of both state machines apply, for `make record-release`.

#![allow(clippy::disallowed_methods, reason = "the recording does not affect the state machine")]

use std::cell::Cell;
use std::fmt::Debug;
use std::path::PathBuf;

use flotilla_types::Wire;

/// The environment variable that turns the recording on, and names its directory.
pub const DIRECTORY_VARIABLE: &str = "RECORD_RELEASE";
/// The maximum number of replicas that are recorded per test. A property test creates thousands.
const REPLICAS_MAX: u32 = 24;
/// The size at which a replica's recording ends.
const BYTES_MAX: usize = 32 * 1024;

thread_local! {
    static REPLICAS: Cell<u32> = const { Cell::new(0) };
}

/// The commands of one replica that started empty. The default value records nothing.
///
/// Dropping it writes a file. The first line has the options, and each command follows after its length as a
/// big-endian `u32`.
#[derive(Default)]
pub struct Recording {
    path: Option<PathBuf>,
    contents: Vec<u8>,
    is_full: bool,
}

impl Recording {
    /// Starts a recording if [`DIRECTORY_VARIABLE`] is set. Its file is named after `machine` and the test.
    pub fn start(machine: &str, options: &impl Debug) -> Self {
        let Some(dir) = std::env::var_os(DIRECTORY_VARIABLE) else { return Self::default() };
        let number = REPLICAS.replace(REPLICAS.get() + 1);
        let name = format!("{}-{number}.{machine}", std::thread::current().name().unwrap_or_default());
        let path = (number < REPLICAS_MAX).then(|| PathBuf::from(dir).join(name));
        Self { path, contents: format!("{options:?}\n").into_bytes(), is_full: false }
    }

    /// Adds a command.
    pub fn push(&mut self, command: &impl Wire) {
        if self.path.is_none() {
            return;
        }
        let len = command.bytes_len();
        self.is_full |= self.contents.len() + len > BYTES_MAX;
        if !self.is_full {
            self.contents.extend((len as u32).to_be_bytes());
            command.encode_to(&mut self.contents);
        }
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            std::fs::write(path, &self.contents).expect("the directory of the recording is writable");
        }
    }
}
