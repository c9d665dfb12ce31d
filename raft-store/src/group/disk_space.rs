//! The disk space of a group: whether all members have space for more data, and reclaiming dead data.
//!
//! Every member reports its [`DiskPressure`] in its replies. The leader refuses data if any responsive member
//! is short of space, as etcd does, because that member would otherwise fill its disk and stop.
//!
//! A deleted key keeps its space until a compaction merges it with its tombstone, and RocksDB compacts only
//! after enough writes. The old SSTs then stay linked in the Raft snapshot, and the old values in the Raft
//! log. [`Group::reclaim_space`] releases all three. It compacts the database slice by slice and replaces the
//! snapshot after each, so the temporary space does not grow with the database.
//!
//! Dead data is estimated from the state machine's [live size](PerformanceHints::live_bytes). RocksDB's count
//! of tombstones would not do: it misses overwritten values, and says nothing about the size of what was
//! deleted.
//!
//! Once a compaction has run out of space, RocksDB cancels all others unless twice their *input* is free, and
//! only reopening the database ends that. The replica therefore stops when the *output* would fit, and its
//! owner reopens it.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::io;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
#[cfg(doc)]
use flotilla_types::PerformanceHints;
use flotilla_types::{EngineError, MemberId, NodeId, StateMachine};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::Group;
use crate::LogCompaction;
use crate::blocking::blocking;
use crate::error::{StoreError, engine_error_kind};
use crate::space::{DiskPressure, TRANSIENT_PRESSURE, sst_bytes};
use crate::state::manual_compaction::SLICE_SSTS;

/// How often a compaction on a full disk looks for SSTs that only the snapshot keeps.
const PINNED_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A replica is quiet if it appended less than this between two calls of [`Group::reclaim_space`].
const QUIET_BYTES_MAX: u64 = 1 << 20;
/// The least space that is worth a snapshot or a compaction.
const WORTHWHILE_BYTES_MIN: u64 = 4 << 20;
/// A compaction rewrites the whole database, so the dead data must be at least its size divided by this.
const DEAD_FRACTION_DIVISOR: u64 = 8;
/// The same two limits on a full disk. The estimate of dead data is too rough for them, so they apply to the
/// amount by which the live size has shrunk.
const URGENT_BYTES_MIN: u64 = 1 << 20;
const URGENT_FRACTION_DIVISOR: u64 = 100;
/// The most SSTs that the compaction of a slice writes. The first slice also rewrites L0 and the base level.
const SLICE_OUTPUT_SSTS_MAX: u64 = 3 * SLICE_SSTS;
/// The lowest assumed ratio of stored to live bytes. With less, a few uncompressed writes would look like
/// dead data in a database that compresses very well.
const COMPRESSION_RATIO_MIN: f64 = 0.125;
/// On a full disk, a node's replicas together may grow by the low watermark divided by this. The rest of it
/// is enough for the compaction of a slice.
const GROWTH_DIVISOR: u64 = 4;
/// The shortest time between two stops of a replica whose compactions keep running out of space.
const REOPEN_INTERVAL: Duration = Duration::from_secs(20);

/// Whether a replica may grow while a disk of its group is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Growth {
    /// It has not used up its allowance.
    Allowed,
    /// It has, but [`Group::reclaim_space`] is about to renew that by a compaction.
    AfterCompaction,
    /// It has, and only deletes or more free space will help.
    Refused,
}

/// The other members whose disk is under pressure, as of their latest replies, and since when.
#[derive(Default)]
pub(crate) struct PeerDisks(Mutex<BTreeMap<MemberId, (DiskPressure, Instant)>>);

impl PeerDisks {
    pub fn record(&self, member: MemberId, pressure: DiskPressure) {
        let mut peers = self.0.lock();
        if pressure == DiskPressure::None {
            peers.remove(&member);
        } else if peers.get(&member).is_none_or(|(known, _)| *known != pressure) {
            peers.insert(member, (pressure, Instant::now()));
        }
    }
}

