//! A RocksDB disk that calls a hook before each log write, so that a test can delay or fail the write.

use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_raft_store::{DataEngine, Disk, LogEngine, RocksDisk, RocksOptions, ScanVisitor};
use flotilla_types::{EngineError, WriteBatch};

type Hook = Arc<dyn Fn() -> io::Result<()> + Send + Sync>;

/// A disk with a hook before log writes. Several nodes may share one.
pub struct HookedDisk {
    disk: RocksDisk,
    before_write: Hook,
}

impl HookedDisk {
    /// Creates the disk. If `before_write` fails, the log write fails without writing anything.
    pub fn new(before_write: impl Fn() -> io::Result<()> + Send + Sync + 'static) -> Self {
        Self { disk: RocksDisk::new(&RocksOptions::default()), before_write: Arc::new(before_write) }
    }
}

impl Disk for HookedDisk {
    fn open_log(&self, dir: &Path) -> io::Result<Arc<dyn LogEngine>> {
        Ok(Arc::new(HookedLog { log: self.disk.open_log(dir)?, before_write: self.before_write.clone() }))
    }

    fn open_data(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        self.disk.open_data(dir)
    }

    fn open_data_read_only(&self, dir: &Path) -> Result<Arc<dyn DataEngine>, EngineError> {
        self.disk.open_data_read_only(dir)
    }
}

struct HookedLog {
    log: Arc<dyn LogEngine>,
    before_write: Hook,
}

impl LogEngine for HookedLog {
    fn get(&self, key: &[u8]) -> io::Result<Option<Bytes>> {
        self.log.get(key)
    }

    fn scan(&self, start: &[u8], end: &[u8], visit: ScanVisitor<'_>) -> io::Result<()> {
        self.log.scan(start, end, visit)
    }

    fn write(&self, batch: WriteBatch) -> io::Result<()> {
        (self.before_write)()?;
        self.log.write(batch)
    }

    fn can_reopen(&self) -> bool {
        self.log.can_reopen()
    }

    fn reopen(&self) -> io::Result<()> {
        self.log.reopen()
    }
}
