//! The way back, as the controller knows it: one row, for the latest restore into this cluster.
//!
//! ```text
//!   (none) --open--> Open --publish--> Published    for good: a cluster is restored once
//!      ^               |
//!      |               `----abandon--> Abandoned    groups begin anew, empty; another may be opened
//! ```
//!
//! While it is open no configuration follows, and every group refuses reads and writes. One command publishes or
//! abandons the lot; the groups find out by themselves what became of it, so it does not matter who asked, or
//! whether whoever asked is still there.

/// The latest restore into this cluster.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct RestoreRecord {
    /// Which: from the dump's manifest, so that whoever restores the same dump means the same restore.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// How far it is.
    #[prost(enumeration = "RestoreOutcome", tag = "2")]
    pub outcome: i32,
    /// The configuration at which every group restores: another one for each try.
    #[prost(uint64, tag = "3")]
    pub config: u64,
    /// Of an abandoned one: the configuration from which groups count as never used.
    #[prost(uint64, tag = "4")]
    pub fresh_config: u64,
    /// Where the dump is.
    #[prost(string, tag = "5")]
    pub url: String,
    /// The cluster that was dumped.
    #[prost(string, tag = "6")]
    pub source: String,
    /// Of an abandoned one: why, for people.
    #[prost(string, tag = "7")]
    pub reason: String,
    /// When it was opened, in milliseconds since 1970 UTC.
    #[prost(uint64, tag = "8")]
    pub opened_ms: u64,
    /// When it was published or abandoned; 0 before.
    #[prost(uint64, tag = "9")]
    pub ended_ms: u64,
}

/// How far a [`RestoreRecord`] is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, prost::Enumeration)]
#[repr(i32)]
pub enum RestoreOutcome {
    /// Rows come in, nothing is served.
    Open = 0,
    /// All is there and was counted: groups serve it.
    Published = 1,
    /// It came to nothing: groups begin anew, empty.
    Abandoned = 2,
}

impl RestoreRecord {
    /// Whether it holds the configuration still, and every group silent.
    pub fn is_open(&self) -> bool {
        self.outcome() == RestoreOutcome::Open
    }
}
