//! A host's disk, with the random faults that the nemesis can inject into it.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use flotilla_raft_store::Disk;

use crate::disk::image::DiskImage;
use crate::disk::{DiskFaults, DiskStats, FileKind, SimDisk, Stall};
use crate::host::Crash;
use crate::plan::SimPlan;
use flotilla_env::Rng;

/// A host's disk, which persists across node incarnations.
pub struct HostDisk {
    disk: SimDisk,
    dir: PathBuf,
    baseline_faults: DiskFaults,
    was_corrupted: AtomicBool,
}

/// The usual targets of corruption.
const CORRUPTIBLE_FILES: [FileKind; 4] =
    [FileKind::Log, FileKind::Data, FileKind::Snapshot, FileKind::SyncMarker];
/// Small files that are corrupted less often. A node refuses a disk with a corrupt identity file, and
/// discards a corrupt topology file.
const RARELY_CORRUPTED_FILES: [FileKind; 2] = [FileKind::Identity, FileKind::Topology];

impl HostDisk {
    /// Creates an empty disk with the plan's fsync behaviour.
    pub fn new(dir: PathBuf, rng: Rng, plan: &SimPlan) -> Self {
        let baseline_faults =
            DiskFaults { sync_ms: plan.sync_ms, fake_fsync: plan.fake_fsync, ..DiskFaults::default() };
        let disk = SimDisk::new(rng);
        disk.set_faults(baseline_faults.clone());
        Self { disk, dir, baseline_faults, was_corrupted: AtomicBool::new(false) }
    }

    /// Returns the node's data directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Opens the disk for a new node incarnation.
    pub fn open(&self) -> Arc<dyn Disk> {
        self.disk.open()
    }

    /// Ends the current incarnation. After a power cut, unsynced writes may be lost.
    pub fn crash(&self, crash: Crash) {
        self.disk.crash(crash);
    }

    /// Detaches the disk after `operations` more modifications, to crash the node in the middle of an update.
    pub fn detach_after(&self, operations: u64) {
        self.disk.detach_after(operations);
    }

    /// Injects a random disk fault and returns its kind and a description.
    pub fn inject_fault(&self, rng: &Rng) -> (&'static str, String) {
        // Some faults affect only the replicas' data, as if it were on a separate device. The choice uses a
        // forked RNG so that recorded seeds keep their other draws.
        let data_only = rng.fork("device", self.stats().hash).permille(300);
        let baseline_faults =
            DiskFaults { only_kind: data_only.then_some(FileKind::Data), ..self.baseline_faults.clone() };
        let space_rng = rng.fork("free space", self.stats().hash);
        let (kind, faults) = match rng.below(6) {
            1 | 3 if space_rng.permille(500) => {
                let free_bytes = space_rng.one_of(&[0, 8, 100, 140, 200]) << 10;
                (
                    "filling_disk",
                    DiskFaults {
                        capacity_bytes: Some(self.disk.used_bytes() + free_bytes),
                        ..baseline_faults
                    },
                )
            }
            0 | 1 => {
                ("slow_disk", DiskFaults { sync_ms: (5, rng.one_of(&[20, 100, 400])), ..baseline_faults })
            }
            2 => ("stalled_disk", DiskFaults { stall: Some(Stall::Log), ..baseline_faults }),
            3 => ("full_disk", DiskFaults { full: true, ..baseline_faults }),
            4 => (
                "failing_writes",
                DiskFaults { write_errors_permille: rng.one_of(&[20, 200, 500]), ..baseline_faults },
            ),
            _ => (
                "failing_syncs",
                DiskFaults { sync_errors_permille: rng.one_of(&[20, 200, 500]), ..baseline_faults },
            ),
        };
        let detail = format!("{faults:?}");
        self.disk.set_faults(faults);
        (kind, detail)
    }

    /// Lets another process fill the disk until `free_bytes` are left.
    pub fn fill(&self, free_bytes: u64) {
        let capacity_bytes = Some(self.disk.used_bytes() + free_bytes);
        self.disk.set_faults(DiskFaults { capacity_bytes, ..self.baseline_faults.clone() });
    }

