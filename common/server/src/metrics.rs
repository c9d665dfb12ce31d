//! Counts and times requests by operation and outcome, for the gateway's protocols and for the replicas.

use std::ops::Deref;
use std::time::Duration;

use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Code, Op, Reply};
use flotilla_proto::v1::ErrorReason as Reason;
use flotilla_resources::histogram::{Histogram, HistogramSnapshot};
use tokio::time::Instant;

/// The duration from which a request is logged as slow.
pub const SLOW_REQUEST: Duration = Duration::from_secs(1);

/// Defines an enum whose variants are the values of a label.
macro_rules! label {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $value:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum $name {
            $(#[doc = concat!("`", $value, "`.")] $(#[$variant_doc])* $variant,)*
        }

        impl $name {
            /// All variants.
            pub const ALL: [Self; [$($value),*].len()] = [$(Self::$variant),*];

            /// Returns the value of the label.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $value,)*
                }
            }
        }
    };
}

label! {
    /// What a request asks for.
    Operation {
        Get = "get",
        /// This includes counts and deletions by prefix, whose duration also grows with the number of keys.
        Scan = "scan",
        Put = "put",
        Append = "append",
        Delete = "delete",
        CompareAndSet = "compare_and_set",
        Increment = "increment",
        Expire = "expire",
        Txn = "txn",
        /// The start of a watch. Only the gateway counts it.
        Watch = "watch",
        /// The acquisition of a lock. Its release counts as a delete.
        Lock = "lock",
    }
}

label! {
    /// How a request ended.
    Outcome {
        /// This includes a missing key and a failed comparison.
        Ok = "ok",
        /// The client is to ask another node or group.
        Redirected = "redirected",
        /// The request is invalid, or does not suit the key or the lock.
        Rejected = "rejected",
        /// The caller is unknown or lacks a permission.
        Denied = "denied",
        /// The client stopped waiting.
        Cancelled = "cancelled",
        /// The group is frozen or fenced.
        ReadOnly = "read_only",
        /// A disk of the group is full.
        DiskFull = "disk_full",
        /// A queue or a quota is full.
        Overloaded = "overloaded",
        /// The group has no leader or cannot serve the shard yet.
        Unavailable = "unavailable",
        /// The deadline passed. A write may still be applied.
        Timeout = "timeout",
    }
}

impl Operation {
    /// Returns the operation of a command, or `None` if it names none.
    pub fn of(op: &Op) -> Option<Self> {
        Some(match op.kind.as_ref()? {
            Kind::Get(_) => Self::Get,
            Kind::Put(_) => Self::Put,
            Kind::Append(_) => Self::Append,
            Kind::Delete(_) => Self::Delete,
            Kind::CompareAndSet(_) => Self::CompareAndSet,
            Kind::Increment(_) => Self::Increment,
            Kind::Expire(_) | Kind::KeepAlive(_) => Self::Expire,
            Kind::Keyspace(_) if op.is_read_only() => Self::Get,
            Kind::Txn(_) | Kind::Keyspace(_) => Self::Txn,
        })
    }
}

impl Outcome {
    /// Classifies a replica's reply.
    pub fn of_reply(reply: &Reply) -> Self {
        let hint = reply.hint.as_ref();
        match reply.code() {
            Code::Ok | Code::NoKey | Code::CompareFailed => Self::Ok,
            // A hint without a node says that the replica knows no leader.
            Code::WrongLeader if hint.is_some_and(|hint| hint.node == 0) => Self::Unavailable,
            Code::NotReady if hint.is_none_or(|hint| hint.gid == reply.gid) => Self::Unavailable,
            Code::WrongLeader | Code::WrongGroup | Code::OutDated | Code::NotReady => Self::Redirected,
            Code::Invalid
            | Code::TooLarge
            | Code::NotAnInteger
            | Code::Overflow
            | Code::WrongType
            | Code::SessionExpired
            | Code::Compacted
            | Code::WriteIdReused
            | Code::ReplyDiscarded
            | Code::IdempotencyKeyReused => Self::Rejected,
            Code::PermissionDenied => Self::Denied,
            Code::ReadOnly | Code::Fenced => Self::ReadOnly,
            Code::DiskFull => Self::DiskFull,
            Code::Overloaded | Code::IdempotencyKeysFull | Code::KeyLocked | Code::KeyReserved => {
                Self::Overloaded
            }
            Code::Timeout | Code::Unspecified => Self::Timeout,
        }
    }

