//! Fuzz targets. Each module has a `run` function that accepts arbitrary bytes and panics only if it finds a
//! bug.
//!
//! This crate's tests replay `corpus/` through the targets. The libFuzzer entry point that searches for new
//! inputs (`make fuzz`) is in `examples/`. The corpus has well-formed messages and commands that a fuzzer
//! would be unlikely to find by chance, and the inputs that have found bugs. Nothing regenerates them, so a
//! target must keep reading its input in the same way.
//!
//! | target | input |
//! |---|---|
//! | [`wire`] | every request and response of Flotilla's own RPCs, and the messages inside them |
//! | [`grpc`] | a request's framing, compression and headers; a stream of etcd requests in gRPC or JSON |
//! | [`rows`] | the keys and values that a shard group stores |
//! | [`cursor`] | the cursor of a scan or of a watch |
//! | [`settings`] | the node settings file |
//! | [`text`] | command-line values, such as endpoints, durations and escaped bytes; JSON transactions |
//! | [`history`] | a history file |
//! | [`kv`] | commands for a shard group, whose invariants are checked after each |
//! | [`schedule`] | writes, retries and moves across three groups, compared with a reference map |
//! | [`ctrler`] | commands for the controller, whose invariants are checked after each |
//! | [`dump`] | a dump's files, manifest and plan |
//! | [`objstore`] | an object store's error response; a scheduled backup's claim, point or base |
//! | [`credentials`] | a credentials file, a certificate or a private key |
//! | [`topology`] | the file in which a node caches the topology |
//! | [`import`] | an input file of `flotilla import`: an export, TSV or CSV |
//! | [`redis`] | the bytes that a Redis client sends |
//! | [`redis_reply`] | the replies to forwarded Redis commands, and those of the source of an import |
//! | [`cjson`] | JSON in a Redis script, compared with `serde_json` |
//! | [`keyspace`] | requests to an etcd keyspace, whose invariants are checked after each; its header row |
//! | [`etcd_json`] | the JSON body of an etcd request |
//!
//! Targets for private decoders live in the crates that own them: `flotilla_raft_store::fuzzing` for Raft
//! messages, the log and snapshots.
//!
//! Most decoder targets also check a round trip: encoding a decoded value and decoding it again must give the
//! same value. Otherwise a value could change between two nodes, and replicas would diverge.

mod choices;
pub mod cjson;
pub mod credentials;
pub mod ctrler;
pub mod cursor;
pub mod dump;
pub mod etcd_json;
pub mod grpc;
pub mod history;
pub mod import;
pub mod keyspace;
pub mod kv;
pub mod objstore;
pub mod redis;
pub mod redis_reply;
pub mod rows;
pub mod schedule;
pub mod settings;
pub mod text;
pub mod topology;
pub mod wire;
