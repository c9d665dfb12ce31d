//! The faults that the nemesis and the scripted tests inject into a disk.

use flotilla_env::Rng;

use super::{DiskFaults, FileKind, SimDisk, Stall};

/// The usual targets of corruption.
const CORRUPTIBLE_FILES: [FileKind; 4] =
    [FileKind::Log, FileKind::Data, FileKind::Snapshot, FileKind::SyncMarker];
/// Small files that are corrupted less often. A node refuses a disk with a corrupt identity file, and
/// discards a corrupt topology file.
const RARELY_CORRUPTED_FILES: [FileKind; 2] = [FileKind::Identity, FileKind::Topology];

impl SimDisk {
    /// Sets the behaviour of the healthy disk, to which the faults below add and [`SimDisk::heal`] returns.
    pub fn set_baseline_faults(&self, faults: DiskFaults) {
        self.state.lock().baseline_faults = faults;
        self.heal();
    }

    fn baseline_faults(&self) -> DiskFaults {
        self.state.lock().baseline_faults.clone()
    }

    /// Injects a random disk fault and returns its kind and a description.
    pub fn inject_fault(&self, rng: &Rng) -> (&'static str, String) {
        // Some faults affect only the replicas' data, as if it were on a separate device. The choice uses a
        // forked RNG so that recorded seeds keep their other draws.
        let data_only = rng.fork("device", self.stats().hash).permille(300);
        let baseline_faults =
            DiskFaults { only_kind: data_only.then_some(FileKind::Data), ..self.baseline_faults() };
        let space_rng = rng.fork("free space", self.stats().hash);
        let (kind, faults) = match rng.below(6) {
            1 | 3 if space_rng.permille(500) => {
                let free_bytes = space_rng.one_of(&[0, 8, 100, 140, 200]) << 10;
                (
                    "filling_disk",
                    DiskFaults { capacity_bytes: Some(self.used_bytes() + free_bytes), ..baseline_faults },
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
        self.set_faults(faults);
        (kind, detail)
    }

    /// Lets another process fill the disk until `free_bytes` are left.
    pub fn fill(&self, free_bytes: u64) {
        let capacity_bytes = Some(self.used_bytes() + free_bytes);
        self.set_faults(DiskFaults { capacity_bytes, ..self.baseline_faults() });
    }

    /// Sets the latency of Raft log writes until [`SimDisk::heal`] is called.
    pub fn slow_down(&self, sync_ms: u64) {
        self.set_faults(DiskFaults { sync_ms: (sync_ms, sync_ms), ..self.baseline_faults() });
    }

    /// Blocks the writes that `stall` names until [`SimDisk::heal`] is called.
    pub fn stall(&self, stall: Stall) {
        self.set_faults(DiskFaults { stall: Some(stall), ..self.baseline_faults() });
    }

    /// Removes the injected fault.
    pub fn heal(&self) {
        self.set_faults(self.baseline_faults());
    }

    /// Corrupts a random file and returns a description, which is empty if there was no suitable file.
    pub fn corrupt(&self, rng: &Rng) -> String {
        let small_rng = rng.fork("small files", self.stats().hash);
        let common_kind = rng.pick(&CORRUPTIBLE_FILES);
        let kind =
            if small_rng.permille(100) { small_rng.pick(&RARELY_CORRUPTED_FILES) } else { common_kind };
        let kind = kind.copied().unwrap_or(FileKind::Log);
        let description = match rng.permille(700) {
            true => self.flip_bit(kind),
            false => self.truncate(kind),
        };
        self.state.lock().was_corrupted |= description.is_some();
        description.unwrap_or_default()
    }

    /// Returns whether a file was corrupted since the last wipe. The scrub's report can outlive the file.
    pub fn was_corrupted(&self) -> bool {
        self.state.lock().was_corrupted
    }
}
