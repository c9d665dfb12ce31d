//! A config: a numbered assignment of shards to groups. The members of each group are in the controller's
//! registry, not here.

use serde::Serialize;

use crate::ids::{ConfigNum, GroupId, ShardId};

/// An assignment of every shard to a group. A config is immutable; each change creates the next number.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message, Serialize)]
pub struct ShardConfig {
    /// The config number. Config 0 assigns no shards.
    #[prost(uint64, tag = "1")]
    pub num: u64,
    /// The gid of each shard's owner, indexed by shard. 0 means unassigned, which occurs only before the
    /// first Join.
    #[prost(uint64, repeated, tag = "2")]
    pub shards: Vec<u64>,
    /// The [cluster version](crate::cluster_version). It never decreases from one config to the next.
    #[prost(uint32, tag = "3")]
    pub cluster_version: u32,
}

impl ShardConfig {
    /// Returns the config number.
    pub fn number(&self) -> ConfigNum {
        ConfigNum(self.num)
    }

    /// Returns the owner of `shard`, or [`GroupId::UNASSIGNED`] if the shard does not exist.
    pub fn owner(&self, shard: ShardId) -> GroupId {
        self.shards.get(shard.get() as usize).map_or(GroupId::UNASSIGNED, |gid| GroupId(*gid))
    }

    /// Returns every shard with its owner, in shard order.
    pub fn owners(&self) -> impl Iterator<Item = (ShardId, GroupId)> + '_ {
        (0u32..).zip(&self.shards).map(|(shard, gid)| (ShardId(shard), GroupId(*gid)))
    }
}
