//! Snapshots: checkpoints of a data database, kept as directories of files.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use flotilla_env::failpoints::probe;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::mutants::{self, Mutant};
use flotilla_types::{EngineError, StateMachine};
use tokio_util::sync::CancellationToken;

use super::dir::{DirGuard, ReplicaDir, TEMP_PREFIX, copy_database, remove_dir_atomically};
use super::view::{AppliedPosition, Replica, StateMachineReader};
use crate::convert;
use crate::error::StoreError;
use crate::files::{FileSystem, sync_parent_dir, write_durably};
use crate::invariants;
use crate::log::record::{decode_record, encode_record};
use crate::raft_types::SnapshotMeta;

/// The file beside a snapshot's own that says what it holds.
pub(crate) const META_FILE: &str = "META";
const DIR_PREFIX: &str = "snapshot-";

/// A snapshot on disk. Shared by Raft and by whoever sends it; a superseded one goes with its last user.
#[derive(Debug)]
pub(crate) struct StoredSnapshot {
    pub meta: SnapshotMeta,
    pub guard: DirGuard,
}

/// The type openraft passes around as a snapshot's data: a handle, never the data.
pub(crate) type SnapshotHandle = Arc<StoredSnapshot>;

impl StoredSnapshot {
    pub fn path(&self) -> &Path {
        self.guard.path()
    }

    /// The files that its directory is one of.
    pub fn file_system(&self) -> &dyn FileSystem {
        self.guard.files()
    }

    /// The name of its directory.
    fn dir_name(meta: &SnapshotMeta) -> String {
        match &meta.last_log_id {
            Some(id) => format!("{DIR_PREFIX}{}-{}", id.index, id.leader_id.term),
            None => format!("{DIR_PREFIX}empty"),
        }
    }

