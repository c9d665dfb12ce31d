//! The commands that change a job. They go through the controller's Raft log, and their preconditions are
//! checked when they are applied, so each acts as a compare-and-set.

pub use super::generated::command::Kind;
pub use super::generated::{
    AddEvent, Assign, BackupDeleted, Command, CompensationDone, Create, Empty, FileDone, FileDumped,
    FilePlan, FilesPlanned, Forget, GroupFailed, GroupFrozen, GroupRef, NodeRef, PartsDone, RecordPoint,
    RestoreAction, RestoreStep, RunSchedule, ScheduleRefused, SetExternalId, SetProgress, SetSchedule,
    UploadCreated,
};
