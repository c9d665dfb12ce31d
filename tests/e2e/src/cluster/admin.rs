//! Admin operations through the client library. Any error fails the test.

use flotilla_client::Client;
use flotilla_proto::ctrl_v1::{NewGroup, Registry, ShardConfig};
use flotilla_types::slot::shard_of_key;
use flotilla_types::{GroupId, ShardId};

use super::Cluster;

/// Groups to join: each gid with the nodes of its replicas.
pub type GroupSpecs<'a> = &'a [(u64, &'a [u64])];

/// Converts group specs to their protobuf form.
pub fn new_groups(groups: GroupSpecs<'_>) -> Vec<NewGroup> {
    groups.iter().map(|(gid, nodes)| NewGroup { gid: *gid, nodes: nodes.to_vec() }).collect()
}

impl Cluster {
    /// Joins groups and waits until all resulting moves have finished. Returns the new config number.
    pub async fn join(&self, client: &Client, groups: GroupSpecs<'_>) -> u64 {
        let num = self.join_no_wait(client, groups).await;
        self.wait_settled(client).await;
        num
    }

    /// Joins groups without waiting for the moves. Returns the new config number.
    pub async fn join_no_wait(&self, client: &Client, groups: GroupSpecs<'_>) -> u64 {
        let result = client.admin().join(new_groups(groups)).await;
        result.unwrap_or_else(|error| panic!("join {groups:?}: {error}")).config
    }

    /// Removes groups and waits until all resulting moves have finished. Returns the new config number.
    pub async fn leave(&self, client: &Client, gids: &[u64]) -> u64 {
        let num = self.leave_no_wait(client, gids).await;
        self.wait_settled(client).await;
        num
    }

    /// Removes groups without waiting for the moves. Returns the new config number.
    pub async fn leave_no_wait(&self, client: &Client, gids: &[u64]) -> u64 {
        let result = client.admin().leave(gids.iter().copied().map(GroupId)).await;
        result.unwrap_or_else(|error| panic!("leave {gids:?}: {error}")).config
    }

    /// Moves a shard and waits until the move has finished. Returns the resulting config number.
    pub async fn move_shard(&self, client: &Client, shard: u32, gid: u64) -> u64 {
        let num = self.move_no_wait(client, shard, gid).await;
        self.wait_settled(client).await;
        num
    }

    /// Requests a shard move without waiting for it. Returns the resulting config number.
    pub async fn move_no_wait(&self, client: &Client, shard: u32, gid: u64) -> u64 {
        let result = client.admin().move_shard(ShardId(shard), GroupId(gid)).await;
        result.unwrap_or_else(|error| panic!("move {shard} {gid}: {error}")).config
    }

    /// Returns the latest config, read from the controller leader.
    pub async fn config(&self, client: &Client) -> ShardConfig {
        let response = client.admin().query(None).await;
        response
            .unwrap_or_else(|error| panic!("query: {error}"))
            .config
            .expect("the latest config always exists")
    }

    /// Returns the registry of nodes and groups, read from the controller leader.
    pub async fn registry(&self, client: &Client) -> Registry {
        client.admin().registry().await.unwrap_or_else(|error| panic!("registry: {error}"))
    }
}

/// Returns the shards that `config` assigns to group `gid`.
pub fn shards_of(config: &ShardConfig, gid: u64) -> Vec<u32> {
    config.owners().filter(|(_, owner)| owner.get() == gid).map(|(shard, _)| shard.get()).collect()
}

/// Returns the `nth` key of the form `key-N` that hashes to `shard`, out of `shards` shards.
pub fn key_in_shard(shard: u32, shards: u32, nth: usize) -> String {
    let mut keys = (0..)
        .map(|n| format!("key-{n}"))
        .filter(|key| shard_of_key(key.as_bytes(), shards) == ShardId(shard));
    keys.nth(nth).expect("the iterator is infinite")
}
