//! A seeded client workload that records a history for `flotilla-checker`, as in Jepsen.
//!
//! ```text
//! Workload::start       workers, each with its own client and one request in flight
//!                         |  draw keys from a shared pool, and an action     (keys, generator)
//!                         |  run an operation, a scan or a put with TTL      (execute, scan, ttl)
//!                         |  or a transaction within one shard               (shard_txn, txn_request)
//!                         |  repeat some writes with an idempotency key      (repeat)
//!                         |  or send the request to any node's gateway       (gateway, http)
//!                         |  or to any node's Redis port                     (redis)
//!                         |  timestamp the call and the return               (stopwatch)
//!                         v
//!                       HistorySink                                          (sink)
//! TxnWorkload::start    runs transactions across shards, and watchers        (txn)
//! QueueWorkload::start  runs job queues on Redis collections                 (queues)
//! EtcdWorkload::start   runs etcd clients on one keyspace                    (etcd)
//! FailoverWorkload      resends Redis commands while one node fails          (failover)
//! LockWorkload::run     takes one lock in turns                              (locks)
//! run_http_watch        watches a counter over HTTP                          (http_watch)
//! run_pubsub            publishes Redis messages between nodes               (redis)
//! AdminWorkload::start  changes groups, shards, replicas and leaders         (admins, admin_ops)
//! final_reads           reads every key once more at the end of the run      (final_reads)
//! ```
//!
//! - The workload's random choices come from the seed in its options. Each client's network, clock and
//!   randomness come from an [`Environment`](flotilla_env::Environment), and timers are tokio's. The same
//!   code therefore runs in the simulator and against real processes.
//! - After an operation with an unknown outcome, the worker continues under a new logical client id, because
//!   that operation may still take effect. It keeps the same client session, so the checkers would notice if
//!   a delayed request interfered with a later one.
//! - An operation is recorded as failed only if the client guarantees that it was not applied.
//! - To keep the linearizability search tractable, a key is used by at most [`WORKERS_PER_KEY_MAX`] workers
//!   and retired after at most [`OPS_PER_KEY_MAX`] operations. Scans do not count toward that limit.
//! - [`Workload`] records only single-key operations. A transaction is recorded as operations that share a
//!   client id and timestamps, a scan as a read of each key in its range, and a TTL expiry as a delete that
//!   may happen at any time.
//!
//! Clients are identified in two ways. The *client number* is fixed for a worker and selects its environment,
//! which in the simulator means its host. The *logical client id* appears in the history, like a Jepsen
//! process.
//!
//! [`status_views`] converts node status reports for the history.
//!
//! Not generated: transactions with increments, keys-only scans and watches, and compare-and-sets with a TTL.

mod admin_ops;
mod admins;
mod context;
mod etcd;
mod execute;
mod failover;
mod final_reads;
mod gateway;
mod generator;
mod http;
mod http_watch;
mod keys;
mod locks;
mod options;
mod queues;
mod rate_limit;
mod redis;
mod repeat;
mod scan;
mod shard_txn;
mod sink;
pub mod status_views;
mod stopwatch;
mod ttl;
mod txn;
mod txn_request;
mod worker;
mod worker_pool;

pub use self::redis::RedisTarget;
pub use self::redis::pubsub::run_pubsub;
pub use admins::{AdminOpCounts, AdminOptions, AdminWorkload};
pub use context::WorkloadContext;
pub use etcd::{EtcdConnection, EtcdTarget, EtcdWorkload};
pub use execute::execute;
pub use failover::{FailoverOptions, FailoverWorkload};
pub use final_reads::final_reads;
pub use http::HttpTarget;
pub use http_watch::run_http_watch;
pub use locks::{Clocks, LockWorkload};
pub use options::{OPS_PER_KEY_MAX, OpMix, WORKERS_PER_KEY_MAX, WorkloadOptions};
pub use queues::{QueueWorkload, SCRATCH_PREFIX};
pub use sink::{HistorySink, MemorySink};
pub use stopwatch::Stopwatch;
pub use ttl::has_short_ttl;
pub use txn::{TxnOptions, TxnWorkload};
pub use worker_pool::{StalledError, Workload, WorkloadStats};
