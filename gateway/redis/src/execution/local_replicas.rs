//! [`LocalReplicas`]: the node's own replicas, from which an attempt can load keys without a message.
//!
//! Such a key is [unconfirmed](crate::overlay::unconfirmed). If it is out of date, the commit fails, which
//! costs more than the load has saved. A node whose commits fail that way therefore backs off.

use std::sync::OnceLock;

use flotilla_client::Reply;
use flotilla_proto::kv_v1::Get;
use futures::future::BoxFuture;
use parking_lot::Mutex;

/// The bounds on the executions that load from the leaders after a failure. Each failure doubles the number.
const BACKOFF_MIN: u32 = 8;
const BACKOFF_MAX: u32 = 1024;
/// Each success lowers it by one part in this many, so it stays low while fewer than 8% fail.
const BACKOFF_DECAY: u32 = 16;

/// The replicas on the node of a [`RedisServer`](crate::RedisServer).
pub trait LocalReplicas: Send + Sync + 'static {
    /// Executes `gets` on the applied state, which may be out of date. Returns `None` unless the node can
    /// serve all of them at once.
    fn read(&self, gets: Vec<Get>) -> BoxFuture<'_, Option<LocalRead>>;
}

/// The result of [`LocalReplicas::read`].
pub struct LocalRead {
    /// The result of each get.
    pub results: Vec<Reply>,
    /// Whether all replicas were leaders. Only those know the TTLs, and where clients are blocked on a key.
    pub is_from_leaders: bool,
}

/// A node's replicas, and whether loading from them pays.
#[derive(Default)]
pub(crate) struct LocalLoads {
    pub replicas: OnceLock<Box<dyn LocalReplicas>>,
    backoff: Mutex<Backoff>,
}

#[derive(Default)]
struct Backoff {
    /// The executions that the latest failure has cost, less what successes have earned since.
    length: u32,
    remaining: u32,
}

impl LocalLoads {
    /// Returns whether the next execution should use unconfirmed keys.
    pub(super) fn take_turn(&self) -> bool {
        let mut backoff = self.backoff.lock();
        let has_turn = backoff.remaining == 0;
        backoff.remaining = backoff.remaining.saturating_sub(1);
        has_turn && self.replicas.get().is_some()
    }

    pub(super) fn record_success(&self) {
        let mut backoff = self.backoff.lock();
        backoff.length -= backoff.length.div_ceil(BACKOFF_DECAY);
    }

    pub(super) fn record_failure(&self) {
        let mut backoff = self.backoff.lock();
        // The attempts in flight at the first failure count as one.
        if backoff.remaining == 0 {
            backoff.length = (2 * backoff.length).clamp(BACKOFF_MIN, BACKOFF_MAX);
            backoff.remaining = backoff.length;
        }
    }
}
