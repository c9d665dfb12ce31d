//! The free space of a node's file system: two watermarks, and a ballast.
//!
//! ```text
//!   free space
//!       |  DiskPressure::None
//!       +-- high watermark: 1.5 times the low watermark
//!       |  DiskPressure::Low     no bulk data is accepted: shard moves, restores, dumps, new replicas
//!       +-- low watermark
//!       |  DiskPressure::Full    nor are writes that add data, until the high watermark is reached again
//!       +-- half the ballast     half of the ballast is released
//!       0
//! ```
//!
//! The ballast is a preallocated file, which keeps space from other users of the file system. Half of it is
//! released when the disk is about to run out. The other half is kept for a restart or a compaction, because
//! a process that is still filling the disk would take whatever is released. The watermarks compare the space
//! that is free with a complete ballast, so releasing it never admits more writes.
//!
//! Free inodes have the same two watermarks, but no ballast.
//!
//! This module only measures. The callers decide what to refuse.

use std::io;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use flotilla_proto::raft_v1::DiskPressure;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::blocking::blocking;
use crate::disk::Disk;
use crate::files::{FileSystem, FileSystemSpace, OpenMode};

/// For how long a shortage of space may be due to the temporary files of a flush or a compaction, which take
/// a large part of a small disk.
pub const TRANSIENT_PRESSURE: Duration = Duration::from_secs(3);

const BALLAST_FILE: &str = "reserve";
/// The largest automatic ballast. It covers the recovery of the log's unflushed memtables.
const BALLAST_BYTES_MAX: u64 = 128 << 20;
/// The largest automatic low watermark. It covers the flushes and the L0 compaction of accepted writes.
const LOW_WATERMARK_BYTES_MAX: u64 = 1 << 30;
/// The low watermark of inodes is a quarter of them, up to this. It covers a checkpoint of every replica.
const LOW_WATERMARK_INODES_MAX: u64 = 4096;
/// About the number of files that a flush and a checkpoint create.
const CHECKPOINT_INODES: u64 = 16;
/// The size of the log's memtables on the smallest disks.
const LOG_BUFFER_BYTES_MIN: usize = 12 << 20;
/// The bounds of the size of a data database's SSTs. The upper one is RocksDB's default.
pub(crate) const SST_BYTES_RANGE: RangeInclusive<u64> = 2 << 20..=64 << 20;
/// How long a refused snapshot is reported. The leader offers it again well within this time.
const REFUSED_SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(10);

/// The size of the ballast and the low watermark. 0 derives a value from the size of the file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SpaceLimits {
    /// The size of the ballast. 0 is an eighth of the file system, up to 128 MiB.
    pub full_ballast_bytes: u64,
    /// The low watermark. 0 is a quarter of the file system, up to 1 GiB.
    pub free_bytes_min: u64,
}

/// A measurement of the file system, with the limits that apply to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SpaceReport {
    /// The size of the file system.
    pub total_bytes: u64,
    /// The space that this process may use, without the ballast.
    pub free_bytes: u64,
    /// The current size of the ballast.
    pub ballast_bytes: u64,
    /// The size of a complete ballast.
    pub full_ballast_bytes: u64,
    /// The low watermark.
    pub free_bytes_min: u64,
    /// The inodes that this process may use.
    pub free_inodes: u64,
    /// The low watermark of inodes, or 0 if their number is not limited.
    pub free_inodes_min: u64,
}

impl SpaceReport {
    fn new(limits: SpaceLimits, space: FileSystemSpace, ballast_bytes: u64) -> Self {
        let FileSystemSpace { total_bytes, free_bytes, total_inodes, free_inodes } = space;
        let or_automatic = |bytes, automatic| if bytes == 0 { automatic } else { bytes };
        Self {
            total_bytes,
            free_bytes,
            ballast_bytes,
            full_ballast_bytes: or_automatic(
                limits.full_ballast_bytes,
                BALLAST_BYTES_MAX.min(total_bytes / 8),
            ),
            free_bytes_min: or_automatic(limits.free_bytes_min, LOW_WATERMARK_BYTES_MAX.min(total_bytes / 4)),
            free_inodes,
            free_inodes_min: LOW_WATERMARK_INODES_MAX.min(total_inodes / 4),
        }
    }

