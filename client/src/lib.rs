//! The client library.
//!
//! A program needs only this crate and tokio. Every type that the API mentions is re-exported here; the
//! nested messages of status replies are in [`proto`].
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use flotilla_client::{Batch, Client, ClientError, Code, GroupId, Kind, ScanOptions, ScanRange, ShardId};
//!
//! # async fn example() -> Result<(), ClientError> {
//! let client = Client::connect(["127.0.0.1:7101", "127.0.0.1:7102"]).await?;
//!
//! match client.put("greeting", "hello").await {
//!     Ok(written) => println!("written at version {}", written.version),
//!     Err(error) if error.kind() == Kind::Refused(Code::ReadOnly) => println!("the cluster is frozen"),
//!     Err(error) if error.is_indeterminate() => println!("the write may have been applied"),
//!     Err(error) => return Err(error),
//! }
//! println!("{:?}", client.get("greeting").await?);
//!
//! // Keys with the same hash tag are in the same shard, so one atomic batch can write them.
//! client.batch(Batch::new().put("user:{7}:name", "Ada").put("user:{7}:city", "London")).await?;
//!
//! let mut scan = client.scan(ScanRange::Prefix("user:".into()), ScanOptions::default());
//! while let Some(page) = scan.next_page().await? {
//!     for (key, found) in page {
//!         println!("{key:?} = {:?}", found.value);
//!     }
//! }
//!
//! let admin = client.admin();
//! let lock = admin.lock("maintenance", "me", Duration::from_secs(30), Duration::from_secs(5)).await?;
//! admin.move_shard(ShardId(3), GroupId(2)).await?;
//! admin.unlock("maintenance", lock.token).await?;
//! # Ok(())
//! # }
//! ```
//!
//! [`Client::connect_with`] takes [`ClientOptions`], such as the timeout, and an [`Environment`].
//!
//! # The life of a call
//!
//! ```text
//!  key -> shard -> group (configuration) -> nodes (directory) -> whoever is believed to lead
//!                    ^                                             |
//!                    |      wrong group: ask the one in the hint   |
//!                    +---------------------------------------------+
//!                           wrong leader: ask the one in the hint  |
//!                           not ready, overloaded: pause           |
//!                           no answer: ask another replica         v
//!                                                               outcome, refusal, or deadline
//! ```
//!
//! # What a caller may rely on
//!
//! * A write is applied once, however often it was sent: every attempt carries the same id, and the cluster
//!   remembers.
//! * [`ClientError::is_indeterminate`] is true whenever a write may have been done though the call failed.
//!   Every other error means that nothing was written. A refusal after a lost attempt counts as unknown.
//! * A call ends by its deadline. Everything is bounded: lanes, calls in flight, queues, message sizes; past
//!   a bound calls wait.
//! * Dropping a call's future leaves its outcome unknown, and nothing else.
//! * Clock, randomness, network and tasks come from the [`Environment`], timers from
//!   tokio: in a simulation a client is deterministic.
//!
//! # What is where
//!
//! * `client`: the operations. `scan`, `batch`, `admin`, `status`: the larger ones.
//! * `call` and `retry`: one call's way through the cluster; `decision` reads answers for them.
//! * `stream` and `inflight`: the one stream of operations to each node. `connections`: all connections.
//! * `topology` and `watch`: what is known of the cluster, and keeping it fresh. `failover`: who took over
//!   from a silent leader.
//! * `limits`: what calls wait for. `lanes` and `clock`: what makes a write's id.
//!
//! Absent: transactions over several shards, caching of values, and TLS.

mod admin;
mod batch;
mod call;
mod client;
mod clock;
mod command;
mod connections;
mod context;
mod controller;
mod decision;
mod endpoint_error;
mod error;
mod failover;
mod inflight;
mod lanes;
mod limits;
mod lock;
mod options;
mod retry;
mod scan;
mod status;
mod stream;
mod topology;
mod validate;
mod values;
mod watch;

pub use admin::{Admin, AdminResult, ConfigQueryResult, LockGrant};
pub use batch::{Batch, BatchResult, OpResult};
pub use client::Client;
pub use endpoint_error::{EndpointError, EndpointErrorKind};
pub use error::{ClientError, ErrorKind};
pub use flotilla_env::Environment;
pub use flotilla_proto as proto;
pub use flotilla_proto::ctrl_v1::{
    ClusterSettings, Code as AdminCode, GroupRecord, GroupState, Move, NewGroup, NodeRecord, Registry,
    Replica,
};
pub use flotilla_proto::kv_v1::{Code, Op};
pub use flotilla_types::{Bytes, ClusterId, GroupId, ShardConfig, ShardId};
pub use lock::{LockError, LockOptions};
pub use options::{ClientOptions, IN_FLIGHT_MAX, LANES_MAX};
pub use scan::{Scan, ScanOptions, ScanRange};
pub use status::{ClusterStatus, Digest, NodeStatus, ReplicaDigest};
pub use topology::TopologyView;
pub use values::{CasResult, Expected, ReadResult, VersionedValue, WriteResult};

/// The backoff between attempts. It starts low, because most retries follow a leader change that is already
/// over.
const BACKOFF: flotilla_env::Backoff =
    flotilla_env::Backoff::new(std::time::Duration::from_millis(4), std::time::Duration::from_millis(400));
