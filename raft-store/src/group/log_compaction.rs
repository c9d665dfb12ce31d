//! Keeps the log short: triggers a snapshot once enough has been appended, then purges the entries it covers.
//!
//! The purge keeps a short suffix for followers that lag a little, and whatever [`retention`] asks for. A
//! snapshot is a checkpoint, and a checkpoint flushes, so the log is never purged past what the data database
//! would hold after a crash.

use std::sync::Arc;
use std::time::Duration;

use flotilla_env::failpoints::failpoint;
use flotilla_types::MemberId;
use flotilla_types::mutants::{self, Bug};
use futures::future::OptionFuture;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::members::heard;
use super::options::GroupLimits;
use super::retention::{self, Behind, Retention, Sizes};
use super::status::Progress;
use crate::blocking::blocking;
use crate::log::replica::{Bounds, ReplicaLog};
use crate::raft_types::Raft;
use crate::state::erased::ErasedReplica;
use crate::transport::peer_client::PeerClients;

/// How long to wait for a snapshot before looking again.
const BUILD_PATIENCE: Duration = Duration::from_secs(60);
/// What is enough for a snapshot on a simulation's bad days.
const EARLY_ENTRIES: u64 = 10;
/// In how many ways members may be ahead of each other.
const PHASES: u32 = 4;
/// All members give back space at the same moment. So much later than the one before it does each renew its snapshot: about what that takes.
const RENEW_STEP: Duration = Duration::from_millis(400);
/// A member that has been silent for so long is away, whatever it was sent.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// How often to look whether log that was kept for a member is still needed.
const PURGE_AGAIN: Duration = Duration::from_secs(1);

/// What came of a purge.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purge {
    Done,
    /// Some of it has to wait for a member that catches up.
    Held,
    /// The replica has stopped.
    Stopped,
}

pub(crate) struct LogCompactor {
    pub raft: Raft,
    pub log: Arc<ReplicaLog>,
    pub replica: Arc<dyn ErasedReplica>,
    pub limits: GroupLimits,
    pub links: PeerClients,
}

/// When it is a member's turn to do what all of them must, counted from 0.
pub(super) fn phase_of(member: MemberId) -> u32 {
    (member.get() % u64::from(PHASES)) as u32
}

impl LogCompactor {
    /// Looks whenever the replica has applied more, or its database has `freed` space.
    ///
    /// All members append the same, and if all built their snapshots at once no majority would be quick meanwhile: so the first one comes
    /// sooner for some `member`s than for others. The same holds after one that all have built for the same cause.
    pub async fn run(
        self,
        member: MemberId,
        mut progress: watch::Receiver<Progress>,
        mut freed: watch::Receiver<u64>,
    ) {
        let phase = phase_of(member);
        let mut ahead = phase;
        let mut again = None;
        loop {
            // Whether the last snapshot may hold files that the database has let go.
            let hoards = *freed.borrow_and_update() > 0;
            let is_outdated = hoards && self.has_news(progress.borrow().applied);
            if is_outdated {
                sleep(RENEW_STEP * phase).await;
            }
            let applied = progress.borrow_and_update().applied;
            // The leader's may have come meanwhile.
            let purge = if is_outdated && self.has_news(applied) {
                ahead = phase;
                Some(self.snapshot_and_purge().await)
            } else if self.is_due(applied, ahead) {
                ahead = 0;
                Some(self.snapshot_and_purge().await)
            } else if again.is_some_and(|at| at <= Instant::now()) {
                Some(self.purge().await)
            } else {
                None
            };
            match purge {
                Some(Purge::Done) => again = None,
                Some(Purge::Held) => again = Some(Instant::now() + PURGE_AGAIN),
                Some(Purge::Stopped) => return,
                None => {}
            }
            let news = tokio::select! {
                biased;
                news = freed.changed() => news,
                news = progress.changed() => news,
                Some(()) = OptionFuture::from(again.map(sleep_until)) => Ok(()),
            };
            if news.is_err() {
                return;
            }
        }
    }

    /// Another snapshot of the same moment would be the same one: then the next entry is waited for.
    pub fn has_news(&self, applied: Option<u64>) -> bool {
        applied.map_or(0, |index| index + 1) > self.snapshot_next()
    }

