//! Gives each user a [share](flotilla_server::shares) of the memory pools of commands.
//!
//! A request is charged before it takes its memory. The gateway names the account in each request, so a user
//! has the same share whether it calls a leader directly or through any number of gateways.

use flotilla_env::memory::{MemoryBudget, Share};
use flotilla_proto::kv_v1::{Code, Reply};
use flotilla_raft_store::GroupLimits;
use flotilla_server::shares::{Account, Charge, Resource, Shares};

use super::REQUEST_BYTES_MIN;

/// The retry delay suggested to a user who has reached a share.
const RETRY_AFTER_MS: u64 = 10;

/// What a request needs memory for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Activity {
    Write,
    Transaction,
    LockWait,
    ThawWait,
    Poll,
}

/// The users' shares of one node's pools.
pub(super) struct PoolShares {
    pub shares: Shares,
    pub memory: MemoryBudget,
}

impl PoolShares {
    /// Charges a request of `bytes` to `account`, or returns a refusal that its client retries.
    pub fn charge(&self, activity: Activity, account: Account, bytes: usize) -> Result<Charge, Reply> {
        let usable = |share| self.memory.pool(share).usable();
        let (resource, capacity) = match activity {
            // The user must not fill the queue of one group, which has half of the pool.
            Activity::Write => (Resource::WriteBytes, usable(Share::Proposals) / 2),
            Activity::Transaction => (Resource::TransactionBytes, usable(Share::Transactions)),
            Activity::LockWait => (Resource::LockWaiterBytes, usable(Share::LockWaits)),
            Activity::ThawWait => (Resource::ThawWaiterBytes, usable(Share::ThawWaits)),
            Activity::Poll => (Resource::PollBytes, usable(Share::Polls)),
        };
        let bytes_min = match activity {
            Activity::Write => capacity / GroupLimits::default().queue_proposals_max,
            _ => REQUEST_BYTES_MIN,
        };
        self.shares.try_charge(resource, account, bytes.max(bytes_min), capacity).map_err(|refusal| Reply {
            retry_after_ms: RETRY_AFTER_MS,
            ..Reply::refused(Code::Overloaded, refusal.to_string())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_requests_of_one_user_take_less_than_half_of_the_places() {
        let pools = PoolShares { shares: Shares::default(), memory: MemoryBudget::default() };
        for (activity, places) in [(Activity::Write, 8192), (Activity::Transaction, 4096)] {
            let held: Vec<_> = (0..places).map_while(|_| pools.charge(activity, 1, 1).ok()).collect();
            assert_eq!(held.len(), places * 7 / 16, "{activity:?}");
            assert!(pools.charge(activity, 2, 1).is_ok(), "{activity:?}");
        }
    }
}
