//! The policy for how much log a leader retains for lagging members. It does no I/O.
//!
//! A member that needs purged entries must be sent a snapshot of the whole database, so a group with more
//! data retains more log:
//!
//! * For an offline member, up to a quarter of the data size. Otherwise a restart of a few seconds could cost
//!   a snapshot of gigabytes, during which the member cannot help commit entries.
//! * For a member that is receiving a snapshot, all entries after that snapshot. Otherwise it would need one
//!   snapshot after another for as long as clients keep writing.
//! * Never much more than the data size. Beyond that the slowest member is abandoned, so that a member that
//!   cannot keep up with writes does not fill the leader's disk.

use flotilla_types::MemberId;

/// The log retained for an offline member is at most the data size divided by this.
const OFFLINE_RETENTION_DIVISOR: u64 = 4;
/// The log may exceed the data size by this many snapshot intervals.
const SPARE_SNAPSHOT_INTERVALS: u64 = 8;

/// A member that needs entries which are still in the log but are due to be purged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaggingMember {
    pub member: MemberId,
    /// The index of the last entry that the member has, or will have once its snapshot is installed.
    pub matched_index: u64,
    /// The size of the log after `matched_index`.
    pub lag_bytes: u64,
    pub is_receiving_snapshot: bool,
}

/// A replica's sizes, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaSizes {
    pub data_bytes: u64,
    pub log_bytes: u64,
    /// The amount of appended log that triggers a snapshot.
    pub snapshot_interval_bytes: u64,
}

impl ReplicaSizes {
    /// Returns the log size above which the slowest member is abandoned.
    pub fn log_bytes_max(self) -> u64 {
        self.data_bytes.saturating_add(self.snapshot_interval_bytes.saturating_mul(SPARE_SNAPSHOT_INTERVALS))
    }
}

/// The result of [`decide`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Retention {
    /// Entries after this index must be kept. `None` if no member holds back the purge.
    pub keep_after: Option<u64>,
    /// The member for which the log is no longer retained, because the log has reached its size limit.
    pub abandoned: Option<MemberId>,
}

pub(crate) fn decide(lagging: &[LaggingMember], sizes: ReplicaSizes) -> Retention {
    let is_full = sizes.log_bytes > sizes.log_bytes_max();
    let slowest = lagging.iter().min_by_key(|lagging| lagging.matched_index);
    let abandoned = slowest.filter(|_| is_full).map(|lagging| lagging.member);
    // A small group retains nothing for an offline member: sending its snapshot costs little more than
    // sending one snapshot interval of log.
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

    /// Each member is `(matched_index, lag_bytes, is_receiving_snapshot)`. Its match index doubles as its id.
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
        assert_eq!(decide_for(&[(5, 1, false)], 39, 1), (None, None), "a small group");
    }

    #[test]
    fn snapshot_receiver_retains_log_up_to_limit() {
        assert_eq!(decide_for(&[(5, 1080, true)], 1000, 1080), (Some(5), None));
        assert_eq!(decide_for(&[(5, 1081, true), (7, 900, true)], 1000, 1081), (Some(7), Some(5)));
        assert_eq!(
            decide_for(&[(5, 300, false)], 1000, 1081),
            (None, Some(5)),
            "a member without retention is abandoned too, because its append stream blocks the purge"
        );
    }
}
