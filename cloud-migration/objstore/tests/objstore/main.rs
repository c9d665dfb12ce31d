//! The object-store client against an in-memory S3 server and, in the `interop` modules, SeaweedFS and
//! Azurite.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod chain;
mod claims;
mod clouds;
mod directory;
mod identities;
mod interop;
mod migration_store;
mod restrictions;
mod support;
mod upload;
mod verify;
