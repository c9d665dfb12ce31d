//! End-to-end tests: real `flotilla` processes, with real RocksDB and real gRPC on loopback.
//!
//! Run them with `cargo test --workspace --test e2e --test cli --test lab`, which also builds the two
//! binaries. The tests may be threads of one process, or a process each. A test must therefore not change the
//! environment or the working directory, must take its ports from `cluster::ports`, and must hold a permit of
//! `cluster::limiter` while it runs a cluster.
//!
//! `make test` leaves out the modules named `full`, `interop` and `root`, at any depth (`wiki/Testing.md`).
//! Such a module belongs here only if it shares helpers with its parent. The others are in
//! `tests/e2e-extended`, which `make test` does not build.

mod alerts;
mod bad_input;
mod chaos;
mod controller;
mod deploy;
mod disk;
mod documentation;
mod etcd_requests;
mod etcd_tenants;
mod gateway;
mod import;
mod lock_command;
mod logs;
mod metrics;
mod migration;
mod peer_reports;
mod redis;
mod restart;
mod settings;
mod shards;
mod status;
mod tls;
mod transactions;
mod txn_and_watch_commands;
mod users;
mod watch;
mod word_list;

/// A process can run only one `ObservedCluster` at a time. Acquire this before the limiter's permit.
static OBSERVED_CLUSTER_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
