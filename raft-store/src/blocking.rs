//! Work that may wait for the disk, called from async code.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work` here and now. On a multi-threaded runtime other tasks move to another thread meanwhile; on a
/// current-thread runtime (a simulation) it simply runs, so that the order of events stays determined.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    if is_threaded() { tokio::task::block_in_place(work) } else { work() }
}

/// The same, but what else the calling task is at goes on, too. None: it has panicked, or the runtime ends.
pub(crate) async fn aside<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    if is_threaded() { tokio::task::spawn_blocking(work).await.ok() } else { Some(work()) }
}

/// Whether this is a multi-threaded runtime.
pub(crate) fn is_threaded() -> bool {
    Handle::try_current().is_ok_and(|handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread)
}
