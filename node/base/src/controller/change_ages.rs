//! Measures how long each replica change has been in progress. The registry has no timestamps, so a node
//! counts from when it learned of the change.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::ctrl_v1::Registry;
use tokio::time::Instant;

/// For each group with a replica change, the revision that recorded the change and when it was first seen.
#[derive(Default)]
pub struct ChangeAges(BTreeMap<u64, (u64, Instant)>);

impl ChangeAges {
    /// Records the changes in `registry`, and forgets all others.
    pub fn observe(&mut self, registry: &Registry) {
        let changes = registry.groups.iter().filter_map(|group| {
            let revision = group.change.as_ref()?.revision;
            let known = self.0.get(&group.gid).copied().filter(|(known, _)| *known == revision);
            Some((group.gid, known.unwrap_or_else(|| (revision, Instant::now()))))
        });
        self.0 = changes.collect();
    }

    /// Returns the age of the replica change of group `gid`, if it has one.
    pub fn age(&self, gid: u64) -> Option<Duration> {
        self.0.get(&gid).map(|(_, seen)| seen.elapsed())
    }
}
