//! Returns the allocator's free memory to the operating system when the node nears its memory limit.
//!
//! jemalloc keeps freed pages for a minute, because faulting them back in is slow. After a burst of large
//! requests those pages can exceed the memory that is in use, and a container's limit counts them.
//!
//! This is a thread, because the runtime is busiest when it is needed.

use std::ptr::null_mut;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_env::platform;

/// How often the resident memory is measured while it is below half of the limit, and while it is above.
const RELAXED_POLL_INTERVAL: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Starts the thread that purges the allocator while the resident memory exceeds three quarters of
/// `limit_bytes`. Does nothing if the limit is 0, which means unknown.
pub fn purge_near_limit(limit_bytes: usize) -> Result<()> {
    if limit_bytes == 0 {
        return Ok(());
    }
    let run = move || {
        loop {
            let resident = platform::resident_bytes().unwrap_or(0) as usize;
            if resident > limit_bytes / 4 * 3 {
                purge();
            }
            thread::sleep(if resident > limit_bytes / 2 { POLL_INTERVAL } else { RELAXED_POLL_INTERVAL });
        }
    };
    let spawned = thread::Builder::new().name("flotilla-memory".to_owned()).spawn(run);
    spawned.map(drop).context("cannot start the thread that watches the memory usage")
}

/// Releases the free pages of all arenas.
#[allow(unsafe_code, reason = "jemalloc's bindings have no safe way to purge")]
fn purge() {
    // 4096 is jemalloc's `MALLCTL_ARENAS_ALL`.
    let name = c"arena.4096.purge";
    // SAFETY: the name is a C string, and this control neither reads nor writes a value.
    let status = unsafe { tikv_jemalloc_sys::mallctl(name.as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
    debug_assert_eq!(status, 0, "jemalloc refused to purge");
}