    /// Whether enough was appended for a member that is so many phases `ahead`.
    fn is_due(&self, applied: Option<u64>, ahead: u32) -> bool {
        let sooner = |limit: u64| limit - limit / u64::from(PHASES) * u64::from(ahead);
        let applied = applied.map_or(0, |index| index + 1);
        let entries = applied.saturating_sub(self.snapshot_next());
        entries >= sooner(self.limits.snapshot_entries).max(1)
            || (entries > 0 && self.log.appended_bytes() >= sooner(self.limits.snapshot_log_bytes))
            || (entries >= EARLY_ENTRIES && self.links.faults.fires(failpoint::EARLY_SNAPSHOT))
    }

    /// The index after the last snapshot's.
    pub fn snapshot_next(&self) -> u64 {
        self.raft.metrics().borrow_watched().snapshot.as_ref().map_or(0, |id| id.index + 1)
    }

    /// Builds a snapshot of at least what is applied now, and purges.
    pub async fn snapshot_and_purge(&self) -> Purge {
        let before = self.snapshot_next();
        self.log.snapshot_done();
        if self.raft.trigger().snapshot().await.is_err() {
            return Purge::Stopped;
        }
        let built = async {
            let mut metrics = self.raft.metrics();
            while self.snapshot_next() <= before && metrics.changed().await.is_ok() {}
        };
        // A snapshot that takes longer is waited for by the next look.
        let _ = tokio::time::timeout(BUILD_PATIENCE, built).await;
        self.purge().await
    }

    pub async fn purge(&self) -> Purge {
        if mutants::is(Bug::PurgeBeforeSnapshot)
            && let Some(applied) = self.raft.metrics().borrow_watched().last_applied
        {
            self.log.purge(applied);
        }
        let keep_entries = self.links.faults.choose(failpoint::GREEDY_PURGE, self.limits.keep_entries, 0);
        let keeping = self.log.purge_keeping(keep_entries, self.limits.keep_bytes);
        let Some(upto) = self.snapshot_next().checked_sub(1).min(keeping) else { return Purge::Done };
        let kept = self.keep_after(upto);
        match self.raft.trigger().purge_log(kept.unwrap_or(upto)).await {
            Ok(()) if kept.is_some() => Purge::Held,
            Ok(()) => Purge::Done,
            Err(_) => Purge::Stopped,
        }
    }

    /// From where the log stays for other members, although it could go up to `upto`.
    fn keep_after(&self, upto: u64) -> Option<u64> {
        let behind = self.behind(upto);
        if behind.is_empty() {
            return None;
        }
        let db = self.replica.db();
        let (rows, log) = blocking(|| (db.engine.bytes(), self.log.stored_bytes()));
        let sizes = Sizes { rows, log, snapshot_every: self.limits.snapshot_log_bytes };
        let Retention { keep_after, cut_off } = retention::decide(&behind, sizes);
        if let Some(member) = cut_off {
            let next = "it needs a snapshot: look at its disk and network, and at snapshot-bytes-per-second";
            tracing::warn!(replica = %self.links.own, %member, log_bytes = log, log_bytes_max = sizes.log_max(), next, "a member takes less than clients write");
            self.links.snapshot_progress.cut_off(member);
        }
        keep_after
    }

