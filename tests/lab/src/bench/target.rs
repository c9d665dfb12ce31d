//! The systems that can be benchmarked.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::bench::op::Op;
use crate::bench::ycsb::Ycsb;

/// A kind of system under test.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Target {
    /// A Flotilla cluster.
    Flotilla,
    /// A Flotilla cluster, through the gateway's gRPC service.
    Gateway,
    /// An etcd cluster.
    Etcd,
    /// A Redis server.
    Redis,
}

impl Target {
    /// All targets.
    pub const ALL: [Self; 4] = [Self::Flotilla, Self::Gateway, Self::Etcd, Self::Redis];

    /// Returns the name used on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Flotilla => "flotilla",
            Self::Gateway => "gateway",
            Self::Etcd => "etcd",
            Self::Redis => "redis",
        }
    }

    /// Returns an error message if this target does not support `op`.
    pub fn unsupported_reason(self, op: Op) -> Option<&'static str> {
        match (self, op) {
            (Self::Etcd, Op::Append) => {
                Some("etcd does not support append: choose --op put, get, mixed or scan")
            }
            (Self::Redis, Op::Scan | Op::Ycsb(Ycsb::E)) => {
                Some("redis does not support ordered scans: choose --op put, get, append or mixed")
            }
            _ => None,
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for Target {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|target| target.name() == text);
        found.ok_or_else(|| format!("unknown target {text:?}: choose flotilla, gateway, etcd or redis"))
    }
}
