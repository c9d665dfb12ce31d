//! Raft log compaction: triggers a snapshot once enough has been appended, then purges the entries it covers.
//!
//! The purge keeps a short suffix for followers that lag a little, plus the entries that [`retention`] keeps
//! for members further behind. A snapshot is a RocksDB checkpoint, which flushes the memtables, so the log is
//! never purged past what the data database would hold after a crash.
//!
//! A checkpoint hard-links SSTs, so their space is not freed when a compaction deletes them. The snapshot is
//! therefore also refreshed whenever the database reports that it has freed space.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::failpoints::failpoint;
use flotilla_types::MemberId;
use flotilla_types::mutants::{self, Mutant};
use futures::future::OptionFuture;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::members::active_members;
use super::options::GroupLimits;
use super::retention::{self, LaggingMember, ReplicaSizes, Retention};
use super::status::RaftState;
use crate::blocking::blocking;
use crate::log::replica_log::{LogBounds, ReplicaLog};
use crate::raft_types::Raft;
use crate::state::erased::ErasedReplica;
use crate::transport::peer_client::PeerClients;
use crate::transport::snapshot::RESUME_TIMEOUT;

/// How long to wait for a triggered snapshot before continuing without it.
const SNAPSHOT_BUILD_TIMEOUT: Duration = Duration::from_secs(60);
/// The snapshot threshold, in entries, when the `EARLY_SNAPSHOT` failpoint fires.
const FAILPOINT_SNAPSHOT_ENTRIES: u64 = 10;
/// The number of phases over which members spread their snapshots and range GC.
const STAGGER_PHASES: u32 = 4;
/// The delay per phase before a snapshot refresh, roughly the time to build a snapshot. Without it all
/// members would refresh together, because they free space at the same time.
const SNAPSHOT_REFRESH_STAGGER: Duration = Duration::from_millis(400);
/// How often to retry a purge that was deferred for a lagging member.
const PURGE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PurgeOutcome {
    Done,
    /// Some entries were kept for a lagging member, so the purge must be retried.
    Deferred,
    /// The replica has stopped.
    Stopped,
}

pub(crate) struct LogCompactor {
    pub raft: Raft,
    pub log: Arc<ReplicaLog>,
    pub replica: Arc<dyn ErasedReplica>,
    pub limits: GroupLimits,
    pub peers: PeerClients,
}

/// Returns the member's phase in `0..STAGGER_PHASES`. It staggers expensive work that all members would
/// otherwise do at the same time.
pub(super) fn stagger_phase(member: MemberId) -> u32 {
    (member.get() % u64::from(STAGGER_PHASES)) as u32
}

