//! What is fuzzed: one function for each target, which takes any bytes and must not panic.
//!
//! This crate's test replays `corpus/` through these functions. The libFuzzer entry points that search for new
//! inputs (`make fuzz`) are in `libfuzzer/`.
//!
//! | target | what |
//! |---|---|
//! | [`wire`] | every message that a method of a service takes or answers, and the transfer chunk |
//! | [`rows`] | keys and values of a shard group's rows |
//! | [`cursor`] | the cursor of a scan |
//! | [`settings`] | the settings file of a node |
//! | [`text`] | what people type: endpoints, durations, groups, escaped bytes, ids |
//! | [`history`] | lines of a recorded run |
//! | [`kv`] | a shard group under any commands, every law checked after each |
//! | [`schedule`] | three shard groups, moves and retries, against a map |
//! | [`ctrler`] | the controller under any commands, every law checked after each |
//! | [`dump`] | the files, the manifest and the plan of a dump |
//! | [`topology`] | the file in which a node remembers the cluster |
//! | [`import`] | the lines that `flotilla import` reads |
//!
//! Some decoders are private to their crates, which have the targets too: the Raft wire, the log and snapshots
//! (`flotilla_raft_store::fuzzing`), and what object stores answer (`flotilla_objstore::fuzz_xml`).
//!
//! Beside not panicking, a decoder must give what encodes to what decodes to it again: a value that changes on its way
//! through two processes of one version would make replicas differ.

mod choices;
pub mod ctrler;
pub mod cursor;
pub mod dump;
pub mod history;
pub mod import;
pub mod kv;
pub mod rows;
pub mod schedule;
pub mod seeds;
pub mod settings;
pub mod text;
pub mod topology;
pub mod wire;
