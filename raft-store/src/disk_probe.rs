//! Fsyncs a few bytes beside the log and beside the replicas' data at an interval.
//!
//! An idle node writes nothing, and a data database writes only when a memtable is full. Without the probe, a
//! hung disk would be noticed only when the cluster depends on it. The probe also measures the speed of an
//! idle node's disk.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use crate::files::{FileSystem, OpenMode, OsFileSystem};
use crate::group::progress::ProgressMonitor;
use crate::metrics::StoreMetrics;

const INTERVAL: Duration = Duration::from_secs(2);
/// The name of the probe's files. They are unlinked as soon as they are open.
const FILE_NAME: &str = ".flotilla-probe";

/// Starts a thread that probes `dirs` until `monitor` is dropped. The first is that of the log.
pub(crate) fn start(
    monitor: &Arc<ProgressMonitor>,
    metrics: Arc<StoreMetrics>,
    dirs: [PathBuf; 2],
) -> io::Result<()> {
    let monitor = Arc::downgrade(monitor);
    std::thread::Builder::new()
        .name("flotilla-probe".to_owned())
        .spawn(move || run(&monitor, &metrics, &dirs))
        .map(drop)
}

fn run(monitor: &Weak<ProgressMonitor>, metrics: &StoreMetrics, dirs: &[PathBuf]) {
    // Only the duration matters. The databases report errors, such as that of a full disk, themselves.
    let open = |dir: &PathBuf| {
        let path = dir.join(FILE_NAME);
        let file = OsFileSystem.open(&path, OpenMode::Create).ok();
        drop(std::fs::remove_file(path));
        file
    };
    let mut files: Vec<_> = dirs.iter().map(open).collect();
    for number in 0..u64::MAX {
        std::thread::sleep(INTERVAL);
        let Some(monitor) = monitor.upgrade() else { return };
        let started = Instant::now();
        *monitor.probe.lock() = Some((number, started));
        for (index, slot) in files.iter_mut().enumerate() {
            // A disk that was full at the start may have free space by now.
            *slot = slot.take().or_else(|| open(&dirs[index]));
            let Some(file) = slot else { continue };
            drop(file.write_all_at(&number.to_le_bytes(), 0).and_then(|()| file.sync()));
            if index == 0 {
                metrics.recent_writes.record_probe(started.elapsed());
            }
        }
        for dir in dirs {
            drop(OsFileSystem.sync_dir(dir));
        }
        *monitor.probe.lock() = None;
    }
}