/// Estimates the dead data in a database from its size and its live size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeadDataEstimator {
    /// The lowest ratio of stored to live bytes since the last compaction.
    ratio: f64,
    /// What the last compaction left beyond the live size. Another one would not remove it either.
    overhead_bytes: u64,
    /// The highest live size since the last compaction.
    live_bytes_max: u64,
    /// The size of the database when a disk of the group was found full, and that time, while one is.
    stored_when_full: Option<(u64, Instant)>,
    /// When a failed compaction stopped the replica, unless one has succeeded since.
    stopped_at: Option<Instant>,
    /// When compactions have first and last failed since one finished a slice, while a disk is full.
    failures: Option<(Instant, Instant)>,
}

impl DeadDataEstimator {
    pub fn new(live: u64) -> Self {
        Self {
            ratio: 1.0,
            overhead_bytes: 0,
            live_bytes_max: live,
            stored_when_full: None,
            stopped_at: None,
            failures: None,
        }
    }

    /// Returns how much more must be deleted for a compaction on a full disk.
    fn bytes_to_shrink(&self, live: u64) -> u64 {
        let shrunk = self.live_bytes_max.saturating_sub(live);
        URGENT_BYTES_MIN.max(self.live_bytes_max / URGENT_FRACTION_DIVISOR).saturating_sub(shrunk)
    }

    fn has_shrunk(&self, live: u64) -> bool {
        self.bytes_to_shrink(live) == 0
    }

    /// Records a compaction that began at the live size `live_before`, and during which `written` bytes were
    /// written. It may have kept whatever was deleted or overwritten meanwhile.
    fn on_compacted(&mut self, stored: u64, live: u64, live_before: u64, written: u64) {
        self.live_bytes_max = live_before;
        if !self.has_shrunk(live) {
            self.ratio = 1.0;
        }
        self.overhead_bytes = 0;
        let changed = live_before.saturating_sub(live).saturating_add(written);
        self.overhead_bytes = self.dead_bytes(stored, live).saturating_sub(changed);
        self.stopped_at = None;
    }

    fn dead_bytes(&mut self, stored: u64, live: u64) -> u64 {
        self.live_bytes_max = self.live_bytes_max.max(live);
        if live > 0 {
            self.ratio = self.ratio.min(stored as f64 / live as f64).max(COMPRESSION_RATIO_MIN);
        }
        let excess = stored.saturating_sub((live as f64 * self.ratio) as u64);
        // A reader may have kept files beyond the end of the compaction.
        self.overhead_bytes = self.overhead_bytes.min(excess);
        excess - self.overhead_bytes
    }

    /// Returns by how much the database has grown since the first call on a full disk. It starts again if
    /// this node's pressure has changed later, at `pressure_since`: it may have taken data until then.
    fn growth_bytes(&mut self, stored: u64, pressure_since: Instant) -> u64 {
        self.stored_when_full.take_if(|(_, at)| *at < pressure_since);
        stored.saturating_sub(self.stored_when_full.get_or_insert_with(|| (stored, Instant::now())).0)
    }
}

impl<M: StateMachine> Group<M> {
    /// Returns a node of the group whose disk is under at least `pressure`: this one, or on the leader any
    /// member that responds.
    pub fn node_under_disk_pressure(&self, pressure: DiskPressure) -> Option<NodeId> {
        self.node_under_pressure_for(pressure, Duration::ZERO)
    }

    /// Returns a node of the group whose disk has been full for [`TRANSIENT_PRESSURE`].
    pub fn node_with_lasting_full_disk(&self) -> Option<NodeId> {
        self.node_under_pressure_for(DiskPressure::Full, TRANSIENT_PRESSURE)
    }

