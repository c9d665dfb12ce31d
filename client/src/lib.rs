//! The Rust client for Flotilla, a sharded key-value store replicated with Raft.
//!
//! A program needs only this crate and tokio. Every type that the API mentions is re-exported here; the
//! nested messages of status responses are in [`proto`].
//!
//! # Getting started
//!
//! Connect once and clone the [`Client`] for each task. The client finds the node to send each request to,
//! and retries through leader elections and shard moves.
//!
//! ```no_run
//! use flotilla_client::{Client, ClientError, Ops, ScanOptions, ScanRange};
//!
//! # async fn example() -> Result<(), ClientError> {
//! let client = Client::connect(["127.0.0.1:7101", "127.0.0.1:7102"]).await?;
//!
//! client.put("greeting", "hello").await?;
//! if let Some(found) = client.get("greeting").await? {
//!     println!("{:?} at version {}", found.value, found.version);
//! }
//!
//! // A transaction writes all of its keys or none.
//! client.txn(Ops::new().put("user:7", "Ada").put("email:ada@example.org", "7")).await?;
//!
//! let mut scan = client.scan(ScanRange::Prefix("user:".into()), ScanOptions::default());
//! while let Some(page) = scan.next_page().await? {
//!     for (key, found) in page {
//!         println!("{key:?} = {:?}", found.value);
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! [`Client::transact`] runs a closure as a transaction. [`Client::watch`] follows the changes of a key
//! range, and [`Client::list_and_watch`] keeps a cache current. [`Client::lock`] acquires a lock, and
//! [`Client::admin`] joins groups and moves shards. The crate `flotilla-admin` has the other tools of an
//! operator: health, users, cutover and clock resets.
//!
//! # Data model
//!
//! A key is 1 byte to 4 KiB long and a value is at most 8 MiB. Both are arbitrary bytes. Each key hashes to
//! one *shard*, and each shard is served by one Raft *group*. The *controller*, another Raft group, stores
//! the *config* (which group owns each shard) and the *registry* (which nodes host each group). As in Redis
//! Cluster, if a key contains a non-empty `{hashtag}`, only the tag is hashed.
//!
//! Each shard counts its writes, and a key's *version* is the value of that counter at the key's last write.
//! Versions of a key increase but are not consecutive, and versions from different shards are unrelated.
//!
//! # Guarantees
//!
//! * Single-key operations are linearizable and transactions are strictly serializable, also while shards
//!   move. The exception is [`Client::get_stale`]. A [`Scan`] of several pages is not a point-in-time read.
//! * A [`Watch`] returns each change once, in order for each key, or fails with [`ClientError::Compacted`].
//! * A write is acknowledged only after a quorum of its group has fsynced it.
//! * One call applies its write at most once. Every retry carries the same write id, and the cluster uses the
//!   id to detect duplicates (the client sessions of Ongaro's Raft dissertation, section 6.3).
//! * A read or write returns within the client's timeout, retries included. The default is 10 seconds.
//! * Calls in flight, queues and message sizes are bounded. A call that reaches a concurrency limit waits;
//!   see [`ClientOptions`].
//!
//! # Unknown outcomes
//!
//! If a write was sent but no reply arrived, the client cannot know whether it was applied. The client
//! retries until the timeout, and a retry normally returns the original result. Otherwise the call fails with
//! an error for which [`ClientError::is_indeterminate`] is true: the write **may have been applied, may still
//! be applied later, or may never be**. Dropping a write's future has the same effect. After every other
//! error, nothing was written.
//!
//! Calling the method again creates a new write with a new id, so both writes may be applied. The caller can:
//!
//! * Give the write an idempotency key with [`Client::with_idempotency_key`], and repeat it with that key.
//! * Repeat the write, if applying it twice and in either order is harmless.
//! * Read the key. Seeing the write proves that it was applied, but not seeing it does not prove that it
//!   never will be.
//! * Write with [`Client::compare_and_set`] and [`Expected::Version`] in the first place. Such a write is
//!   safe to repeat, because at most one copy can match the version.
//!
//! ```no_run
//! # async fn f(client: flotilla_client::Client) -> Result<(), flotilla_client::ClientError> {
//! use flotilla_client::{Code, ErrorKind};
//!
//! match client.put("greeting", "hello").await {
//!     Ok(written) => println!("written at version {}", written.version),
//!     Err(error) if error.is_indeterminate() => println!("may have been written"),
//!     Err(error) if error.kind() == ErrorKind::Refused(Code::ReadOnly) => println!("frozen for a backup"),
//!     Err(error) if error.is_retryable() => println!("not written; safe to try again"),
//!     Err(error) => return Err(error),
//! }
//! # Ok(())
//! # }
//! ```
//!
//! # Cutovers
//!
//! While a cutover fences the cluster, calls on keys wait within their timeout. They then go on in the
//! cluster that replaces it, with all of the guarantees above. Versions and fencing tokens stay valid, and
//! watch cursors end. If the client does not trust the new cluster's certificates, calls fail with
//! [`ClientError::Tls`] until its CA file has been extended. An [`Admin`] never follows a cutover.
//!
//! # Not supported
//!
//! A transaction cannot scan, old versions of a key cannot be read, and the client does not cache values.
//!
//! # How a call is routed
//!
//! ```text
//!  key -> shard -> group (config) -> nodes (registry) -> cached leader
//!                    ^                                             |
//!                    |      wrong group: try the hinted group      |
//!                    +---------------------------------------------+
//!                           wrong leader: try the hinted node      |
//!                           not ready, overloaded: back off        |
//!                           no reply: try another replica          v
//!                                                     result, refusal or timeout
//! ```
//!
//! The private modules are organized as follows:
//!
//! * `client`, `counters`, `ttl`, `scan`, `prefix`, `txn`, `transact`, `watch`, `admin`, `lock` and `status`
//!   implement the public operations, and `export` reads for `flotilla export`.
//! * `retry_loop` and `retry` run the retry loop, and `attempt` classifies replies for it. `leader_call`
//!   adapts any unary request to that loop, and `rpc` sends it once.
//! * `stream` and `inflight` multiplex operations over one gRPC stream per node; `connections` creates the
//!   gRPC clients. `local` calls the node in whose process the client runs.
//! * `topology` caches the config, the registry and each group's leader, and `topology_updates` keeps the
//!   first two current. `failover` finds the leader that replaces an unresponsive one.
//! * `discovery` checks the endpoints when the client connects. `relay` calls a node through an endpoint if
//!   its advertised address does not work.
//! * `successor` connects to the cluster that a cutover has opened.
//! * `concurrency_limits` bounds concurrency. `lanes` and `clock` supply the fields of a write id.
//!
//! The wall clock, randomness, network and tasks come from the [`Environment`], and timers come from tokio,
//! so the client is deterministic in a simulation.