    /// The newest whole snapshot in a replica's directory. Older ones are removed.
    pub fn find_latest(dir: &ReplicaDir) -> Result<Option<SnapshotHandle>, StoreError> {
        let failed = |source| StoreError::io(format!("list {}", dir.path().display()), source);
        let mut found: Option<SnapshotHandle> = None;
        let files = dir.disk().files();
        let entries = files.list(dir.path()).map_err(failed)?.into_iter();
        for entry in entries.filter(|entry| entry.name.starts_with(DIR_PREFIX)) {
            let path = dir.path().join(entry.name);
            let meta = match read_meta(files, &path) {
                Ok(meta) => meta,
                // The meta is there before the name is: this one was being removed.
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

    /// Gives the finished database in `from` its name as a snapshot.
    fn persist(dir: &ReplicaDir, from: &Path, meta: SnapshotMeta) -> io::Result<SnapshotHandle> {
        let encoded = encode_record(META_FILE.as_bytes(), &convert::snapshot_meta_to_pb(&meta));
        let files = dir.disk().files();
        write_durably(files, &from.join(META_FILE), &encoded)?;
        let path = dir.path().join(Self::dir_name(&meta));
        if files.is_dir(&path) {
            remove_dir_atomically(files, &path)?;
        }
        files.rename(from, &path)?;
        sync_parent_dir(files, &path)?;
        Ok(Arc::new(Self { meta, guard: dir.guard(path) }))
    }

    /// The names and sizes of the files to send.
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

impl<M: StateMachine> Replica<M> {
    /// Builds a snapshot of some moment between the call and its return, while applies go on.
    pub fn build_snapshot(&self) -> io::Result<SnapshotHandle> {
        let freed = *self.space_freed.borrow();
        let db = self.view.read().db.clone();
        let path = self.dir.temp_path();
        let temp_dir = self.dir.guard(path.clone());
        temp_dir.mark_for_removal();
        db.engine.checkpoint(&path).map_err(crate::error::engine_error_to_io)?;
        // The checkpoint itself knows which moment it is of.
        let applied = self.read_applied_position(&path).map_err(crate::error::engine_error_to_io)?;
        let meta = SnapshotMeta { last_log_id: applied.last, last_membership: applied.membership };
        if let Some(existing) = self.snapshot_matching(&meta) {
            return Ok(existing);
        }
        let snapshot = StoredSnapshot::persist(&self.dir, &path, meta)?;
        temp_dir.keep();
        self.faults.hit(probe::SNAPSHOT_BUILT);
        let snapshot = self.set_current_snapshot(snapshot);
        // It may hold what was given back while it was built: then whoever waits for that learns that another one is needed.
        self.space_freed.send_if_modified(|count| {
            *count = count.saturating_sub(freed);
            *count > 0
        });
        Ok(snapshot)
    }

    /// The current snapshot if it is of this very moment: its directory may be in use and must not be replaced.
    fn snapshot_matching(&self, meta: &SnapshotMeta) -> Option<SnapshotHandle> {
        self.snapshot.lock().as_ref().filter(|snapshot| snapshot.meta == *meta).cloned()
    }

    fn read_applied_position(&self, path: &Path) -> Result<AppliedPosition, EngineError> {
        let engine = self.dir.disk().open_data_read_only(path)?;
        let applied = AppliedPosition::read(&*engine.snapshot())?;
        Ok(applied)
    }

    /// Makes `snapshot` the current one unless a newer one is there already; returns the current one.
    fn set_current_snapshot(&self, snapshot: SnapshotHandle) -> SnapshotHandle {
        let mut current = self.snapshot.lock();
        match current.as_ref() {
            Some(other) if other.meta.last_log_id > snapshot.meta.last_log_id => {
                snapshot.guard.mark_for_removal();
                other.clone()
            }
            other => {
                // The same snapshot built twice has one directory: it must not go with its older handle.
                other
                    .filter(|other| {
                        other.path() != snapshot.path() && !mutants::is_injected(Mutant::OldSnapshotsLeak)
                    })
                    .iter()
                    .for_each(|other| other.guard.mark_for_removal());
                let older = current.replace(snapshot.clone());
                // Its files may go with it: not while Raft waits for the lock.
                drop(current);
                drop(older);
                snapshot
            }
        }
    }

    /// Makes the snapshot in `data` the replica's state: everything before it is gone, readers that hold the old
    /// database keep it until they are done.
    pub fn install_snapshot(&self, meta: &SnapshotMeta, data: &StoredSnapshot) -> io::Result<()> {
        let applied_next = *self.applied_next.borrow();
        invariants::enforce(self.id, invariants::snapshot_advances(meta.last_log_id, applied_next))?;
        let snapshot = self.persist_received(meta, data)?;
        let db = self.dir.open_copy(snapshot.path()).map_err(io::Error::other)?;
        mutants::drop_sessions(&*db.engine);
        let mut view = Self::load_view(&self.options, db).map_err(crate::error::engine_error_to_io)?;
        if mutants::is_injected(Mutant::StaleAfterSnapshot) {
            view.machine = self.machine();
        }
        let found =
            SnapshotMeta { last_log_id: view.applied.last, last_membership: view.applied.membership.clone() };
        if found != *meta {
            let message = format!("the snapshot says {meta} and holds {found}");
            return Err(io::Error::new(io::ErrorKind::InvalidData, message));
        }
        self.dir.make_live().map_err(io::Error::other)?;
        let old = self.view.read().db.clone();
        self.publish(view).map_err(crate::error::engine_error_to_io)?;
        old.guard.mark_for_removal();
        drop(old);
        self.set_current_snapshot(snapshot);
        self.faults.hit(probe::SNAPSHOT_INSTALLED);
        Ok(())
    }

    /// Whether a received snapshot holds what it says and the machine can be opened from it. To be asked before it is
    /// installed: an installed one that cannot be opened would stop the replica at every start.
    ///
    /// Every row is read, unless `stop` comes first: the checksums of chunks are of what the sender's disk gave, rotten or not.
    pub fn verify_snapshot(
        &self,
        snapshot: &StoredSnapshot,
        stop: &CancellationToken,
    ) -> Result<(), EngineError> {
        let engine = self.dir.disk().open_data_read_only(snapshot.path())?;
        let reader = StateMachineReader(engine.snapshot());
        let applied = AppliedPosition::read(&*reader.0)?;
        if (&applied.last, &applied.membership)
            != (&snapshot.meta.last_log_id, &snapshot.meta.last_membership)
        {
            let message = format!("the snapshot says {} and holds {:?}", snapshot.meta, applied.last);
            return Err(EngineError::corrupt(message));
        }
        M::open(&self.options, &reader)?;
        reader.0.scan(b"", b"").try_for_each(|pair| match stop.is_cancelled() {
            true => Err(EngineError::new("read a snapshot", "the replica stops".to_owned())),
            false => pair.map(drop),
        })
    }

    /// The snapshot under its final name in this replica's directory.
    fn persist_received(&self, meta: &SnapshotMeta, data: &StoredSnapshot) -> io::Result<SnapshotHandle> {
        if let Some(existing) = self.snapshot_matching(meta) {
            return Ok(existing);
        }
        let from = match data.path().parent() == Some(self.dir.path()) && is_temporary(data.path()) {
            true => data.path().to_owned(),
            false => self.copy_to_temp(data.path())?,
        };
        StoredSnapshot::persist(&self.dir, &from, meta.clone())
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
