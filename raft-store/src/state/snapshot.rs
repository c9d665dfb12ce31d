//! Raft snapshots, stored as checkpoints of the data database.
//!
//! A snapshot is built or received in a temporary directory, gets a `META` file, and is then renamed to
//! `snapshot-INDEX-TERM`, with a further number if it is a rebuild. Installing one copies it to a new
//! database (hard-linking the SSTs) and switches `CURRENT` to that copy, so the snapshot itself stays
//! unchanged and can be sent to other members.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, StateMachine};
use tokio_util::sync::CancellationToken;

use super::dir::{DirGuard, ReplicaDir, TEMP_PREFIX, copy_database, remove_dir_atomically};
use super::view::{AppliedPosition, Replica, StateMachineReader};
use crate::code_probe;
use crate::convert;
use crate::error::{StoreError, engine_error_to_io};
use crate::files::{FileSystem, sync_parent_dir, write_durably};
use crate::invariants;
use crate::log::record::{decode_record, encode_record};
use crate::raft_types::{LogId, SnapshotMeta};

/// The file in a snapshot's directory that holds its last log id and membership.
pub(crate) const META_FILE: &str = "META";
const DIR_PREFIX: &str = "snapshot-";

/// A snapshot on disk, shared by openraft and the tasks that send it. A superseded snapshot is deleted when
/// its last handle is dropped.
#[derive(Debug)]
pub(crate) struct StoredSnapshot {
    pub meta: SnapshotMeta,
    pub guard: DirGuard,
}

/// openraft's `SnapshotData`: a handle to the files, so that a snapshot is never held in memory.
pub(crate) type SnapshotHandle = Arc<StoredSnapshot>;

impl StoredSnapshot {
    pub fn path(&self) -> &Path {
        self.guard.path()
    }

    /// Returns the file system that holds the snapshot.
    pub fn file_system(&self) -> &dyn FileSystem {
        self.guard.files()
    }

    /// Returns the directory name of the snapshot described by `meta`.
    fn dir_name(meta: &SnapshotMeta) -> String {
        match &meta.last_log_id {
            Some(id) => format!("{DIR_PREFIX}{}-{}", id.index, id.leader_id.term),
            None => format!("{DIR_PREFIX}empty"),
        }
    }

    /// Returns the newest complete snapshot in a replica's directory, and removes all others.
    pub fn find_latest(dir: &ReplicaDir) -> Result<Option<SnapshotHandle>, StoreError> {
        let failed = |source| StoreError::io(format!("list {}", dir.path().display()), source);
        let mut found: Option<SnapshotHandle> = None;
        let files = dir.disk().files();
        let entries = files.list(dir.path()).map_err(failed)?.into_iter();
        // An operator's copy, such as `snapshot-5-1.bak`, is not a snapshot.
        let is_id = |id: &str| id == "empty" || id.split('-').all(|number| number.parse::<u64>().is_ok());
        for entry in entries.filter(|entry| entry.name.strip_prefix(DIR_PREFIX).is_some_and(is_id)) {
            let path = dir.path().join(entry.name);
            let meta = match read_meta(files, &path) {
                Ok(meta) => meta,
                // `META` is written before the directory gets this name, so this snapshot was being removed.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    dir.guard(path).mark_for_removal();
                    continue;
                }
                Err(error) => return Err(StoreError::from_io(path.display(), error)),
            };
            let candidate = Arc::new(Self { meta, guard: dir.guard(path) });
            let newer =
                found.as_ref().is_none_or(|other| other.meta.last_log_id < candidate.meta.last_log_id);
            let older = if newer { found.replace(candidate) } else { Some(candidate) };
            older.iter().for_each(|older| older.guard.mark_for_removal());
        }
        Ok(found)
    }

    /// Turns the complete database in `from` into a snapshot: writes `META`, then durably renames the
    /// directory.
    fn persist(dir: &ReplicaDir, from: &Path, meta: SnapshotMeta, name: &str) -> io::Result<SnapshotHandle> {
        let encoded = encode_record(META_FILE.as_bytes(), &convert::snapshot_meta_to_pb(&meta));
        let files = dir.disk().files();
        write_durably(files, &from.join(META_FILE), &encoded)?;
        let path = dir.path().join(name);
        if files.is_dir(&path) {
            remove_dir_atomically(files, &path)?;
        }
        files.rename(from, &path)?;
        sync_parent_dir(files, &path)?;
        Ok(Arc::new(Self { meta, guard: dir.guard(path) }))
    }

    /// Returns the names and sizes of the files to send, which exclude `META`.
    pub fn files(&self) -> io::Result<Vec<(String, u64)>> {
        let entries = self.file_system().list(self.path())?.into_iter();
        let data_files = entries.filter(|entry| entry.name != META_FILE && !entry.is_dir);
        Ok(data_files.map(|entry| (entry.name, entry.bytes)).collect())
    }
}

