//! The state machine of a cloud migration: the job that dumps a whole cluster to object storage. It is pure.
//!
//! A job is one [`Record`], replicated by the shard controller, plus an entry for each [`File`] of the dump
//! and each uploaded [`Part`]. The nodes that work on a job read the record, do the next step and report it
//! in a [`Command`]. [`apply()`] treats every command as a compare-and-set, so any process can crash without
//! losing the job.
//!
//! ```text
//!   init --> setup --> dump --> upload --> done
//!     \________\________\_________\-----> error
//!     \________\________\_________\-----> cancelled
//! ```
//!
//! # Invariants
//!
//! * At most one job is active. States only advance, progress never decreases, and a terminal state never
//!   changes: an error cannot overwrite a cancellation, and a retry is a new record.
//! * A command from the job's owner carries the epoch of its claim, and one from a worker node carries the
//!   number of its assignment. Commands with an older number are refused.
//! * The command that fails or cancels a job also queues its compensations (the cleanup steps). Each is
//!   removed from the queue when a node reports it done.
//! * Freezes and configuration pauses belong to a job id, so one job cannot release another's.
//! * The crate does no I/O, reads no clock and holds no credentials. Time arrives in commands, and a lease
//!   ends only by a command.
//!
//! # Modules
//!
//! [`store`] is the storage interface, [`tasks`] derives the owner's next steps from a record, and
//! [`progress`] computes the percentage. The message types are re-exported from
//! `flotilla-cloud-migration-api`.

mod apply;
pub mod progress;
pub mod store;
pub mod tasks;

pub use apply::{ApplyResult, apply};
pub use flotilla_cloud_migration_api::*;
pub use store::{ClusterInfo, JobStore};
