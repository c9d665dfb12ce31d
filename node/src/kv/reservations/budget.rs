//! The time for which pauses and reservations of all keys may delay the other users of a node.
//!
//! Both delay requests on keys that their holder may not even read, so all holders share one budget. It is
//! spent in slices, and only while a request of another user waits. A user gets another slice only while it
//! has fewer than are free, so it takes at most half of what the others have left.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::Duration;

use flotilla_server::shares::Account;
use tokio::time::Instant;

/// At most [`SLICES_MAX`] slices begin in any period of this length.
const PERIOD: Duration = Duration::from_secs(5);
const SLICE: Duration = Duration::from_millis(20);
const SLICES_MAX: usize = 50;

/// The budget of one node.
#[derive(Default)]
pub(super) struct DelayBudget {
    /// When the recent slices began, in ascending order, and the accounts of their holders.
    slices: RefCell<VecDeque<(Instant, Account)>>,
}

impl DelayBudget {
    /// Returns until when a holder of `account` may delay a request before that asks again, or `None` if its
    /// share is spent.
    pub fn spend(&self, account: Account) -> Option<Instant> {
        let now = Instant::now();
        let (used, share) = self.usage(account);
        let mut slices = self.slices.borrow_mut();
        if used < share && slices.back().is_none_or(|(began_at, _)| now >= *began_at + SLICE) {
            slices.push_back((now, account));
        }
        // A user without a share must not delay the holder that pays for the slice.
        let latest = slices.back().filter(|(_, owner)| used < share || *owner == account);
        latest.map(|(began_at, _)| *began_at + SLICE).filter(|ends_at| now < *ends_at)
    }

    /// Returns whether `account` has spent more than half of its share.
    pub fn is_low(&self, account: Account) -> bool {
        let (used, share) = self.usage(account);
        2 * used > share
    }

    /// Returns how many slices `account` has, and how many it may have.
    fn usage(&self, account: Account) -> (usize, usize) {
        let now = Instant::now();
        let mut slices = self.slices.borrow_mut();
        slices.retain(|(began_at, _)| now < *began_at + PERIOD);
        let used = slices.iter().filter(|(_, owner)| *owner == account).count();
        (used, (SLICES_MAX + used - slices.len()).div_ceil(2))
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{sleep, sleep_until};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn each_user_leaves_half_of_the_budget_to_the_others() {
        let budget = DelayBudget::default();
        let mut delays_ms = Vec::new();
        for account in 1..=7 {
            assert!(!budget.is_low(account));
            let started = Instant::now();
            while let Some(ends_at) = budget.spend(account) {
                assert!(account == 1 || budget.spend(1).is_none(), "the share of user 1 is spent");
                sleep_until(ends_at).await;
            }
            delays_ms.push(started.elapsed().as_millis());
        }
        assert_eq!(delays_ms, [500, 260, 120, 60, 40, 20, 0]);
        assert!(budget.is_low(1));
        sleep(PERIOD).await;
        assert!(budget.spend(1).is_some());
    }
}