    /// Returns the space that would be free with a complete ballast. If inodes are short, it is no further
    /// above the low watermark, in proportion, than they are.
    fn spare_bytes(&self) -> u64 {
        let spare =
            self.free_bytes.saturating_add(self.ballast_bytes).saturating_sub(self.full_ballast_bytes);
        match self.shortfall_inodes() {
            0 => spare,
            _ => spare.min(self.free_bytes_min.saturating_mul(self.free_inodes) / self.free_inodes_min),
        }
    }

    /// Returns how many inodes must be freed to reach their high watermark.
    pub fn shortfall_inodes(&self) -> u64 {
        (self.free_inodes_min + self.free_inodes_min / 2).saturating_sub(self.free_inodes)
    }

    /// Returns whether new files of `bytes` fit without the ballast.
    fn fits(&self, bytes: u64) -> bool {
        self.free_bytes >= bytes && self.free_inodes >= CHECKPOINT_INODES.min(self.free_inodes_min)
    }

    fn high_watermark_bytes(&self) -> u64 {
        self.free_bytes_min.saturating_add(self.free_bytes_min / 2)
    }

    /// Returns how much may be written before the free space falls below the high watermark.
    pub fn headroom_bytes(&self) -> u64 {
        self.spare_bytes().saturating_sub(self.high_watermark_bytes())
    }

    /// Returns how much must be freed to complete the ballast and reach the high watermark.
    pub fn shortfall_bytes(&self) -> u64 {
        let needed = self.high_watermark_bytes().saturating_add(self.full_ballast_bytes);
        needed.saturating_sub(self.free_bytes.saturating_add(self.ballast_bytes))
    }

    fn pressure(&self, before: DiskPressure) -> DiskPressure {
        match self.spare_bytes() {
            spare if spare >= self.high_watermark_bytes() => DiskPressure::None,
            spare if spare < self.free_bytes_min || before == DiskPressure::Full => DiskPressure::Full,
            _ => DiskPressure::Low,
        }
    }

    /// Returns the size that the ballast should have under `pressure`.
    fn wanted_ballast_bytes(&self, pressure: DiskPressure) -> u64 {
        let half = self.full_ballast_bytes / 2;
        match pressure {
            DiskPressure::None | DiskPressure::Low => self.full_ballast_bytes,
            DiskPressure::Full if self.free_bytes < half => self.ballast_bytes.min(half),
            DiskPressure::Full => self.ballast_bytes.min(self.full_ballast_bytes),
        }
    }

    /// Returns whether a snapshot of `bytes` may be received, which then replaces data of `replaced_bytes`.
    ///
    /// A snapshot that is small or no larger than the old data is accepted below the watermarks too. A
    /// replica that has fallen behind could otherwise never learn of the deletes that would free its disk.
    fn fits_snapshot(&self, bytes: u64, replaced_bytes: u64) -> bool {
        let margin = self.free_bytes_min.min(self.free_bytes / 4);
        let is_small = bytes <= self.free_bytes / 16;
        is_small
            || bytes <= self.free_bytes - margin
                && bytes.saturating_sub(replaced_bytes) <= self.headroom_bytes()
    }
}

/// Tracks the free space of a data directory's file system, and owns the ballast.
pub struct DiskSpace {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    /// `None` if the space is not managed.
    limits: Option<SpaceLimits>,
    pressure: watch::Sender<DiskPressure>,
    pressure_since: Mutex<Instant>,
    /// Held while the file system is measured and the ballast is resized.
    ballast: Mutex<Ballast>,
    report: Mutex<Option<SpaceReport>>,
    refused_snapshot: Mutex<Option<(Instant, u64)>>,
}

