//! Invariants that every cluster must satisfy at the end of a test.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_proto::kv_v1::ShardPhase;

use super::view::fetch_digest;
use super::{Cluster, ClusterView, eventually};

/// How long the replicas of a group may take to reach the same applied index.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The number of attempts to fetch a group's digests that fit into the wait for them.
const DIGEST_ATTEMPTS_MIN: u32 = 6;

impl Cluster {
    /// Ends a test. Asserts that replicas have equal digests, that no two groups serve the same shard, and
    /// that no node panicked or exited unexpectedly.
    pub async fn finish(self) {
        self.finish_within(WAIT_TIMEOUT).await;
    }

    /// Like [`Self::finish`], with the `limit` of [`Self::check_digests_within`].
    pub async fn finish_within(&self, limit: Duration) {
        self.check_digests_within(limit).await;
        check_single_owner(&self.view().await).unwrap_or_else(|reason| panic!("{reason}"));
        self.check_process_health();
    }

    /// Waits until the replicas of each group are at the same applied index, and asserts that their digests
    /// are equal. Replicas on nodes that are down are not checked.
    pub async fn check_digests(&self) {
        self.check_digests_within(WAIT_TIMEOUT).await;
    }

    /// Like [`Self::check_digests`], but waits up to `limit` for each group, whose data may be large.
    pub async fn check_digests_within(&self, limit: Duration) {
        let view = self.view().await;
        let gids: BTreeSet<u64> = view
            .nodes
            .values()
            .flat_map(|status| status.replicas.iter().map(|replica| replica.gid))
            .collect();
        for gid in gids {
            eventually(&format!("the replicas of group {gid} have converged"), limit, async || {
                let view = self.view().await;
                let nodes: Vec<u64> = view.replicas(gid).map(|entry| entry.node).collect();
                self.compare_digests(gid, &nodes, limit / DIGEST_ATTEMPTS_MIN).await
            })
            .await;
        }
    }

    async fn compare_digests(&self, gid: u64, nodes: &[u64], limit: Duration) -> Result<(), String> {
        let mut fetches = Vec::new();
        for node in nodes {
            fetches.push(fetch_digest(&self.env, &self.node(*node).spec().listen, gid, limit));
        }
        let fetched = futures::future::try_join_all(fetches).await?;
        let found: BTreeMap<u64, (u64, u64)> = nodes.iter().copied().zip(fetched).collect();
        let indices: BTreeSet<u64> = found.values().map(|(applied, _)| *applied).collect();
        if indices.len() > 1 {
            return Err(format!("the applied indexes differ: {found:?}"));
        }
        let digests: BTreeSet<u64> = found.values().map(|(_, digest)| *digest).collect();
        assert!(
            digests.len() <= 1,
            "group {gid}: replicas at the same index differ (node, (index, digest)): {found:x?}"
        );
        Ok(())
    }

    /// Asserts that no node panicked or exited unexpectedly. Panics are detected by their message in the log.
    pub fn check_process_health(&self) {
        for (node, process) in &self.nodes {
            let log = process.log_text();
            let panic = log.lines().find(|line| line.contains("panicked at"));
            assert!(
                panic.is_none(),
                "node {node} panicked: {}\n{}",
                panic.unwrap_or_default(),
                process.log_tail()
            );
            if let Some(status) = process.exit_status() {
                panic!("node {node} exited unexpectedly with {status}:\n{}", process.log_tail());
            }
        }
    }
}

/// Checks that no two group leaders report serving the same shard.
///
/// A view is not atomic, because the nodes respond at slightly different times and a shard can move in
/// between. Two groups therefore only conflict if they report the same config number for the shard.
///
/// # Errors
/// Names the shard and the two groups that serve it.
pub fn check_single_owner(view: &ClusterView) -> Result<(), String> {
    let mut owners: BTreeMap<(u32, u64), u64> = BTreeMap::new();
    let gids: BTreeSet<u64> =
        view.nodes.values().flat_map(|status| status.replicas.iter().map(|replica| replica.gid)).collect();
    for gid in gids {
        for shard in view.group(gid).into_iter().flat_map(|group| &group.shards) {
            // A `BePulling` shard is still served, but as of the previous config.
            if !matches!(shard.phase(), ShardPhase::Serving | ShardPhase::Gcing) {
                continue;
            }
            if let Some(other) = owners.insert((shard.shard, shard.config), gid) {
                let config = shard.config;
                let shard = shard.shard;
                return Err(format!("groups {other} and {gid} both serve shard {shard} at config {config}"));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_proto::kv_v1::{GetStatusResponse, GroupStatus, ReplicaStatus, ShardStatus};

    fn view(shards: &[(u64, u32, u64)]) -> ClusterView {
        let mut view = ClusterView::default();
        for (gid, shard, config) in shards {
            let shard = ShardStatus {
                shard: *shard,
                config: *config,
                phase: ShardPhase::Serving.into(),
                ..Default::default()
            };
            let group = GroupStatus { shards: vec![shard], ..Default::default() };
            let role = "leader".to_owned();
            let replica = ReplicaStatus { gid: *gid, role, group: Some(group), ..Default::default() };
            view.nodes.insert(*gid, GetStatusResponse { replicas: vec![replica], ..Default::default() });
        }
        view
    }

    #[test]
    fn two_owners_of_one_shard_are_detected() {
        assert_eq!(check_single_owner(&view(&[(1, 0, 5), (2, 1, 5)])), Ok(()));
        assert_eq!(check_single_owner(&view(&[(1, 0, 5), (2, 0, 6)])), Ok(()), "the configs differ");
        assert!(check_single_owner(&view(&[(1, 0, 5), (2, 0, 5)])).is_err());
    }
}
