//! The in-memory store that the real job state machine writes to. Fields that are only informational are
//! cleared, so that equivalent states compare equal.

use std::collections::BTreeMap;

use flotilla_cloud_migration::store::ClusterGroup;
use flotilla_cloud_migration::{Cluster, File, JobStore, Part, Record};
use flotilla_types::EngineError;

use super::GROUPS;

/// The controller's rows of migrations.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct MemJobStore {
    /// Every migration, by id.
    pub records: BTreeMap<u64, Record>,
    /// Their files.
    pub files: BTreeMap<(u64, u32), File>,
    /// The latest id.
    pub migrations: u64,
    /// The latest freeze.
    pub freezes: u64,
    /// Nodes with a replica of the first group; the other one has one.
    pub readers: u64,
}

/// The gid of a group.
pub fn gid(group: usize) -> u64 {
    group as u64 + 1
}

/// The group of a gid.
pub fn group_of(gid: u64) -> usize {
    usize::try_from(gid).unwrap_or(0) - 1
}

impl MemJobStore {
    /// The file of a group; none: it is not planned.
    pub fn file_of(&self, job: u64, group: usize) -> Option<&File> {
        let mut files = self.files.range((job, 0)..(job + 1, 0)).map(|(_, file)| file);
        files.find(|file| file.gid == gid(group))
    }

    /// The write counter that a group's file holds; none: it is not made.
    pub fn dumped(&self, job: u64, group: usize) -> Option<u8> {
        let dumped = self.file_of(job, group)?.dumped.as_ref()?;
        u8::try_from(dumped.rows).ok()
    }

    /// Forgets what is for people only, and what counts changes: nothing is judged by it.
    pub(super) fn forget_stories(&mut self) {
        for record in self.records.values_mut() {
            record.timeline.clear();
            record.detail.clear();
            record.revision = 0;
        }
    }
}

impl JobStore for MemJobStore {
    fn records(&self) -> &BTreeMap<u64, Record> {
        &self.records
    }

    fn put_record(&mut self, record: Record) {
        self.records.insert(record.id, record);
    }

    fn remove(&mut self, id: u64) {
        self.records.remove(&id);
        self.files.retain(|(job, _), _| *job != id);
    }

    fn file(&self, id: u64, index: u32) -> Result<Option<File>, EngineError> {
        Ok(self.files.get(&(id, index)).cloned())
    }

    fn put_file(&mut self, id: u64, file: File) {
        self.files.insert((id, file.index), file);
    }

    // Files go in one piece here.
    fn part(&self, _: u64, _: u32, _: u32) -> Result<Option<Part>, EngineError> {
        Ok(None)
    }

    fn put_part(&mut self, _: u64, _: u32, _: Part) {}

    fn remove_parts(&mut self, _: u64, _: u32) -> Result<(), EngineError> {
        Ok(())
    }

    fn new_id(&mut self) -> u64 {
        self.migrations += 1;
        self.migrations
    }

    fn new_freeze(&mut self) -> u64 {
        self.freezes += 1;
        self.freezes
    }

    fn cluster(&self) -> Cluster {
        // One group with several nodes is enough, and two are many more worlds.
        let nodes = |group| if group == 0 { (1..=self.readers).collect() } else { vec![1] };
        let group = |group| ClusterGroup { gid: gid(group), incarnation: 1, nodes: nodes(group) };
        Cluster {
            id: "c".to_owned(),
            shards: GROUPS as u32,
            config: 1,
            settled: 1,
            groups: (0..GROUPS).map(group).collect(),
        }
    }
}