#[derive(Default)]
struct Ballast {
    bytes: u64,
    /// Whether the last attempt to resize the file failed, so that the failure is logged only once.
    is_failing: bool,
}

impl DiskSpace {
    /// Starts to track the data directory `dir`, which the caller has locked. Releases the whole ballast if
    /// recovery might not fit without it.
    pub(crate) fn open(disk: Arc<dyn Disk>, dir: &Path, limits: Option<SpaceLimits>) -> Self {
        let file = disk.files().open(&dir.join(BALLAST_FILE), OpenMode::Read);
        let bytes = file.and_then(|file| file.size()).unwrap_or(0);
        let space = Self {
            disk,
            dir: dir.to_owned(),
            limits,
            pressure: watch::Sender::default(),
            pressure_since: Mutex::new(Instant::now()),
            ballast: Mutex::new(Ballast { bytes, is_failing: false }),
            report: Mutex::default(),
            refused_snapshot: Mutex::default(),
        };
        space.release_ballast_for_recovery();
        space
    }

    /// Releases the whole ballast if the recovery of a database might not fit without it.
    pub fn release_ballast_for_recovery(&self) {
        let mut ballast = self.ballast.lock();
        if self.measure(ballast.bytes).is_some_and(|report| report.free_bytes < report.full_ballast_bytes) {
            self.resize(&mut ballast, 0);
        }
    }

    /// Returns the pressure as of the last [`DiskSpace::refresh`].
    pub fn pressure(&self) -> DiskPressure {
        *self.pressure.borrow()
    }

    /// Returns for how long the pressure has been the same.
    pub fn pressure_age(&self) -> Duration {
        self.pressure_since.lock().elapsed()
    }

    /// Returns when the pressure last changed.
    pub(crate) fn pressure_since(&self) -> Instant {
        *self.pressure_since.lock()
    }

    /// Returns a watch channel of [`DiskSpace::pressure`].
    pub fn watch(&self) -> watch::Receiver<DiskPressure> {
        self.pressure.subscribe()
    }

    /// Returns the last measurement, or `None` if the space is not managed or cannot be measured.
    pub fn report(&self) -> Option<SpaceReport> {
        *self.report.lock()
    }

    /// Measures the file system, updates the pressure, and releases or refills the ballast. The holder of the
    /// store must call this periodically.
    pub fn refresh(&self) -> Option<SpaceReport> {
        let mut ballast = self.ballast.lock();
        let mut report = self.measure(ballast.bytes)?;
        let pressure = report.pressure(self.pressure());
        if self.resize(&mut ballast, report.wanted_ballast_bytes(pressure)) {
            report = self.measure(ballast.bytes)?;
        }
        *self.report.lock() = Some(report);
        self.disk.set_headroom(report.headroom_bytes());
        if pressure != self.pressure() {
            *self.pressure_since.lock() = Instant::now();
        }
        if self.pressure.send_if_modified(|current| std::mem::replace(current, pressure) != pressure) {
            log_pressure(pressure, &report);
        }
        Some(report)
    }

    /// Returns whether `bytes` could be written at the last measurement, without the ballast.
    pub(crate) fn can_write(&self, bytes: u64) -> bool {
        self.report().is_none_or(|report| report.fits(bytes))
    }

    /// Returns whether `bytes` can be written now, after releasing the ballast if that makes the difference.
    /// For work that frees more space than it takes.
    pub(crate) fn can_write_with_ballast(&self, bytes: u64) -> bool {
        let Some(report) = self.refresh() else { return true };
        if report.fits(bytes) {
            return true;
        }
        // With less pressure, the next refresh would take the space back.
        self.pressure() == DiskPressure::Full
            && report.fits(bytes.saturating_sub(report.ballast_bytes))
            && self.resize(&mut self.ballast.lock(), 0)
    }