    /// The members that could go on from an entry before `upto` that is still there, if this replica leads.
    fn behind(&self, upto: u64) -> Vec<Behind> {
        let Bounds { purged, vote, .. } = self.log.bounds();
        let is_new = purged.map(|id| id.leader_id.term) < vote.map(|vote| vote.leader_id.term);
        let purged = purged.map_or(0, |id| id.index);
        let metrics = self.raft.metrics().borrow_watched().clone();
        let heard = heard(&metrics, SILENCE_MAX);
        let mut members = metrics.replication.unwrap_or_default();
        members.remove(&self.links.own.member);
        // One that has said nothing to a new leader may be the one before it, which has nearly everything.
        let matched = |member| members.get(&member)?.map(|id| id.index).or(is_new.then_some(purged));
        let snapshots = self
            .links
            .snapshot_progress
            .snapshots(|member| members.contains_key(&member) && matched(member) < Some(upto));
        let behind = members.keys().filter_map(|&member| {
            let snapshot = snapshots.get(&member).copied().filter(|_| heard.contains(&member));
            let has = matched(member).max(snapshot).filter(|has| (purged..upto).contains(has))?;
            Some(Behind {
                member,
                has,
                needs_bytes: self.log.bytes_after(has),
                gets_snapshot: snapshot.is_some(),
            })
        });
        behind.collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use flotilla_env::Environment;
    use flotilla_types::{ClusterId, ConfigNum, GroupId, MemberId, NodeId};

    use crate::state::dir::TEMPORARY;
    use crate::test_machine::{FILL, Kv, PUT, command};
    use crate::{Group, GroupLimits, GroupOptions, Peer, ReplicaId, Store, StoreOptions};

    async fn eventually(what: &str, holds: impl Fn() -> bool) {
        let held = async {
            while !holds() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        assert!(tokio::time::timeout(Duration::from_secs(20), held).await.is_ok(), "not in time: {what}");
    }

    async fn alone(dir: &std::path::Path, member: MemberId, limits: GroupLimits) -> Group<Kv> {
        let env = Environment::real();
        let store = Store::open(StoreOptions::new(dir, ClusterId(7), NodeId(1)), &env).expect("store");
        let id = ReplicaId { gid: GroupId(1), incarnation: ConfigNum(1), member };
        let options = GroupOptions { limits, ..GroupOptions::new(id, ()) };
        let group = Group::<Kv>::open(options, &store, &env).await.expect("group");
        let peer = Peer { node: NodeId(1), address: "127.0.0.1:1".to_owned() };
        group.initialize([(member, peer)].into()).await.expect("initialize");
        eventually("it leads", || group.is_leader()).await;
        group
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_member_stays_ahead_of_the_others_after_a_snapshot_that_all_build() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let limits = GroupLimits { snapshot_entries: 400, ..GroupLimits::default() };
        let group = alone(dir.path(), MemberId(3), limits).await;
        let write_a_quarter = async || {
            let before = group.status().snapshot;
            for _ in 0..110 {
                group.propose(command(PUT, "a", "1")).await.expect("a write");
            }
            eventually("it is three quarters ahead", || group.status().snapshot > before).await;
        };
        write_a_quarter().await;
        group.propose(command(PUT, "b", "2")).await.expect("a write");
        group.inner.replica.freed.send_modify(|times| *times += 1);
        eventually("the snapshot is renewed", || group.status().snapshot == group.status().last_log).await;
        write_a_quarter().await;
        group.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_table_counts_in_full_for_the_logs_size_until_it_is_purged() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let limits = GroupLimits { bulk_bytes_min: 1, keep_entries: 1, ..GroupLimits::default() };
        let group = alone(dir.path(), MemberId(1), limits).await;
        let log = &group.inner.log;
        group.propose_rows(command(FILL, "a", vec![0; 300])).await.expect("rows");
        group.propose(command(PUT, "b", "1")).await.expect("a write");
        assert!(log.stored_bytes() > log.bytes_after(0));
        group.snapshot_now().await.expect("it runs");
        eventually("it is gone", || log.stored_bytes() == log.bytes_after(0)).await;
        assert!(log.bytes_after(0) > 0, "an entry from before the same snapshot is kept");
        group.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    #[allow(
        clippy::await_holding_lock,
        reason = "only the build waits for it, which has a thread of its own"
    )]
    async fn a_snapshot_begun_before_space_came_back_is_followed_by_another() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let group = alone(dir.path(), MemberId(1), GroupLimits::default()).await;
        group.propose(command(PUT, "a", "1")).await.expect("a write");
        let replica = &group.inner.replica;
        // A build asks for the last snapshot once it has its checkpoint: there it waits.
        let last = replica.snapshot.lock();
        group.raft().trigger().snapshot().await.expect("it runs");
        eventually("the checkpoint is there", || {
            let mut all = std::fs::read_dir(replica.dir.path()).expect("a directory").flatten();
            all.any(|entry| {
                let unfinished = entry.file_name().to_string_lossy().starts_with(TEMPORARY);
                unfinished && entry.path().join("CURRENT").exists()
            })
        })
        .await;
        group.propose(command(PUT, "b", "2")).await.expect("a write");
        replica.freed.send_modify(|times| *times += 1);
        eventually("the keeper asks for another one", || group.inner.log.appended_bytes() == 0).await;
        // Raft hears of it before this is applied, and builds one at a time.
        group.propose(command(PUT, "c", "3")).await.expect("a write");
        drop(last);
        eventually("the newest snapshot holds everything", || {
            let status = group.status();
            status.snapshot == status.last_log
        })
        .await;
        group.shutdown().await;
    }
}
