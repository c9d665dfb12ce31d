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

pub use super::generated::RestoreRecord;
pub use super::generated::restore_record::RestoreOutcome;

impl RestoreRecord {
    /// Returns whether the restore is in progress, which blocks config changes and client requests.
    pub fn is_open(&self) -> bool {
        self.outcome() == RestoreOutcome::Open
    }
}
