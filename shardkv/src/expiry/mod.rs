//! Key expiry: when a key with a TTL stops being visible, and when its row is deleted.
//!
//! Redis compares a key's deadline with the machine's clock. A replicated store cannot do that. Its replicas
//! apply a command at different moments, and a new leader's clock may be behind the old one's. Replicas would
//! diverge, and a key that one read has reported as expired could come back. The first three sections solve
//! that, and are all that a put or a get usually meets. The others each add one exception.
//!
//! # Replicated time
//!
//! The leader writes its clock into each command as `now_ms`, or 0 if it does not trust its clock. A shard's
//! *replicated time* is the maximum of the timestamps that it has applied, so it is the same on all replicas
//! and never goes back. A put stores that time plus its TTL as the key's *deadline*. The basic rule is:
//!
//! **A key has expired once the replicated time has reached its deadline, whether or not its row exists.**
//!
//! After a clock jump has been reset, replicated time is ahead of Unix time by an offset ([`crate::clock`]).
//!
//! # Reads
//!
//! A read is not in the log, so it cannot advance the time. In an idle shard it may find a key that is *due*:
//! the leader's clock has reached the deadline, but the replicated time has not. The read can neither return
//! the value, which is too old, nor report the expiry, which the next leader might not see. It answers
//! `NeedsTick`, and the leader commits a `Tick` with its clock and reads again ([`visibility`]):
//!
//! ```text
//!   leader's clock   request              replicated time   result
//!   1000             put k, TTL 500       1000              the deadline is 1500
//!   1400             get k                1000              the value
//!   1600             get k                1000              NeedsTick
//!   1600             Tick                 1600
//!   1600             get k                1600              NoKey
//!   1450             get k, new leader    1600              NoKey
//! ```
//!
//! # Removal
//!
//! Deleting an expired row only frees space and informs watchers, so it is never urgent. Each shard has an
//! index of its keys by deadline. When the first is due, the leader proposes `Expire`, which deletes a
//! bounded number of rows ([`removal`]). The node paces these commands (`kv::expiry`). The keys of an
//! etcd lease are the exception: they stay visible until `Expire` revokes it ([`crate::keyspaces`]). The
//! deadlines of keyspaces therefore have a second index, with its own budget and pace.
//!
//! # Transactions: deadline bounds
//!
//! Each shard has a time of its own. A transaction could thus find a key with the deadline 1500 alive in one
//! shard, and a key with the deadline 1510 expired in another, although no instant has that state. Each shard
//! therefore reports the latest deadline that has passed among the transaction's keys, and the earliest that
//! has not. Unless all of the former precede all of the latter, the transaction is refused without effect.
//! That is an *expiry conflict* ([`deadlines`]), and the leader retries it.
//!
//! A prepared transaction must do what it voted for. Its intent therefore records the time of its keys,
//! `Finish` runs at that time, and `Expire` skips locked keys.
//!
//! # Holds
//!
//! A Redis script reads its keys, computes, and commits if they are unchanged. If one of them expires during
//! every attempt, the script never commits. A transaction can have an expiry conflict in every attempt too.
//! After some failures, the node that runs it reserves the keys at their leader and becomes their *holder*.
//! The leader commits a *hold*, which stops the time of those keys ([`holds`]). This refines the basic rule:
//!
//! **A key expires by the *key's time*: that of its oldest hold, or the shard's if it has none.**
//!
//! A request with a later timestamp ends the hold on a key that it writes or finds due. The holder's own
//! requests must not, so the leader *pauses* the holder's clock: it gives them a timestamp from before the
//! hold, and lets other requests wait (`kv::reservations::pause` in the node). Holds and pauses only help the
//! holder to make progress. If one is lost, the holder's comparisons see the expiry, and it tries again.
//!
//! A script that chooses its keys by the time needs other keys whenever it has loaded some. The Redis gateway
//! runs it on a *forecast*, which is the state that its keys will have at a fixed time in the near future. It
//! then waits for that time, advances its holds to it, and commits. The shard sees only `HoldExpiry`.
//!
//! # Freezes and outages: grace periods and deferred keep-alives
//!
//! A [frozen](crate::freeze) group's rows must not change while a backup reads them. Its time therefore
//! stops, and its reads ignore the leader's clock. But clients cannot renew their TTLs either, and when the
//! time catches up after the thaw, locks would expire whose owners have done nothing wrong. Two rules prevent
//! that:
//!
//! - The thaw begins a *grace period*, a short hold on all keys of a shard, in which the renewals that have
//!   waited still find their keys ([`grace`]). So does the end of a fence.
//! - A lock's owner must know before its deadline that it still has the lock, and cannot wait for the thaw.
//!   Within limits, a frozen group therefore acknowledges a keep-alive at once, and applies it at the thaw
//!   ([`deferred`]).
//!
//! A transaction that has waited for the thaw may carry expiry times that are nearly over. If it is past its
//! `stale_after_ms`, its comparisons fail during the grace period, so that its sender computes new ones.
//!
//! Clients cannot renew while their group has no leader with a quorum either. The first entry that a leader
//! proposes after such an *outage* therefore starts with a grace period. No command or read can expire a key
//! before it, because only the log advances the time.
//!
//! # Where these rules apply
//!
//! | Step                          | Calls                                                                 |
//! |-------------------------------|-----------------------------------------------------------------------|
//! | a write or `Prepare` begins   | `release_holds`, `advance_time`                                       |
//! | an operation uses a key       | `time_of` for the stored row, `new_deadline` for the new one          |
//! | a get or a scan finds a row   | `visibility`; if the key is due, the leader's `Tick` calls `tick`     |
//! | a read-only transaction runs  | `read_only_batch`, then `visibility_in_txn` for each row              |
//! | a transaction has run         | `deadlines_of` for each key, then `Deadlines::refusal`                |
//! | a write replaces an old row   | `record_expiry`, if that row had expired                              |
//! | a freeze or a fence begins    | `stop_time`                                                           |
//! | a frozen group gets a write   | `defer_keep_alive`                                                    |
//! | a freeze or a fence ends      | `resume_after_thaw` or `resume_after_fence`                           |
//! | an outage ends                | `grace_period_after`                                                  |
//! | a seal, recovery or restore   | `end_all_holds`                                                       |

