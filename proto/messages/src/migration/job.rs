//! The replicated state of one cloud migration. Every node can read it, and a new job owner resumes from it.
//!
//! The job stays small even for a large dump: its files ([`super::file::DumpFile`]) and their parts are
//! separate rows, and the job holds only their totals. It never contains a secret, such as an access key or a
//! presigned URL.

pub use super::generated::compensation::CompensationKind;
pub use super::generated::{
    Compensation, FreezeAck, Job, JobEvent, JobFailure, JobFreeze, JobGroup, JobOwner, JobTotals,
};

impl JobGroup {
    /// Returns whether the group has acknowledged the freeze.
    pub fn is_frozen(&self) -> bool {
        self.ack.is_some()
    }

    /// Returns whether a worker holds a checkpoint, so that the dump no longer needs the group to be frozen.
    pub fn is_pinned(&self) -> bool {
        self.pinned
    }

    /// Returns whether any of the group's files remain to be planned, dumped or uploaded.
    pub fn has_work(&self) -> bool {
        !self.plan_complete || self.files_done < self.files_planned
    }

    /// Returns the nodes that can still read the group's frozen state.
    pub fn readers(&self) -> impl Iterator<Item = u64> + '_ {
        self.nodes.iter().copied().filter(|node| !self.lost_nodes.contains(node))
    }
}

impl Compensation {
    /// Returns the cleanup step of kind `kind` for `id`.
    pub fn new(kind: CompensationKind, id: u64) -> Self {
        Self { kind: kind.into(), id }
    }
}

impl Job {
    /// Returns whether the job needs a job owner, because it is active or has cleanup pending.
    pub fn has_pending_work(&self) -> bool {
        !self.state().is_terminal() || self.is_cleanup_pending()
    }

    /// Returns whether any cleanup step is pending.
    pub fn is_cleanup_pending(&self) -> bool {
        !self.compensations.is_empty()
    }

    /// Returns the id of the job that dumped the files. Nodes store the files under that id, and the files
    /// contain it.
    pub fn dump_id(&self) -> u64 {
        if self.reuses_dump_of == 0 { self.id } else { self.reuses_dump_of }
    }

    /// Returns the job owner's epoch, or 0 if the job has never been claimed.
    pub fn epoch(&self) -> u64 {
        self.owner.map_or(0, |owner| owner.epoch)
    }

    /// Returns the totals, which are all 0 until files are planned.
    pub fn totals(&self) -> JobTotals {
        self.totals.unwrap_or_default()
    }

    /// Returns the progress of group `gid`, if it is part of the pinned config.
    pub fn group(&self, gid: u64) -> Option<&JobGroup> {
        self.groups.iter().find(|group| group.gid == gid)
    }

    /// Returns whether the given cleanup step is pending.
    pub fn has_compensation(&self, kind: CompensationKind, id: u64) -> bool {
        self.compensations.contains(&Compensation::new(kind, id))
    }

    /// Returns whether any group may still be read-only because of this job.
    pub fn holds_freeze(&self) -> bool {
        let thaw_pending = self.compensations.iter().any(|step| step.kind() == CompensationKind::Thaw);
        thaw_pending || self.needs_freeze()
    }

    /// Returns whether the groups should be frozen now: the freeze has started and the thaw is not yet
    /// decided.
    pub fn needs_freeze(&self) -> bool {
        self.freeze.is_some_and(|freeze| freeze.ended_ms == 0)
    }

    /// Returns how long the job may wait for an unresponsive node, group or object store while it blocks
    /// writes, in milliseconds. Returns `None` if the groups need not be frozen.
    ///
    /// The limit is the larger of the node timeout and the freeze timeout. After it the job fails, so that a
    /// dead dependency cannot keep the cluster read-only.
    pub fn frozen_timeout_ms(&self) -> Option<u64> {
        let options = self.options.unwrap_or_default().with_defaults();
        self.needs_freeze().then_some(options.node_timeout_ms.max(options.freeze_timeout_ms))
    }

    /// Returns the directory of the job's files, relative to the target's prefix:
    /// `m<id>-a<attempt>-<cluster>`.
    ///
    /// The first 8 digits of the cluster id keep two clusters from overwriting each other's files. The
    /// manifest is stored directly under the prefix, next to this directory.
    pub fn directory(&self) -> String {
        let cluster = self.cluster.get(..8).unwrap_or(&self.cluster);
        format!("m{}-a{}-{cluster}", self.id, self.attempt).trim_end_matches('-').to_owned()
    }
}
