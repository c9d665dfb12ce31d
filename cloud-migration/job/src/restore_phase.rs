//! The phases that a node reports during a restore.

/// The phase of a restore, or the way in which its request has succeeded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub enum RestorePhase {
    /// The node checks that the backup is complete.
    Check,
    /// It opens the restore in the controller and in the groups.
    Open,
    /// It imports the files of a dump.
    Restore,
    /// It compares the cluster's keys with the manifest.
    Count,
    /// The controller's leader loads the base of a continuous backup.
    Base,
    /// That leader adds the points that follow the base.
    Increments,
    /// The data becomes visible.
    Publish,
    /// The cluster serves the restored data.
    Done,
    /// It did so before this request.
    #[strum(serialize = "already restored")]
    AlreadyRestored,
    /// The cluster is a standby and has caught up.
    Following,
    /// The restore was abandoned on request.
    Abandoned,
}

impl RestorePhase {
    /// Returns the name in `RestoreProgress` and in the CLI's JSON. It is the same in every release.
    pub fn name(self) -> &'static str {
        self.into()
    }
}
