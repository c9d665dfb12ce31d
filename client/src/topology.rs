//! The client's cache of the cluster topology: the latest config and registry, the leader of each group, and
//! the group that serves each moving shard.
//!
//! The cache only determines where a request is sent first. Every node checks leadership and shard ownership
//! itself, so a stale entry costs a retry but never causes a wrong result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{GroupState, Registry, ShardConfig};
use flotilla_types::limits::SHARDS_MAX;
use flotilla_types::{ShardId, shard_of_key};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The latest config and registry known to the client. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TopologyView {
    /// The assignment of shards to groups.
    pub config: Arc<ShardConfig>,
    /// The nodes, the groups and the placement of their replicas.
    pub registry: Arc<Registry>,
}

impl TopologyView {
    /// Returns the shard of `key`, or `None` if the shard count is not known yet.
    pub(crate) fn shard(&self, key: &[u8]) -> Option<ShardId> {
        let shards = self.registry.shards;
        (1..=SHARDS_MAX).contains(&shards).then(|| shard_of_key(key, shards))
    }

    /// Returns the addresses of a group's replicas. The list is empty for a torn-down group: redirects may
    /// still name it, but its hosts may be switched off.
    pub(crate) fn addresses(&self, gid: u64) -> Vec<Arc<str>> {
        let group = self.registry.group(gid).filter(|group| group.state() != GroupState::TornDown);
        let replicas = group.map_or(&[][..], |group| &group.replicas);
        replicas.iter().filter_map(|replica| self.address(replica.node)).collect()
    }

    pub(crate) fn address(&self, node: u64) -> Option<Arc<str>> {
        let record = self.registry.node(node)?;
        (!record.address.is_empty()).then(|| record.address.as_str().into())
    }
}

/// The maximum number of cached old configs. They are used only to find a shard's previous owners.
const OLD_CONFIGS_MAX: usize = 64;
/// The maximum number of controller addresses cached from leader hints.
const CONTROLLERS_MAX: usize = 16;
/// The number of failed addresses that are remembered.
const FAILED_MAX: usize = 64;
/// For how long a report of a missing quorum explains the failures of calls. It covers attempts that time out
/// on the missing nodes.
const NO_QUORUM_AGE_MAX: Duration = Duration::from_secs(20);

pub(crate) struct TopologyCache {
    /// The endpoints from the client's options, which are the last resort for reaching the controller.
    pub endpoints: Vec<Arc<str>>,
    views: watch::Sender<TopologyView>,
    /// Tells the `topology_updates` task to query the controller for the latest topology.
    pub refresh_needed: Notify,
    cache: Mutex<RoutingCache>,
}

#[derive(Default)]
struct RoutingCache {
    /// The address of each group's last known leader, and when that was last confirmed, by gid.
    leaders: BTreeMap<u64, (Instant, Arc<str>)>,
    /// The serving group of each shard that is served by a group other than its owner in the config, usually
    /// because it is moving.
    owner_overrides: BTreeMap<u32, u64>,
    /// The latest report that a group has no quorum, by gid. All calls share it, because a call that waits
    /// for a permit or for an unreachable node gets no report of its own.
    no_quorum: BTreeMap<u64, (Instant, String)>,
    controllers: Vec<Arc<str>>,
    /// An endpoint that has answered a call to the controller and has not failed since.
    answering_endpoint: Option<Arc<str>>,
    /// The addresses at which attempts have failed, with the latest failure last.
    failed: Vec<Arc<str>>,
    old_configs: BTreeMap<u64, Arc<ShardConfig>>,
}

impl TopologyCache {
    pub fn new(endpoints: Vec<Arc<str>>) -> Self {
        let views = watch::Sender::new(TopologyView::default());
        Self { endpoints, views, refresh_needed: Notify::new(), cache: Mutex::default() }
    }

    pub fn view(&self) -> TopologyView {
        self.views.borrow().clone()
    }

    pub fn subscribe(&self) -> watch::Receiver<TopologyView> {
        self.views.subscribe()
    }

    /// Stores `config` and `registry` if they are newer than the cached ones.
    pub fn update(&self, config: Option<ShardConfig>, registry: Option<Registry>) {
        self.views.send_if_modified(|view| {
            let config =
                config.filter(|config| config.num > view.config.num || view.config.shards.is_empty());
            let registry = registry.filter(|registry| {
                registry.revision > view.registry.revision || view.registry.cluster.is_empty()
            });
            let changed = config.is_some() || registry.is_some();
            if let Some(config) = config {
                view.config = Arc::new(config);
            }
            if let Some(registry) = registry {
                view.registry = Arc::new(registry);
            }
            changed
        });
    }