mod admin;
mod attempt;
mod client;
mod clock;
mod concurrency_limits;
mod connections;
mod context;
mod controller;
mod copies;
mod counters;
mod discovery;
mod endpoint_error;
mod error;
#[doc(hidden)]
pub mod export;
mod failover;
mod inflight;
mod kv_request;
mod lanes;
mod leader_call;
mod local;
mod lock;
mod lock_waiter;
mod options;
mod prefix;
mod relay;
mod retry;
mod retry_loop;
mod routes;
#[doc(hidden)]
pub mod rpc;
mod scan;
mod status;
mod stream;
mod successor;
mod topology;
mod topology_updates;
mod transact;
mod ttl;
mod txn;
mod validate;
mod values;
mod watch;

pub use admin::{Admin, AdminResult, ConfigQueryResult, MigrationLockGrant};
pub use client::Client;
pub use discovery::{Discovery, discover, ensure_same_cluster};
pub use endpoint_error::{EndpointError, EndpointErrorKind};
pub use error::{ClientError, ErrorKind};
pub use flotilla_env::tls::{Tls, TlsError};
pub use flotilla_env::{Environment, InvalidToken, Token};
pub use flotilla_proto as proto;
pub use flotilla_proto::ctrl_v1::access;
pub use flotilla_proto::ctrl_v1::{
    ClusterSettings, Code as AdminCode, GroupRecord, GroupState, Move, NewGroup, NodeRecord, Registry,
    Replica,
};
pub use flotilla_proto::kv_v1::{Code, IDEMPOTENCY_KEY_BYTES_MAX, IDEMPOTENCY_WINDOW, Op, Reply, ValueType};
pub use flotilla_types::{Bytes, ClusterId, GroupId, ShardConfig, ShardId};
#[doc(hidden)]
pub use local::LocalNode;
pub use lock::{Lock, LockLost, LockOptions};
#[doc(hidden)]
pub use lock_waiter::{LockTurn, LockWaiter};
pub use options::{ClientOptions, IN_FLIGHT_MAX, LANES_MAX};
#[doc(hidden)]
pub use prefix::PrefixDeletion;
#[doc(hidden)]
pub use relay::Paths;
pub use relay::Relay;
#[doc(hidden)]
pub use relay::RelayedRefusal;
#[doc(hidden)]
pub use retry::poll_withdrawn;
#[doc(hidden)]
pub use scan::{Counted, ShardPage, ShardPosition};
pub use scan::{Scan, ScanOptions, ScanRange, ScannedKey};
pub use status::{ClusterStatus, Digest, NodeStatus, ReplicaDigest};
pub use topology::TopologyView;
pub use transact::Transaction;
pub use txn::{OpResult, Ops, Txn, TxnResult};
pub use values::{
    CasResult, Expected, IncrementResult, KeepAliveResult, ReadResult, VersionedValue, WriteResult,
};
#[doc(hidden)]
pub use watch::shared as shared_watch;
pub use watch::{Watch, WatchCursor, WatchEvent, WatchEventKind, WatchItem, WatchOptions};

/// The backoff between attempts. It starts low, because most retries follow a leader change that is already
/// over.
const BACKOFF: flotilla_env::Backoff =
    flotilla_env::Backoff::new(std::time::Duration::from_millis(4), std::time::Duration::from_millis(400));

// Compiles the examples of the client guide as doctests.
#[cfg(doctest)]
#[doc = include_str!("../../wiki/Client-guide.md")]
struct ClientGuide;
