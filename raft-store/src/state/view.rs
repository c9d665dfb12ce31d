//! A replica's live state machine and data, which readers always see at the same applied index.
//!
//! Apply changes a clone of the state machine. It then takes the view's write lock, writes the batch and
//! publishes the clone. A reader takes the read lock just long enough to get the state machine and a read
//! snapshot, or holds it throughout a point read.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use flotilla_env::failpoints::Failpoints;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::engine::{KvPairs, PairVisitor, Reader};
use flotilla_types::{EngineError, StateMachine, WriteBatch};
use parking_lot::{Mutex, RwLockReadGuard};
use tokio::sync::watch;

use super::dir::{DataDb, ReplicaDir};
use super::engine::{CachePolicy, closed_error};
use super::row_watches::RowWatches;
use super::slice::ApplyPauses;
use super::snapshot::StoredSnapshot;
use super::view_lock::ViewLock;
use crate::convert;
use crate::error::{StoreError, error_chain, is_corrupt};
use crate::ids::ReplicaId;
use crate::log::record::{AppliedState, decode_record, encode_record};
use crate::raft_types::{LogId, StoredMembership};

/// The keys available to the state machine: those whose first byte is between 1 and 254.
///
/// [`APPLIED_KEY`] sorts before all of them. Every flush contains that key, and if it sorted last, each
/// flushed SST would span the higher key ranges into which new SSTs are ingested.
pub(crate) const STATE_MACHINE_KEYS: Range<&[u8]> = &[0x01]..&[0xff];
/// The key of the [`AppliedState`]. Besides it, this crate stores only [`super::term_changes`].
const APPLIED_KEY: &[u8] = &[0x00];

/// The last applied entry, and the group's membership as of that entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AppliedPosition {
    pub last: Option<LogId>,
    pub membership: StoredMembership,
}

impl AppliedPosition {
    /// Returns the index of the last applied entry, or 0 if there is none.
    pub fn index(&self) -> u64 {
        self.last.map_or(0, |id| id.index)
    }

    /// Adds the position to `batch`, so that it is written atomically with the data.
    pub fn write_to(&self, batch: &mut WriteBatch) {
        let state = AppliedState {
            last: self.last.as_ref().map(convert::log_id_to_pb),
            membership: Some(convert::stored_membership_to_pb(&self.membership)),
            finalized_at: None,
        };
        batch.put(APPLIED_KEY, encode_record(APPLIED_KEY, &state));
    }

    /// Reads a database's applied position. An empty database has the default position.
    pub fn read(reader: &dyn Reader) -> Result<Self, EngineError> {
        let Some(stored) = reader.get(APPLIED_KEY)? else { return Ok(Self::default()) };
        let failed = |error| EngineError::new("decode the applied state", error);
        let state: AppliedState = decode_record(APPLIED_KEY, &stored).map_err(failed)?;
        let missing = || EngineError::corrupt("the applied state has no membership");
        let membership: pb::StoredMembership = state.membership.ok_or_else(missing)?;
        let membership = convert::stored_membership_from_pb(membership)
            .map_err(|error| EngineError::new("decode the applied membership", error))?;
        let last = state.last.as_ref().map(convert::log_id_from_pb);
        Ok(Self { last, membership })
    }
}

/// Returns the part of `start..end` that lies within [`STATE_MACHINE_KEYS`]. An empty `end` is unbounded.
pub(crate) fn clamp_to_state_machine_keys<'k>(start: &'k [u8], end: &'k [u8]) -> Range<&'k [u8]> {
    let end = if end.is_empty() { STATE_MACHINE_KEYS.end } else { end.min(STATE_MACHINE_KEYS.end) };
    start.max(STATE_MACHINE_KEYS.start)..end
}

/// A reader whose scans skip [`APPLIED_KEY`].
pub(crate) struct StateMachineReader<'a>(pub Box<dyn Reader + 'a>);

impl Reader for StateMachineReader<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.0.get(key)
    }

    fn get_with(&self, key: &[u8], visit: &mut dyn FnMut(&Bytes)) -> Result<(), EngineError> {
        self.0.get_with(key, visit)
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8]) -> KvPairs<'a> {
        let Range { start, end } = clamp_to_state_machine_keys(start, end);
        self.0.scan(start, end)
    }

    fn scan_with(&self, start: &[u8], end: &[u8], visit: &mut PairVisitor<'_>) -> Result<(), EngineError> {
        let Range { start, end } = clamp_to_state_machine_keys(start, end);
        self.0.scan_with(start, end, visit)
    }
}

/// The state machine at one applied position, and the database that holds its data.
pub(crate) struct AppliedView<M> {
    pub machine: Arc<M>,
    pub db: Arc<DataDb>,
    pub applied: AppliedPosition,
}

impl<M> Clone for AppliedView<M> {
    fn clone(&self) -> Self {
        Self { machine: self.machine.clone(), db: self.db.clone(), applied: self.applied.clone() }
    }
}

/// How many times a reader prepares a read snapshot outside the view lock. An SST or a large write can undo
/// the preparation. After the last attempt, the reader does the slow part under the lock and apply waits for
/// it.
const PREPARE_ATTEMPTS_MAX: usize = 3;