fn read_meta(files: &dyn FileSystem, path: &Path) -> io::Result<SnapshotMeta> {
    let stored = Bytes::from(files.read(&path.join(META_FILE))?);
    let meta = decode_record::<pb::SnapshotMeta>(META_FILE.as_bytes(), &stored)?;
    convert::snapshot_meta_from_pb(meta).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

/// What to do if the current snapshot is at the same index as a new checkpoint.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SameIndex {
    /// Keep the current snapshot.
    Reuse,
    /// Build a new snapshot from the checkpoint.
    Replace,
}

impl<M: StateMachine> Replica<M> {
    /// Builds a snapshot at some applied index between the call and its return. Apply continues meanwhile.
    pub fn build_snapshot(&self) -> io::Result<SnapshotHandle> {
        self.checkpoint_as_snapshot(SameIndex::Reuse)
    }

    /// Replaces the current snapshot, if there is one, even if nothing was applied since it was built. The
    /// new one does not link the SSTs that compactions have deleted. Calls must not overlap.
    ///
    /// openraft is not told. It fetches the current snapshot whenever it needs one, and a later one than it
    /// expects does no harm.
    pub fn rebuild_snapshot(&self) -> io::Result<()> {
        if self.snapshot.lock().is_none() {
            return Ok(());
        }
        self.checkpoint_as_snapshot(SameIndex::Replace).map(drop)
    }

    fn checkpoint_as_snapshot(&self, same_index: SameIndex) -> io::Result<SnapshotHandle> {
        let freed = *self.space_freed.borrow();
        let db = self.view.read().db.clone();
        let temp_dir = self.dir.checkpoint(&db).map_err(engine_error_to_io)?;
        // Apply runs concurrently, so read the applied position from the checkpoint itself.
        let applied = self.read_applied_position(temp_dir.path()).map_err(engine_error_to_io)?;
        let meta = SnapshotMeta { last_log_id: applied.last, last_membership: applied.membership };
        let mut name = StoredSnapshot::dir_name(&meta);
        if same_index == SameIndex::Replace {
            // An earlier snapshot at the same index keeps its directory for as long as it is being sent.
            let is_unused = |name: &String| !self.dir.disk().files().is_dir(&self.dir.path().join(name));
            let unused = (1..u32::MAX).map(|number| format!("{name}-{number}")).find(is_unused);
            name = unused.ok_or(io::ErrorKind::AlreadyExists)?;
        } else if let Some(existing) = self.snapshot_matching(&meta) {
            return Ok(existing);
        }
        let snapshot = StoredSnapshot::persist(&self.dir, temp_dir.path(), meta, &name)?;
        temp_dir.keep();
        self.faults.hit(code_probe::SNAPSHOT_BUILT);
        let snapshot = self.set_current_snapshot(snapshot);
        // Subtract only the compactions that finished before the build started. This snapshot may still link
        // the files that a later one freed, so a nonzero remainder asks log compaction for another snapshot.
        self.space_freed.send_if_modified(|count| {
            *count = count.saturating_sub(freed);
            *count > 0
        });
        Ok(snapshot)
    }

    /// Returns the current snapshot if it has exactly this `meta`. The caller must reuse it instead of
    /// replacing its directory, which may be in use.
    fn snapshot_matching(&self, meta: &SnapshotMeta) -> Option<SnapshotHandle> {
        self.snapshot.lock().as_ref().filter(|snapshot| snapshot.meta == *meta).cloned()
    }

    fn read_applied_position(&self, path: &Path) -> Result<AppliedPosition, EngineError> {
        let engine = self.dir.disk().open_data_read_only(path)?;
        let applied = AppliedPosition::read(&*engine.snapshot())?;
        Ok(applied)
    }

    /// Makes `snapshot` the current one unless the current one is newer, and marks the other for removal.
    /// Returns the snapshot that is now current.
    fn set_current_snapshot(&self, snapshot: SnapshotHandle) -> SnapshotHandle {
        let mut current = self.snapshot.lock();
        match current.as_ref() {
            Some(other) if other.meta.last_log_id > snapshot.meta.last_log_id => {
                snapshot.guard.mark_for_removal();
                other.clone()
            }
            other => {
                // Two builds at the same index share a directory, which must not be removed with the older
                // handle.
                if let Some(other) = other
                    && other.path() != snapshot.path()
                    && !mutants::is_injected(Mutant::OldSnapshotsLeak)
                {
                    other.guard.mark_for_removal();
                }
                let older = current.replace(snapshot.clone());
                // Dropping the old handle may delete its files. Release the lock first, because openraft may
                // be waiting for it.
                drop(current);
                drop(older);
                snapshot
            }
        }
    }

