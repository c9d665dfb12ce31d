//! Fixtures shared by the tests of several crates. This crate depends on no other Flotilla crate.

#![allow(clippy::unwrap_used, reason = "a fixture that fails should fail its test")]

pub mod fake_s3;
pub mod link;
pub mod locks;
pub mod node;
pub mod ports;
pub mod process;
pub mod rpc_methods;
pub mod s3;
pub mod seaweed;
pub mod small_disk;
pub mod tools;