/// A storage error that stops the replica, in a form that can be cloned and reported repeatedly.
#[derive(Clone, Debug)]
pub(crate) struct StorageFailure {
    pub reason: String,
    pub kind: FailureKind,
}

/// What a [`StorageFailure`] says about the stored data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FailureKind {
    /// The data is corrupt, so reopening the same files would not help.
    Corrupt,
    /// The committed log conflicts with a leader's.
    Diverged,
    /// The data is intact, but only another release can use it.
    NeedsUpgrade,
    Other,
}

impl StorageFailure {
    pub fn from_error(error: &EngineError) -> Self {
        let kind = if is_corrupt(error) {
            FailureKind::Corrupt
        } else if error.needs_upgrade() {
            FailureKind::NeedsUpgrade
        } else {
            FailureKind::Other
        };
        Self { reason: error_chain(error), kind }
    }

    /// Converts the failure back to an error. `what` names the operation that it now fails.
    pub fn to_error(&self, what: &str) -> EngineError {
        match self.kind {
            FailureKind::Corrupt => EngineError::corrupt(self.reason.clone()),
            FailureKind::Diverged | FailureKind::NeedsUpgrade | FailureKind::Other => {
                EngineError::new(what, self.reason.clone())
            }
        }
    }
}

/// A replica's applied state, shared by apply, readers, snapshots and range GC.
pub(crate) struct Replica<M: StateMachine> {
    pub id: ReplicaId,
    pub options: M::Options,
    pub dir: ReplicaDir,
    /// Write-locked only to write a batch and publish its state machine, or to replace the database.
    pub view: ViewLock<AppliedView<M>>,
    /// The newest snapshot on disk.
    pub snapshot: Mutex<Option<Arc<StoredSnapshot>>>,
    /// The index after the last applied entry.
    pub applied_next: watch::Sender<u64>,
    /// Changes after a state machine was published whose actions may differ from the previous one's.
    pub actions_changed: watch::Sender<()>,
    pub row_watches: RowWatches,
    /// Wakes range GC. Holds the number of snapshots installed since the replica was opened, and the
    /// [`StateMachine::gc_epoch`].
    pub gc_trigger: watch::Sender<(u64, u64)>,
    /// The number of manual compaction rounds that finished since the last snapshot build started. If it is
    /// nonzero, that snapshot may still link files that the database has deleted.
    pub space_freed: watch::Sender<u64>,
    /// Whether apply accepts gaps between entries. Raft never leaves any, but openraft's storage test suite
    /// does.
    pub allows_gaps: bool,
    /// When a small apply batch last turned out to be expensive.
    pub expensive_apply_at: Mutex<Option<tokio::time::Instant>>,
    /// The [size](flotilla_types::PerformanceHints::large_work_bytes) of a large command of which the
    /// progress monitor has yet to learn.
    pub large_work_bytes: AtomicUsize,
    pub pauses: ApplyPauses,
    pub faults: Failpoints,
    /// The first storage failure, set by [`Replica::fail`]. Setting it stops the replica.
    pub failure: watch::Sender<Option<StorageFailure>>,
    /// Once set, nothing more is applied or installed. Set while `view` is write-locked.
    closed: AtomicBool,
}

impl<M: StateMachine> Replica<M> {
    /// Loads the state machine and the applied position from `db`.
    pub fn load_view(options: &M::Options, db: DataDb) -> Result<AppliedView<M>, EngineError> {
        let (machine, applied) = {
            let reader = StateMachineReader(db.engine.snapshot());
            let applied = AppliedPosition::read(&*reader.0)?;
            (Arc::new(M::open(options, &reader)?), applied)
        };
        Ok(AppliedView { machine, db: Arc::new(db), applied })
    }

    pub fn open(id: ReplicaId, options: M::Options, dir: ReplicaDir, db: DataDb) -> Result<Self, StoreError> {
        let view = Self::load_view(&options, db)
            .map_err(|error| StoreError::from_engine(format!("replica {id}"), error))?;
        let snapshot = StoredSnapshot::find_latest(&dir)?;
        let next_index = crate::log::replica_log::next_index(&view.applied.last);
        let gc_epoch = view.machine.gc_epoch();
        Ok(Self {
            id,
            options,
            dir,
            view: ViewLock::new(view),
            snapshot: Mutex::new(snapshot),
            applied_next: watch::Sender::new(next_index),
            actions_changed: watch::Sender::new(()),
            row_watches: RowWatches::default(),
            gc_trigger: watch::Sender::new((0, gc_epoch)),
            space_freed: watch::Sender::new(0),
            allows_gaps: false,
            expensive_apply_at: Mutex::new(None),
            large_work_bytes: AtomicUsize::new(0),
            pauses: ApplyPauses::default(),
            faults: Failpoints::none(),
            failure: watch::Sender::default(),
            closed: AtomicBool::new(false),
        })
    }

    /// Returns the current state machine.
    pub fn machine(&self) -> Arc<M> {
        self.view.read().machine.clone()
    }