    /// Gives the disk a size that faults do not change (see [`SimDisk::set_size`]).
    pub fn set_size(&self, bytes: Option<u64>) {
        self.disk.set_size(bytes);
    }

    /// Sets the latency of Raft log writes until [`HostDisk::heal`] is called.
    pub fn slow_down(&self, sync_ms: u64) {
        self.disk.set_faults(DiskFaults { sync_ms: (sync_ms, sync_ms), ..self.baseline_faults.clone() });
    }

    /// Blocks the writes that `stall` names until [`HostDisk::heal`] is called.
    pub fn stall(&self, stall: Stall) {
        self.disk.set_faults(DiskFaults { stall: Some(stall), ..self.baseline_faults.clone() });
    }

    /// Returns the stall that is in effect, if any.
    pub fn active_stall(&self) -> Option<Stall> {
        self.disk.faults().stall
    }

    /// Returns a copy of all files, like a snapshot of a virtual machine's disk.
    pub fn image(&self) -> DiskImage {
        self.disk.image()
    }

    /// Replaces all files by an earlier [`HostDisk::image`]. The node must be down.
    pub fn revert(&self, image: DiskImage) {
        self.disk.set_image(image);
    }

    /// Removes the injected fault.
    pub fn heal(&self) {
        self.disk.set_faults(self.baseline_faults.clone());
    }

    /// Returns the disk's counters.
    pub fn stats(&self) -> DiskStats {
        self.disk.stats()
    }

    /// Returns the total size of the files of `kind`.
    pub fn bytes(&self, kind: FileKind) -> u64 {
        self.disk.bytes(kind)
    }

    /// Returns the paths of all files.
    pub fn paths(&self) -> Vec<String> {
        self.disk.paths()
    }

    /// Erases all files and returns a description for the history.
    pub fn wipe(&self) -> String {
        self.disk.wipe();
        self.was_corrupted.store(false, Ordering::Relaxed);
        "all files erased".to_owned()
    }

    /// Corrupts a random file and returns a description, which is empty if there was no suitable file.
    pub fn corrupt(&self, rng: &Rng) -> String {
        let small_rng = rng.fork("small files", self.stats().hash);
        let common_kind = rng.pick(&CORRUPTIBLE_FILES);
        let kind =
            if small_rng.permille(100) { small_rng.pick(&RARELY_CORRUPTED_FILES) } else { common_kind };
        let kind = kind.copied().unwrap_or(FileKind::Log);
        let description = match rng.permille(700) {
            true => self.disk.flip_bit(kind),
            false => self.disk.truncate(kind),
        };
        self.was_corrupted.fetch_or(description.is_some(), Ordering::Relaxed);
        description.unwrap_or_default()
    }

    /// Returns whether a file that was corrupted still exists. The node may not have read that block yet.
    pub fn has_corrupt_file(&self) -> bool {
        self.disk.has_corrupt_file()
    }

    /// Returns whether a file was corrupted since the last wipe. The scrub's report can outlive the file.
    pub fn was_corrupted(&self) -> bool {
        self.was_corrupted.load(Ordering::Relaxed)
    }
}

/// Returns the size of each node's disk during the fault phase. Most seeds have no limits.
pub fn random_sizes(plan: &SimPlan) -> Vec<Option<u64>> {
    // With this number, the newer regression seeds draw no sizes.
    let rng = Rng::new(plan.seed).fork("disk sizes", 80);
    // The older regression seeds have neither transaction clients nor watchers.
    let is_ordinary = plan.txn_clients + plan.watchers > 0 && !plan.operator_errors;
    let has_sizes = is_ordinary && !plan.classes.is_empty() && plan.nodes > 3 && rng.permille(400);
    let sizes = [Some(256 << 10), Some(256 << 10), Some(512 << 10), Some(4 << 20), None];
    (0..plan.nodes).map(|_| sizes[rng.index(sizes.len())].filter(|_| has_sizes)).collect()
}

/// Returns a random range for the fsync latency of a healthy disk.
pub fn random_sync_latency_ms(rng: &Rng) -> (u64, u64) {
    let slowest = rng.one_of(&[0, 0, 1, 5]);
    (0, slowest)
}
