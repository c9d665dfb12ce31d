//! The options of a shard group. They must be the same on all replicas and must never change.

use flotilla_types::cluster_version::{SUPPORTED, SupportedVersions};
use flotilla_types::{ConfigNum, GroupId};

/// A group's identity and limits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Options {
    /// The group's id.
    pub gid: GroupId,
    /// The config whose `Join` created the group. The group owns no shard in earlier configs.
    pub incarnation: ConfigNum,
    /// The number of shards in the cluster.
    pub shards: u32,
    /// The limits. They affect the result of `apply`, so changing them would make replicas diverge.
    pub limits: KvLimits,
    /// The cluster versions of the build. Only this option may differ between replicas.
    pub cluster_versions: SupportedVersions,
}

impl Options {
    /// Returns the options of a group with the default limits.
    pub fn new(gid: GroupId, incarnation: ConfigNum, shards: u32) -> Self {
        Self { gid, incarnation, shards, limits: KvLimits::default(), cluster_versions: SUPPORTED }
    }
}

/// The limits of a shard group. Production uses the defaults; tests lower them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KvLimits {
    /// The maximum number of session rows per shard. Beyond it, the oldest sessions are evicted early by
    /// raising the session floor. It also limits the [extra weight](crate::values::SessionRow::extra_weight)
    /// of all rows. Default: 100,000.
    pub session_rows_max: u64,
    /// How long a write can be retried, in milliseconds. The session floor trails the shard's time by this
    /// much. Default: one hour.
    pub session_window_ms: u64,
    /// How far a write's `issued_at_ms` may be ahead of the shard's time, in milliseconds. Default: one
    /// minute.
    pub future_skew_max_ms: u64,
    /// The total size of a shard's idempotency records at which it refuses new idempotency keys. Default:
    /// 256 MiB, which is about four million records of single operations.
    pub idempotency_bytes_max: u64,
    /// How long a shard keeps an idempotency record, in milliseconds. Default: 15 minutes.
    pub idempotency_retention_ms: u64,
    /// The age of a write id, in milliseconds, from which a write with an unknown idempotency key is refused.
    /// Default: two minutes.
    pub idempotency_attempt_age_max_ms: u64,
    /// The size of an encoded idempotency record from which a shard that is short of space may discard the
    /// results of its transaction. Default: 256 bytes.
    pub discardable_reply_bytes_min: usize,
    /// How long a shard keeps such results in any case, in milliseconds. Default: 10 seconds, which is the
    /// default timeout of a call with all its retries.
    pub discardable_reply_age_ms: u64,
    /// The maximum number of intents per shard. Default: 256.
    pub intents_max: u64,
    /// The maximum number of locks that the intents of a shard hold, and the number of intents in its
    /// decisions from which it refuses commits. Default: 65,536.
    pub locks_max: u64,
    /// The maximum total size of a shard's intents, which must fit into its final chunk. Default: 12 MiB.
    pub intent_bytes_max: u64,
    /// The maximum total size of a group's intents and of the stored values that they lock. Default: 64 MiB.
    pub group_intent_bytes_max: u64,
    /// The maximum number of decisions per shard. Default: 1024.
    pub decisions_max: u64,
    /// The target of a move asks for the seal once the source reports that at most this many bytes remain.
    /// Default: 64 KiB.
    pub seal_threshold_bytes: u64,
    /// The number of non-shrinking delta rounds after which the target asks for the seal, however much
    /// remains. Without it, sustained writes could delay the seal forever. The first round counts, and so
    /// does each round that is not at least a quarter smaller than its predecessor. Default: 7.
    pub delta_rounds_max: u32,
    /// The maximum number of keys that one `Expire` command removes. Default: 256.
    pub expire_keys_max: usize,
    /// The total size of the removed values at which an `Expire` command stops. Default: 1 MiB.
    pub expire_bytes_max: usize,
    /// The maximum total size of the stored values that a transaction touches in one group. A value that it
    /// need not keep in memory counts an eighth. Once the commands of one log entry have read or stored this
    /// much, its remaining writes are refused as `Overloaded`. Default: 32 MiB.
    pub touched_bytes_max: usize,
}

impl Default for KvLimits {
    fn default() -> Self {
        Self {
            session_rows_max: 100_000,
            session_window_ms: 60 * 60 * 1000,
            future_skew_max_ms: 60 * 1000,
            idempotency_bytes_max: 256 * 1024 * 1024,
            idempotency_retention_ms: 15 * 60 * 1000,
            idempotency_attempt_age_max_ms: 2 * 60 * 1000,
            discardable_reply_bytes_min: 256,
            discardable_reply_age_ms: 10_000,
            intents_max: 256,
            locks_max: 64 * 1024,
            intent_bytes_max: 12 * 1024 * 1024,
            group_intent_bytes_max: 64 * 1024 * 1024,
            decisions_max: 1024,
            seal_threshold_bytes: 64 * 1024,
            delta_rounds_max: 7,
            expire_keys_max: 256,
            expire_bytes_max: 1024 * 1024,
            touched_bytes_max: 32 * 1024 * 1024,
        }
    }
}
