//! Lists, claims and destroys the replicas of a data directory.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use flotilla_types::WriteOp;

use super::{DATA_DIR, Store};
use crate::blocking::blocking;
use crate::disk::Disk;
use crate::error::StoreError;
use crate::files::sync_parent_dir;
use crate::ids::ReplicaId;
use crate::log::keys::LogKey;
use crate::log::record::{ReplicaTombstone, decode_record, encode_record};
use crate::state::dir::ReplicaDir;

impl Store {
    /// Returns the number of replicas that have a directory in `dir`, without locking or opening it.
    pub fn count_replica_dirs(disk: &dyn Disk, dir: &Path) -> usize {
        let entries = disk.files().list(&dir.join(DATA_DIR)).unwrap_or_default();
        entries.iter().filter(|entry| entry.name.parse::<ReplicaId>().is_ok()).count()
    }

    /// Returns the replicas that are registered in the log: created on this disk and not destroyed.
    ///
    /// # Errors
    /// [`StoreError::Io`] if the log cannot be scanned.
    pub fn replicas(&self) -> Result<Vec<ReplicaId>, StoreError> {
        let (start, end) = LogKey::state_range();
        let mut found = Vec::new();
        let scan = self.log.scan(&start, &end, &mut |key, _| {
            if let Some(LogKey::State(replica)) = LogKey::decode(key) {
                found.push(replica);
            }
            Ok(true)
        });
        scan.map_err(|source| StoreError::io("list the replicas in the log", source))?;
        Ok(found)
    }

    /// Returns [`Store::replicas`] plus any replica that has a subdirectory of `data` but no record in the
    /// log. Such an orphan cannot be opened, only destroyed.
    ///
    /// # Errors
    /// [`StoreError::Io`] if the directory cannot be listed or the log cannot be scanned.
    pub fn replicas_on_disk(&self) -> Result<BTreeSet<ReplicaId>, StoreError> {
        let data = self.dir.join(DATA_DIR);
        let listed = blocking(|| self.disk.files().list(&data));
        let listed = listed.map_err(|source| StoreError::io(format!("list {}", data.display()), source))?;
        Ok(listed.iter().filter_map(|entry| entry.name.parse().ok()).chain(self.replicas()?).collect())
    }

    /// Returns whether the log has a tombstone for `replica`, in which case it can never be recreated.
    ///
    /// The tombstone is authoritative. Any other membership information may predate the removal, including
    /// the caller's own cached topology after a power failure.
    ///
    /// # Errors
    /// [`StoreError::Io`] or [`StoreError::Corrupt`] if the tombstone cannot be read or decoded.
    pub fn is_destroyed(&self, replica: ReplicaId) -> Result<bool, StoreError> {
        let key = LogKey::Tombstone(replica).encode();
        let stored = self.log.get(&key).and_then(|stored| match stored {
            Some(stored) => decode_record::<ReplicaTombstone>(&key, &stored).map(|_| true),
            None => Ok(false),
        });
        let name = || format!("the tombstone of replica {replica}");
        stored.map_err(|error| StoreError::from_io(name(), error).node_wide())
    }

    /// Deletes a replica's data and log entries, and writes a tombstone for it. The replica must be shut
    /// down. This is irreversible, because member ids are never reused.
    ///
    /// # Errors
    /// [`StoreError::AlreadyOpen`] if the replica is open. [`StoreError::Io`] if its directory cannot be
    /// removed or the log write fails.
    pub async fn destroy_replica(self: &Arc<Self>, replica: ReplicaId) -> Result<(), StoreError> {
        // Hold the claim throughout, so that the half-deleted replica cannot be opened.
        let _claim = self.claim(replica)?;
        let failed = |source| StoreError::io(format!("destroy replica {replica}"), source);
        // Delete the data durably first. After a crash in between, the log still lists the replica, so the
        // deletion can be retried.
        let path = self.replica_path(replica);
        let removed = blocking(|| match self.disk.files().remove_dir_all(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => sync_parent_dir(self.disk.files(), &path),
        });
        removed.map_err(failed)?;
        self.dead_data.lock().remove(&replica);
        let entries = LogKey::entry_ranges(replica);
        let tombstone_key = LogKey::Tombstone(replica).encode();
        let value = encode_record(&tombstone_key, &ReplicaTombstone {});
        let mut ops = vec![
            WriteOp::Put { key: tombstone_key.into(), value },
            WriteOp::Delete { key: LogKey::State(replica).encode().into() },
        ];
        let delete_range =
            |(start, end): (Vec<u8>, Vec<u8>)| WriteOp::DeleteRange { start: start.into(), end: end.into() };
        ops.extend(entries.map(delete_range));
        self.writer.write(ops).await.map_err(failed)
    }

    pub(crate) fn open_replica_count(&self) -> usize {
        self.open_replicas.lock().len()
    }

    pub(crate) fn replica_path(&self, replica: ReplicaId) -> PathBuf {
        self.dir.join(DATA_DIR).join(replica.to_string())
    }

    /// Returns whether the replica has a data database on this disk.
    pub(crate) fn has_data(&self, replica: ReplicaId) -> bool {
        ReplicaDir::exists(self.disk.files(), &self.replica_path(replica))
    }

    /// Claims exclusive use of a replica, in order to open or destroy it.
    pub(crate) fn claim(self: &Arc<Self>, replica: ReplicaId) -> Result<ReplicaClaim, StoreError> {
        match self.open_replicas.lock().insert(replica) {
            true => Ok(ReplicaClaim { store: self.clone(), replica }),
            false => Err(StoreError::AlreadyOpen(replica)),
        }
    }
}

/// Exclusive use of a replica within this process. Released on drop.
pub(crate) struct ReplicaClaim {
    store: Arc<Store>,
    replica: ReplicaId,
}

impl Drop for ReplicaClaim {
    fn drop(&mut self) {
        self.store.open_replicas.lock().remove(&self.replica);
    }
}
