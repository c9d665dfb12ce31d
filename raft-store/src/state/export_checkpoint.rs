//! A checkpoint of a replica that stays readable for as long as a dump needs it.
//!
//! Unlike a read snapshot, a checkpoint does not keep the live database from compacting away old versions,
//! and it survives the installation of a Raft snapshot, which replaces that database. It costs one flush and
//! some hard links. It lives in a temporary directory, so the next start deletes it after a crash.

use flotilla_types::{EngineError, Reader, StateMachine};

use super::dir::DataDb;
use super::view::{AppliedView, Replica, StateMachineReader};
use crate::blocking::blocking;
use crate::error::StoreError;
use crate::group::Group;
use crate::ids::ReplicaId;

/// A replica's state machine and data at one applied index. Dropping it deletes its files.
pub struct ExportCheckpoint<M: StateMachine> {
    replica: ReplicaId,
    view: AppliedView<M>,
}

impl<M: StateMachine> std::fmt::Debug for ExportCheckpoint<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ExportCheckpoint")
            .field("replica", &self.replica)
            .field("index", &self.index())
            .finish()
    }
}

impl<M: StateMachine> ExportCheckpoint<M> {
    /// Returns the replica that the checkpoint was taken from.
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Returns the state machine as of the checkpoint.
    pub fn machine(&self) -> &M {
        &self.view.machine
    }

    /// Returns the index of the last entry applied in the checkpoint, or 0 if there is none.
    pub fn index(&self) -> u64 {
        self.view.applied.index()
    }

    /// Calls `read` with the checkpoint's state machine and a reader of its data.
    pub fn read<T>(&self, read: impl FnOnce(&M, &dyn Reader) -> T) -> T {
        let reader = StateMachineReader(self.view.db.engine.snapshot());
        read(&self.view.machine, &reader)
    }
}

impl<M: StateMachine> Group<M> {
    /// Creates a checkpoint of this replica's state at some applied index between the call and its return.
    /// Blocks on the disk, but does not pause apply.
    ///
    /// # Errors
    /// Fails with [`StoreError::Corrupt`] if the stored data is corrupt, and with [`StoreError::Io`] if the
    /// checkpoint cannot be written or opened, or the replica is closed.
    pub fn export_checkpoint(&self) -> Result<ExportCheckpoint<M>, StoreError> {
        let replica = &self.inner.replica;
        blocking(|| replica.export_checkpoint()).map_err(|error| {
            StoreError::from_engine(format!("the export checkpoint of replica {}", replica.id), error)
        })
    }
}

impl<M: StateMachine> Replica<M> {
    fn export_checkpoint(&self) -> Result<ExportCheckpoint<M>, EngineError> {
        let live = self.view.read().db.clone();
        let guard = self.dir.checkpoint(&live)?;
        let engine = self.dir.disk().open_data_read_only(guard.path())?;
        // Apply runs concurrently, so read the applied index and the state machine from the checkpoint
        // itself.
        let view = Self::load_view(&self.options, DataDb { engine, guard })?;
        Ok(ExportCheckpoint { replica: self.id, view })
    }
}
