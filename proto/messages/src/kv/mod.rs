//! The commands, queries and replies of a shard group.
//!
//! * A client sends an [`Op`] and receives a [`Reply`], whose [`Code`] says whether and where to retry.
//!   Writes carry a [`WriteId`], which makes retries safe.
//! * A [`Command`] goes through the Raft log, and a [`Query`] does not.
//! * A [`Txn`] may span shards. [`txn`] holds the messages of its two-phase commit.
//! * [`feed`] holds the messages of the change feeds, which watchers read.
//! * A shard moves from its *source* group to its *target* group in [`Chunk`]s.
//! * [`freeze`] and [`restore`] hold the commands for dumping a cluster and for restoring a dump.

mod clock;
pub mod command;
pub mod feed;
pub mod freeze;
mod idempotency;
pub mod op;
mod query;
pub mod recovery;
mod reply;
pub mod restore;
pub(crate) mod status;
mod transfer;
pub mod txn;
mod value_type;

pub use generated::*;
pub use idempotency::{IDEMPOTENCY_CALL_MAX, IDEMPOTENCY_KEY_BYTES_MAX, IDEMPOTENCY_WINDOW};
pub use query::{LockMode, Query, QueryResult, ScanPage, ScanQuery};
pub use transfer::{ROUNDS_SEALED, TransferReply};

/// The maximum length of the holder of a lock.
pub const LOCK_HOLDER_BYTES_MAX: usize = 256;
/// The longest time for which a leader holds a [`PollLockRequest`]. The next shows that the waiter lives.
pub const LOCK_POLL_TIME_MAX: core::time::Duration = core::time::Duration::from_secs(1);

use crate::generated::kv::v1 as generated;