    /// Replaces the replica's whole state with the snapshot in `data`. Reads in progress keep using the old
    /// database, which is deleted when the last of them finishes.
    ///
    /// # Errors
    /// Fails if the snapshot is behind the applied index or does not match `meta`, if a file operation fails,
    /// or if the replica is closed.
    pub fn install_snapshot(&self, meta: &SnapshotMeta, data: &StoredSnapshot) -> io::Result<()> {
        let applied_next = *self.applied_next.borrow();
        invariants::enforce(self.id, invariants::snapshot_advances(meta.last_log_id, applied_next))?;
        let snapshot = self.persist_received(meta, data)?;
        let db = self.dir.open_copy(snapshot.path()).map_err(io::Error::other)?;
        mutants::drop_sessions(&*db.engine);
        let mut view = Self::load_view(&self.options, db).map_err(engine_error_to_io)?;
        if mutants::is_injected(Mutant::StaleAfterSnapshot) {
            view.machine = self.machine();
        }
        let found =
            SnapshotMeta { last_log_id: view.applied.last, last_membership: view.applied.membership.clone() };
        if found != *meta {
            let message = format!("snapshot metadata {meta} does not match its applied state {found}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        self.dir.make_live().map_err(io::Error::other)?;
        let old = self.view.read().db.clone();
        self.publish(view).map_err(engine_error_to_io)?;
        old.guard.mark_for_removal();
        drop(old);
        self.set_current_snapshot(snapshot);
        self.faults.hit(code_probe::SNAPSHOT_INSTALLED);
        Ok(())
    }

    /// Checks that a received snapshot matches its metadata and that the state machine can be opened from it.
    /// Call this before installing: an installed snapshot that cannot be opened would stop the replica at
    /// every start.
    ///
    /// Also scans every key, which makes RocksDB verify its block checksums. The chunk checksums of the
    /// transfer cannot detect corruption on the sender's disk, because they are computed from the bytes read
    /// from that disk.
    ///
    /// Returns the log ids at the snapshot's [changes of term](super::term_changes).
    ///
    /// # Errors
    /// Fails if the snapshot is corrupt or cannot be read, or if `stop` is cancelled during the scan.
    pub fn verify_snapshot(
        &self,
        snapshot: &StoredSnapshot,
        stop: &CancellationToken,
    ) -> Result<Vec<LogId>, EngineError> {
        let engine = self.dir.disk().open_data_read_only(snapshot.path())?;
        let reader = StateMachineReader(engine.snapshot());
        let applied = AppliedPosition::read(&*reader.0)?;
        if (&applied.last, &applied.membership)
            != (&snapshot.meta.last_log_id, &snapshot.meta.last_membership)
        {
            let message = format!(
                "snapshot metadata {} does not match its applied state at {:?}",
                snapshot.meta, applied.last
            );
            return Err(EngineError::corrupt(message));
        }
        M::open(&self.options, &reader)?;
        reader.0.scan(b"", b"").try_for_each(|pair| match stop.is_cancelled() {
            true => Err(EngineError::new("verify a snapshot", "the replica is stopping".to_owned())),
            false => pair.map(drop),
        })?;
        super::term_changes::read(&*reader.0)
    }

    /// Stores a received snapshot under its final name. Renames it if it is in one of this replica's
    /// temporary directories, and copies it otherwise.
    fn persist_received(&self, meta: &SnapshotMeta, data: &StoredSnapshot) -> io::Result<SnapshotHandle> {
        if let Some(existing) = self.snapshot_matching(meta) {
            return Ok(existing);
        }
        let from = match data.path().parent() == Some(self.dir.path()) && is_temporary(data.path()) {
            true => data.path().to_owned(),
            false => self.copy_to_temp(data.path())?,
        };
        StoredSnapshot::persist(&self.dir, &from, meta.clone(), &StoredSnapshot::dir_name(meta))
    }

    fn copy_to_temp(&self, from: &Path) -> io::Result<PathBuf> {
        let path = self.dir.temp_path();
        copy_database(self.dir.disk().files(), from, &path)?;
        Ok(path)
    }
}

fn is_temporary(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(TEMP_PREFIX))
}
