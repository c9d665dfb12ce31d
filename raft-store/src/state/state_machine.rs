//! Adapts a replica's applied state to openraft's `RaftStateMachine`.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use flotilla_resources::resource::{Permit, Resource};
use flotilla_types::shares::UNMETERED;
use futures::future::OptionFuture;
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{RaftSnapshotBuilder, Snapshot};

use super::apply::{ApplyBatch, BATCH_WORK_BYTES_MAX};
use super::erased::ErasedReplica;
use super::snapshot::SnapshotHandle;
use crate::blocking::blocking;
use crate::error::engine_error_to_io;
use crate::log::replica_log::{READ_BYTES_MAX, ReplicaLog};
use crate::raft_types::{C, Commands, Entry, LogId, Payload, SnapshotMeta, StoredMembership};

type RaftSnapshot = openraft::alias::SnapshotOf<C, SnapshotHandle>;

/// openraft's handle to a replica's applied state.
pub(crate) struct RaftStateMachineImpl {
    pub replica: Arc<dyn ErasedReplica>,
    pub log: Arc<ReplicaLog>,
    /// The memory for the large or expensive batches of all of the node's replicas.
    pub memory: Resource,
}

impl RaftStateMachineImpl {
    /// Waits for the memory to apply a large or expensive batch. It takes at most half of the pool, so that
    /// one replica whose storage hangs does not block the others.
    async fn large_batch_permit(&self) -> Permit {
        self.memory.acquire(UNMETERED, BATCH_WORK_BYTES_MAX.min(self.memory.usable() / 2)).await
    }

    /// Returns `entry` with its commands, which the log's `entries_stream` leaves out. It reads some of the
    /// `following` entries too, and keeps them in `read_ahead`.
    fn with_commands(
        &self,
        entry: Entry,
        following: usize,
        read_ahead: &mut VecDeque<Entry>,
    ) -> io::Result<Entry> {
        if let Some(whole) = read_ahead.pop_front_if(|whole| whole.log_id == entry.log_id) {
            return Ok(whole);
        }
        if entry.payload != Payload::Normal(Commands::default()) {
            return Ok(entry);
        }
        let index = entry.log_id.index;
        *read_ahead = self.log.read(index..index + 1 + following as u64, READ_BYTES_MAX)?.into();
        let whole = read_ahead.pop_front_if(|whole| whole.log_id == entry.log_id);
        whole.ok_or_else(|| self.log.missing_entry_error(index))
    }

    /// Waits while the node's write buffers exceed their budget.
    async fn wait_for_memory(&self) {
        let wait = self.replica.db().engine.wait_for_memory();
        OptionFuture::from(wait).await;
    }
}

impl RaftStateMachine<C> for RaftStateMachineImpl {
    type SnapshotData = SnapshotHandle;
    type SnapshotBuilder = ReplicaSnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.replica.applied();
        Ok((applied.last, applied.membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<C>, io::Error>> + Unpin + Send,
    {
        let mut read_ahead = VecDeque::new();
        loop {
            // Wait before reading the entries, which would take memory in every waiting replica.
            let mut permit = None;
            let wait = self.replica.db().engine.wait_for_memory();
            if let Some(wait) = wait {
                wait.await;
                // All waiting replicas wake together.
                permit = Some(self.large_batch_permit().await);
            }
            let pause_index = self.replica.pauses().next_index();
            let mut batch = ApplyBatch::ending_at(pause_index);
            while !batch.is_full()
                && let Some(item) = entries.next().await
            {
                let (entry, responder) = item?;
                let entry = self.with_commands(entry, entries.size_hint().0, &mut read_ahead)?;
                batch.push((entry, responder));
                if permit.is_none() && !batch.is_small() {
                    permit = Some(self.large_batch_permit().await);
                }
            }
            if batch.entries.is_empty() {
                return Ok(());
            }
            // Other members may have committed the entry before it is durable here. Wait for the log to write
            // the SST file, so that the data database can hard-link it instead of writing a second copy.
            if let Some(index) = batch.sst_index() {
                self.log.wait_durable(index).await?;
            }
            let is_full = batch.is_full();
            let started = tokio::time::Instant::now();
            self.replica.apply_inline(&mut batch).map_err(engine_error_to_io)?;
            if !batch.entries.is_empty() {
                if permit.is_none() {
                    permit = Some(self.large_batch_permit().await);
                }
                self.wait_for_memory().await;
                self.replica.apply(batch).map_err(engine_error_to_io)?;
                self.log.trim_entry_cache();
            }
            drop(permit);
            self.log.writer.metrics.apply.observe(started.elapsed());
            if pause_index.is_some() {
                self.replica.pauses().pause(self.replica.applied_next()).await;
            }
            // A batch that is not full has ended the stream.
            if !is_full {
                return Ok(());
            }
            // While a replica catches up, the next batch is always ready.
            tokio::task::yield_now().await;
        }
    }

    async fn get_snapshot_builder(&mut self) -> ReplicaSnapshotBuilder {
        ReplicaSnapshotBuilder(self.replica.clone())
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: SnapshotHandle) -> Result<(), io::Error> {
        blocking(|| self.replica.install_snapshot(meta, &data))
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<RaftSnapshot>, io::Error> {
        let current = self.replica.latest_snapshot();
        Ok(current.map(|snapshot| Snapshot { meta: snapshot.meta.clone(), snapshot }))
    }
}

/// Builds one snapshot. openraft runs it in a separate task.
pub(crate) struct ReplicaSnapshotBuilder(Arc<dyn ErasedReplica>);

impl RaftSnapshotBuilder<C> for ReplicaSnapshotBuilder {
    type SnapshotData = SnapshotHandle;

    async fn build_snapshot(&mut self) -> Result<RaftSnapshot, io::Error> {
        let snapshot = blocking(|| self.0.build_snapshot())?;
        Ok(Snapshot { meta: snapshot.meta.clone(), snapshot })
    }
}
