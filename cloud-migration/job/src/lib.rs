//! The state machine of a cloud migration: the job that backs up a whole cluster to object storage.
//!
//! The shard controller replicates one [`Job`] per migration, plus a row for each [`DumpFile`] and each
//! [`UploadedPart`]. The nodes that work on a job read it, perform the next step and report the result in a
//! [`Command`]. [`apply()`] treats every command as a compare-and-set, so any process can crash without
//! losing the job.
//!
//! ```text
//!   init --> setup --> dump --> upload --> done
//!     \________\________\_________\-----> error
//!     \________\________\_________\-----> cancelled
//! ```
//!
//! One node, the *owner*, holds a lease on the job and coordinates it. *Worker* nodes handle one group each.
//!
//! 1. **setup**: Shard moves are paused. Once the running moves have finished, the owner pins the config and
//!    freezes every group, which makes it read-only. The frozen groups form a consistent point-in-time image
//!    of the cluster.
//! 2. **dump**: The owner assigns each group to a worker, which takes a checkpoint, splits the shards into
//!    files and writes them. The owner verifies that no group was thawed or written to in between.
//! 3. **upload**: The workers upload the files, and the owner writes the manifest last.
//!
//! The `freeze_until` option determines how early the groups are thawed. The crate also tracks the state of a
//! restore into this cluster, and the backup schedule.
//!
//! # Invariants
//!
//! * At most one job is active. States only advance, progress never decreases, and a terminal state never
//!   changes: an error cannot overwrite a cancellation, and a retry is a new job.
//! * A command from the job's owner carries the epoch of its claim, and one from a worker node carries the
//!   number of its assignment. Commands with an older number are refused.
//! * The command that fails or cancels a job also queues its compensations (the cleanup steps). Each is
//!   removed from the queue when a node reports it done.
//! * Freezes and move pauses belong to a job id, so one job cannot release another's.
//! * The crate does no I/O, reads no clock and holds no credentials. Time arrives in commands, and a lease
//!   ends only by a command.
//!
//! # Modules
//!
//! [`store`] is the storage interface, [`tasks`] derives the owner's next steps from a job, and
//! [`progress`] computes the percentage. The message types are re-exported from `flotilla-messages`.

mod apply;
pub mod progress;
mod restore_phase;
pub mod store;
pub mod tasks;

pub use apply::{ApplyResult, apply};
pub use flotilla_messages::migration::*;
pub use restore_phase::RestorePhase;
pub use store::{ClusterInfo, JobStore};
