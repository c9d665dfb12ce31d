//! The object-store client against an in-memory S3 server and, where it is installed, SeaweedFS.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod seaweed;
mod speed;
mod store;
mod support;
mod upload;
mod verify;