    /// Returns whether to receive a snapshot of `bytes` that replaces data of `replaced_bytes`.
    pub(crate) fn admit_snapshot(&self, bytes: u64, replaced_bytes: u64) -> bool {
        if self.refresh().is_none_or(|report| report.fits_snapshot(bytes, replaced_bytes)) {
            return true;
        }
        if self.refused_snapshot_bytes().is_none() {
            tracing::warn!(bytes, "refusing a Raft snapshot until the disk has enough free space for it");
        }
        *self.refused_snapshot.lock() = Some((Instant::now(), bytes));
        false
    }

    /// Returns the size of a snapshot that is being refused for lack of space, if there is one.
    pub fn refused_snapshot_bytes(&self) -> Option<u64> {
        let refused = *self.refused_snapshot.lock();
        refused.filter(|(at, _)| at.elapsed() <= REFUSED_SNAPSHOT_AGE_MAX).map(|(_, bytes)| bytes)
    }

    /// Returns the current size of the ballast.
    pub(crate) fn ballast_bytes(&self) -> u64 {
        self.ballast.lock().bytes
    }

    fn measure(&self, ballast_bytes: u64) -> Option<SpaceReport> {
        let limits = self.limits?;
        // Some network and FUSE file systems report no size at all.
        let space = self.disk.files().space(&self.dir).ok().filter(|space| space.total_bytes > 0)?;
        Some(SpaceReport::new(limits, space, ballast_bytes))
    }

    /// Gives the ballast a size of `bytes`, and returns whether that changed it.
    fn resize(&self, ballast: &mut Ballast, bytes: u64) -> bool {
        let before = ballast.bytes;
        if bytes == before {
            return false;
        }
        let files = self.disk.files();
        let path = self.dir.join(BALLAST_FILE);
        let resized = blocking(|| -> io::Result<()> {
            let file =
                files.open(&path, if files.is_file(&path) { OpenMode::Update } else { OpenMode::Create })?;
            let resized = if bytes < before { file.set_len(bytes) } else { file.allocate(bytes) };
            ballast.bytes = file.size()?;
            resized
        });
        match &resized {
            Ok(()) if bytes < before => {
                tracing::warn!(bytes = before - bytes, "released reserved disk space")
            }
            Err(error) if !ballast.is_failing => {
                tracing::warn!(path = %path.display(), %error, "cannot resize the disk ballast; will retry");
            }
            _ => {}
        }
        ballast.is_failing = resized.is_err();
        ballast.bytes != before
    }
}

/// Returns the most that the log's memtables may take on the file system of `dir`. A replica's snapshot
/// interval is at most a quarter of that.
///
/// A write is stored up to three times until the next snapshot: in the log's WAL, in its SSTs and in the
/// data. With the usual sizes, that would fill a small disk, and leave no space for the flushes that free it.
pub(crate) fn log_buffer_bytes_max(files: &dyn FileSystem, dir: &Path) -> usize {
    let total = files.space(dir).map_or(0, |space| space.total_bytes);
    let share = usize::try_from(total / 32).ok().filter(|_| total > 0);
    share.map_or(usize::MAX, |share| share.max(LOG_BUFFER_BYTES_MIN))
}

/// Returns the size of a data database's SSTs on a file system of `total_bytes`, which is 0 if unknown.
///
/// A compaction needs space for about a dozen SSTs, and that must fit below the automatic low watermark.
/// Otherwise a full disk could not get the space of overwritten values back.
pub(crate) fn sst_bytes(total_bytes: u64) -> u64 {
    let (min, max) = SST_BYTES_RANGE.into_inner();
    if total_bytes == 0 { max } else { (total_bytes / 64).clamp(min, max) }
}

