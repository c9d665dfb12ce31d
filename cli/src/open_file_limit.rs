//! How many files this process may have open.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A node keeps each table of rows open, and a connection takes up to three files here. Many a shell allows a thousand in all.
const OPEN_FILES_MAX: u64 = 1 << 20;

/// Allows so many, or as many as the system lets us.
pub(crate) fn raise() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let desired = maximum.map_or(OPEN_FILES_MAX, |hard_limit| hard_limit.min(OPEN_FILES_MAX));
    if current.is_some_and(|files| files < desired) {
        // Without it there are fewer connections, and less room for data.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: Some(desired), maximum });
    }
}
