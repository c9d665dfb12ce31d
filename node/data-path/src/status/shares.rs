//! Reports how close users are to their shares of the node's resources and of its replicas' tables.

use flotilla_proto::kv_v1::ShareUsage;
use flotilla_types::shares::{ResourceKind, Usage};

use crate::NodeContext;

impl NodeContext {
    /// Returns, for each resource, the user who is closest to its share, unless that user is disabled. Its
    /// rows then only wait for their expiry.
    pub fn share_usages(&self) -> Vec<ShareUsage> {
        if !self.access.is_enforced() {
            return Vec::new();
        }
        let now_ms = self.store.clock_ms();
        let mut usages = self.quota.largest_usages();
        for group in self.replicas.shard_groups() {
            usages.extend(group.machine().largest_usages(now_ms));
        }
        usages.sort_by_key(|(resource, usage)| (*resource, usage.share.saturating_sub(usage.held)));
        let describe = |(resource, Usage { account, held, share }): (ResourceKind, Usage)| {
            let user = self.access.user_of(account)?;
            Some(ShareUsage { resource: resource.name().to_owned(), user, held, share })
        };
        let by_resource = usages.chunk_by(|first, second| first.0 == second.0);
        by_resource.filter_map(|usages| usages.iter().copied().find_map(describe)).collect()
    }
}
