//! The difference between two revisions of the registry.
//!
//! Every group reports every config, and each report is a new revision. A watch that sent the whole registry
//! each time would cost `nodes * groups * (nodes + groups)` bytes per config. A stream therefore sends a
//! [`RegistryDelta`] whenever the watcher has the previous registry.

use super::{GroupRecord, NodeRecord, Registry, RegistryDelta};

impl RegistryDelta {
    /// Returns the delta that turns `base` into `new`.
    ///
    /// Returns `None` after the rare changes that a delta cannot express: a recovery has progressed, or the
    /// record of a torn-down group or a removed disk was altered or dropped. A delta thus holds nothing that
    /// only admins may see.
    pub fn between(base: &Registry, new: &Registry) -> Option<Self> {
        let removed_disks = new.removed_disks.strip_prefix(&base.removed_disks[..])?.to_vec();
        let mut delta = Self { base_revision: base.revision, ..Self::default() };
        let mut groups = Vec::new();
        let mut known = (0..).zip(&base.groups).peekable();
        for group in &new.groups {
            match known.next_if(|(_, old)| group_key(old) == group_key(group)) {
                Some((_, old)) if old == group => {}
                Some((index, old)) if *group == (GroupRecord { settled: group.settled, ..old.clone() }) => {
                    delta.settled.insert(index, group.settled);
                }
                _ => groups.push(group.clone()),
            }
        }
        if known.next().is_some() || base.recoveries != new.recoveries {
            return None;
        }
        let is_changed = |record: &&NodeRecord| base.node(record.node) != Some(record);
        let old_nodes = base.nodes.iter().map(|record| record.node);
        delta.removed_nodes = old_nodes.filter(|node| new.node(*node).is_none()).collect();
        delta.changes = Some(Registry {
            groups,
            nodes: new.nodes.iter().filter(is_changed).cloned().collect(),
            removed_disks,
            recoveries: Vec::new(),
            cluster: new.cluster.clone(),
            fence: new.fence.clone(),
            ..*new
        });
        Some(delta)
    }

    /// Returns the registry that this delta describes, or `None` if it was not computed from `base`.
    pub fn apply_to(self, base: &Registry) -> Option<Registry> {
        let changes = self.changes?;
        if (self.base_revision, changes.bootstrap) != (base.revision, base.bootstrap) {
            return None;
        }
        let Registry { mut groups, mut nodes, mut removed_disks, recoveries, .. } = base.clone();
        for (index, settled) in self.settled {
            groups.get_mut(index as usize)?.settled = settled;
        }
        nodes.retain(|record| self.removed_nodes.binary_search(&record.node).is_err());
        upsert(&mut groups, changes.groups, group_key);
        upsert(&mut nodes, changes.nodes, |record| record.node);
        removed_disks.extend(changes.removed_disks);
        Some(Registry { groups, nodes, removed_disks, recoveries, ..changes })
    }
}

fn group_key(group: &GroupRecord) -> (u64, u64) {
    (group.gid, group.incarnation)
}

/// Inserts or replaces each of `records` in `sorted`, which is ordered by `key`.
fn upsert<T, K: Ord>(sorted: &mut Vec<T>, records: Vec<T>, key: impl Fn(&T) -> K) {
    for record in records {
        match sorted.binary_search_by_key(&key(&record), &key) {
            Ok(index) => sorted[index] = record,
            Err(index) => sorted.insert(index, record),
        }
    }
}
