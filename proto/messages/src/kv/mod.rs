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
mod hold;
mod idempotency;
mod key_sets;
pub mod op;
mod query;
pub mod recovery;
mod reply;
pub mod restore;
mod transfer;
pub mod txn;
mod value_type;

mod generated {
    #![allow(clippy::all, clippy::pedantic)]
    include!(concat!(env!("OUT_DIR"), "/flotilla.kv.v1.rs"));
}

pub use clock::{ResetClock, ShardClock, TimeRange};
pub use command::{Command, Response};
pub use generated::*;
pub use hold::{GracePeriod, Hold, HoldExpiry};
pub use idempotency::{IDEMPOTENCY_CALL_MAX, IDEMPOTENCY_KEY_BYTES_MAX, IDEMPOTENCY_WINDOW};
pub use key_sets::{PrefixId, TrackPrefixes, TrackedPrefix};
pub use query::{LockMode, Query, QueryResult, ScanPage, ScanQuery};
pub use transfer::ROUNDS_SEALED;
pub use transfer::{
    Chunk, ExpiringKey, FinalShardState, Removal, Row, RowKind, SideloadedRows, TransferReply,
};