    /// Classifies the error of a gateway operation.
    pub fn of_reason(reason: Reason) -> Self {
        match reason {
            Reason::InvalidArgument
            | Reason::TooLarge
            | Reason::NotAnInteger
            | Reason::WrongType
            | Reason::IdempotencyKeyReused
            | Reason::ReplyDiscarded
            | Reason::Compacted
            | Reason::LockHeld
            | Reason::LockNotHeld => Self::Rejected,
            Reason::Unauthenticated | Reason::PermissionDenied => Self::Denied,
            Reason::ReadOnly | Reason::Fenced => Self::ReadOnly,
            Reason::DiskFull => Self::DiskFull,
            Reason::Overloaded => Self::Overloaded,
            Reason::OutcomeUnknown => Self::Timeout,
            _ => Self::Unavailable,
        }
    }

    /// Returns whether the cluster failed to serve a valid request.
    pub fn is_failure(self) -> bool {
        matches!(self, Self::ReadOnly | Self::DiskFull | Self::Overloaded | Self::Unavailable | Self::Timeout)
    }
}

/// The requests of one service. A histogram for each operation and outcome holds both their number and their
/// durations, so recording a request takes two atomic additions and no lookup.
#[derive(Debug, Default)]
pub struct RequestMetrics([[Histogram; Outcome::ALL.len()]; Operation::ALL.len()]);

impl RequestMetrics {
    /// Records a request that has ended.
    pub fn record(&self, operation: Operation, outcome: Outcome, elapsed: Duration) {
        self.0[operation as usize][outcome as usize].observe(elapsed);
    }

    /// Returns the number of requests with this operation and outcome.
    pub fn count(&self, operation: Operation, outcome: Outcome) -> u64 {
        self.0[operation as usize][outcome as usize].snapshot().count()
    }

    /// Returns the durations of an operation. Redirects are left out, because they take no time and would
    /// make a node that leads nothing look fast.
    pub fn durations(&self, operation: Operation) -> HistogramSnapshot {
        let mut all = HistogramSnapshot::default();
        for outcome in Outcome::ALL.into_iter().filter(|outcome| *outcome != Outcome::Redirected) {
            all.merge(&self.0[operation as usize][outcome as usize].snapshot());
        }
        all
    }
}

/// Measures one request of a gateway's user, and records it when it is dropped. A server drops a request
/// whose client has left, so the outcome is [`Outcome::Cancelled`] unless [`Self::finish`] is called.
pub struct RequestTimer<M: Deref<Target = RequestMetrics>> {
    metrics: M,
    operation: Operation,
    outcome: Outcome,
    started: Instant,
}

impl<M: Deref<Target = RequestMetrics>> RequestTimer<M> {
    /// Starts to measure a request.
    pub fn start(metrics: M, operation: Operation) -> Self {
        Self { metrics, operation, outcome: Outcome::Cancelled, started: Instant::now() }
    }

    /// Records the request with `outcome`.
    pub fn finish(mut self, outcome: Outcome) {
        self.outcome = outcome;
    }
}

impl<M: Deref<Target = RequestMetrics>> Drop for RequestTimer<M> {
    fn drop(&mut self) {
        let elapsed = self.started.elapsed();
        self.metrics.record(self.operation, self.outcome, elapsed);
        // A scan lasts as long as its client reads, and a lock request may ask to wait.
        if elapsed >= SLOW_REQUEST && !matches!(self.operation, Operation::Scan | Operation::Lock) {
            let operation = self.operation.name();
            let outcome = self.outcome.name();
            let seconds = elapsed.as_secs_f64();
            tracing::warn!(
                event = "slow_request",
                operation,
                outcome,
                seconds,
                "a slow {operation} request to the gateway took {seconds:.1} s, and its outcome is {outcome}"
            );
        }
    }
}
