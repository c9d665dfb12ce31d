//! Cloud migration on a node: dumping the cluster to an object store, and restoring it from there.
//!
//! The job in the controller's replicated state says what has to be done. Each node reads it and derives its
//! own part, so no node instructs another, and any of them can fail.
//!
//! ```text
//!   jobs (this node's cache of the jobs)
//!     |-- owner:  on the controller's leader; freezes groups, assigns them, writes the manifest, cleans up
//!     `-- worker: on every node; dumper -> staging (local files) -> uploader -> target
//!   job_client: sends the progress of both back to the controller's log
//! ```
//!
//! `service`, `freeze_service` and `rest` are the APIs. `preflight` checks a migration before it starts.
//! `restore` is the way back.

mod dump_file;
pub mod dumper;
pub mod freeze;
pub mod freeze_service;
pub mod job_client;
pub mod jobs;
pub mod metrics;
pub mod owner;
mod preflight;
pub mod rest;
pub mod restore;
pub mod service;
pub mod staging;
mod target;
mod uploader;
pub mod worker;
