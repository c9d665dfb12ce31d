//! The replicated state of a cloud migration and the commands that change it.
//!
//! A cloud migration is a *job* that writes a consistent *dump* of the cluster to object storage. The
//! controller stores the job, and one node, the *owner*, coordinates it under a lease:
//!
//! 1. The owner pauses config changes, waits for shard moves to finish, *pins* the resulting config (records
//!    it as the config of the dump) and freezes every group.
//! 2. It assigns each group to a *worker*, a node with a replica of the group. The worker takes a checkpoint,
//!    dumps it to local files and uploads them.
//! 3. The owner thaws the groups at the point that [`FreezeUntil`] selects, and finally writes the manifest.
//!
//! Progress is recorded in the controller's log, so another node can resume the work of a failed owner or
//! worker. The owner's *epoch* and the worker's *assignment* number are fencing tokens.
//!
//! * [`job`], [`file`](mod@file), [`options`], [`restore`] and [`schedule`] are the replicated state.
//! * [`command`] changes it, and [`refusal`] says why a command was rejected.
//! * [`view`] is the form in which the CLI and the HTTP API show a job.

pub mod command;
pub mod cutover;
pub mod file;
pub mod job;
pub mod limits;
pub mod options;
pub mod refusal;
pub mod restore;
pub mod schedule;
mod schedule_change;
pub mod state;
pub mod view;

pub use cutover::CutoverState;
pub use file::FileStage;
pub use generated::*;
pub use job::CompensationKind;
pub use options::{FreezeUntil, validate_credentials_name};
pub use refusal::{CommandError, Refusal, RefusalKind};
pub use restore::RestoreOutcome;
pub use state::{Transition, UnknownStateError};

use crate::generated::migration::v1 as generated;