    fn node_under_pressure_for(&self, pressure: DiskPressure, duration: Duration) -> Option<NodeId> {
        let space = self.store().space();
        if space.pressure() >= pressure && space.pressure_age() >= duration {
            return Some(self.store().identity().node);
        }
        let peers = &self.inner.peers.disks.0;
        if peers.lock().values().all(|(reported, _)| *reported < pressure) {
            return None;
        }
        let active = self.active_members(self.member_timeout());
        let members = self.members();
        let mut peers = peers.lock();
        peers.retain(|member, _| active.contains(member));
        let mut short = peers
            .iter()
            .filter(|(_, (reported, since))| *reported >= pressure && since.elapsed() >= duration);
        short.find_map(|(member, _)| Some(members.voters.get(member).or(members.learners.get(member))?.node))
    }

    /// Compares this replica's growth since a disk of the group became full with its allowance. Call it only
    /// while one is full. May block on the disk.
    pub fn growth_on_full_disk(&self) -> Growth {
        // One measurement decides, because a compaction may end at any time.
        let (stored, dead) = self.stored_and_dead_bytes();
        if self.growth_bytes(stored) < self.growth_bytes_max() {
            return Growth::Allowed;
        }
        // The free space would not tell whether a compaction fits, because one may be using it.
        let failures = self.inner.dead_data.lock().failures;
        let can_compact = failures.is_none_or(|(first, last)| last - first < TRANSIENT_PRESSURE);
        match can_compact && self.has_dead_growth(stored, dead) {
            true => Growth::AfterCompaction,
            false => Growth::Refused,
        }
    }

    fn growth_bytes(&self, stored: u64) -> u64 {
        let pressure_since = self.store().space().pressure_since();
        self.inner.dead_data.lock().growth_bytes(stored, pressure_since)
    }

    fn growth_bytes_max(&self) -> u64 {
        let watermark = self.store().space().report().map_or(u64::MAX, |report| report.free_bytes_min);
        watermark / GROWTH_DIVISOR / self.store().open_replica_count().max(1) as u64
    }

    /// Estimates how much more of the stored data must be deleted before a full disk gets any of it back:
    /// enough to be worth a compaction, and for the rest to fit while that runs. May block on the disk.
    pub fn bytes_to_delete(&self) -> u64 {
        let (stored, dead) = self.stored_and_dead_bytes();
        let live = self.machine().live_bytes();
        let report = self.store().space().report().unwrap_or_default();
        let available = report.free_bytes + report.ballast_bytes;
        let excess = match self.slice_needs_bytes(stored - dead) > available {
            true => (stored - dead).saturating_sub(available / 9 * 8),
            false => 0,
        };
        excess.max(self.inner.dead_data.lock().bytes_to_shrink(live).min(live))
    }

    /// Gives back the space of dead data, if there is enough of it. Call it every few seconds, and not
    /// concurrently with itself or [`Group::compact`].
    ///
    /// Returns `false` without doing anything if the replica is busy and the disk is not short of space.
    /// Writes trigger snapshots and compactions by themselves.
    ///
    /// # Errors
    /// The same as [`Group::compact`].
    pub async fn reclaim_space(&self) -> Result<bool, StoreError> {
        let pressure = self.store().space().pressure();
        let (stored, dead) = self.stored_and_dead_bytes();
        let is_busy =
            self.inner.log.take_recent_bytes() > QUIET_BYTES_MAX || self.machine().is_bulk_loading();
        let has_grown = self.has_dead_growth(stored, dead);
        if is_busy && pressure == DiskPressure::None && !has_grown {
            return Ok(false);
        }
        self.purge_if_disk_is_full().await;
        let is_full = pressure == DiskPressure::Full;
        let bytes_min = if is_full { URGENT_BYTES_MIN } else { WORTHWHILE_BYTES_MIN };
        let live = self.machine().live_bytes();
        let is_urgent = has_grown || (is_full && self.inner.dead_data.lock().has_shrunk(live));
        if is_urgent || dead >= WORTHWHILE_BYTES_MIN.max(stored / DEAD_FRACTION_DIVISOR) {
            self.compact().await?;
        } else if !self.store().space().can_write(self.flush_bytes()) {
            // Without dead data, too little is gained to spend the ballast on it.
        } else if (is_full || !is_busy) && self.inner.log.appended_bytes() >= bytes_min {
            self.run_until_stopped(|group| async move { group.snapshot_now().await }).await?;
        } else if blocking(|| self.pinned_bytes()) >= bytes_min {
            self.run_until_stopped(|group| async move { group.rebuild_snapshot() }).await?;
        }
        Ok(true)
    }

