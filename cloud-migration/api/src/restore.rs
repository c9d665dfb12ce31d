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

/// The latest restore into this cluster.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RestoreRecord {
    /// The restore id. It is derived from the dump's manifest, so all attempts to restore one dump share it.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The state of the restore.
    #[prost(enumeration = "RestoreOutcome", tag = "2")]
    pub outcome: i32,
    /// The config at which the groups restore. It differs for each attempt.
    #[prost(uint64, tag = "3")]
    pub config: u64,
    /// For an abandoned restore, the new config under which the groups start again, empty.
    #[prost(uint64, tag = "4")]
    pub fresh_config: u64,
    /// The URL of the dump.
    #[prost(string, tag = "5")]
    pub url: String,
    /// The id of the cluster that was dumped.
    #[prost(string, tag = "6")]
    pub source: String,
    /// For an abandoned restore, a human-readable reason.
    #[prost(string, tag = "7")]
    pub reason: String,
    /// When the restore was opened, as Unix milliseconds.
    #[prost(uint64, tag = "8")]
    pub opened_ms: u64,
    /// When the restore was published or abandoned, as Unix milliseconds. 0 while it is open.
    #[prost(uint64, tag = "9")]
    pub ended_ms: u64,
}

/// The state of a restore.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum RestoreOutcome {
    /// The groups are importing rows and serve no requests.
    Open = 0,
    /// All rows were imported and verified, and the groups serve them.
    Published = 1,
    /// The restore was aborted, and the groups discard the imported rows.
    Abandoned = 2,
}

impl RestoreRecord {
    /// Returns whether the restore is in progress, which blocks config changes and client requests.
    pub fn is_open(&self) -> bool {
        self.outcome() == RestoreOutcome::Open
    }
}