mod deadlines;
mod deferred;
mod grace;
mod holds;
mod removal;
mod visibility;

pub(crate) use deadlines::Deadlines;
pub use deadlines::is_expiry_conflict;
pub(crate) use removal::ExpiryBudget;
pub(crate) use visibility::Visibility;

use crate::api::{Code, Reply};
use crate::state::ShardState;
use crate::write_batch::ShardWriteBatch;

impl ShardState {
    /// Returns the replicated time that a command with the leader's time `now_ms` would advance the shard to.
    pub(crate) fn time_at(&self, now_ms: u64) -> u64 {
        self.time_ms.max(self.to_replicated_ms(now_ms))
    }
}

impl ShardWriteBatch<'_, '_> {
    /// Advances the shard's replicated time to `now_ms` if that is later. 0 means that the leader does not
    /// trust its clock.
    pub(crate) fn advance_time(&mut self, now_ms: u64) {
        self.has_timestamp = now_ms != 0;
        self.state.time_ms = self.state.time_at(now_ms);
    }

    /// Returns the deadline of a value that is written now with a TTL or a Unix expiry time, or 0 if it has
    /// neither. Both need a timestamped command, because without one the shard's time may be hours old. A key
    /// with a TTL would expire as soon as the time advances, and one whose expiry time has passed would stay.
    pub(crate) fn new_deadline(&self, ttl_ms: u64, unix_ms: u64) -> Result<u64, Reply> {
        match (ttl_ms, unix_ms) {
            (0, 0) => Ok(0),
            (0, at) if self.has_timestamp => Ok(self.state.to_replicated_ms(at)),
            (ttl, _) if self.has_timestamp => Ok(self.state.time_ms.saturating_add(ttl)),
            _ => Err(Reply::refused(
                Code::NotReady,
                "cannot set a TTL during clock skew: the leader's clock has jumped or differs from a quorum's; \
                 check NTP on the nodes that `flotilla status` names",
            )),
        }
    }
}
