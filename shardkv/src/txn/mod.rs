//! Transactions: strictly serializable, on keys of any shards, without timestamps or old versions.
//!
//! A transaction within one group is an ordinary write. One across groups uses two-phase commit with presumed
//! abort (Mohan et al., TODS 1986), and holds locks only while it commits. The shard of its highest slot is
//! the *primary*, whose group's leader is the *coordinator*. The shards of other groups are *participants*.
//! A command covers all of a transaction's shards in one group, but what it stores belongs to each shard.
//!
//! ```text
//!   participant                 coordinator                    primary
//!      |<--- Prepare(part) ---------|<------- txn_epoch ----------|
//!   stores an intent                |                             |
//!      |---- PrepareVote ---------->|--- Write(txn, votes) ------>|  the commit point: its group's writes,
//!      |                            |<------- Decision -----------|  the session and the decision
//!      |                     replies to the client                |
//!      |<--- Finish(verdict) -------|                             |
//!   applies the branch              |                             |
//!      |---- Ok ------------------->|--- a later commit --------->|  deletes the decision
//! ```
//!
//! The transaction is serialized at the commit point, when all participants hold their locks. The shards
//! that the commit itself writes need none. The primary's session makes the request take effect once, however
//! many *attempts* it takes.
//!
//! **Locks.** An intent locks the keys that either branch writes exclusively, and the others shared. A key
//! with a TTL is locked exclusively too, because no reader may see it expire before the commit. `Finish` runs
//! the branch at the intent's time on rows that have not changed, so it does exactly what the vote said.
//!
//! | Request                    | Meeting a lock                                                            |
//! |----------------------------|---------------------------------------------------------------------------|
//! | write, `Prepare` or commit | `KeyLocked`, unless the lock is shared and the request only reads the key |
//! | get, `ReadTxn`             | waits for an exclusive lock, whose transaction may have been acknowledged |
//! | scan                       | the page ends before an exclusively locked key, even if it has no row     |
//! | stale read                 | ignores locks                                                             |
//! | `Expire`                   | skips the key, and `Finish` makes it due again                            |
//!
//! A comparison of a shard's *key set* takes a shared lock on all keys of the shard, also the missing ones.
//! Expiry does not change the version of the key set, and ignores that lock.
//!
//! **Versions.** `Prepare` reserves the versions of its writes, so that the vote can report them. No other
//! write of those keys comes in between, so each key's versions ascend. `Finish` advances the write counter
//! again, for the positions of its events. A change feed therefore never waits for an intent.
//!
//! **Failures.** A participant whose intent stays open sends `Inquire`. Without a decision, the primary
//! raises its *transaction epoch* and answers abort. A commit applies only in the epoch in which its attempt
//! began, so an abort needs no row. A primary whose decision stays open sends `Finish` again. The leader does
//! both in [`Action::ResolveTxns`](crate::Action::ResolveTxns).
//!
//! **Duplicate and late messages.** Each intent has a *prepare number* that its shard never uses again, and
//! decisions and `Finish` name intents by number. A late `Prepare` therefore creates an intent that no
//! decision lists, which is aborted.
//!
//! **Moves and freezes.** Only the group that serves a shard answers for it. Intents, decisions and counters
//! travel in the final chunk, so a seal waits for no transaction. A vote stays valid wherever its shard goes,
//! and a commit is refused if a shard without a vote has left. A frozen group refuses `Prepare` and commits,
//! applies `Finish` and `Inquire`, and gives no proof of its freeze while it has an intent.
//!
//! **Large transactions** differ only in their limits. A group has the intents of one at a time, and a seal
//! waits for such an intent, which would not fit into the final chunk.

mod evaluate;
mod gets;
mod open;
mod participant;
mod primary;
mod read;

pub(crate) use evaluate::StagedShards;
pub use evaluate::merge_evaluations;
pub(crate) use open::{OpenTxns, check_moved_txns, key_locked};
pub use primary::build_commit;

use crate::api::{Code, Reply};

/// The retry delay suggested to a request that met a lock or a limit on open transactions.
const RETRY_AFTER_MS: u64 = 10;

pub(crate) fn retry_later(code: Code, message: String) -> Reply {
    Reply { retry_after_ms: RETRY_AFTER_MS, ..Reply::refused(code, message) }
}
