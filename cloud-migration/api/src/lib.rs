//! The replicated record of a cloud migration and the commands that change it.
//!
//! The crate holds message types only, so that `flotilla-proto` and the client can use them without compiling
//! the job's state machine (`flotilla-cloud-migration`).
//!
//! * [`record`], [`file`](mod@file), [`options`] and [`restoring`] are the replicated state.
//! * [`command`] changes it, and [`refusal`] says why a command was rejected.
//! * [`view`] is the form in which the CLI and the HTTP API show a job.

pub mod command;
pub mod file;
pub mod limits;
pub mod options;
pub mod record;
pub mod refusal;
pub mod restoring;
pub mod state;
pub mod view;

pub use command::Command;
pub use file::{Dumped, File, Part, Stage, Upload};
pub use options::{FreezeUntil, Options, Target};
pub use record::{Ack, Compensation, Event, Failure, Freeze, Group, Owner, Record, Totals, Undo};
pub use refusal::{Refusal, Stop, Why};
pub use restoring::{Outcome, Restoring};
pub use state::{State, Step, UnknownState};
