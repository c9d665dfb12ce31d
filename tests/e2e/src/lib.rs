//! The harness of the end-to-end tests, which run real `flotilla` processes. The tests themselves are in this
//! crate's `tests/e2e` directory, and in the crate `flotilla-e2e-extended`.
//!
//! * [`cluster`] starts clusters of real processes, and [`proxy`] injects network faults between them.
//! * [`load`] generates traffic and checks its results; [`rows`] and [`datasets`] provide data.
//! * [`move_fixture`] sets up a slow shard move, and [`migration_fixture`] a cluster with an S3 server.
//! * [`raw_requests`] builds requests with chosen write ids, and [`hostile`] builds malformed ones.
//!
//! A test starts a cluster, runs traffic, injects a fault, waits for recovery, and ends with
//! [`cluster::Cluster::finish`], which checks the invariants common to all tests:
//!
//! ```no_run
//! # use flotilla_e2e::{cluster::Cluster, load::Appenders};
//! # async fn example() {
//! let (cluster, client) = Cluster::builder().start_with_groups(&[(1, &[1, 2, 3])]).await;
//! let appenders = Appenders::start(&cluster, 4).await;
//!
//! let leader = cluster.wait_leader(1).await;
//! cluster.kill9(&[leader]);
//! appenders.wait_for_acks(20).await;
//! cluster.restart(&[leader]);
//!
//! appenders.stop_and_verify(&client).await;
//! cluster.finish().await;
//! # }
//! ```
//!
//! These tests cover what the deterministic simulator cannot: the binaries, signals, sockets and real disks.
//! In exchange, their timing is not reproducible.

pub mod cluster;
pub mod datasets;
pub mod hostile;
pub mod load;
pub mod migration_fixture;
pub mod migration_store;
pub mod move_fixture;
pub mod proxy;
pub mod raw_requests;
pub mod resp;
pub mod rows;
