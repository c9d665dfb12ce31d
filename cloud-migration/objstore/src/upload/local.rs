//! The files that are sent: the operating system's, or those of whoever calls.

use std::fs;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

use tokio::runtime::{Handle, RuntimeFlavor};

/// Opens files by path.
pub trait LocalFiles: Send + Sync + 'static {
    /// Opens one to read.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn LocalFile>>;
}

/// A file that is open.
pub trait LocalFile: Send + Sync + 'static {
    /// How many bytes it has.
    fn size(&self) -> io::Result<u64>;

    /// Fills `buffer` with the bytes from `offset` on.
    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()>;
}

/// The operating system's.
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

/// Runs work that waits for the disk on a thread of its own; on a runtime of one thread (a simulation) here, so that the
/// order of events stays determined. None: the runtime ends.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    match Handle::current().runtime_flavor() {
        RuntimeFlavor::MultiThread => tokio::task::spawn_blocking(work).await.ok(),
        _ => Some(work()),
    }
}
