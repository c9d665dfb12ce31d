//! The disk of one machine, for all its lives: what the nemesis may do to it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_raft_store::Disk;

use crate::disk::{DiskFaults, DiskStats, FileKind, SimDisk};
use crate::plan::SimPlan;
use flotilla_env::Rng;

/// The disk of one machine.
pub struct HostDisk {
    disk: SimDisk,
    dir: PathBuf,
    baseline_faults: DiskFaults,
}

/// What may rot.
const CORRUPTIBLE_FILES: [FileKind; 4] =
    [FileKind::Log, FileKind::Data, FileKind::Snapshot, FileKind::SyncMarker];
/// What rots rarely, being a small file each: a node refuses a disk if it cannot read whose it is, and the disk is lost; what it
/// cannot read of the cluster it forgets.
const RARELY_CORRUPTED_FILES: [FileKind; 2] = [FileKind::Identity, FileKind::Topology];

impl HostDisk {
    /// An empty disk, as the plan has it.
    pub fn new(dir: PathBuf, rng: Rng, plan: &SimPlan) -> Self {
        let baseline_faults =
            DiskFaults { sync_ms: plan.sync_ms, fake_fsync: plan.fake_fsync, ..DiskFaults::default() };
        let disk = if plan.rocksdb { SimDisk::on_rocksdb(rng) } else { SimDisk::new(rng) };
        disk.set_faults(baseline_faults.clone());
        Self { disk, dir, baseline_faults }
    }

    /// The node's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The disk for a new life.
    pub fn open(&self) -> Arc<dyn Disk> {
        self.disk.open()
    }

    /// The present life is over, with all that it has not synced if the power failed.
    pub fn crash(&self, power_loss: bool) {
        match power_loss {
            true => self.disk.power_cut(),
            false => self.disk.kill(),
        }
    }

    /// After so many more operations nothing reaches the disk any more: a crash in the middle of something.
    pub fn fence_after(&self, operations: u64) {
        self.disk.fence_after(operations);
    }

    /// Trouble: its class and what it is.
    pub fn inject_fault(&self, rng: &Rng) -> (&'static str, String) {
        // Drawn apart, so that a seed stays what it was. What fails may be the device of the replicas' data alone.
        let data_only = rng.fork("device", self.stats().hash).permille(300);
        let baseline_faults =
            DiskFaults { only_kind: data_only.then_some(FileKind::Data), ..self.baseline_faults.clone() };
        let (kind, faults) = match rng.below(6) {
            0 | 1 => {
                ("slow_disk", DiskFaults { sync_ms: (5, rng.one_of(&[20, 100, 400])), ..baseline_faults })
            }
            2 => ("stalled_disk", DiskFaults { stalled: true, ..baseline_faults }),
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

    /// No trouble any more.
    pub fn heal(&self) {
        self.disk.set_faults(self.baseline_faults.clone());
    }

    /// What it did so far.
    pub fn stats(&self) -> DiskStats {
        self.disk.stats()
    }

    /// How many bytes its files of a kind have; none on RocksDB.
    pub fn bytes(&self, kind: FileKind) -> Option<u64> {
        self.disk.bytes(kind)
    }

    /// The paths of all files on it.
    pub fn paths(&self) -> Vec<String> {
        self.disk.paths()
    }

    /// Everything on it is gone.
    pub fn wipe(&self) -> String {
        self.disk.wipe();
        "everything is gone".to_owned()
    }

    /// Something on it rots; says what, or nothing if there is nothing to rot.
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
        description.unwrap_or_default()
    }
}

/// How long a sync takes on a disk that works, in milliseconds from and to.
pub fn random_sync_latency_ms(rng: &Rng) -> (u64, u64) {
    let slowest = rng.one_of(&[0, 0, 1, 5]);
    (0, slowest)
}