    /// Calls `read` with the last applied index (0 if there is none), and with the state machine and a read
    /// snapshot of its data at that index.
    pub fn read_at<T>(&self, policy: CachePolicy, read: impl FnOnce(u64, &M, &dyn Reader) -> T) -> T {
        let view = self.lock_for_read_snapshot();
        let machine = view.machine.clone();
        let db = view.db.clone();
        let applied = view.applied.index();
        let reader = StateMachineReader(match policy {
            CachePolicy::Fill => db.engine.snapshot(),
            CachePolicy::NoFill => db.engine.snapshot_no_fill_cache(),
        });
        drop(view);
        read(applied, &machine, &reader)
    }

    /// Like [`Replica::read_at`], on the engine's inline snapshot. Returns `None` if there is none.
    pub fn read_inline<T>(&self, read: impl FnOnce(u64, &M, &dyn Reader) -> Option<T>) -> Option<T> {
        let view = self.view.read();
        let machine = view.machine.clone();
        let db = view.db.clone();
        let applied = view.applied.index();
        let reader = StateMachineReader(db.engine.inline_snapshot()?);
        drop(view);
        let result = read(applied, &machine, &reader);
        drop(reader);
        // If the database has been replaced meanwhile, its last reader closes it, which is slow.
        if let Some(db) = Arc::into_inner(db) {
            crate::blocking::blocking(|| drop(db));
        }
        result
    }

    /// Read-locks the view, after doing the slow part of taking a read snapshot so that apply does not wait
    /// for it.
    fn lock_for_read_snapshot(&self) -> RwLockReadGuard<'_, AppliedView<M>> {
        for _ in 0..PREPARE_ATTEMPTS_MAX {
            let db = self.view.read().db.clone();
            db.engine.prepare_read_snapshot();
            drop(db);
            let view = self.view.read();
            if view.db.engine.is_read_snapshot_prepared() {
                return view;
            }
        }
        self.view.read()
    }

    /// Like [`Replica::read_at`], but without a read snapshot. Holds the view lock and so blocks apply while
    /// `read` runs, which must therefore be limited to a few point lookups.
    pub fn read_point<T>(&self, read: impl FnOnce(u64, &M, &dyn Reader) -> T) -> T {
        let view = self.view.read();
        let applied = view.applied.index();
        let reader = StateMachineReader(view.db.engine.latest_reader());
        read(applied, &view.machine, &reader)
    }

    /// Like [`Replica::read_point`], with a reader that fails instead of waiting for the disk.
    pub fn read_from_memory<T>(&self, read: impl FnOnce(&M, &dyn Reader) -> T) -> T {
        let view = self.view.read();
        let reader = StateMachineReader(view.db.engine.memory_reader());
        read(&view.machine, &reader)
    }

    /// Returns the key ranges that the state machine reports as garbage, and the database that they apply to.
    pub fn garbage_ranges(&self) -> Result<(Arc<DataDb>, Vec<(Bytes, Bytes)>), EngineError> {
        let view = self.lock_for_read_snapshot();
        let machine = view.machine.clone();
        let db = view.db.clone();
        let reader = StateMachineReader(db.engine.snapshot());
        drop(view);
        let ranges = machine.garbage(&reader)?;
        drop(reader);
        Ok((db, ranges))
    }

    /// Records a storage failure, which stops the replica: neither a response nor a vote may depend on broken
    /// storage. Only the first failure is kept, and failures after [`Replica::close`] are ignored.
    pub fn fail(&self, error: &EngineError) {
        self.stop(StorageFailure::from_error(error));
    }

    /// Like [`Replica::fail`], for any cause.
    pub fn stop(&self, cause: StorageFailure) {
        if self.is_closed() {
            return;
        }
        self.failure.send_if_modified(|failure| {
            let is_first = failure.is_none();
            failure.get_or_insert(cause);
            is_first
        });
    }

    /// Releases the database, which closes when its last reader finishes. Later reads and writes fail.
    pub fn close(&self) {
        let mut view = self.view.write();
        self.closed.store(true, Ordering::Release);
        let guard = self.dir.guard(view.db.guard.path().to_owned());
        let closed = Arc::new(DataDb { engine: Arc::new(super::engine::ClosedEngine), guard });
        let open = std::mem::replace(&mut view.db, closed);
        drop(view);
        drop(open);
    }

    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Replaces the current view with that of an installed snapshot. Fails if the replica has been closed.
    pub fn publish(&self, view: AppliedView<M>) -> Result<(), EngineError> {
        let next_index = crate::log::replica_log::next_index(&view.applied.last);
        let gc_epoch = view.machine.gc_epoch();
        let old = {
            let mut current = self.view.write();
            if self.is_closed() {
                return Err(closed_error());
            }
            std::mem::replace(&mut *current, view)
        };
        // Closing a database and deleting its files is slow, so do it after releasing the lock.
        drop(old);
        self.applied_next.send_replace(next_index);
        self.actions_changed.send_replace(());
        self.gc_trigger.send_modify(|(db, epoch)| (*db, *epoch) = (*db + 1, gc_epoch));
        Ok(())
    }
}
