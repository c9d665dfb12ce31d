//! The replicated state machine of a shard group: key-value data, exactly-once sessions and live shard moves.
//!
//! Flotilla hashes every key to a *shard*. The controller (`shardctrler`) publishes numbered *configs*, each
//! of which assigns every shard to one Raft group. Every such group replicates one [`ShardKv`]. The design
//! and the names come from the sharded key-value lab of MIT 6.5840. Unlike in the lab, a shard keeps serving
//! while it is copied, and the memory used to detect retries is bounded.
//!
//! The crate is pure: it has no clock, randomness or I/O of its own. [`ShardKv`] implements
//! [`StateMachine`](flotilla_types::StateMachine): `apply` executes the commands of the Raft log, `query`
//! serves reads, and `actions` derives from the state the RPCs that the leader must send (see [`Action`]).
//! The result of such an RPC is proposed as another command. A move's progress is therefore always in
//! replicated state, and a new leader continues it without any recovery code.
//!
//! # Shard moves
//!
//! A group adopts the configs one by one, in order. When config `n` gives shard `s` to another group, the new
//! owner (the *target*) pulls the shard from the old owner (the *source*). The method is pre-copy, as in the
//! live migration of virtual machines (Clark et al., NSDI 2005).
//!
//! ```text
//!   source                                            target
//!   Reconfigure(n): BePulling, still serves           Reconfigure(n): Pulling, does not serve
//!      |<------- GetShardsData(s, n, cursor) -----------|
//!      |-------- Chunk(rows, next cursor) ------------->|  InsertShards
//!      |         ... base phase, then delta phase ...   |
//!      |<------- GetShardsData(s, n, cursor, seal) -----|
//!   Seal: Sealed, stops serving                         |
//!      |         ... handoff: neither group serves ...  |
//!      |-------- Chunk(final) ------------------------->|  InsertShards: GCing, starts serving
//!      |<------- DeleteShardsData(s, n) ----------------|
//!   DeleteShards: Absent                                |
//!      |-------- Ok ----------------------------------->|  AckSourceGc: Serving
//! ```
//!
//! 1. **Base phase.** The target fetches the shard's data rows and then its session rows, in key order, one
//!    chunk at a time. It commits each chunk together with the *cursor* at which the next one starts. The
//!    source keeps serving, and records the key of every row that changes in a *change log*.
//! 2. **Delta phase.** The target fetches the current values of the rows in the change log, in rounds. A
//!    deleted row is sent as a tombstone.
//! 3. **Seal.** The target asks for the seal when at most [`KvLimits::seal_threshold_bytes`] remain, or when
//!    the rounds have stopped shrinking ([`KvLimits::delta_rounds_max`]). The source commits `Seal` and
//!    refuses all reads and writes of the shard from then on, so its change log is final.
//! 4. **Handoff.** The final chunk carries the last changes and the shard's write counter, replicated time
//!    and session floor. The target starts serving when it applies that chunk. Clients wait only between the
//!    seal and this point.
//! 5. **Garbage collection.** The target asks the source to delete the shard, and retries until the source
//!    confirms. `DeleteShards` only marks the shard absent. Each replica deletes the rows in the background.
//!
//! A group has *settled* config `n` when all its moves up to `n` have finished these steps. It reports that
//! to the controller. Within one group, a shard passes through these phases:
//!
//! ```text
//!                    assigned, no previous owner (starts empty)
//!      +--------------------------------------------------------------+
//!      |                                                              v
//!      |   assigned             final chunk          AckSourceGc
//!   Absent --------> Pulling --------------> GCing --------------> Serving
//!    ^  ^               |                      |                    |   ^
//!    |  +---------------+                      |         reassigned |   | rolled back
//!    |     AbandonMove                         |    reassigned      v   |
//!    |                                         +----------------> BePulling
//!    |        DeleteShards                          Seal              |
//!    +-------------------------------- Sealed <-----------------------+
//!
//!   GCing, Serving and BePulling serve clients. Absent, Pulling and Sealed redirect them.
//! ```
//!
//! **Duplicate and late messages.** Every move command names its shard and config, and a chunk also names its
//! cursor. The command takes effect only if the shard is exactly at that point. A repeated or delayed command
//! changes nothing, even if the shard has moved away and back in the meantime.
//!
//! **Several configs at once.** A group adopts a new config at once, even while shards are moving. Each shard
//! then works through the configs at its own speed, one move at a time. An unavailable group therefore blocks
//! only the shards that move from or to it.
//!
//! **Rollback.** If a later config gives the shard back to the source before the seal, the source ends the
//! move on its own and keeps serving. The target learns this from the reply `OutDated` and discards its
//! partial copy (`AbandonMove`). After the seal the target may already be serving, so the move must finish,
//! and the shard returns by a second move.
//!
//! # Exactly-once writes
//!
//! A client that gets no reply cannot know whether its write was applied, so it retries, possibly at another
//! leader or another group. Sessions ensure that the write is applied at most once and that the retry gets
//! the original reply (Ongaro, *Consensus: Bridging Theory and Practice*, section 6.3).
//!
//! Every write carries a [`WriteId`](api::WriteId), which is the same on every retry: the client id, a
//! *lane*, a sequence number `seq`, and the time `issued_at_ms` of the first attempt. A lane has one write in
//! flight at a time, so a client uses several lanes for concurrent writes. For each lane, the shard keeps one
//! *session row* with the last `seq` and its reply. The row is written atomically with the data, and it
//! belongs to the shard, not to the group: it moves with the shard and is included in dumps.
//!
//! Clients never open or close sessions, so old rows must be evicted, and a retry whose row is gone must not
//! look like a new write. For that, each shard has a *session floor*, a timestamp that only grows. A session
//! row is *live* if the latest `issued_at_ms` of its writes is above the floor, and is ignored otherwise. A
//! row is evicted only after the floor has been raised to its timestamp. Every write that the shard has
//! forgotten was therefore issued at or below the floor:
//!
//! | Session row | Incoming write                    | Result                       |
//! |-------------|-----------------------------------|------------------------------|
//! | live        | higher `seq`                      | applied                      |
//! | live        | same `seq`, same operation        | the stored reply is returned |
//! | live        | same `seq`, another operation     | `WriteIdReused`              |
//! | live        | lower `seq`                       | `SessionExpired`             |
//! | none live   | issued above the floor            | applied                      |
//! | none live   | issued at or below the floor      | `SessionExpired`             |
//!
//! The floor trails the shard's time by [`KvLimits::session_window_ms`] (one hour), and rises faster if the
//! shard has more than [`KvLimits::session_rows_max`] sessions. A wrong clock can cause a refusal, but never
//! a duplicate. `SessionExpired` means that this attempt was not applied; it says nothing about earlier
//! attempts. A refusal is never stored in a session, so a refused write can be retried with the same id.
//!
//! A write id covers the retries of one call. An application that repeats a call, perhaps from another
//! process, adds an [`IdempotencyKey`](api::IdempotencyKey). The `idempotency` module explains its records.
//!
//! # Transactions
//!
//! A [`Txn`](api::Txn) within one group is one write. One across groups uses two-phase commit: each
//! *participant* shard stores an *intent* that locks its keys, and the group of the *primary* shard commits
//! by an ordinary write that also stores a *decision*. Intents and decisions belong to their shard and move
//! with it. The `txn` module explains the protocol.
//!
//! # Change feeds
//!
//! While a shard is watched, it stores an *event* for each of its versions, and retains the latest ones.
//! Events move with their shard, so a watcher's position is valid in any group. See the `feed` module.
//!
//! # Versions and time
//!
//! Each shard has a *write counter*, which every mutation increments. A key's version is the counter's value
//! at its last write, or when the transaction of that write was prepared.
//!
//! Each shard also has a *replicated time*: the maximum of the timestamps that leaders have put into its
//! commands. Only this time expires keys, so all replicas agree on what has expired (see the `expiry`
//! module). If the clocks jump ahead and are corrected, `ResetClock` makes the time and the floor follow them
//! again. The `clock` module explains why that revives no key and no write.
//!
//! # Invariants
//!
//! - At most one group serves a shard at any moment, and no two groups serve it under the same config number.
//! - A shard's write counter, replicated time and session floor never decrease, even across moves. Only a
//!   clock reset lowers the floor, and the timestamps of forgotten writes stay expired.
//! - A shard's rows are stored under a prefix made of the shard and the config at which the group acquired
//!   it. A prefix is never reused, so the rows of a deleted shard are invisible to reads and to the digest.
//! - While a shard is moving out, every row that has changed has exactly one change-log entry, except for
//!   evicted sessions. Only a replica that has applied the seal can send the final chunk.
//! - The counts of keys, bytes and sessions are exact, and every index matches the rows that it indexes.
//! - No two intents hold conflicting locks, and a locked key's row does not change before its intent
//!   finishes.
//! - While a group has the proof of a freeze, no shard's keys, sessions, counter, time or floor change.
//! - A shard with a change feed has an event for every version after the feed's `compacted`.
//! - Reopening the stored rows yields a state machine equal to the one that wrote them.
//!
//! `apply` checks every change of a shard's state (see the `invariants` module).
//!
//! # Limits
//!
//! - A seal has no timeout. If the target loses its quorum after the seal, the shard is unavailable until the
//!   target recovers, because only the target knows whether it has accepted writes.
//! - While a primary's group has no quorum, the keys that its transactions have locked in other groups are
//!   unavailable. A transaction cannot lock a range of keys.
//! - Groups are known here only by their ids. The node resolves them to addresses, limits the transfer rate,
//!   and throttles writers if the delta phase does not converge.
//!
//! # Modules
//!
//! - [`api`]: commands, queries and replies.
//! - [`rows`], [`values`], [`state`]: the storage layout.
//! - `write`, `validate`, `session`, `idempotency`, `write_stager`, `write_batch`: the write path.
//! - `txn`: transactions, their locks and their two-phase commit.
//! - `read` and `scan`: gets, and the merge of shards into a page.
//! - `expiry`: all rules for keys with a TTL.
//! - `databases`, `collections`: the counts of Redis databases, and the deletion of collections' pages.
//! - `keyspaces`: the storage of etcd keyspaces, whose rules are in `flotilla-keyspace`.
//! - `feed`: change feeds, which watchers and continuous backups read.
//! - `reconfigure`, `moves`, `changelog`, `transfer` (source), `install` (target), `gc`: shard moves.
//! - `freeze`, `fence`, [`export`], `restore`: cloud migration, that is, backup and restore.
//! - `recovery`: the group's part in a recovery from a lost quorum, the one exception to the rules of moves.

mod actions;
mod changelog;
mod clock;
mod cluster_version;
mod collections;
pub mod coordinator;
mod databases;
mod digest;
mod expiry;
pub mod export;
mod feed;
mod fence;
mod fingerprint;
mod freeze;
mod gc;
mod idempotency;
mod install;
mod invariants;
mod key_sets;
mod keyspaces;
mod large_replies;
mod move_queues;
mod moves;
mod options;
mod read;
mod reconfigure;
mod recovery;
mod removals;
mod restore;
mod routing;
pub mod rows;
mod scan;
mod session;
mod shard_table;
mod sideload;
mod standby;
pub mod state;
mod state_machine;
mod status;
mod transfer;
mod txn;
mod validate;
pub mod values;
mod write;
mod write_batch;
mod write_stager;

pub use actions::{Action, Outcome};
pub use expiry::is_expiry_conflict;
pub use feed::ChangedRows;
pub use flotilla_messages::kv as api;
pub use options::{KvLimits, Options};
pub use state_machine::ShardKv;
pub use txn::{build_commit, merge_evaluations};
pub use validate::validate_txn;
