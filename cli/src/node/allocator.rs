//! Measures the node's memory. Near the limit, it purges the allocator and reports the [`Pressure`].
//!
//! jemalloc keeps freed pages for a minute, because faulting them back in is slow. After a burst of large
//! requests those pages can exceed the memory that is in use, and a container's limit counts them.
//!
//! This is a thread, because the runtime is busiest when it is needed.

use std::ptr::null_mut;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use flotilla_resources::memory::{MemoryBudget, Pressure};
use flotilla_resources::platform;

/// The fastest growth that is expected. The memory is measured again before that could reach the limit.
const GROWTH_BYTES_PER_MS: usize = 4 * 1024 * 1024;
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Starts the thread that sets the pressure of `budget`. Does nothing if `limit_bytes` is 0, which means
/// unknown.
pub fn watch_memory(limit_bytes: usize, budget: MemoryBudget) -> Result<()> {
    if limit_bytes == 0 {
        return Ok(());
    }
    let run = move || {
        // The measurement fails while the process is out of file descriptors.
        let measure = |previous| platform::anonymous_bytes().map_or(previous, |bytes| bytes as usize);
        let mut used = 0;
        loop {
            used = measure(used);
            if used > limit_bytes / 4 * 3 || Pressure::of(used, limit_bytes) != Pressure::Normal {
                purge();
                used = measure(used);
            }
            budget.set_pressure(Pressure::of(used, limit_bytes));
            let safe_ms = limit_bytes.saturating_sub(used) / GROWTH_BYTES_PER_MS;
            thread::sleep(Duration::from_millis(safe_ms as u64).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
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