fn log_pressure(pressure: DiskPressure, report: &SpaceReport) {
    let free_bytes = report.free_bytes;
    let bytes_to_free = report.shortfall_bytes();
    let inodes_to_free = report.shortfall_inodes();
    match pressure {
        DiskPressure::None => {
            tracing::info!(event = "disk_ok", free_bytes, "the disk has enough free space again");
        }
        DiskPressure::Low => tracing::warn!(
            event = "disk_low",
            free_bytes,
            bytes_to_free,
            inodes_to_free,
            "the disk is low on space; refusing incoming shards, new replicas, backups and restores"
        ),
        DiskPressure::Full => tracing::warn!(
            event = "disk_full",
            free_bytes,
            bytes_to_free,
            inodes_to_free,
            "the disk is nearly full; refusing writes that add data until keys are deleted or space is freed"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A ballast of 40, and watermarks of 100 and 150.
    fn report(free_bytes: u64, ballast_bytes: u64) -> SpaceReport {
        let limits = SpaceLimits { full_ballast_bytes: 40, free_bytes_min: 100 };
        let space = FileSystemSpace { total_bytes: 10_000, free_bytes, ..FileSystemSpace::default() };
        SpaceReport::new(limits, space, ballast_bytes)
    }

    #[test]
    fn inodes_have_the_same_watermarks() {
        use DiskPressure::{Full, Low, None};
        let with_inodes = |free_inodes| SpaceReport { free_inodes, free_inodes_min: 20, ..report(5000, 40) };
        assert_eq!([30, 29, 20, 19].map(|free| with_inodes(free).pressure(None)), [None, Low, Low, Full]);
        assert_eq!([29, 30].map(|free| with_inodes(free).pressure(Full)), [Full, None]);
        assert_eq!([15, 16].map(|free| with_inodes(free).fits(1)), [false, true]);
    }

    #[test]
    fn writes_resume_only_at_the_high_watermark() {
        use DiskPressure::{Full, Low, None};
        let mut pressure = None;
        let seen = [150, 149, 100, 99, 100, 149, 150].map(|free| {
            pressure = report(free, 40).pressure(pressure);
            pressure
        });
        assert_eq!(seen, [None, Low, Low, Full, Full, Full, None]);
    }

    #[test]
    fn released_ballast_does_not_count_as_free() {
        assert_eq!(report(189, 0).pressure(DiskPressure::Full), DiskPressure::Full);
        assert_eq!((report(189, 0).shortfall_bytes(), report(0, 0).shortfall_bytes()), (1, 190));
        assert_eq!(report(190, 0).pressure(DiskPressure::Full), DiskPressure::None);
    }

    #[test]
    fn running_node_keeps_half_of_the_ballast() {
        let wanted = |free, ballast| report(free, ballast).wanted_ballast_bytes(DiskPressure::Full);
        assert_eq!([wanted(20, 40), wanted(19, 40), wanted(0, 20), wanted(90, 0)], [40, 20, 20, 0]);
    }

    #[test]
    fn automatic_limits_are_small_on_any_disk() {
        let limits = |total_bytes| {
            let space = FileSystemSpace { total_bytes, ..FileSystemSpace::default() };
            let report = SpaceReport::new(SpaceLimits::default(), space, 0);
            (report.full_ballast_bytes >> 20, report.free_bytes_min >> 20)
        };
        assert_eq!([limits(256 << 20), limits(16 << 40)], [(32, 64), (128, 1024)]);
    }

    #[test]
    fn snapshot_must_fit_above_the_watermarks_unless_it_replaces_as_much() {
        assert!(report(1000, 40).fits_snapshot(850, 0) && !report(1000, 40).fits_snapshot(851, 0));
        assert!(report(80, 40).fits_snapshot(5, 0) && !report(80, 40).fits_snapshot(6, 0));
        assert!(report(80, 40).fits_snapshot(60, 60) && !report(80, 40).fits_snapshot(61, 500));
    }
}
