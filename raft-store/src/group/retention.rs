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
const AWAY_PART: u64 = 4;
/// Beyond the rows' bytes a log may grow by what is enough for so many snapshots.
const SPARE_SNAPSHOTS: u64 = 8;

/// A member that needs entries which are due to be purged, and are still there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Behind {
    pub member: MemberId,
    /// The last entry that it has, or will have with its snapshot.
    pub has: u64,
    /// Bytes of the log after that.
    pub needs_bytes: u64,
    pub gets_snapshot: bool,
}

/// A replica's sizes, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    pub rows: u64,
    pub log: u64,
    /// So much log is followed by a snapshot.
    pub snapshot_every: u64,
}

impl Sizes {
    /// The most log that is kept for anybody.
    pub fn log_max(self) -> u64 {
        self.rows.saturating_add(self.snapshot_every.saturating_mul(SPARE_SNAPSHOTS))
    }
}

/// What to do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Retention {
    /// Entries after this one stay.
    pub keep_after: Option<u64>,
    /// Who is not waited for any more.
    pub cut_off: Option<MemberId>,
}

pub(crate) fn decide(behind: &[Behind], sizes: Sizes) -> Retention {
    let is_full = sizes.log > sizes.log_max();
    let last = behind.iter().min_by_key(|behind| behind.has);
    let cut_off = last.filter(|_| is_full).map(|behind| behind.member);
    // The snapshot of a small group takes no longer than the log since the last one.
    let is_worth = |behind: &Behind| behind.needs_bytes.max(sizes.snapshot_every) <= sizes.rows / AWAY_PART;
    let kept =
        behind.iter().filter(|one| Some(one.member) != cut_off && (one.gets_snapshot || is_worth(one)));
    Retention { keep_after: kept.map(|behind| behind.has).min(), cut_off }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each member: its last entry, which is also its number; what it needs; whether it gets a snapshot.
    fn decided(members: &[(u64, u64, bool)], rows: u64, log: u64) -> (Option<u64>, Option<u64>) {
        let behind = |&(has, needs_bytes, gets_snapshot)| Behind {
            member: MemberId(has),
            has,
            needs_bytes,
            gets_snapshot,
        };
        let behind: Vec<Behind> = members.iter().map(behind).collect();
        let Retention { keep_after, cut_off } = decide(&behind, Sizes { rows, log, snapshot_every: 10 });
        (keep_after, cut_off.map(MemberId::get))
    }

    #[test]
    fn for_who_is_away_a_large_group_keeps_a_quarter_of_its_size() {
        assert_eq!(decided(&[(5, 250, false)], 1000, 250), (Some(5), None));
        assert_eq!(decided(&[(5, 251, false), (7, 20, false)], 1000, 251), (Some(7), None));
        assert_eq!(decided(&[(5, 1, false)], 39, 1), (None, None), "a small one");
    }

    #[test]
    fn for_who_gets_a_snapshot_everything_is_kept_until_the_log_is_too_long() {
        assert_eq!(decided(&[(5, 1080, true)], 1000, 1080), (Some(5), None));
        assert_eq!(decided(&[(5, 1081, true), (7, 900, true)], 1000, 1081), (Some(7), Some(5)));
        assert_eq!(decided(&[(5, 300, false)], 1000, 1081), (None, Some(5)), "its stream holds the log");
    }
}
