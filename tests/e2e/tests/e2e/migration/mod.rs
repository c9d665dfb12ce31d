//! Cloud migration (backup and restore) through the CLI, against a real S3 server. The tests report
//! themselves as skipped if SeaweedFS is not installed.
//!
//! The contents of dump files are checked by `flotilla migration verify --deep`. That check itself, and
//! faults of individual object store requests, are tested in the `objstore` crate.

mod bench;
mod consistency;
mod directory;
mod errors;
mod fixture;
mod freeze;
mod lifecycle;
mod node_loss;
mod object_store;
mod outages;
mod progress;
mod rest_api;
mod restore;
mod restrictions;
mod resume;
mod routine;
