//! The live machine and its rows, as readers see them: always of the same moment.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use flotilla_env::failpoints::Failpoints;
use flotilla_proto::raft_v1 as pb;
use flotilla_types::engine::{KvPairs, Reader};
use flotilla_types::{EngineError, StateMachine, WriteBatch};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use tokio::sync::watch;

use super::dir::{DataDb, ReplicaDir};
use super::engine::closed_error;
use super::snapshot::StoredSnapshot;
use crate::convert;
use crate::error::{StoreError, error_chain, is_corrupt};
use crate::ids::ReplicaId;
use crate::log::record::{AppliedState, decode_record, encode_record};
use crate::raft_types::{LogId, StoredMembership};

/// A machine's keys start with a byte from 1 to 254. The replica's own come before them, and so before all that a table of newer rows
/// would have to lie between.
pub(crate) const STATE_MACHINE_KEYS: Range<&[u8]> = &[0x01]..&[0xff];
/// The one key of its own: an [`AppliedState`].
const APPLIED_KEY: &[u8] = &[0x00];

/// What has been applied, up to where, by whom.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct AppliedPosition {
    pub last: Option<LogId>,
    pub membership: StoredMembership,
}

impl AppliedPosition {
    /// Adds this to the batch whose rows it describes.
    pub fn write_to(&self, batch: &mut WriteBatch) {
        let state = AppliedState {
            last: self.last.as_ref().map(convert::log_id_to_pb),
            membership: Some(convert::stored_membership_to_pb(&self.membership)),
        };
        batch.put(APPLIED_KEY, encode_record(APPLIED_KEY, &state));
    }

    /// What a database says of itself.
    pub fn read(reader: &dyn Reader) -> Result<Self, EngineError> {
        let Some(stored) = reader.get(APPLIED_KEY)? else { return Ok(Self::default()) };
        let failed = |error| EngineError::new("read how far the rows were applied", error);
        let state: AppliedState = decode_record(APPLIED_KEY, &stored).map_err(failed)?;
        let missing = || EngineError::corrupt("the applied state has no membership");
        let membership: pb::StoredMembership = state.membership.ok_or_else(missing)?;
        let membership = convert::stored_membership_from_pb(membership)
            .map_err(|error| EngineError::new("read the members", error))?;
        Ok(Self { last: state.last.as_ref().map(convert::log_id_from_pb), membership })
    }
}

/// The part of a range that is the machine's. An empty `end` means: to the end.
pub(crate) fn clamp_to_state_machine_keys<'k>(start: &'k [u8], end: &'k [u8]) -> Range<&'k [u8]> {
    let end = if end.is_empty() { STATE_MACHINE_KEYS.end } else { end.min(STATE_MACHINE_KEYS.end) };
    start.max(STATE_MACHINE_KEYS.start)..end
}

/// A view without the replica's own rows.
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
}

/// One moment's machine, with the database that holds its rows.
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

/// So often a reader prepares a snapshot again because a table or many rows came meanwhile. Then writers wait for it.
const PREPARE_ATTEMPTS_MAX: usize = 3;

/// Why a replica can go on no more.
#[derive(Clone, Debug)]
pub(crate) struct StorageFailure {
    pub reason: String,
    /// Stored bytes contradict themselves: opening the same files again would not help.
    pub corrupt: bool,
}

impl StorageFailure {
    pub fn from_error(error: &EngineError) -> Self {
        Self { reason: error_chain(error), corrupt: is_corrupt(error) }
    }

    /// The same again, for whoever wanted to do `what`.
    pub fn to_error(&self, what: &str) -> EngineError {
        match self.corrupt {
            true => EngineError::corrupt(self.reason.clone()),
            false => EngineError::new(what, self.reason.clone()),
        }
    }
}

/// A replica's applied state, shared by apply, readers, snapshots and housekeeping.
pub(crate) struct Replica<M: StateMachine> {
    pub id: ReplicaId,
    pub options: M::Options,
    pub dir: ReplicaDir,
    /// Held for writing only around {write the rows; publish the machine}.
    pub view: RwLock<AppliedView<M>>,
    pub snapshot: Mutex<Option<Arc<StoredSnapshot>>>,
    /// The index after the last applied entry.
    pub applied_next: watch::Sender<u64>,
    /// [`StateMachine::gc_epoch`] with the number of the database, so that an install wakes the sweeper too.
    pub gc_trigger: watch::Sender<(u64, u64)>,
    /// How often the database has given back space since the last snapshot was begun, which may still hold the files.
    pub space_freed: watch::Sender<u64>,
    /// Whether entries may be left out in apply. Raft never does; openraft's storage suite does.
    pub allows_gaps: bool,
    pub faults: Failpoints,
    /// The first failure of the rows. Whoever meets one says so here, and then the replica stops.
    pub failure: watch::Sender<Option<StorageFailure>>,
    /// Nothing is applied or installed any more. Changes under the lock of `view`.
    closed: AtomicBool,
}

