//! The workloads that clients can run.

use std::fmt;
use std::str::FromStr;

use serde::{Serialize, Serializer};

/// The operation that every client of a run repeats.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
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
}

impl Op {
    /// All workloads.
    pub const ALL: [Self; 5] = [Self::Put, Self::Get, Self::Append, Self::Mixed, Self::Scan];

    /// Returns the name used on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Append => "append",
            Self::Mixed => "mixed",
            Self::Scan => "scan",
        }
    }

    /// Returns whether the keys must be prefilled before the run.
    pub fn needs_existing_keys(self) -> bool {
        matches!(self, Self::Get | Self::Mixed | Self::Scan)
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
        let found = Self::ALL.into_iter().find(|op| op.name() == text);
        found.ok_or_else(|| format!("unknown operation {text:?}: choose put, get, append, mixed or scan"))
    }
}

impl Serialize for Op {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}
