//! The object-store client against an in-memory S3 server and, in the `interop` modules, SeaweedFS and
//! Azurite.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod chain;
mod clouds;
mod directory;
mod interop;
mod migration_store;
mod support;
mod upload;
mod verify;