    /// See [`TopologyView::shard`].
    pub fn shard(&self, key: &[u8]) -> Option<ShardId> {
        self.views.borrow().shard(key)
    }

    /// Returns the group to send requests for `shard` to, or `None` if the shard is unassigned.
    pub fn owner(&self, shard: ShardId) -> Option<u64> {
        let owner = self.views.borrow().config.owner(shard).get();
        let owner_override = self.cache.lock().owner_overrides.get(&shard.get()).copied();
        owner_override.or((owner != 0).then_some(owner))
    }

    /// Partitions `shards` by their [`Self::owner`], and keeps their order.
    pub fn split_by_owner(&self, shards: &[ShardId]) -> BTreeMap<Option<u64>, Vec<ShardId>> {
        let config = self.views.borrow().config.clone();
        let overrides = self.cache.lock().owner_overrides.clone();
        let owner =
            |shard: ShardId| overrides.get(&shard.get()).copied().unwrap_or(config.owner(shard).get());
        let mut parts: BTreeMap<_, Vec<ShardId>> = BTreeMap::new();
        for run in shards.chunk_by(|left, right| owner(*left) == owner(*right)) {
            parts.entry(Some(owner(run[0])).filter(|gid| *gid != 0)).or_default().extend_from_slice(run);
        }
        parts
    }

    /// Records that group `gid` serves `shard`, according to a reply or a redirect.
    pub fn set_serving_group(&self, shard: ShardId, gid: u64) {
        let owner = self.views.borrow().config.owner(shard).get();
        let owner_overrides = &mut self.cache.lock().owner_overrides;
        if owner == gid {
            owner_overrides.remove(&shard.get());
        } else {
            owner_overrides.insert(shard.get(), gid);
        }
    }

    /// Removes the override for `shard` if it points to `gid`.
    pub fn clear_serving_group(&self, shard: ShardId, gid: u64) {
        let owner_overrides = &mut self.cache.lock().owner_overrides;
        if owner_overrides.get(&shard.get()) == Some(&gid) {
            owner_overrides.remove(&shard.get());
        }
    }

    /// Records that group `gid` does not serve `shard`. `hinted_gid` (0 for none) and `config` are from its
    /// redirect.
    pub fn on_redirect(&self, shard: ShardId, gid: u64, hinted_gid: u64, config: u64) {
        self.clear_serving_group(shard, gid);
        if hinted_gid == 0 || config > self.view().config.num {
            self.refresh_needed.notify_one();
        }
    }

    pub fn leader(&self, gid: u64) -> Option<Arc<str>> {
        self.cache.lock().leaders.get(&gid).map(|(_, address)| address.clone())
    }

    /// Returns when the cached leader of group `gid` was last confirmed, and the id of its node.
    pub fn leader_node(&self, gid: u64) -> Option<(Instant, u64)> {
        let (at, address) = self.cache.lock().leaders.get(&gid)?.clone();
        let view = self.views.borrow();
        let mut nodes = view.registry.group(gid)?.replicas.iter().map(|replica| replica.node);
        Some((at, nodes.find(|node| view.registry.node(*node).is_some_and(|it| *it.address == *address))?))
    }

    /// Caches `address` as the leader of group `gid`.
    pub fn set_leader(&self, gid: u64, address: &Arc<str>) {
        self.cache.lock().leaders.insert(gid, (Instant::now(), address.clone()));
    }

    /// Records a replica's report that group `gid` has no quorum.
    pub fn set_no_quorum(&self, gid: u64, message: String) {
        self.cache.lock().no_quorum.insert(gid, (Instant::now(), message));
    }

    /// Records that group `gid` has answered as only a group with a quorum does.
    pub fn clear_no_quorum(&self, gid: u64) {
        self.cache.lock().no_quorum.remove(&gid);
    }

    /// Returns the latest report that group `gid` has no quorum, unless it is out of date.
    pub fn no_quorum(&self, gid: u64) -> Option<String> {
        let cache = self.cache.lock();
        let (at, message) = cache.no_quorum.get(&gid)?;
        (at.elapsed() <= NO_QUORUM_AGE_MAX).then(|| message.clone())
    }

