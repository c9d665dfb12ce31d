//! The controller's record of the latest restore into this cluster. Publishing a restore completes it and
//! makes its data visible.
//!
//! ```text
//!   (none) --open--> Open --publish--> Published    final: a cluster is restored only once
//!                     ^ |
//!                open | | abandon
//!                     | v
//!                  Abandoned                        the groups are empty again
//! ```
//!
//! While a restore is open, no new config is created and every group refuses reads and writes. One controller
//! command publishes or abandons it for all groups. Each group polls the controller for that decision, so the
//! decision takes effect even if the node that ran the restore has died.

use super::{JobFailure, Standby, StandbyBase};
use crate::ctrl::AccessRules;

pub use super::generated::RestoreRecord;
pub use super::generated::restore_record::RestoreOutcome;

impl RestoreRecord {
    /// Returns whether the restore is in progress, which blocks config changes and client requests.
    pub fn is_open(&self) -> bool {
        self.outcome() == RestoreOutcome::Open
    }

    /// Returns whether the restore is open and is not yet adding increments, which may go on for months.
    pub fn is_loading_dump(&self) -> bool {
        self.is_open() && self.standby.as_ref().is_none_or(|standby| !standby.base_loaded)
    }

    /// Returns the state of the restore if it is open and reads a continuous backup.
    pub fn open_standby(&self) -> Option<&Standby> {
        self.standby.as_ref().filter(|_| self.is_open())
    }

    /// Returns whether a request to restore the continuous backup at `url` repeats the one that started this
    /// restore.
    pub fn is_same_request(&self, url: &str, request: &Standby) -> bool {
        let is_same = |own: &Standby| own.follows == request.follows && own.at_ms == request.at_ms;
        self.outcome() != RestoreOutcome::Abandoned
            && self.url == url
            && self.standby.as_ref().is_some_and(is_same)
    }
}

impl Standby {
    /// Returns the age at `now_ms` of the point that the cluster holds, in milliseconds, if it holds one.
    pub fn lag_ms(&self, now_ms: u64) -> Option<u64> {
        (self.point != 0).then(|| now_ms.saturating_sub(self.point_ms))
    }

    /// Returns whether the cluster holds `point` of `chain`, or a later one.
    pub fn has_reached(&self, chain: u64, point: u64) -> bool {
        self.point != 0 && (self.base.chain, self.point) >= (chain, point)
    }

    /// Returns whether the cluster holds the point at which it is to be published.
    pub fn is_complete(&self) -> bool {
        self.point != 0 && self.point == self.stop_point
    }
}

/// A change to the open restore of a continuous backup.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct StandbyAction {
    /// The restore id.
    #[prost(fixed64, tag = "1")]
    pub restore: u64,
    /// The [`Standby::revision`] that the sender has seen. `Promote` ignores it.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// The change. A missing one is refused as invalid.
    #[prost(oneof = "StandbyStep", tags = "3, 4, 5, 6, 7, 8, 9, 10")]
    pub step: Option<StandbyStep>,
}

/// The kinds of [`StandbyAction`]. Operators send `Promote`, and the controller's leader the rest.
#[derive(Clone, PartialEq, Eq, Hash, prost::Oneof)]
pub enum StandbyStep {
    /// Records how many bytes of the base are imported, and that nothing is failing.
    #[prost(uint64, tag = "3")]
    Progress(u64),
    /// Records why the restore makes no progress.
    #[prost(message, tag = "4")]
    Failing(JobFailure),
    /// Abandons the restore because of this failure.
    #[prost(message, tag = "5")]
    Abandon(JobFailure),
    /// Begins a round, whose number is the next revision. The sender has seen the base verified and the
    /// committed round applied in all groups.
    #[prost(message, tag = "6")]
    Begin(()),
    /// Commits the round that began last. The sender has staged it in all groups.
    #[prost(message, tag = "7")]
    Commit(StagedPoint),
    /// Discards the data and starts again with this base.
    #[prost(message, tag = "8")]
    Reload(StandbyBase),
    /// Stops following at the point that the cluster holds.
    #[prost(message, tag = "9")]
    Promote(Promotion),
    /// Publishes the restore and adds its users. The sender has seen the committed round applied.
    #[prost(message, tag = "10")]
    Publish(()),
}

/// The point at which a round ends.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct StagedPoint {
    /// The number of the point.
    #[prost(uint64, tag = "1")]
    pub point: u64,
    /// Its time, as Unix milliseconds.
    #[prost(uint64, tag = "2")]
    pub time_ms: u64,
    /// Its users and roles. Absent if they are those of the previous round.
    #[prost(message, optional, tag = "3")]
    pub access: Option<AccessRules>,
}

/// The condition and the options of a promotion.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct Promotion {
    /// The chain of `min_point`.
    #[prost(uint64, tag = "1")]
    pub chain: u64,
    /// The earliest point that may be published.
    #[prost(uint64, tag = "2")]
    pub min_point: u64,
    /// Unless empty, the [`AccessRules::digest`] that the point must have. Its users are then enabled.
    #[prost(string, tag = "3")]
    pub access_digest: String,
}
