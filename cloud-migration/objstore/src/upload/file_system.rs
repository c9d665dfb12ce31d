//! The uploader's file system interface, which lets the caller substitute a simulated disk.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use tokio::runtime::{Handle, RuntimeFlavor};

/// A file system from which the uploader reads.
pub trait LocalFiles: Send + Sync + 'static {
    /// Opens a file for reading.
    ///
    /// # Errors
    /// Returns the I/O error if the file does not exist or cannot be opened.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn LocalFile>>;
}

/// An open file that supports concurrent positional reads.
pub trait LocalFile: Send + Sync + 'static {
    /// Returns the file's size in bytes.
    ///
    /// # Errors
    /// Returns the I/O error if the file's metadata cannot be read.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes that start at `offset`.
    ///
    /// # Errors
    /// Returns an I/O error if the read fails or the file ends before `buffer` is full.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

/// The operating system's file system.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemFiles;

impl LocalFiles for SystemFiles {
    fn open(&self, path: &Path) -> io::Result<Arc<dyn LocalFile>> {
        Ok(Arc::new(fs::File::open(path)?))
    }
}

impl LocalFile for fs::File {
    fn size(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        FileExt::read_exact_at(self, buffer, offset)
    }
}

/// Runs `work` on Tokio's blocking pool. On a current-thread runtime (the simulator) it runs inline instead,
/// to keep the order of events deterministic.
///
/// Returns `None` if the runtime is shutting down or the blocking task panicked.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::spawn_blocking(work).await.ok(),
        _ => Some(work()),
    }
}
