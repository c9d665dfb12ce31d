//! The object-store client against an in-memory S3 server and, where it is installed, SeaweedFS.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod directory;
mod migration_store;
mod seaweed;
mod support;
mod throughput;
mod upload;
mod verify;