impl LogCompactor {
    /// Compacts the log whenever the replica has applied entries or its database has `freed` space. Runs
    /// until the replica stops.
    ///
    /// All members append the same entries, so they would reach the snapshot threshold together and slow down
    /// the whole quorum. To prevent that, a member's first snapshot comes earlier by a quarter of the
    /// threshold per phase. A refresh brings the members back in step, so the offset is applied again after
    /// each one.
    pub async fn run(
        self,
        member: MemberId,
        mut raft_state: watch::Receiver<RaftState>,
        mut freed: watch::Receiver<u64>,
    ) {
        let phase = stagger_phase(member);
        let mut phases_early = phase;
        let mut retry_at = None;
        loop {
            // Whether the latest snapshot may still hard-link SSTs that the database has deleted.
            let pins_freed_files = *freed.borrow_and_update() > 0;
            let is_outdated =
                pins_freed_files && self.has_applied_since_snapshot(raft_state.borrow().applied);
            if is_outdated {
                sleep(SNAPSHOT_REFRESH_STAGGER * phase).await;
            }
            let applied = raft_state.borrow_and_update().applied;
            // Check again: a snapshot from the leader may have been installed during the sleep.
            let purge = if is_outdated && self.has_applied_since_snapshot(applied) {
                phases_early = phase;
                Some(self.snapshot_and_purge().await)
            } else if self.is_snapshot_due(applied, phases_early) {
                phases_early = 0;
                Some(self.snapshot_and_purge().await)
            } else if retry_at.is_some_and(|at| at <= Instant::now()) {
                Some(self.purge().await)
            } else {
                None
            };
            match purge {
                Some(PurgeOutcome::Done) => retry_at = None,
                Some(PurgeOutcome::Deferred) => retry_at = Some(Instant::now() + PURGE_RETRY_INTERVAL),
                Some(PurgeOutcome::Stopped) => return,
                None => {}
            }
            let changed = tokio::select! {
                biased;
                changed = freed.changed() => changed,
                () = self.peers.snapshot_progress.purge_deferred.notified() => {
                    retry_at = Some(Instant::now());
                    Ok(())
                }
                changed = raft_state.changed() => changed,
                Some(()) = OptionFuture::from(retry_at.map(sleep_until)) => Ok(()),
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Returns whether `applied` is past the latest snapshot. If it is not, a new snapshot would just reuse
    /// the existing one, so a refresh has to wait for the next entry.
    pub fn has_applied_since_snapshot(&self, applied: Option<u64>) -> bool {
        applied.map_or(0, |index| index + 1) > self.snapshot_next_index()
    }

    /// Returns whether the entry or byte threshold is reached. Both are lowered by a quarter for each of
    /// `phases_early`.
    fn is_snapshot_due(&self, applied: Option<u64>, phases_early: u32) -> bool {
        let staggered = |limit: u64| limit - limit / u64::from(STAGGER_PHASES) * u64::from(phases_early);
        let applied = applied.map_or(0, |index| index + 1);
        let entries = applied.saturating_sub(self.snapshot_next_index());
        entries >= staggered(self.limits.snapshot_entries).max(1)
            || (entries > 0 && self.log.appended_bytes() >= staggered(self.limits.snapshot_log_bytes))
            || (entries > 0 && self.log.share.exceeds_log_share(self.limits.snapshot_log_bytes))
            || (entries >= FAILPOINT_SNAPSHOT_ENTRIES && self.peers.faults.fires(failpoint::EARLY_SNAPSHOT))
    }

    /// Returns the index after the latest snapshot's last entry, or 0 if there is no snapshot.
    pub fn snapshot_next_index(&self) -> u64 {
        self.raft.metrics().borrow_watched().snapshot.as_ref().map_or(0, |id| id.index + 1)
    }

    /// Builds a snapshot, or waits for the one that is being built, then purges the log.
    pub async fn snapshot_and_purge(&self) -> PurgeOutcome {
        let before = self.snapshot_next_index();
        self.log.reset_appended_bytes();
        if self.raft.trigger().snapshot().await.is_err() {
            return PurgeOutcome::Stopped;
        }
        let built = async {
            let mut metrics = self.raft.metrics();
            while self.snapshot_next_index() <= before && metrics.changed().await.is_ok() {}
        };
        // On a timeout, purge up to the previous snapshot. A later purge catches up.
        let _ = tokio::time::timeout(SNAPSHOT_BUILD_TIMEOUT, built).await;
        self.purge().await
    }

    /// Purges the entries that the latest snapshot covers, except those kept for followers.
    pub async fn purge(&self) -> PurgeOutcome {
        if mutants::is_injected(Mutant::PurgeBeforeSnapshot)
            && let Some(applied) = self.raft.metrics().borrow_watched().last_applied
        {
            self.log.purge(applied);
        }
        let keep_entries = self.peers.faults.choose(failpoint::FULL_LOG_PURGE, self.limits.keep_entries, 0);
        let purge_limit = self.log.purge_limit(keep_entries, self.limits.keep_bytes);
        let Some(upto) = self.snapshot_next_index().checked_sub(1).min(purge_limit) else {
            return PurgeOutcome::Done;
        };
        let retain_after = self.keep_after(upto);
        match self.raft.trigger().purge_log(retain_after.unwrap_or(upto)).await {
            Ok(()) if retain_after.is_some() => PurgeOutcome::Deferred,
            Ok(()) => PurgeOutcome::Done,
            Err(_) => PurgeOutcome::Stopped,
        }
    }

    /// Purges all entries that the latest snapshot covers, unless a member is known to need some of them.
    pub async fn purge_without_suffix(mut self) {
        if self.lagging_members(self.snapshot_next_index().saturating_sub(1)).is_empty() {
            self.limits.keep_entries = 0;
            self.purge().await;
        }
    }

    /// Returns the index below `upto` at which the purge must stop for lagging members, or `None` if it may
    /// proceed to `upto`. Abandons the slowest member if the log has outgrown its limit.
    fn keep_after(&self, upto: u64) -> Option<u64> {
        let lagging = self.lagging_members(upto);
        if lagging.is_empty() {
            return None;
        }
        let db = self.replica.db();
        let (data_bytes, log_bytes) = blocking(|| (db.engine.size_bytes(), self.log.stored_bytes()));
        let sizes =
            ReplicaSizes { data_bytes, log_bytes, snapshot_interval_bytes: self.limits.snapshot_log_bytes };
        let Retention { keep_after, abandoned } = retention::decide(&lagging, sizes);
        if let Some(member) = abandoned {
            let advice = "the member needs a new snapshot: check its disk and network, and the \
                          snapshot-bytes-per-second setting";
            tracing::warn!(
                replica = %self.peers.local, %member, log_bytes, log_bytes_max = sizes.log_bytes_max(),
                advice,
                "a member cannot keep up with writes; no longer retaining the log for it"
            );
            self.peers.snapshot_progress.abandon(member);
        }
        keep_after
    }

    /// Returns the members that can still catch up from the log, but could not after a purge to `upto`. Empty
    /// unless this replica is the leader.
    fn lagging_members(&self, upto: u64) -> Vec<LaggingMember> {
        let LogBounds { purged, vote, .. } = self.log.bounds();
        let is_new_leader = purged.map(|id| id.leader_id.term) < vote.map(|vote| vote.leader_id.term);
        let purged = purged.map_or(0, |id| id.index);
        let metrics = self.raft.metrics().borrow_watched().clone();
        // A member that has not replied for this long is treated as offline, even if it was sent a snapshot.
        let active = active_members(&metrics, &self.peers, RESUME_TIMEOUT);
        let mut members = metrics.replication.unwrap_or_default();
        members.remove(&self.peers.local.member);
        // A new leader has no match index for a member that has not replied yet. That member may be the
        // previous leader, which has nearly the whole log, so assume that it needs only unpurged entries.
        let matched = |member| members.get(&member)?.map(|id| id.index).or(is_new_leader.then_some(purged));
        let snapshots = self
            .peers
            .snapshot_progress
            .snapshot_indexes(|member| members.contains_key(&member) && matched(member) < Some(upto));
        let lagging = members.keys().filter_map(|&member| {
            let snapshot = snapshots.get(&member).copied().filter(|_| active.contains(&member));
            let matched_index = matched(member)
                .max(snapshot)
                .filter(|matched_index| (purged..upto).contains(matched_index))?;
            Some(LaggingMember {
                member,
                matched_index,
                lag_bytes: self.log.bytes_after(matched_index),
                is_receiving_snapshot: snapshot.is_some(),
            })
        });
        lagging.collect()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::time::Duration;

    use flotilla_env::Environment;
    use flotilla_types::{ClusterId, ConfigNum, GroupId, MemberId, NodeId};

    use crate::state::dir::TEMP_PREFIX;
    use crate::test_machine::{FILL, PUT, TestKv, command};
    use crate::{Group, GroupLimits, GroupOptions, Peer, ReplicaId, Store, StoreOptions};

    pub async fn eventually(what: &str, condition: impl Fn() -> bool) {
        let satisfied = async {
            while !condition() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        assert!(
            tokio::time::timeout(Duration::from_secs(20), satisfied).await.is_ok(),
            "timed out waiting until: {what}"
        );
    }

    pub async fn single_member_group(
        dir: &std::path::Path,
        member: MemberId,
        limits: GroupLimits,
    ) -> Group<TestKv> {
        let env = Environment::real();
        let store = Store::open(StoreOptions::new(dir, ClusterId(7), NodeId(1)), &env).expect("store");
        let id = ReplicaId { gid: GroupId(1), incarnation: ConfigNum(1), member };
        let options = GroupOptions { limits, ..GroupOptions::new(id, ()) };
        let group = Group::<TestKv>::open(options, &store, &env).await.expect("group");
        let peer = Peer { node: NodeId(1), address: "127.0.0.1:1".to_owned() };
        group.initialize([(member, peer)].into()).await.expect("initialize");
        eventually("the replica is the leader", || group.is_leader()).await;
        group
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn snapshot_stagger_is_restored_after_refresh() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let limits = GroupLimits { snapshot_entries: 400, ..GroupLimits::default() };
        let group = single_member_group(dir.path(), MemberId(3), limits).await;
        let write_quarter_of_threshold = async || {
            let before = group.status().snapshot;
            for _ in 0..110 {
                group.propose(command(PUT, "a", "1")).await.expect("a write");
            }
            eventually("the early snapshot is built", || group.status().snapshot > before).await;
        };
        write_quarter_of_threshold().await;
        group.propose(command(PUT, "b", "2")).await.expect("a write");
        group.inner.replica.space_freed.send_modify(|count| *count += 1);
        eventually("the snapshot is refreshed", || group.status().snapshot == group.status().last_log).await;
        write_quarter_of_threshold().await;
        group.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn sst_counts_toward_log_size_until_purged() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let limits = GroupLimits { sideload_bytes_min: 1, keep_entries: 1, ..GroupLimits::default() };
        let group = single_member_group(dir.path(), MemberId(1), limits).await;
        let log = &group.inner.log;
        group.propose_bulk(command(FILL, "a", vec![0; 300])).await.expect("a bulk write");
        group.propose(command(PUT, "b", "1")).await.expect("a write");
        assert!(log.stored_bytes() > log.bytes_after(0));
        group.snapshot_now().await.expect("the replica is running");
        eventually("the SST is purged", || log.stored_bytes() == log.bytes_after(0)).await;
        assert!(log.bytes_after(0) > 0, "one entry covered by the snapshot is kept");
        group.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[allow(
        clippy::await_holding_lock,
        reason = "only the snapshot build waits for the lock, and it runs on its own thread"
    )]
    async fn snapshot_now_during_an_earlier_build_covers_all_entries() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let group = single_member_group(dir.path(), MemberId(1), GroupLimits::default()).await;
        group.propose(command(PUT, "a", "1")).await.expect("a write");
        let last = group.inner.replica.snapshot.lock();
        start_paused_build(&group).await;
        group.propose(command(PUT, "b", "2")).await.expect("a write");
        let applied = group.status().last_log;
        let resume = async {
            eventually("another snapshot is triggered", || group.inner.log.appended_bytes() == 0).await;
            group.propose(command(PUT, "c", "3")).await.expect("a write");
            drop(last);
        };
        tokio::join!(group.snapshot_now(), resume).0.expect("the replica is running");
        assert!(group.status().snapshot >= applied, "{:?}", group.status());
        group.shutdown().await;
    }

    /// Starts a build. It takes the lock `snapshot` after creating its checkpoint, so a caller that holds the
    /// lock pauses it there.
    async fn start_paused_build(group: &crate::Group<crate::test_machine::TestKv>) {
        group.raft().trigger().snapshot().await.expect("the replica is running");
        eventually("the checkpoint exists", || {
            let mut entries =
                std::fs::read_dir(group.inner.replica.dir.path()).expect("a directory").flatten();
            entries.any(|entry| {
                let unfinished = entry.file_name().to_string_lossy().starts_with(TEMP_PREFIX);
                unfinished && entry.path().join("CURRENT").exists()
            })
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[allow(
        clippy::await_holding_lock,
        reason = "only the snapshot build waits for the lock, and it runs on its own thread"
    )]
    async fn space_freed_during_snapshot_build_triggers_another() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let group = single_member_group(dir.path(), MemberId(1), GroupLimits::default()).await;
        group.propose(command(PUT, "a", "1")).await.expect("a write");
        let replica = &group.inner.replica;
        let last = replica.snapshot.lock();
        start_paused_build(&group).await;
        group.propose(command(PUT, "b", "2")).await.expect("a write");
        replica.space_freed.send_modify(|count| *count += 1);
        eventually("the compactor triggers another snapshot", || group.inner.log.appended_bytes() == 0).await;
        // openraft handles that trigger before it applies this write, and ignores it because a build is in
        // progress.
        group.propose(command(PUT, "c", "3")).await.expect("a write");
        drop(last);
        eventually("the newest snapshot covers the whole log", || {
            let status = group.status();
            status.snapshot == status.last_log
        })
        .await;
        group.shutdown().await;
    }
}
