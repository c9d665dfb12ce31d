//! Limits on the size of the controller's state.

use flotilla_types::cluster_version::{SUPPORTED, SupportedVersions};

/// The controller's retention limits. They must be identical on every replica, because they determine which
/// commands are refused and which rows are deleted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// The cluster versions of the build. Only this option may differ between replicas.
    pub cluster_versions: SupportedVersions,
    /// The number of newest configs that are retained even if every group has settled them (finished their
    /// shard moves). Default: 1000.
    pub retained_configs_min: u64,
    /// The maximum number of retained configs. When a lagging group causes it to be reached, Join, Leave and
    /// Move are refused. Default: 10,000.
    pub retained_configs_max: u64,
    /// The number of most recent responses that are cached to deduplicate requests. Default: 1024.
    pub cached_responses_max: u64,
    /// The number of records of torn-down groups that are retained, so that a node that was offline learns to
    /// delete its replicas. Default: 1000.
    pub retained_torn_down_groups: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cluster_versions: SUPPORTED,
            retained_configs_min: 1000,
            retained_configs_max: 10_000,
            cached_responses_max: 1024,
            retained_torn_down_groups: 1000,
        }
    }
}
