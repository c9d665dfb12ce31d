//! End-to-end tests: real `flotilla` processes, with real RocksDB and real gRPC on loopback.
//!
//! Run them with `cargo test --workspace --test e2e --test cli --test lab`, which also builds the two
//! binaries. All tests are threads of this one process. A test must therefore not change the environment or
//! the working directory, must take its ports from `cluster::ports`, and must hold a permit of
//! `cluster::limiter` while it runs a cluster.

mod alerts;
mod authorization;
mod bad_input;
mod bench;
mod browser;
mod chaos;
mod clock_excursion;
mod controller;
mod dashboard_api;
mod deploy;
mod disk;
mod documentation;
mod gateway;
mod hostile;
mod http_api;
mod identity;
mod import_export;
mod interrupted_moves;
mod locks;
mod logs;
mod memory;
mod metrics;
mod migration;
mod moves;
mod package;
mod peer_port;
mod peer_reports;
mod quorum;
mod recovery;
mod redis;
mod relay;
mod replicas;
mod restart;
mod scale;
mod settings;
mod shards;
mod status;
mod surroundings;
mod tls;
mod transactions;
mod txn_and_watch_commands;
mod users;
mod watch;
mod word_list;
