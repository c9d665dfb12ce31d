//! A replica without the type of its state machine.
//!
//! openraft and the tasks around it see only [`ErasedReplica`]. They are therefore compiled once, in this
//! crate, instead of once per state machine in every crate that opens a group. The cost is one virtual call
//! per apply batch.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use flotilla_types::wire::decode_strict;
use flotilla_types::{EngineError, StateMachine};
use tokio_util::sync::CancellationToken;

use super::apply::{ApplyBatch, decode_batch};
use super::dir::{DataDb, ReplicaDir};
use super::slice::ApplyPauses;
use super::snapshot::{SnapshotHandle, StoredSnapshot};
use super::view::{AppliedPosition, Replica, StorageFailure};
use crate::ids::ReplicaId;
use crate::raft_types::{LogId, SnapshotMeta};

/// The operations of a [`Replica`] that do not mention its state machine's types.
pub(crate) trait ErasedReplica: Send + Sync {
    fn id(&self) -> ReplicaId;

    fn dir(&self) -> &ReplicaDir;

    fn pauses(&self) -> &ApplyPauses;

    /// Returns the live data database.
    fn db(&self) -> Arc<DataDb>;

    fn applied(&self) -> AppliedPosition;

    /// Returns the index after the last applied entry.
    fn applied_next(&self) -> u64;

    /// Returns the size of the largest large command whose apply has begun since the last call, or 0.
    fn take_large_work_bytes(&self) -> usize;

    /// Stops the replica, unless it has already failed or is closed.
    fn stop(&self, cause: StorageFailure);

    /// Returns the newest snapshot on disk.
    fn latest_snapshot(&self) -> Option<SnapshotHandle>;

    /// Checks that an encoded `CommandBatch` decodes as [`Self::apply`] requires.
    fn check_commands(&self, batch: Bytes) -> Result<(), EngineError>;

    fn apply_inline(&self, batch: &mut ApplyBatch) -> Result<(), EngineError>;

    fn apply(&self, batch: ApplyBatch) -> Result<(), EngineError>;

    fn build_snapshot(&self) -> io::Result<SnapshotHandle>;

    fn verify_snapshot(
        &self,
        data: &StoredSnapshot,
        stop: &CancellationToken,
    ) -> Result<Vec<LogId>, EngineError>;

    fn install_snapshot(&self, meta: &SnapshotMeta, data: &StoredSnapshot) -> io::Result<()>;
}

impl<M: StateMachine> ErasedReplica for Replica<M> {
    fn id(&self) -> ReplicaId {
        self.id
    }

    fn dir(&self) -> &ReplicaDir {
        &self.dir
    }

    fn pauses(&self) -> &ApplyPauses {
        &self.pauses
    }

    fn db(&self) -> Arc<DataDb> {
        self.view.read().db.clone()
    }

    fn applied(&self) -> AppliedPosition {
        self.view.read().applied.clone()
    }

    fn applied_next(&self) -> u64 {
        *self.applied_next.borrow()
    }

    fn take_large_work_bytes(&self) -> usize {
        self.large_work_bytes.swap(0, Ordering::Relaxed)
    }

    fn stop(&self, cause: StorageFailure) {
        Replica::stop(self, cause);
    }

    fn latest_snapshot(&self) -> Option<SnapshotHandle> {
        self.snapshot.lock().clone()
    }

    fn check_commands(&self, batch: Bytes) -> Result<(), EngineError> {
        decode_batch(batch)?
            .into_iter()
            .try_for_each(|command| decode_strict::<M::Command>(command).map(drop).map_err(EngineError::from))
    }

    fn apply_inline(&self, batch: &mut ApplyBatch) -> Result<(), EngineError> {
        Replica::apply_inline(self, batch)
    }

    fn apply(&self, batch: ApplyBatch) -> Result<(), EngineError> {
        Replica::apply(self, batch)
    }

    fn build_snapshot(&self) -> io::Result<SnapshotHandle> {
        Replica::build_snapshot(self)
    }

    fn verify_snapshot(
        &self,
        data: &StoredSnapshot,
        stop: &CancellationToken,
    ) -> Result<Vec<LogId>, EngineError> {
        Replica::verify_snapshot(self, data, stop)
    }

    fn install_snapshot(&self, meta: &SnapshotMeta, data: &StoredSnapshot) -> io::Result<()> {
        Replica::install_snapshot(self, meta, data)
    }
}