    /// Drops the suffix of the log that is kept in case a follower lags. In many groups, it takes much space.
    pub(super) async fn purge_if_disk_is_full(&self) {
        if self.store().space().pressure() == DiskPressure::Full {
            self.log_compactor().purge_without_suffix().await;
        }
    }

    /// Returns whether a disk of the group is full, and dead data takes half of the allowance for growth.
    fn has_dead_growth(&self, stored: u64, dead: u64) -> bool {
        if self.node_under_disk_pressure(DiskPressure::Full).is_none() {
            let mut estimator = self.inner.dead_data.lock();
            estimator.stored_when_full = None;
            estimator.failures = None;
            return false;
        }
        let growth = self.growth_bytes(stored);
        growth.min(dead) > self.growth_bytes_max() / 2
    }

    /// Returns the free space that the compaction of one slice needs, if the database keeps `kept_bytes`.
    fn slice_needs_bytes(&self, kept_bytes: u64) -> u64 {
        let total_bytes = self.store().space().report().map_or(0, |report| report.total_bytes);
        let output_bytes = kept_bytes.min(SLICE_OUTPUT_SSTS_MAX * sst_bytes(total_bytes));
        output_bytes + output_bytes / 8
    }

    /// Returns about what a snapshot has to flush. A flush that fails stops the replica.
    fn flush_bytes(&self) -> u64 {
        self.inner.log.appended_bytes().min(self.machine().live_bytes().saturating_add(WORTHWHILE_BYTES_MIN))
    }

    /// Purges this replica's log and compacts all of its data. The purged entries keep their space until
    /// [`crate::Store::compact_log`].
    ///
    /// # Errors
    /// - [`StoreError::NoSpace`] if the disk has no space for the output of a compaction.
    /// - [`StoreError::Stopped`] if the replica stops.
    /// - [`StoreError::Io`] or [`StoreError::Corrupt`] if the compaction or a snapshot fails. If the
    ///   database has run out of space earlier, the replica stops too, and can be compacted once reopened.
    pub async fn compact(&self) -> Result<(), StoreError> {
        let result = self.run_until_stopped(|group| async move { group.compact_slices().await }).await;
        if result.is_err() {
            let now = Instant::now();
            self.inner.dead_data.lock().failures.get_or_insert((now, now)).1 = now;
        }
        result
    }

