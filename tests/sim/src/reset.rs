//! A second cluster in one world: everything of the first one is lost before it begins.

use std::collections::BTreeMap;

use flotilla_types::ClusterId;

use crate::net::HostId;

/// Another cluster on the machines of the first one, of which nothing is left.
#[derive(Clone, Debug)]
pub struct ClusterReset {
    /// Its id.
    pub cluster: ClusterId,
    /// Its shards.
    pub shards: u32,
    /// Up to which life each machine belonged to the first one.
    pub last_incarnations: BTreeMap<HostId, u64>,
}
