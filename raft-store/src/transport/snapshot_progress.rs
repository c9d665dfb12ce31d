//! Tracks the members that are catching up from this leader's snapshot, and those too slow to wait for.
//! `group/retention.rs` uses this to decide how much log to keep.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::MemberId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The outgoing snapshots of one replica.
#[derive(Default)]
pub(crate) struct SnapshotProgress {
    snapshots: Mutex<BTreeMap<MemberId, SentSnapshot>>,
    abandoned: Mutex<BTreeSet<MemberId>>,
    /// Notified when a follower rejects a snapshot as corrupt.
    pub rejected_as_corrupt: Notify,
    /// Notified when a requested snapshot has kept entries for a lagging member, to retry the purge.
    pub purge_deferred: Notify,
}

struct SentSnapshot {
    /// The index of the last entry that the snapshot covers.
    index: u64,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The member has not answered yet, and may be down.
    Connecting,
    /// The transfer is in flight, or is interrupted and may be resumed.
    Sending,
    Installed,
}

/// A snapshot transfer in flight. Dropping it without `mark_installed` records the transfer as failed.
pub(crate) struct TransferGuard<'a>(&'a SnapshotProgress, MemberId);

impl TransferGuard<'_> {
    pub fn mark_sending(&self) {
        self.0.snapshots.lock().entry(self.1).and_modify(|sent| sent.phase = Phase::Sending);
    }

    pub fn mark_installed(self) {
        self.0.snapshots.lock().entry(self.1).and_modify(|sent| sent.phase = Phase::Installed);
    }
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        self.0.snapshots.lock().retain(|member, sent| *member != self.1 || sent.phase == Phase::Installed);
    }
}

impl SnapshotProgress {
    /// Records the start of a transfer to `member` of a snapshot that ends at `index`.
    pub fn start_transfer(&self, member: MemberId, index: u64) -> TransferGuard<'_> {
        self.abandoned.lock().remove(&member);
        self.snapshots.lock().insert(member, SentSnapshot { index, phase: Phase::Connecting });
        TransferGuard(self, member)
    }

    /// Returns whether a snapshot transfer to `member` is in flight or may be resumed.
    pub fn is_sending(&self, member: MemberId) -> bool {
        self.snapshots.lock().get(&member).is_some_and(|sent| sent.phase == Phase::Sending)
    }

    /// Returns whether `member` has installed a snapshot and may still be catching up from the log after it.
    pub fn has_installed(&self, member: MemberId) -> bool {
        self.snapshots.lock().get(&member).is_some_and(|sent| sent.phase == Phase::Installed)
    }

    /// Returns the last index of the snapshot sent to each member. First forgets members that have installed
    /// their snapshot and for which `is_lagging` is false.
    pub fn snapshot_indexes(&self, is_lagging: impl Fn(MemberId) -> bool) -> BTreeMap<MemberId, u64> {
        let mut snapshots = self.snapshots.lock();
        snapshots.retain(|member, sent| sent.phase != Phase::Installed || is_lagging(*member));
        snapshots.iter().map(|(member, sent)| (*member, sent.index)).collect()
    }

    /// Requests that the snapshot transfer or append stream to `member` be aborted. This is necessary because
    /// openraft does not purge entries that a replication stream has yet to send.
    pub fn abandon(&self, member: MemberId) {
        self.snapshots.lock().remove(&member);
        self.abandoned.lock().insert(member);
    }

    /// Returns whether `member` was abandoned, and clears that flag.
    pub fn take_abandoned(&self, member: MemberId) -> bool {
        self.abandoned.lock().remove(&member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: MemberId = MemberId(2);

    #[test]
    fn snapshot_is_tracked_until_failed_or_caught_up() {
        let snapshot_progress = SnapshotProgress::default();
        let index =
            |is_lagging: bool| snapshot_progress.snapshot_indexes(|_| is_lagging).get(&MEMBER).copied();
        drop(snapshot_progress.start_transfer(MEMBER, 10));
        assert_eq!(index(true), None);
        let transfer = snapshot_progress.start_transfer(MEMBER, 10);
        assert_eq!((index(false), snapshot_progress.is_sending(MEMBER)), (Some(10), false));
        transfer.mark_sending();
        assert!(snapshot_progress.is_sending(MEMBER));
        transfer.mark_installed();
        assert_eq!([true, false, true].map(index), [Some(10), None, None]);
    }
}
