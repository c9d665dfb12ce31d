//! [`Limits`]: how much one request may read, write and return.
//!
//! Every execution starts with the *ordinary* limits, which keep the commits that batches share short. A
//! batch that exceeds them by itself is *large*. It waits until no other large request runs on its node,
//! takes most of [`Share::Scripts`], and starts again with limits that follow from that share.

use std::time::Duration;

use flotilla_gateway::{Error, Gateway, Reason};
use flotilla_resources::memory::Share;
use flotilla_server::quota::SCRIPT_THREADS;
use flotilla_types::limits::TxnLimits;

use crate::resp::parser::REQUEST_BYTES_MAX;

const MIB: usize = 1024 * 1024;
/// How long a large request may wait for others, and for how long it may then begin further attempts. It is
/// also the most time that a request can earn by its [progress](crate::overlay::Overlay::earned_time).
pub(crate) const LARGE_TIME_MAX: Duration = Duration::from_secs(60);
/// A script on the smallest node needs this much to build the largest value.
const LARGE_SCRIPT_BYTES_MIN: usize = 20 * MIB;

/// The limits of one run.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub is_large: bool,
    /// The keys that it may read, and the keys, pages and bytes that it may write.
    pub txn: TxnLimits,
    /// The values and pages that it may load.
    pub loaded_bytes: usize,
    /// The size up to which it loads a whole collection once it has needed many loads of single pages.
    pub readahead_bytes: usize,
    /// The memory of its replies.
    pub reply_bytes: usize,
    /// What a script may allocate in its VM, including garbage that is not collected yet.
    pub script_bytes: usize,
    /// The size of a script's reply, and of the arguments of one of its commands. Lua shares strings and
    /// tables, so a copy can be far larger than the VM's memory.
    pub copied_bytes: usize,
    /// The keys that `KEYS` may return, and their total length.
    pub listed_keys: usize,
    pub listed_bytes: usize,
    /// What the user of a request that exceeds `txn` can do.
    pub txn_advice: &'static str,
}

impl Default for Limits {
    fn default() -> Self {
        Self::ORDINARY
    }
}

impl Limits {
    /// The ordinary limits of a node with ample memory.
    pub const ORDINARY: Self = Self {
        is_large: false,
        txn: TxnLimits::PUBLIC,
        loaded_bytes: 32 * MIB,
        readahead_bytes: 0,
        reply_bytes: 48 * MIB,
        script_bytes: 64 * MIB,
        copied_bytes: 16 * MIB,
        listed_keys: 100_000,
        listed_bytes: 8 * MIB,
        txn_advice: "split it",
    };

    /// Returns the error of a request that `verb` more than `max` of `what`, which is a limit of `txn`.
    pub fn exceeded(&self, verb: &str, max: usize, what: &str) -> Error {
        too_large(verb, max, what, self.txn_advice)
    }

    /// Returns the ordinary limits on the node of `gateway`.
    pub fn ordinary(gateway: &Gateway) -> Self {
        let share = share(gateway);
        Self {
            // Such a load makes the request large, which is cheaper than a run for every few pages.
            readahead_bytes: share / 16 * 7,
            script_bytes: Self::ORDINARY.script_bytes.min(share / 2 / SCRIPT_THREADS),
            ..Self::ORDINARY
        }
    }

    /// Returns the limits of a large request on the node of `gateway`.
    pub fn large(gateway: &Gateway) -> Self {
        let share = share(gateway);
        let least = Self::ordinary(gateway);
        let txn = gateway.txn_limits();
        // A node closes a connection whose unsent replies take half as much as this share.
        let reply_bytes = share / 16 * 7;
        Self {
            is_large: true,
            txn,
            loaded_bytes: least.loaded_bytes.max(share / 2),
            readahead_bytes: least.readahead_bytes,
            reply_bytes: least.reply_bytes.max(reply_bytes),
            script_bytes: LARGE_SCRIPT_BYTES_MIN.max(share / 2),
            copied_bytes: least.copied_bytes.max(reply_bytes),
            listed_keys: least.listed_keys.max(txn.keys),
            listed_bytes: least.listed_bytes.max(share / 16),
            txn_advice: gateway.advice_at_txn_limit(),
        }
    }
}

/// Like [`Limits::exceeded`], for a limit that follows from the node's memory at every cluster version.
pub(crate) fn exceeded_memory(verb: &str, max: usize, what: &str) -> Error {
    too_large(verb, max, what, "split it, or raise --memory-limit-bytes on every node")
}

fn too_large(verb: &str, max: usize, what: &str, advice: &str) -> Error {
    Error::new(Reason::TooLarge, format!("the request {verb} more than {max} {what}: {advice}"))
}

fn share(gateway: &Gateway) -> usize {
    gateway.env().memory.bytes(Share::Scripts)
}

/// Returns the limit on the size of a command, and on that of the commands of a transaction. They count
/// against their connection's memory.
pub(crate) fn request_bytes_max(gateway: &Gateway) -> usize {
    REQUEST_BYTES_MAX.max(share(gateway) / 4)
}
