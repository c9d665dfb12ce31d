//! A model of transactions across shards, built around the real coordinator (see `wiki/Testing.md`).
//!
//! ```text
//!   participant                       coordinator                    primary
//!                                     Begin ------------------------ reads the session and the epoch
//!   locks, intent n   <-- Prepare --  collects the votes
//!                                     Commit ----------------------> checks session, epoch and locks;
//!                                                                    writes its group's keys, decides
//!   applies intent n  <-- Finish ---
//!                                     Forget ----------------------> deletes the decision
//!   an open intent    --- Inquire ---------------------------------> the decision, or a new epoch and Abort
//! ```
//!
//! Every attempt runs `flotilla_shardkv::coordinator::Coordinator`. The shards, the reads and the lock queues
//! are a separate, much smaller implementation, and must be kept in sync with `shardkv` and `node` by hand.
//! One step is one committed command. A coordinator may vanish at any step, and a message may be delayed,
//! duplicated, reordered or lost. A participant may inquire at any time, even about a running attempt.
//!
//! The shards that the primary's group serves when an attempt begins are *inline*: the commit evaluates them.
//! Each other group gets one `Prepare`, which is split after a move. A group's `Finish` is one step for each
//! shard, and the deletion of a decision is a step of its own, which covers every way to batch them.
//!
//! An ideal store applies each transaction at its commit point. One of its keys expires as soon as the
//! shard's time has passed and the key has no exclusive lock. The properties compare all rows and replies
//! with this one serial order, which is stricter than strict serializability.
//!
//! - [`request`]: the transactions and reads of a configuration.
//! - [`state`]: the shards, the attempts, the network and the oracle.
//! - `attempt`: runs the coordinator. `commands`: the shards' command handlers, moves and expiry.
//! - `queue`: the leaders' lock queues.
//! - [`reads`]: gets, scans and transactions that read in two rounds.
//! - [`steps`], `liveness`: the enabled steps, and those that are retried until they succeed.
//! - [`properties`], [`mutation`]: the properties, and the deliberate bugs that must violate them.
//!
//! Not modelled: the copy of the data rows in a move (see [`crate::moves`]), thaws, size limits, refused
//! operations, session expiry, idempotency keys, restores and forced recovery.

mod attempt;
mod commands;
mod liveness;
pub mod mutation;
pub mod properties;
mod queue;
pub mod reads;
pub mod request;
pub mod state;
pub mod steps;

pub use mutation::TxnMutation;
pub use request::{Key, Op, Read, Request, ShardSet};
pub use state::TxnState;
pub use steps::TxnStep;

/// The maximum number of shards.
pub const SHARDS: usize = 3;
/// The number of keys in each shard.
pub const SHARD_KEYS: usize = 2;
/// The maximum number of attempts, counting one for each request within one group.
pub const ATTEMPTS: usize = 4;

/// The bounds and the mutation of one exploration.
#[derive(Clone, Debug, Default)]
pub struct TxnModel {
    /// The transactions. Attempt `i` belongs to request `i`.
    pub requests: Vec<Request>,
    /// The first group of each shard. By default, shard `i` is in group `i`.
    pub groups: Option<[u8; SHARDS]>,
    /// Whether each request begins only after the previous one has committed.
    pub is_sequential: bool,
    /// Whether the first request has a second attempt, which may begin at any time after its first. It
    /// follows the attempts of all requests.
    pub has_retry: bool,
    /// The attempts that prepare one group after the other and wait long for locks. The others
    /// prepare in parallel, and wait long only at the primary.
    pub ordered_attempts: Vec<usize>,
    /// Whether a `Prepare` queues behind the earlier ones that it conflicts with, and its vote may be lost.
    /// A coordinator then queues for the keys of its own group too.
    pub has_lock_queues: bool,
    /// How often a duplicate `Prepare` may create an intent after its first one was finished.
    pub late_prepares: u8,
    /// The keys that exist at the start, without a TTL.
    pub present: Vec<Key>,
    /// The keys that exist at the start with a TTL.
    pub expiring: Vec<Key>,
    /// The shard whose time may pass the expiry time of its keys.
    pub expiring_shard: Option<usize>,
    /// The shard that moves back and forth between two groups.
    pub moving_shard: usize,
    /// The group to which it moves first. By default, that is a new group above all others.
    pub target_group: Option<u8>,
    /// How often it moves.
    pub moves: u8,
    /// Whether each group may be frozen at any time.
    pub freezes: bool,
    /// The read that a client repeats throughout.
    pub read: Option<Read>,
    /// The removed guard, or `None` for the correct protocol.
    pub mutation: Option<TxnMutation>,
}

impl TxnModel {
    fn has_mutation(&self, mutation: TxnMutation) -> bool {
        self.mutation == Some(mutation)
    }

    fn attempts(&self) -> std::ops::Range<usize> {
        0..self.requests.len() + usize::from(self.has_retry)
    }

    /// Returns the shards up to the highest one that a request uses.
    fn shards(&self) -> std::ops::RangeInclusive<usize> {
        0..=self.requests.iter().flat_map(Request::shards).max().unwrap_or(0)
    }

    fn request_index(&self, attempt: usize) -> usize {
        attempt % self.requests.len()
    }

    fn request(&self, attempt: usize) -> &Request {
        &self.requests[self.request_index(attempt)]
    }

    fn primary(&self, attempt: usize) -> usize {
        self.request(attempt).shards().max().expect("a request has a key")
    }
}
