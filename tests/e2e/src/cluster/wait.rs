//! Waiting until a cluster is somewhere.

use std::time::Duration;

use flotilla_client::Client;
use flotilla_proto::ctrl_v1::{GroupState, Registry, ShardConfig};
use flotilla_proto::kv_v1::ShardPhase;

use super::eventually::{POLL_INTERVAL, eventually_with_interval};
use super::{Cluster, ClusterView, eventually};

/// Long enough for a loaded machine; nothing waits that long when all is well.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

impl Cluster {
    /// Waits for what `check` finds in a look at all nodes; fails with its reason and the look.
    pub async fn wait_view<T>(
        &self,
        description: &str,
        check: impl FnMut(&ClusterView) -> Result<T, String>,
    ) -> T {
        self.poll_view(POLL_INTERVAL, description, check).await
    }

    /// The same for what lasts a few commits only: looks without a rest.
    pub async fn spin_wait_view<T>(
        &self,
        description: &str,
        check: impl FnMut(&ClusterView) -> Result<T, String>,
    ) -> T {
        self.poll_view(Duration::ZERO, description, check).await
    }

    async fn poll_view<T>(
        &self,
        interval: Duration,
        description: &str,
        mut check: impl FnMut(&ClusterView) -> Result<T, String>,
    ) -> T {
        eventually_with_interval(interval, description, WAIT_TIMEOUT, async || {
            let view = self.view().await;
            check(&view).map_err(|reason| format!("{reason}\n{}", view.describe()))
        })
        .await
    }

    /// Waits until the controller leads and has recorded every node.
    pub(super) async fn wait_bootstrapped(&self) {
        let client = self.client().await;
        let expected = self.nodes();
        eventually("the cluster is born", WAIT_TIMEOUT, async || {
            let registry = client.admin().registry().await.map_err(|error| error.to_string())?;
            let registered: Vec<u64> = registry.nodes.iter().map(|record| record.node).collect();
            if registered == expected {
                Ok(())
            } else {
                Err(format!("registered are {registered:?} of {expected:?}"))
            }
        })
        .await;
    }

    /// Waits for a leader of a group; gives its node.
    pub async fn wait_leader(&self, gid: u64) -> u64 {
        let description = format!("group {gid} has a leader");
        self.wait_view(&description, |view| {
            let leader = view.leader(gid).ok_or("nobody leads")?;
            // Freshly elected, it may not yet know that it may read.
            Ok(leader.node)
        })
        .await
    }

    /// Waits for a leader of a group that is not `node`; gives its node.
    pub async fn wait_leader_other_than(&self, gid: u64, node: u64) -> u64 {
        let description = format!("group {gid} has a leader other than node {node}");
        self.wait_view(&description, |view| {
            let leader = view.leader(gid).filter(|leader| leader.node != node);
            leader.map(|leader| leader.node).ok_or("nobody else leads".to_owned())
        })
        .await
    }

    /// Waits until every live group has settled the latest configuration and serves exactly its shards.
    pub async fn wait_settled(&self, client: &Client) -> ShardConfig {
        let mut reached = None;
        eventually("every shard is where it belongs", WAIT_TIMEOUT, async || {
            let admin = client.admin();
            let config = admin.query(None).await.map_err(|error| error.to_string())?;
            let config = config.config.ok_or("the controller knows no configuration")?;
            let registry = admin.registry().await.map_err(|error| error.to_string())?;
            let view = self.view().await;
            check_settled(&view, &config, &registry)
                .map_err(|reason| format!("{reason}\n{}", view.describe()))?;
            reached = Some(config);
            Ok(())
        })
        .await;
        reached.expect("set when the probe succeeds")
    }

    /// Waits until a group that left has been torn down everywhere.
    pub async fn wait_torn_down(&self, client: &Client, gid: u64) {
        eventually(&format!("group {gid} is torn down"), WAIT_TIMEOUT, async || {
            let registry = client.admin().registry().await.map_err(|error| error.to_string())?;
            let state = registry.group(gid).map(|group| group.state());
            let view = self.view().await;
            let remaining: Vec<u64> = view.replicas(gid).map(|entry| entry.node).collect();
            let gone = state.is_none_or(|state| state == GroupState::TornDown) && remaining.is_empty();
            let view_text = view.describe();
            gone.then_some(()).ok_or(format!("it is {state:?}, with replicas on {remaining:?}\n{view_text}"))
        })
        .await;
    }

    /// Waits until a shard is in this phase at a group's leader.
    pub async fn wait_phase(&self, gid: u64, shard: u32, expected: ShardPhase) {
        self.wait_view(&format!("shard {shard} is {expected:?} at group {gid}"), |view| {
            let phase = view.phase(gid, shard);
            if phase == expected { Ok(()) } else { Err(format!("it is {phase:?}")) }
        })
        .await;
    }
}

/// Whether every live group has settled `config` and serves exactly its shards.
pub fn check_settled(view: &ClusterView, config: &ShardConfig, registry: &Registry) -> Result<(), String> {
    let live = registry.groups.iter().filter(|group| group.gid > 0 && group.state() == GroupState::Live);
    for group in live {
        let gid = group.gid;
        let status = view.group(gid).ok_or(format!("group {gid} has no leader"))?;
        if status.settled < config.num {
            return Err(format!("group {gid} has settled {} of {}", status.settled, config.num));
        }
        let serving = status.shards.iter().filter(|shard| shard.phase() == ShardPhase::Serving);
        let mut serving: Vec<u32> = serving.map(|shard| shard.shard).collect();
        serving.sort_unstable();
        let expected = super::shards_of(config, gid);
        if serving != expected {
            return Err(format!("group {gid} serves {serving:?} instead of {expected:?}"));
        }
    }
    Ok(())
}