impl<M: StateMachine> Replica<M> {
    /// Opens the machine over the rows of `db`.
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
        let next_index = crate::log::replica::next_index(&view.applied.last);
        let gc_epoch = view.machine.gc_epoch();
        Ok(Self {
            id,
            options,
            dir,
            view: RwLock::new(view),
            snapshot: Mutex::new(snapshot),
            applied_next: watch::Sender::new(next_index),
            gc_trigger: watch::Sender::new((0, gc_epoch)),
            space_freed: watch::Sender::new(0),
            allows_gaps: false,
            faults: Failpoints::none(),
            failure: watch::Sender::default(),
            closed: AtomicBool::new(false),
        })
    }

    /// The present moment's machine.
    pub fn machine(&self) -> Arc<M> {
        self.view.read().machine.clone()
    }

    /// Calls `read` with the machine and its rows of one moment.
    pub fn read<T>(&self, read: impl FnOnce(&M, &dyn Reader) -> T) -> T {
        self.read_at(false, |_, machine, reader| read(machine, reader))
    }

    /// The same for whoever reads much of the rows, once.
    pub fn read_no_fill_cache<T>(&self, read: impl FnOnce(&M, &dyn Reader) -> T) -> T {
        self.read_at(true, |_, machine, reader| read(machine, reader))
    }

    /// Both, with the index of the last entry applied at that moment (0: none).
    pub fn read_at<T>(&self, is_bulk_scan: bool, read: impl FnOnce(u64, &M, &dyn Reader) -> T) -> T {
        let view = self.lock_for_read_snapshot();
        let (machine, db) = (view.machine.clone(), view.db.clone());
        let applied = view.applied.last.as_ref().map_or(0, |id| id.index);
        let reader = StateMachineReader(if is_bulk_scan {
            db.engine.snapshot_no_fill_cache()
        } else {
            db.engine.snapshot()
        });
        drop(view);
        read(applied, &machine, &reader)
    }

    /// Does what a snapshot would do first, before the lock is taken: not while writers wait for it.
    fn lock_for_read_snapshot(&self) -> RwLockReadGuard<'_, AppliedView<M>> {
        for _ in 0..PREPARE_ATTEMPTS_MAX {
            let db = self.view.read().db.clone();
            db.engine.prepare_snapshot();
            drop(db);
            let view = self.view.read();
            if view.db.engine.is_snapshot_prepared() {
                return view;
            }
        }
        self.view.read()
    }

    /// The same for what is done in no time: nothing is applied meanwhile.
    pub fn read_point<T>(&self, read: impl FnOnce(u64, &M, &dyn Reader) -> T) -> T {
        let view = self.view.read();
        let applied = view.applied.last.as_ref().map_or(0, |id| id.index);
        let reader = StateMachineReader(view.db.engine.latest_reader());
        read(applied, &view.machine, &reader)
    }

    /// What may be swept, and the database it was found in.
    pub fn garbage_ranges(&self) -> Result<(Arc<DataDb>, Vec<(Bytes, Bytes)>), EngineError> {
        let view = self.lock_for_read_snapshot();
        let (machine, db) = (view.machine.clone(), view.db.clone());
        let reader = StateMachineReader(db.engine.snapshot());
        drop(view);
        let ranges = machine.garbage(&reader)?;
        drop(reader);
        Ok((db, ranges))
    }

    /// The rows cannot be read or written: the replica stops. Neither an answer nor a vote may rest on such rows.
    pub fn fail(&self, error: &EngineError) {
        if self.is_closed() {
            return;
        }
        self.failure.send_if_modified(|failure| {
            let is_first = failure.is_none();
            failure.get_or_insert_with(|| StorageFailure::from_error(error));
            is_first
        });
    }

    /// Lets go of the database: it closes when the last reader is done.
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

    /// Makes `view` the present one, unless the replica was closed meanwhile.
    pub fn publish(&self, view: AppliedView<M>) -> Result<(), EngineError> {
        let next_index = crate::log::replica::next_index(&view.applied.last);
        let gc_epoch = view.machine.gc_epoch();
        let old = {
            let mut current = self.view.write();
            if self.is_closed() {
                return Err(closed_error());
            }
            std::mem::replace(&mut *current, view)
        };
        // Closing a database and removing its files takes long: not while readers wait.
        drop(old);
        self.applied_next.send_replace(next_index);
        self.gc_trigger.send_modify(|(db, epoch)| (*db, *epoch) = (*db + 1, gc_epoch));
        Ok(())
    }
}