    async fn compact_slices(&self) -> Result<(), StoreError> {
        let live_before = self.machine().live_bytes();
        let written_bytes = || self.inner.replica.view.read().db.engine.written_bytes();
        let written_before = written_bytes();
        self.inner.log.take_recent_bytes();
        let needed_bytes = self.flush_bytes();
        if !self.store().space().can_write_with_ballast(needed_bytes) {
            return Err(StoreError::NoSpace { replica: self.id(), needed_bytes });
        }
        self.snapshot_now().await?;
        if self.store().space().pressure() == DiskPressure::Full {
            // The slices need the space of the entries that were just purged, and may fit without it.
            drop(self.store().compact_log(LogCompaction::IfWorthwhile).await);
        }
        let mut next = Some(Bytes::new());
        while let Some(start) = next {
            let (stored, dead) = self.stored_and_dead_bytes();
            let needed_bytes = self.slice_needs_bytes(stored - dead);
            if !self.store().space().can_write_with_ballast(needed_bytes) {
                // The snapshot may be all that keeps the files of an earlier compaction.
                if blocking(|| self.pinned_bytes()) > 0 {
                    self.rebuild_snapshot()?;
                }
                return Err(StoreError::NoSpace { replica: self.id(), needed_bytes });
            }
            let db = self.inner.replica.view.read().db.clone();
            let compacted = db.engine.compact_slice(start);
            // Holding the database would keep the installation of a snapshot from deleting it.
            drop(db);
            let compacted = self.release_pinned_during(compacted).await;
            next = compacted.map_err(|error| self.on_compaction_failed(error, needed_bytes))?;
            self.inner.dead_data.lock().failures = None;
            self.rebuild_snapshot()?;
        }
        let (stored, _) = self.stored_and_dead_bytes();
        let live = self.machine().live_bytes();
        // Only the log counts sideloaded SSTs. Only the engine sees that a small entry, such as a new TTL,
        // has rewritten a large value.
        let written = self.inner.log.take_recent_bytes().max(written_bytes().saturating_sub(written_before));
        self.inner.dead_data.lock().on_compacted(stored, live, live_before, written);
        Ok(())
    }

    /// Awaits the compaction of a slice. That takes a step for each level, and RocksDB runs other compactions
    /// beside it. A full disk has no space for the snapshot to keep the inputs of them all.
    async fn release_pinned_during<T>(&self, compaction: impl Future<Output = T>) -> T {
        let mut compaction = pin!(compaction);
        loop {
            if let Ok(result) = timeout(PINNED_CHECK_INTERVAL, compaction.as_mut()).await {
                return result;
            }
            if self.store().space().pressure() == DiskPressure::Full && blocking(|| self.pinned_bytes()) > 0 {
                // The snapshot is built again after the slice, which reports a failure.
                drop(self.rebuild_snapshot());
            }
        }
    }

    /// Stops the replica if the compaction has failed for lack of space although `needed_bytes` are free.
    fn on_compaction_failed(&self, error: EngineError, needed_bytes: u64) -> StoreError {
        let stopped_at = self.inner.dead_data.lock().stopped_at;
        if engine_error_kind(&error) == io::ErrorKind::StorageFull
            && stopped_at.is_none_or(|at| at.elapsed() >= REOPEN_INTERVAL)
            && self.store().space().refresh().is_some_and(|report| report.free_bytes >= needed_bytes)
        {
            self.inner.dead_data.lock().stopped_at = Some(Instant::now());
            self.inner.replica.fail(&error);
        }
        StoreError::from_engine(format!("replica {}", self.id()), error)
    }

    fn stored_and_dead_bytes(&self) -> (u64, u64) {
        let db = self.inner.replica.view.read().db.clone();
        let stored = blocking(move || db.engine.size_bytes());
        let live = self.machine().live_bytes();
        (stored, self.inner.dead_data.lock().dead_bytes(stored, live))
    }

    /// Returns the size of the SSTs that only the snapshot still links.
    fn pinned_bytes(&self) -> u64 {
        let replica = &self.inner.replica;
        let Some(snapshot) = replica.snapshot.lock().clone() else { return 0 };
        let live_path = replica.view.read().db.guard.path().to_owned();
        let (Ok(live), Ok(linked)) = (snapshot.file_system().list(&live_path), snapshot.files()) else {
            return 0;
        };
        let live: BTreeSet<String> = live.into_iter().map(|entry| entry.name).collect();
        let pinned = linked.iter().filter(|(name, _)| name.ends_with(".sst") && !live.contains(name));
        pinned.map(|(_, bytes)| bytes).sum()
    }

    fn rebuild_snapshot(&self) -> Result<(), StoreError> {
        blocking(|| self.inner.replica.rebuild_snapshot())
            .map_err(|error| StoreError::from_io(format!("the snapshot of replica {}", self.id()), error))
    }

