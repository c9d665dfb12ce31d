//! How much of its log a leader keeps for members that are behind. Pure.
//!
//! What is purged they get as a snapshot, which is all rows. So a large group keeps more:
//!
//! * For a member that is away, a quarter of what the rows take. Restarted, it would otherwise be sent gigabytes for the writes of a few
//!   seconds, and be of no use to its group meanwhile.
//! * For one that gets a snapshot, everything since. Otherwise each snapshot would be followed by another one for as long as clients write.
//! * For nobody much more than the rows take: a disk must not fill for a member that takes less than clients write.

use flotilla_types::MemberId;

/// For a member that is away one part in so many of the rows' bytes is kept.
const OFFLINE_RETENTION_DIVISOR: u64 = 4;
/// Beyond the rows' bytes a log may grow by what is enough for so many snapshots.
const SPARE_SNAPSHOT_INTERVALS: u64 = 8;

/// A member that needs entries which are due to be purged, and are still there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaggingMember {
    pub member: MemberId,
    /// The last entry that it has, or will have with its snapshot.
    pub matched_index: u64,
    /// Bytes of the log after that.
    pub lag_bytes: u64,
    pub is_receiving_snapshot: bool,
}

/// A replica's sizes, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaSizes {
    pub data_bytes: u64,
    pub log_bytes: u64,
    /// So much log is followed by a snapshot.
    pub snapshot_interval_bytes: u64,
}

impl ReplicaSizes {
    /// The most log that is kept for anybody.
    pub fn log_bytes_max(self) -> u64 {
        self.data_bytes.saturating_add(self.snapshot_interval_bytes.saturating_mul(SPARE_SNAPSHOT_INTERVALS))
    }
}

/// What to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Retention {
    /// Entries after this one stay.
    pub keep_after: Option<u64>,
    /// Who is not waited for any more.
    pub abandoned: Option<MemberId>,
}

pub(crate) fn decide(lagging: &[LaggingMember], sizes: ReplicaSizes) -> Retention {
    let is_full = sizes.log_bytes > sizes.log_bytes_max();
    let slowest = lagging.iter().min_by_key(|lagging| lagging.matched_index);
    let abandoned = slowest.filter(|_| is_full).map(|lagging| lagging.member);
    // The snapshot of a small group takes no longer than the log since the last one.
    let is_worth_retaining = |lagging: &LaggingMember| {
        lagging.lag_bytes.max(sizes.snapshot_interval_bytes) <= sizes.data_bytes / OFFLINE_RETENTION_DIVISOR
    };
    let retained = lagging.iter().filter(|member| {
        Some(member.member) != abandoned && (member.is_receiving_snapshot || is_worth_retaining(member))
    });
    Retention { keep_after: retained.map(|lagging| lagging.matched_index).min(), abandoned }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each member: its last entry, which is also its number; what it needs; whether it gets a snapshot.
    fn decide_for(
        members: &[(u64, u64, bool)],
        data_bytes: u64,
        log_bytes: u64,
    ) -> (Option<u64>, Option<u64>) {
        let lagging = |&(matched_index, lag_bytes, is_receiving_snapshot)| LaggingMember {
            member: MemberId(matched_index),
            matched_index,
            lag_bytes,
            is_receiving_snapshot,
        };
        let lagging: Vec<LaggingMember> = members.iter().map(lagging).collect();
        let Retention { keep_after, abandoned } =
            decide(&lagging, ReplicaSizes { data_bytes, log_bytes, snapshot_interval_bytes: 10 });
        (keep_after, abandoned.map(MemberId::get))
    }

    #[test]
    fn offline_member_retains_log_up_to_quarter_of_data_size() {
        assert_eq!(decide_for(&[(5, 250, false)], 1000, 250), (Some(5), None));
        assert_eq!(decide_for(&[(5, 251, false), (7, 20, false)], 1000, 251), (Some(7), None));
        assert_eq!(decide_for(&[(5, 1, false)], 39, 1), (None, None), "a small one");
    }

    #[test]
    fn snapshot_receiver_retains_log_up_to_limit() {
        assert_eq!(decide_for(&[(5, 1080, true)], 1000, 1080), (Some(5), None));
        assert_eq!(decide_for(&[(5, 1081, true), (7, 900, true)], 1000, 1081), (Some(7), Some(5)));
        assert_eq!(decide_for(&[(5, 300, false)], 1000, 1081), (None, Some(5)), "its stream holds the log");
    }
}
