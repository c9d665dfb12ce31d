//! The lock of a replica's applied state. Its holder may be waiting for a hung disk, which must block neither
//! the async worker threads nor the readers that need only memory.

use std::time::Duration;

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::blocking::blocking;

/// The longest wait on an async worker thread.
const INLINE_WAIT_MAX: Duration = Duration::from_millis(5);
/// A waiting writer keeps new readers out. It lets them in at this interval.
const WRITER_WAIT_MAX: Duration = Duration::from_millis(100);

/// A reader-writer lock whose long waits happen off the async worker threads.
pub(crate) struct ViewLock<T>(RwLock<T>);

impl<T> ViewLock<T> {
    pub fn new(value: T) -> Self {
        Self(RwLock::new(value))
    }

    pub fn read(&self) -> RwLockReadGuard<'_, T> {
        self.0.try_read_for(INLINE_WAIT_MAX).unwrap_or_else(|| blocking(|| self.0.read()))
    }

    pub fn write(&self) -> RwLockWriteGuard<'_, T> {
        let wait = || loop {
            match self.0.try_write_for(WRITER_WAIT_MAX) {
                Some(guard) => return guard,
                None => std::thread::sleep(INLINE_WAIT_MAX),
            }
        };
        self.0.try_write_for(INLINE_WAIT_MAX).unwrap_or_else(|| blocking(wait))
    }

    /// Returns whether a writer holds the lock or waits for it.
    pub fn has_writer(&self) -> bool {
        self.0.is_locked_exclusive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use super::*;

    #[test]
    fn hung_reader_and_waiting_writer_block_neither_the_worker_nor_other_readers() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let lock = Arc::new(ViewLock::new(1));
        let _hung = lock.read();
        let writer = lock.clone();
        runtime.spawn(async move { *writer.write() = 2 });
        while !lock.has_writer() {
            std::thread::yield_now();
        }
        let reader = lock.clone();
        let (sender, receiver) = mpsc::channel();
        runtime.spawn(async move { sender.send(*reader.read()) });
        assert_eq!(receiver.recv_timeout(Duration::from_secs(60)), Ok(1));
    }
}
