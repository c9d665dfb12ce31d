//! Support for commands that combine many keys.

use super::overlay::Stop;
use super::value::Value;

const BYTES_MAX: usize = 64 * 1024 * 1024;
/// What an element counts besides its own bytes.
const ELEMENT_BYTES: usize = 64;

/// The size of the input that a command has processed. The limit on loaded values does not bound it, because
/// a command may name one key many times.
#[derive(Default)]
pub(super) struct Work {
    bytes: usize,
}

impl Work {
    /// Counts `bytes`, and returns an error reply beyond the limit.
    pub fn add_bytes(&mut self, bytes: usize) -> Result<(), Stop> {
        self.bytes = self.bytes.saturating_add(bytes);
        if self.bytes > BYTES_MAX {
            let message = format!("ERR the command would process more than {BYTES_MAX} bytes: split it");
            return Err(Stop::Abort(Value::error(message)));
        }
        Ok(())
    }

    /// Like [`Self::add_bytes`], for the overhead of `count` elements.
    pub fn add_elements(&mut self, count: usize) -> Result<(), Stop> {
        self.add_bytes(count.saturating_mul(ELEMENT_BYTES))
    }
}

/// Collects the results of independent reads. It goes on after [`Stop::Missing`], so that they share a load.
pub(super) fn gather<T>(reads: impl Iterator<Item = Result<T, Stop>>) -> Result<Vec<T>, Stop> {
    let mut results = Vec::new();
    let mut is_complete = true;
    for read in reads {
        match read {
            Ok(result) => results.push(result),
            Err(Stop::Missing) => is_complete = false,
            Err(Stop::Reply(_)) if !is_complete => break,
            Err(stop) => return Err(stop),
        }
    }
    if is_complete { Ok(results) } else { Err(Stop::Missing) }
}
