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

use super::Standby;
pub use super::generated::restore_record::RestoreOutcome;
pub use super::generated::standby_action::Step as StandbyStep;
pub use super::generated::{Promotion, RestoreRecord, StagedPoint, StandbyAction};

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
