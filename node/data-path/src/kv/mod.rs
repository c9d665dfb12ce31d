//! The data path: the gRPC service `ShardKvService`, from a client's request to the local replica.
//!
//! ```text
//!   service (unary) --+                          +-- read:  ReadIndex, or a stale local read
//!   local (gateway) --+--> command_handler: -----+
//!   stream, batch ----+    route, retry, park    +-- write: one proposal for a batch of one or more writes
//! ```
//!
//! A command names its group. The handler hashes the key to a shard and passes the command to the local
//! replica of that group. A replica that is not the leader replies `WrongLeader` with a leader hint. Requests
//! are not forwarded between nodes: the client retries.
//!
//! A write is acknowledged after it has been committed and applied. If its deadline passes first, the reply
//! is `Timeout`, and the write may still be applied. During an election or a handoff, `parked` keeps a
//! refused request briefly and retries it, which saves the client a backoff.
//!
//! `txn` coordinates the transactions that span groups or only read. `lock_queue` delays any request that
//! meets one of their locks. `reservations` delays the writes to keys that a gateway or a coordinator has
//! reserved.
//!
//! `watch` serves the long polls of watchers, and `lock_waiters` those of clients that wait for a lock.
//!
//! This layer decides nothing about data or ownership. It may reject a request early (`admission`), but only
//! with the reply that the state machine would give. `reply` converts Raft errors into replies.
//!
//! `quota` keeps one client's reads from taking the node's memory or CPU. `expiry` proposes the commands that
//! let keys expire.

mod admission;
mod batch;
pub mod command_handler;
pub mod expiry;
mod local;
mod lock_queue;
pub mod lock_waiters;
mod parked;
mod quota;
mod read;
pub mod reply;
mod reservations;
mod scan;
pub mod service;
mod shares;
mod stream;
mod test_hooks;
pub mod txn;
pub mod watch;
mod write;

/// The least memory that a waiting request counts as, which covers its task and its stream.
const REQUEST_BYTES_MIN: usize = 16 * 1024;
