//! The replicated record of a cloud migration and the commands that change it.
//!
//! The crate holds message types only, so that `flotilla-proto` and the client can use them without compiling
//! the job's state machine (`flotilla-cloud-migration`).
//!
//! * [`job`], [`file`](mod@file), [`options`] and [`restore`] are the replicated state.
//! * [`command`] changes it, and [`refusal`] says why a command was rejected.
//! * [`view`] is the form in which the CLI and the HTTP API show a job.

pub mod command;
pub mod file;
pub mod job;
pub mod limits;
pub mod options;
pub mod refusal;
pub mod restore;
pub mod state;
pub mod view;

pub use command::Command;
pub use file::{DumpFile, FileMeta, FileStage, MultipartUpload, UploadedPart};
pub use job::{
    Compensation, CompensationKind, FreezeAck, Job, JobEvent, JobFailure, JobFreeze, JobGroup, JobOwner,
    JobTotals,
};
pub use options::{FreezeUntil, JobOptions, JobTarget};
pub use refusal::{CommandError, Refusal, RefusalKind};
pub use restore::{RestoreOutcome, RestoreRecord};
pub use state::{JobState, Transition, UnknownStateError};
