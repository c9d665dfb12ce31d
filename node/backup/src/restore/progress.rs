//! Tracks the progress of a restore, and streams it to the client.

use flotilla_cloud_migration::RestorePhase;
use flotilla_dump::Manifest;
use flotilla_proto::restore_v1::RestoreProgress;
use parking_lot::Mutex;
use tokio::sync::mpsc;

/// The progress of one restore. The restore continues if the client has disconnected.
pub(super) struct ProgressReporter {
    progress: Mutex<RestoreProgress>,
    sender: mpsc::Sender<RestoreProgress>,
}

impl ProgressReporter {
    pub fn new(sender: mpsc::Sender<RestoreProgress>) -> Self {
        Self { progress: Mutex::default(), sender }
    }

    pub fn current(&self) -> RestoreProgress {
        self.progress.lock().clone()
    }

    /// Returns the last message of a request that has succeeded.
    pub fn done(&self, phase: RestorePhase) -> RestoreProgress {
        RestoreProgress { phase: phase.name().to_owned(), done: true, ..self.current() }
    }

    pub fn is_connected(&self) -> bool {
        !self.sender.is_closed()
    }

    pub fn set_totals(&self, manifest: &Manifest) {
        let mut progress = self.progress.lock();
        progress.files_total = manifest.files.len() as u64;
        progress.bytes_total = manifest.bytes;
        progress.keys = manifest.sums.keys();
    }

    pub async fn enter_phase(&self, phase: RestorePhase) {
        self.update(|progress| phase.name().clone_into(&mut progress.phase)).await;
    }

    /// Changes the progress, and reports it if it is new.
    pub async fn update(&self, change: impl FnOnce(&mut RestoreProgress)) {
        let before = self.current();
        change(&mut self.progress.lock());
        let after = self.current();
        if after != before {
            let _ = self.sender.send(after).await;
        }
    }
}
