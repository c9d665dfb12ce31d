//! What a node's gateway may ask its clients about their cached routes.

use std::collections::BTreeMap;

use flotilla_types::Bytes;
use tokio::time::Instant;

use crate::client::Client;

impl Client {
    /// Splits `items` by the group that this client believes to serve their keys.
    #[doc(hidden)]
    pub fn split_by_group<T>(&self, items: Vec<T>, key: impl Fn(&T) -> &Bytes) -> Vec<Vec<T>> {
        let topology = &self.context().topology;
        let view = topology.view();
        let mut parts = BTreeMap::<_, Vec<T>>::new();
        for item in items {
            let gid = view.shard(key(&item)).and_then(|shard| topology.owner(shard));
            parts.entry(gid).or_default().push(item);
        }
        parts.into_values().collect()
    }

    /// Returns when this client last saw which node leads group `gid`, and the id of that node.
    #[doc(hidden)]
    pub fn known_leader(&self, gid: u64) -> Option<(Instant, u64)> {
        self.context().topology.leader_node(gid)
    }
}