    /// Removes the cached leader of group `gid` if it is `address`.
    pub fn clear_leader(&self, gid: u64, address: &Arc<str>) {
        let leaders = &mut self.cache.lock().leaders;
        if leaders.get(&gid).is_some_and(|(_, leader)| leader == address) {
            leaders.remove(&gid);
        }
    }

    /// Records that `address` has answered, if it is one of the endpoints.
    pub fn record_answer(&self, address: &Arc<str>) {
        if self.endpoints.contains(address) {
            self.cache.lock().answering_endpoint = Some(address.clone());
        }
    }

    /// Records that a call to `address` has failed.
    pub fn record_failure(&self, address: &Arc<str>) {
        self.cache.lock().answering_endpoint.take_if(|answering| answering == address);
        self.try_last(address);
    }

    /// Makes later searches for a leader ask `address` after the other replicas.
    pub fn try_last(&self, address: &Arc<str>) {
        let failed = &mut self.cache.lock().failed;
        failed.retain(|other| other != address);
        if failed.len() == FAILED_MAX {
            failed.remove(0);
        }
        failed.push(address.clone());
    }

    /// Moves the addresses that have failed to the end, and keeps the order of the others.
    pub fn sort_failed_last(&self, addresses: &mut [Arc<str>]) {
        let cache = self.cache.lock();
        addresses.sort_by_key(|address| cache.failed.iter().position(|failed| failed == address));
    }

    /// Returns an endpoint whose latest call was answered.
    pub fn answering_endpoint(&self) -> Option<Arc<str>> {
        self.cache.lock().answering_endpoint.clone()
    }

    /// Caches the controller addresses from a leader hint.
    pub fn set_controllers(&self, addresses: &[String]) {
        if addresses.is_empty() {
            return;
        }
        let addresses = addresses.iter().filter(|address| !address.is_empty()).take(CONTROLLERS_MAX);
        self.cache.lock().controllers = addresses.map(|address| address.as_str().into()).collect();
    }

    /// Returns the distinct addresses to try for group `gid`. For the controller (gid 0) these include the
    /// hinted addresses and the initial endpoints, because any node can redirect to it.
    pub fn candidates(&self, gid: u64) -> Vec<Arc<str>> {
        let mut found = self.views.borrow().addresses(gid);
        if gid == 0 {
            found.extend(self.cache.lock().controllers.iter().cloned());
            found.extend(self.endpoints.iter().cloned());
        }
        let mut seen = std::collections::BTreeSet::new();
        found.retain(|address| seen.insert(address.clone()));
        found
    }

    pub fn old_config(&self, num: u64) -> Option<Arc<ShardConfig>> {
        self.cache.lock().old_configs.get(&num).cloned()
    }

    pub fn cache_config(&self, config: Arc<ShardConfig>) {
        let old = &mut self.cache.lock().old_configs;
        old.insert(config.num, config);
        while old.len() > OLD_CONFIGS_MAX {
            old.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_config_is_ignored() {
        let topology = TopologyCache::new(Vec::new());
        let config = |num, gid| Some(ShardConfig { num, shards: vec![gid; 4], cluster_version: 1 });
        topology.update(config(2, 7), None);
        topology.update(config(1, 8), None);
        assert_eq!(topology.owner(ShardId(3)), Some(7));
        topology.update(config(3, 0), None);
        assert_eq!(topology.owner(ShardId(3)), None, "unassigned shard");
        assert_eq!(topology.owner(ShardId(4)), None, "no such shard");
    }

    #[test]
    fn owner_override_lasts_until_denied_or_redundant() {
        let topology = TopologyCache::new(Vec::new());
        topology.update(Some(ShardConfig { num: 1, shards: vec![7], cluster_version: 1 }), None);
        topology.set_serving_group(ShardId(0), 6);
        assert_eq!(topology.owner(ShardId(0)), Some(6));
        topology.clear_serving_group(ShardId(0), 7);
        assert_eq!(topology.owner(ShardId(0)), Some(6));
        topology.clear_serving_group(ShardId(0), 6);
        assert_eq!(topology.owner(ShardId(0)), Some(7));
        topology.set_serving_group(ShardId(0), 6);
        topology.set_serving_group(ShardId(0), 7);
        assert_eq!(topology.owner(ShardId(0)), Some(7));
    }
}
