//! Runs blocking disk I/O, or a long computation, from an async task.

use std::future::poll_fn;

use futures::FutureExt;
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

/// Like [`blocking`] if `is_slow`, and otherwise a plain call.
pub fn blocking_if<T>(is_slow: bool, operation: impl FnOnce() -> T) -> T {
    if is_slow { blocking(operation) } else { operation() }
}

/// Returns a future that polls `future` with [`blocking_if`], so that it delays no heartbeat.
pub fn poll_blocking_if<F: Future + Unpin>(
    is_slow: bool,
    mut future: F,
) -> impl Future<Output = F::Output> + Unpin {
    poll_fn(move |cx| blocking_if(is_slow, || future.poll_unpin(cx)))
}
