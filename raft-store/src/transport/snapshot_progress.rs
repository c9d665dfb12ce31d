//! Tracks the members that are catching up from this leader's snapshot, and those too slow to wait for.
//! `group/retention.rs` uses this to decide how much log to keep.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::MemberId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Those of one replica.
#[derive(Default)]
pub(crate) struct SnapshotProgress {
    snapshots: Mutex<BTreeMap<MemberId, SentSnapshot>>,
    abandoned: Mutex<BTreeSet<MemberId>>,
    /// One of them has found that what it got cannot be used.
    pub refused: Notify,
}

struct SentSnapshot {
    /// The snapshot's last entry.
    index: u64,
    installed: bool,
}

/// A snapshot on its way. Dropped, it has failed.
pub(crate) struct TransferGuard<'a>(&'a SnapshotProgress, MemberId);

impl TransferGuard<'_> {
    pub fn mark_installed(self) {
        self.0.snapshots.lock().entry(self.1).and_modify(|sent| sent.installed = true);
    }
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        self.0.snapshots.lock().retain(|member, sent| *member != self.1 || sent.installed);
    }
}

impl SnapshotProgress {
    /// A snapshot that ends with entry `index` leaves for a member.
    pub fn start_transfer(&self, member: MemberId, index: u64) -> TransferGuard<'_> {
        self.abandoned.lock().remove(&member);
        self.snapshots.lock().insert(member, SentSnapshot { index, installed: false });
        TransferGuard(self, member)
    }

    /// Whether one is on its way to a member.
    pub fn is_sending(&self, member: MemberId) -> bool {
        self.snapshots.lock().get(&member).is_some_and(|sent| !sent.installed)
    }

    /// The last entry of each member's snapshot. Forgets those that have theirs and are not `is_lagging` any more.
    pub fn snapshot_indexes(&self, is_lagging: impl Fn(MemberId) -> bool) -> BTreeMap<MemberId, u64> {
        let mut snapshots = self.snapshots.lock();
        snapshots.retain(|member, sent| !sent.installed || is_lagging(*member));
        snapshots.iter().map(|(member, sent)| (*member, sent.index)).collect()
    }

    /// Whatever is on its way to a member is to end: openraft purges nothing that a stream has yet to carry.
    pub fn abandon(&self, member: MemberId) {
        self.snapshots.lock().remove(&member);
        self.abandoned.lock().insert(member);
    }

    /// Whether it is; said once.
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
        assert_eq!((index(false), snapshot_progress.is_sending(MEMBER)), (Some(10), true));
        transfer.mark_installed();
        assert_eq!([true, false, true].map(index), [Some(10), None, None]);
    }
}
