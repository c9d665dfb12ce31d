//! Cloud migration on a node: backs the cluster up to an object store (`flotilla backup`), and restores it
//! from there (`flotilla restore`).
//!
//! A migration writes a *dump*: a set of files that hold the contents of all shards at one point in time, and
//! a manifest that lists them. Its progress is a [`Job`](flotilla_cloud_migration::Job) in the controller's
//! replicated state. Each node reads the job and derives its own work from it, so no node instructs another,
//! and work can resume from the job after a node fails.
//!
//! ```text
//!   jobs (this node's cache of the jobs)
//!     |-- owner:  on the controller's leader; freezes groups, assigns them, writes the manifest, cleans up
//!     `-- worker: on every node; dumper -> staging (local files) -> uploader -> target
//!   job_client: proposes the progress of both to the controller's Raft log
//! ```
//!
//! # Protocol
//!
//! | job state | work |
//! |---|---|
//! | `init` | The owner takes the cluster lock and checks the target. All nodes flush their memtables. |
//! | `setup` | The owner waits for shard moves to finish, pins the config, and freezes every group. |
//! | `dump` | The owner assigns each group to a node, which dumps a checkpoint of it to local files. |
//! | `upload` | The workers upload their files. The owner writes the manifest last. |
//!
//! A frozen group serves reads but no writes. The job's `freeze_until` option says when the groups are
//! thawed; by default, once every group is *pinned*, which means that its worker has taken the
//! checkpoint. The job also lists *compensations*, the cleanup steps still to do: thaw a group,
//! delete the uploaded objects, remove a node's local files.
//!
//! # Invariants
//!
//! - The dump is a consistent cut. There is a moment at which all groups are frozen, and the job owner
//!   verifies that no group accepted a write during its freeze.
//! - Every replica of a group produces byte-identical files, so another node can take over a group and resume
//!   its uploads.
//! - The owner's commands carry its epoch, and a worker's carry its assignment number. The controller uses
//!   these as fencing tokens to reject a replaced owner or worker.
//! - A freeze is a lease. A group thaws itself if no owner renews it.
//!
//! # Limits
//!
//! Only one migration runs at a time. A node needs disk space for the files of all groups assigned to it.
//! By default every replica takes a checkpoint and can take over. With `freeze_until = dumped`, only that
//! node has the data after the thaw, so losing it fails the migration.
//!
//! `service`, `freeze_service` and `rest` are the APIs. `preflight` checks a migration before it starts.
//! `schedule` starts and deletes scheduled backups. `restore` loads a dump into an empty cluster.
//! `archive` adds the points of a continuous backup between the scheduled ones. `claim` proves that this
//! cluster is the writer of the schedule's prefix, and `schedule_request` prepares a change of the schedule.

mod archive;
mod claim;
mod context;
mod cut;
mod cutover;
mod dump_file;
mod dumper;
mod file_permits;
mod freeze;
mod freeze_service;
mod job_client;
mod job_watch;
mod metrics;
mod owner;
mod preflight;
mod rest;
mod restore;
mod schedule;
mod schedule_request;
mod service;
mod shared_directory;
mod staging;
mod target;
mod uploader;
mod worker;

pub use context::BackupContext;
pub use metrics::{MigrationCounters, MigrationMetrics};
pub use restore::{RestoreError, refill};
