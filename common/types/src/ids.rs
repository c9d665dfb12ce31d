//! Typed identifiers. Request handlers convert the integers on the wire to these types, so that ids of
//! different kinds cannot be mixed up.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

macro_rules! id {
    ($(#[$doc:meta])* $name:ident, $inner:ty, $prefix:literal) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl $name {
            /// Returns the raw number.
            pub const fn get(self) -> $inner {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }

        impl From<$inner> for $name {
            fn from(value: $inner) -> Self {
                Self(value)
            }
        }

        impl FromStr for $name {
            type Err = std::num::ParseIntError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                text.parse().map(Self)
            }
        }
    };
}

id!(
    /// Identifies a node: one process with a data directory and a gRPC port. The operator chooses it, from 1
    /// up.
    NodeId, u64, "n"
);
id!(
    /// Identifies a Raft group (a gid). Group 0 is the controller; groups from 1 up own shards.
    GroupId, u64, "g"
);
id!(
    /// Identifies a shard, a partition of the key space. Shards are numbered from 0.
    ShardId, u32, "s"
);
id!(
    /// The number of a config. Config 0 assigns no shards.
    ConfigNum, u64, "c"
);
id!(
    /// Identifies a Raft member. The controller issues it for one replica on one disk and never reuses it.
    MemberId, u64, "m"
);
id!(
    /// Identifies a client for write deduplication: 64 random bits that the client generates.
    ClientId, u64, "client-"
);
id!(
    /// The value of a shard's write counter after a write. It only increases, also across shard moves.
    Version, u64, "v"
);
id!(
    /// Identifies a data directory: 64 random bits generated when it is created. Wiping the directory changes
    /// it.
    DiskId, u64, "disk-"
);

/// The incarnation of a group: the number of the config that its Join created. It distinguishes groups that
/// reuse a gid.
pub type Incarnation = ConfigNum;

impl GroupId {
    /// The controller's Raft group.
    pub const CONTROLLER: GroupId = GroupId(0);
    /// The owner of a shard that is not assigned, which occurs only before the first Join.
    pub const UNASSIGNED: GroupId = GroupId(0);
}

impl ConfigNum {
    /// Returns the next config number.
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Returns the previous config number, or 0 for config 0.
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

impl Version {
    /// Returns the version after one more write.
    pub const fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

/// Identifies a cluster: 128 random bits generated at bootstrap. Displayed as 32 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ClusterId(pub u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster-{:032x}", self.0)
    }
}

/// The error for a string that is not a valid [`ClusterId`].
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("cluster id {0:?} is not 32 hexadecimal digits")]
pub struct ClusterIdError(String);

impl FromStr for ClusterId {
    type Err = ClusterIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let hex = text.len() == 32 && text.bytes().all(|b| b.is_ascii_hexdigit());
        let value = hex.then(|| u128::from_str_radix(text, 16).ok()).flatten();
        value.map(Self).ok_or_else(|| ClusterIdError(text.to_owned()))
    }
}

impl Serialize for ClusterId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ClusterId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_id_round_trips_and_refuses_other_text() {
        let id = ClusterId(0x1234_5678_9abc_def0_0fed_cba9_8765_4321);
        assert_eq!(id.to_string().parse(), Ok(id));
        assert!("+1234567890123456789012345678901".parse::<ClusterId>().is_err());
        assert!("12".parse::<ClusterId>().is_err());
    }
}
