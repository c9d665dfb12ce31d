//! The workloads that clients can run.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::bench::ycsb::Ycsb;

/// The operation that every client of a run repeats.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(into = "&'static str", try_from = "String")]
pub enum Op {
    /// Sets a key's value.
    Put,
    /// Reads a key linearizably.
    Get,
    /// Appends `value_bytes` bytes to a key's value.
    Append,
    /// Reads or writes a key, chosen at random according to `reads_percent`.
    Mixed,
    /// Reads `scan_rows` consecutive keys.
    Scan,
    /// Sets two keys in one transaction. The Flotilla client picks two groups, if the cluster has several.
    Txn,
    /// The same with keys of one group, which are usually in different shards.
    TxnLocal,
    /// Draws each operation from a mix of YCSB. Keys are always zipfian.
    Ycsb(Ycsb),
}

impl Op {
    /// All workloads.
    pub const ALL: [Self; 13] = [
        Self::Put,
        Self::Get,
        Self::Append,
        Self::Mixed,
        Self::Scan,
        Self::Txn,
        Self::TxnLocal,
        Self::Ycsb(Ycsb::A),
        Self::Ycsb(Ycsb::B),
        Self::Ycsb(Ycsb::C),
        Self::Ycsb(Ycsb::D),
        Self::Ycsb(Ycsb::E),
        Self::Ycsb(Ycsb::F),
    ];

    /// Returns the name used on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Append => "append",
            Self::Mixed => "mixed",
            Self::Scan => "scan",
            Self::Txn => "txn",
            Self::TxnLocal => "txn-local",
            Self::Ycsb(Ycsb::A) => "ycsb-a",
            Self::Ycsb(Ycsb::B) => "ycsb-b",
            Self::Ycsb(Ycsb::C) => "ycsb-c",
            Self::Ycsb(Ycsb::D) => "ycsb-d",
            Self::Ycsb(Ycsb::E) => "ycsb-e",
            Self::Ycsb(Ycsb::F) => "ycsb-f",
        }
    }

    /// Returns whether the keys must be prefilled before the run.
    pub fn needs_existing_keys(self) -> bool {
        !matches!(self, Self::Put | Self::Append | Self::Txn | Self::TxnLocal)
    }
}

impl fmt::Display for Op {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Op {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::ALL.into_iter().find(|op| op.name() == text).ok_or_else(|| {
            let names = "put, get, append, mixed, scan, txn, txn-local or ycsb-a to ycsb-f";
            format!("unknown operation {text:?}: choose {names}")
        })
    }
}

impl From<Op> for &'static str {
    fn from(op: Op) -> Self {
        op.name()
    }
}

impl TryFrom<String> for Op {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}
