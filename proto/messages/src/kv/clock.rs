//! The command and the state with which a shard recovers from a clock jump.

/// Makes a shard whose replicated time is ahead of the leader's clock follow that clock again. Idempotent.
/// The `time_ms` of a successful reply is the shard's time before the command.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct ResetClock {
    /// The shard whose time is reset.
    #[prost(uint32, tag = "1")]
    pub shard: u32,
    /// The leader's Unix time in milliseconds, or 0 if it does not trust its clock.
    #[prost(uint64, tag = "2")]
    pub now_ms: u64,
    /// The requester's Unix time in milliseconds. The command is refused unless it confirms `now_ms`.
    #[prost(uint64, tag = "3")]
    pub clock_ms: u64,
}

/// How a shard's replicated time and session floor relate to Unix time. It moves with the shard.
#[derive(Clone, PartialEq, Eq, Hash, prost::Message)]
pub struct ShardClock {
    /// The replicated time minus Unix time, in milliseconds: the sum of the clock jumps that were reset.
    #[prost(uint64, tag = "1")]
    pub offset_ms: u64,
    /// The number of times that the offset was changed or the session floor was lowered.
    #[prost(uint64, tag = "2")]
    pub resets: u64,
    /// Ascending ranges that contain the `issued_at_ms` of every write that the shard has applied.
    #[prost(message, repeated, tag = "3")]
    pub used: Vec<TimeRange>,
    /// Ascending ranges of `issued_at_ms` that were at or below the session floor before it was lowered, and
    /// in which the shard may have forgotten writes.
    #[prost(message, repeated, tag = "4")]
    pub expired: Vec<TimeRange>,
}

/// A range of Unix times in milliseconds that includes both ends.
#[derive(Clone, Copy, PartialEq, Eq, Hash, prost::Message)]
pub struct TimeRange {
    /// The first millisecond.
    #[prost(uint64, tag = "1")]
    pub first_ms: u64,
    /// The last millisecond.
    #[prost(uint64, tag = "2")]
    pub last_ms: u64,
}

impl From<(u64, u64)> for TimeRange {
    fn from((first_ms, last_ms): (u64, u64)) -> Self {
        Self { first_ms, last_ms }
    }
}

impl From<TimeRange> for (u64, u64) {
    fn from(range: TimeRange) -> Self {
        (range.first_ms, range.last_ms)
    }
}
