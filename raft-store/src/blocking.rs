//! Runs blocking disk I/O from an async task.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `operation` on the calling thread.
///
/// A multi-threaded runtime first moves its other tasks to another thread. A current-thread runtime, which
/// the simulator uses, has no other thread and `block_in_place` would panic there, so its tasks wait.
pub fn blocking<T>(operation: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(operation),
        _ => operation(),
    }
}
