//! Test support for `flotilla-shardkv`, shared by its integration tests and the fuzz targets.
//!
//! * [`cluster`] runs shard groups in memory, without Raft, and checks their invariants after every command.
//! * [`steps`] defines the steps of a schedule: writes, transactions, late messages, moves and freezes.
//! * [`run`] executes a schedule and compares every reply with a reference model.
//!
//! A violated invariant is reported by a panic.

#![allow(missing_docs, reason = "the fields and shorthands of test fixtures are self-explanatory")]

pub mod cluster;
pub mod run;
pub mod steps;
