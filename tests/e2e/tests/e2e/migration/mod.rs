//! Cloud migration (backup and restore) through the CLI. The target is a directory or an S3 server.
//!
//! The contents of dump files are checked by `flotilla backup verify --deep`. That check itself, and
//! faults of individual object store requests, are tested in the `objstore` crate.

mod bucket;
mod cutover;
mod directory;
mod encryption;
mod restrictions;
mod routine;
mod s3;
mod writer;
