//! Key reservations, which keep writers from starving a gateway's optimistic work.
//!
//! A *holder* reserves keys, reads them, commits and releases them. Reservations are leased, live only in the
//! leader's memory and may be lost at any time. Only the comparisons of the commit decide its correctness.
//!
//! - A holder waits only for older holders, so no cycle forms among them. This is wound-wait (Rosenkrantz et
//!   al., "System Level Concurrency Control for Distributed Database Systems", ACM TODS, 1978).
//! - A write waits only for reservations that were granted before it arrived. Later holders thus cannot
//!   starve it, and a holder can lose only to the writes that were already in progress.
//! - No transaction waits with intents, for which the holder's reads may be waiting. Its coordinator waits
//!   before the first attempt, and a participant refuses a `Prepare` at once.
//! - A request waits only briefly for another user's reservation of a key that this user may not write.
//!   Such reservations have a [time quota](quotas), and holders that have no others share their keys.
//! - A holder may reserve prefixes instead of keys. That is like reserving every key that starts with one.
//!
//! | Module    | Job                                                                    |
//! |-----------|------------------------------------------------------------------------|
//! | `service` | serves the RPC `Reserve`                                               |
//! | `table`   | records the leases of holders, and finds whom a request must wait for  |
//! | `gate`    | delays writes, and refuses prepares, whose keys are reserved           |
//! | `waiter`  | limits how long a request waits                                        |
//! | `pause`   | stops the clock of a holder whose keys keep expiring                   |
//! | `quotas`  | limits the delays that a user causes on keys it may not write          |

mod gate;
mod pause;
mod quotas;
mod service;
mod table;
#[cfg(test)]
mod tests;
mod waiter;

use std::sync::Arc;

use flotilla_env::Spawner;
use flotilla_proto::kv_v1::{Code, Reply, ReserveRequest};
use flotilla_resources::memory::{MemoryBudget, Share};
use flotilla_resources::resource::Permit;
use flotilla_types::keys::has_prefix;
use flotilla_types::shares::Account;
use parking_lot::Mutex;

pub(super) use self::gate::written_keys;
pub(super) use self::pause::end_holds;
use self::table::Table;
use super::REQUEST_BYTES_MIN;

/// The reservations on one node. Cheap to clone.
#[derive(Clone)]
pub(super) struct Reservations {
    table: Arc<Mutex<Table>>,
    spawner: Spawner,
}

/// What the keys of a holder stand for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Keys,
    Prefixes,
}

impl Scope {
    fn of(request: &ReserveRequest) -> Self {
        if request.prefixes.is_empty() { Self::Keys } else { Self::Prefixes }
    }

    /// Returns whether a reservation of `reserved` includes `key`.
    pub fn covers(self, reserved: &[u8], key: &[u8]) -> bool {
        match self {
            Self::Keys => key == reserved,
            Self::Prefixes => has_prefix(key, reserved),
        }
    }
}

impl Reservations {
    pub fn new(spawner: Spawner) -> Self {
        Self { table: Arc::default(), spawner }
    }
}

// This is not the pool of the lock queue, because the holder needs that one to commit.
fn take_memory(memory: &MemoryBudget, account: Account, bytes: usize) -> Option<Permit> {
    super::shares::try_acquire(memory.pool(Share::ThawWaits), account, bytes.max(REQUEST_BYTES_MIN)).ok()
}

fn key_reserved() -> Reply {
    let message = "a Redis script or command has reserved a key of the request: retry, and look for slow \
                   scripts if it lasts";
    Reply::refused(Code::KeyReserved, message)
}
