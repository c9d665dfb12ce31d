//! Raises the limit on open file descriptors.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// The desired soft limit. RocksDB keeps every SST open and a connection uses up to three descriptors, so the
/// common default of 1024 is too low.
const OPEN_FILES_MAX: u64 = 1 << 20;

/// Raises the soft limit to [`OPEN_FILES_MAX`], or to the hard limit if that is lower.
pub(crate) fn raise() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let desired = maximum.map_or(OPEN_FILES_MAX, |hard_limit| hard_limit.min(OPEN_FILES_MAX));
    if current.is_some_and(|files| files < desired) {
        // A failure is not fatal: the node can then hold fewer connections and SSTs.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(desired), maximum });
    }
}
