//! The disk of one machine, for all its lives: what the nemesis may do to it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_raft_store::Disk;

use crate::disk::{DiskCounts, DiskFaults, SimDisk, Target};
use crate::plan::Plan;
use flotilla_env::Rng;

/// The disk of one machine.
pub struct Drive {
    disk: SimDisk,
    dir: PathBuf,
    usual: DiskFaults,
}

/// What may rot.
const TARGETS: [Target; 4] = [Target::Log, Target::Data, Target::Snapshot, Target::Mark];
/// What rots rarely, being a small file each: a node refuses a disk if it cannot read whose it is, and the disk is lost; what it
/// cannot read of the cluster it forgets.
const SMALL: [Target; 2] = [Target::Identity, Target::Topology];

impl Drive {
    /// An empty disk, as the plan has it.
    pub fn new(dir: PathBuf, rng: Rng, plan: &Plan) -> Self {
        let usual = DiskFaults { sync_ms: plan.sync_ms, lying: plan.lying, ..DiskFaults::default() };
        let disk = if plan.rocks { SimDisk::on_rocks(rng) } else { SimDisk::new(rng) };
        disk.set_faults(usual.clone());
        Self { disk, dir, usual }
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
    pub fn cut(&self, power: bool) {
        match power {
            true => self.disk.power_cut(),
            false => self.disk.kill(),
        }
    }

    /// After so many more operations nothing reaches the disk any more: a crash in the middle of something.
    pub fn cut_after(&self, operations: u64) {
        self.disk.fence_after(operations);
    }

    /// Trouble: its class and what it is.
    pub fn spoil(&self, rng: &Rng) -> (&'static str, String) {
        // Drawn apart, so that a seed stays what it was. What fails may be the device of the replicas' data alone.
        let apart = rng.fork("device", self.counts().hash).permille(300);
        let usual = DiskFaults { only: apart.then_some(Target::Data), ..self.usual.clone() };
        let (kind, faults) = match rng.below(6) {
            0 | 1 => ("slow_disk", DiskFaults { sync_ms: (5, rng.of(&[20, 100, 400])), ..usual }),
            2 => ("stalled_disk", DiskFaults { stalled: true, ..usual }),
            3 => ("full_disk", DiskFaults { full: true, ..usual }),
            4 => ("failing_writes", DiskFaults { write_errors_permille: rng.of(&[20, 200, 500]), ..usual }),
            _ => ("failing_syncs", DiskFaults { sync_errors_permille: rng.of(&[20, 200, 500]), ..usual }),
        };
        let detail = format!("{faults:?}");
        self.disk.set_faults(faults);
        (kind, detail)
    }

    /// No trouble any more.
    pub fn mend(&self) {
        self.disk.set_faults(self.usual.clone());
    }

    /// What it did so far.
    pub fn counts(&self) -> DiskCounts {
        self.disk.counts()
    }

    /// How many bytes its files of a kind have; none on RocksDB.
    pub fn bytes(&self, of: Target) -> Option<u64> {
        self.disk.bytes(of)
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
    pub fn rot(&self, rng: &Rng) -> String {
        let small = rng.fork("small files", self.counts().hash);
        let usual = rng.pick(&TARGETS);
        let target = if small.permille(100) { small.pick(&SMALL) } else { usual };
        let target = target.copied().unwrap_or(Target::Log);
        let done = match rng.permille(700) {
            true => self.disk.rot(target),
            false => self.disk.truncate(target),
        };
        done.unwrap_or_default()
    }
}

/// How long a sync takes on a disk that works, in milliseconds from and to.
pub fn usual_sync(rng: &Rng) -> (u64, u64) {
    let slowest = rng.of(&[0, 0, 1, 5]);
    (0, slowest)
}
