//! The users' [shares](flotilla_resources::resource) of the memory pools of commands.
//!
//! The gateway names the account in each request, so a user has the same share whether it calls a leader
//! directly or through any number of gateways.

use flotilla_proto::kv_v1::{Code, Reply};
use flotilla_raft_store::GroupLimits;
use flotilla_resources::memory::{MemoryBudget, Share};
use flotilla_resources::resource::{Exhausted, Permit, Resource};
use flotilla_types::limits::COMMAND_BYTES_MAX;
use flotilla_types::shares::{Account, UNMETERED};

/// The retry delay suggested to a user who has reached a share.
const RETRY_AFTER_MS: u64 = 10;

/// Takes the memory for a request of `bytes`. A large transaction, which may exceed the pool, takes at most
/// three quarters of it and nothing of its user's share. Small requests then go on, and other large ones
/// wait.
pub(super) fn try_acquire(pool: &Resource, account: Account, bytes: usize) -> Result<Permit, Exhausted> {
    match bytes > COMMAND_BYTES_MAX {
        true => pool.try_acquire(UNMETERED, bytes.min(pool.usable() / 4 * 3)),
        false => pool.try_acquire(account, bytes),
    }
}

/// Charges a write of `bytes` to the share of `account`. Its group acquires the memory when it is proposed.
pub(super) fn charge_write(memory: &MemoryBudget, account: Account, bytes: usize) -> Result<Permit, Reply> {
    let pool = memory.pool(Share::Proposals);
    let account = if bytes > COMMAND_BYTES_MAX { UNMETERED } else { account };
    // The user must not fill the queue of one group, which has half of the pool.
    let capacity = pool.usable() / 2;
    let bytes_min = capacity / GroupLimits::default().queue_proposals_max;
    pool.try_charge(account, bytes.max(bytes_min), capacity).map_err(|exhausted| share_refusal(&exhausted))
}

/// Returns the refusal of a request that has found a pool `exhausted`. Its client retries.
pub(super) fn pool_refusal(exhausted: &Exhausted, if_full: impl FnOnce() -> Reply) -> Reply {
    if matches!(exhausted, Exhausted::Share(..)) { share_refusal(exhausted) } else { if_full() }
}

fn share_refusal(exhausted: &Exhausted) -> Reply {
    Reply { retry_after_ms: RETRY_AFTER_MS, ..Reply::refused(Code::Overloaded, exhausted.to_string()) }
}

#[cfg(test)]
mod tests {
    use super::super::REQUEST_BYTES_MIN;
    use super::*;

    #[test]
    fn small_requests_of_one_user_take_less_than_half_of_the_places() {
        let memory = MemoryBudget::default();
        let check = |places: usize, acquire: &dyn Fn(Account) -> Option<Permit>| {
            let held: Vec<_> = (0..places).map_while(|_| acquire(1)).collect();
            assert_eq!(held.len(), places * 7 / 16);
            assert!(acquire(2).is_some(), "{places} places");
        };
        check(8192, &|account| charge_write(&memory, account, 1).ok());
        check(4096, &|account| memory.pool(Share::Transactions).try_acquire(account, REQUEST_BYTES_MIN).ok());
    }
}