    /// Runs `work` as one of the replica's tasks, so that it has let go of the replica's files before the
    /// replica is closed. Dropping the returned future cancels it.
    pub(crate) async fn run_until_stopped<T, F>(&self, work: impl FnOnce(Self) -> F) -> Result<T, StoreError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, StoreError>> + Send + 'static,
    {
        let work = Box::pin(work(self.clone()));
        if !self.inner.spawner.token().is_cancelled()
            && let Some(result) = self.inner.spawner.run(work).await
        {
            return result;
        }
        Err(StoreError::Stopped { replica: self.id(), reason: self.stop_reason() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::GroupLimits;
    use crate::group::log_compaction::tests::{eventually, single_member_group};
    use crate::test_machine::{FILL, PUT, command};

    #[tokio::test(flavor = "multi_thread")]
    #[allow(clippy::await_holding_lock, reason = "the snapshot build waits for the lock on its own thread")]
    async fn what_a_small_entry_wrote_during_a_compaction_may_be_dead() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let group = single_member_group(dir.path(), MemberId(1), GroupLimits::default()).await;
        group.propose(command(PUT, "a", "1")).await.expect("a write");
        let paused = group.inner.replica.snapshot.lock();
        let write = async {
            eventually("the compaction has begun", || group.inner.log.appended_bytes() == 0).await;
            group.propose(command(FILL, "b", vec![0; 4000])).await.expect("a write of 4 MB");
            drop(paused);
        };
        tokio::join!(group.compact(), write).0.expect("a compaction");
        let (stored, dead) = group.stored_and_dead_bytes();
        assert!(dead > stored / 2, "{dead} of {stored} bytes");
        group.shutdown().await;
    }

    #[test]
    fn dead_data_is_found_although_the_rest_compresses_well() {
        let mut estimator = DeadDataEstimator::new(0);
        assert_eq!(estimator.dead_bytes(250, 1000), 0);
        assert_eq!(estimator.dead_bytes(250, 400), 150);
    }

    #[test]
    fn full_disk_is_compacted_after_deletes_but_not_after_growth() {
        let mut estimator = DeadDataEstimator::new(0);
        assert!(estimator.dead_bytes(210 << 20, 200 << 20) > 0);
        assert_eq!([200, 199, 198].map(|live| estimator.has_shrunk(live << 20)), [false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn data_that_was_taken_between_two_shortages_is_no_growth() {
        let mut estimator = DeadDataEstimator::new(0);
        let first = Instant::now();
        assert_eq!([100, 110].map(|stored| estimator.growth_bytes(stored, first)), [0, 10]);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!([150, 155].map(|stored| estimator.growth_bytes(stored, Instant::now())), [0, 5]);
    }

    #[test]
    fn what_a_compaction_left_does_not_cause_another() {
        assert_eq!(DeadDataEstimator::new(0).dead_bytes(900, 100), 800);
        let mut estimator = DeadDataEstimator::new(0);
        estimator.on_compacted(900, 100, 100, 0);
        assert_eq!([estimator.dead_bytes(900, 100), estimator.dead_bytes(900, 0)], [0, 100]);
    }

    #[test]
    fn what_was_deleted_or_overwritten_during_a_compaction_causes_another() {
        for (stored, live, written, dead) in [(200, 0, 0, 200), (50, 100, 0, 25), (230, 200, 30, 30)] {
            let mut estimator = DeadDataEstimator::new(0);
            estimator.dead_bytes((stored - written) << 20, 200 << 20);
            estimator.on_compacted(stored << 20, live << 20, 200 << 20, written << 20);
            assert_eq!(estimator.dead_bytes(stored << 20, live << 20) >> 20, dead);
            assert_eq!(estimator.has_shrunk(live << 20), live < 200);
        }
    }
}
