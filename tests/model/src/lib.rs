//! Exhaustive model checking of shard moves, the cloud migration job, transactions and watch, using
//! [stateright](https://docs.rs/stateright). `wiki/Testing.md` summarises the properties and bounds.
//!
//! The job model is in [`migration`], the transaction model in [`txn`] and the watch model in [`watch`]. The
//! rest of this crate models shard moves. It is a separate, much smaller implementation of the protocol in
//! `shardkv`, and must be kept in sync with it by hand.
//!
//! A shard moves between groups while clients write to it. Each group is a deterministic state machine, and
//! one step is one committed command. The network never forgets a message, so any message may be delayed,
//! duplicated, reordered or lost. A move at config n from source S to target T goes as follows:
//!
//! ```text
//!            S                                           T
//!     Serving at n-1                              Absent at n-1
//!        | Adopt(n)                                  | Adopt(n)
//!     BePulling at n, unsealed  <- GetShardsData - Pulling at n, cursor Base(0)
//!        |  still serves             - rows ->       | InsertShards: Base(1), Delta(0), Delta(c), ...
//!        |                        <- Seal(n) -       |
//!     BePulling at n, sealed         - last ->    Serving at n, source GC n pending (GCing)
//!        |  no longer serves                         |
//!        | DeleteShards(n)        <- DeleteShards -  |
//!     Absent at n                    - done ->    Serving at n
//! ```
//!
//! - [`schedule`]: the bounds, that is, each shard's owner per config and each client's writes.
//! - [`data`], [`shard`], [`state`]: the model's state. [`oracle`] is the reference that it is compared with.
//! - [`moves`], `writes`, `move_commands`: the command handlers and their guards. [`chunk`] is the data that
//!   a move transfers.
//! - [`steps`], `bookkeeping`: the enabled steps, and the messages that stay in flight after each.
//! - [`properties`], `liveness`: the safety and liveness properties.
//! - [`mutation`]: deliberate bugs, which show that the properties can fail.
//!
//! The model itself keeps two invariants. Every step increases [`MoveState::progress`], so every execution is
//! finite. A handler reads another group's state only where a message could have carried that information.
//!
//! Not modelled: Raft (a group always has a leader), rows larger than a chunk, rate limits, the limit on
//! concurrent moves, group teardown and timeouts.

mod bookkeeping;
pub mod chunk;
pub mod data;
mod liveness;
pub mod migration;
mod move_commands;
pub mod moves;
pub mod mutation;
pub mod oracle;
pub mod properties;
pub mod schedule;
pub mod shard;
pub mod state;
pub mod steps;
pub mod txn;
pub mod watch;
mod writes;

pub use moves::MoveModel;
pub use mutation::MoveMutation;
pub use schedule::Schedule;
pub use state::MoveState;
