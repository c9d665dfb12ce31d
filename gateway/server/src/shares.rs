//! Applies the [rule](flotilla_types::shares) by which users share resources to those of one node.
//!
//! [`Shares`] counts what users hold, and refuses a user who has reached its share. A [`UserQueue`] makes
//! the user wait instead. Both stand in front of the resource's own limit, and cost nothing for an
//! [`UNMETERED`] account.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use flotilla_types::shares::{self, Ledger, Usage};
pub use flotilla_types::shares::{Account, Resource, UNMETERED};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// What the users hold of a node's resources. Cheap to clone.
#[derive(Clone, Default)]
pub struct Shares(Arc<[Mutex<Counts>; Resource::ALL.len()]>);

#[derive(Default)]
struct Counts {
    ledger: Ledger,
    /// The capacity at the latest charge, for reports.
    capacity: u64,
}

/// A part of a user's share, until it is dropped.
pub struct Charge {
    /// `None` for an unmetered account.
    shares: Option<Shares>,
    resource: Resource,
    account: Account,
    amount: u64,
}

/// The refusal of a user who has reached its share.
#[derive(Debug)]
pub struct ShareExhausted {
    resource: Resource,
    share: u64,
}

impl Shares {
    /// Charges `amount` of the `capacity` of `resource` to `account`.
    ///
    /// # Errors
    /// Fails if the account has reached its share.
    pub fn try_charge(
        &self,
        resource: Resource,
        account: Account,
        amount: usize,
        capacity: usize,
    ) -> Result<Charge, ShareExhausted> {
        if account == UNMETERED {
            return Ok(self.charge(resource, account, amount, capacity));
        }
        let mut counts = self.0[resource as usize].lock();
        shares::check(&counts.ledger, account, capacity as u64)
            .map_err(|usage| ShareExhausted { resource, share: usage.share })?;
        counts.add(account, amount, capacity);
        Ok(Charge { shares: Some(self.clone()), resource, account, amount: amount as u64 })
    }

    /// Like [`Self::try_charge`], for an amount that is in use already.
    pub fn charge(&self, resource: Resource, account: Account, amount: usize, capacity: usize) -> Charge {
        let shares = (account != UNMETERED).then(|| {
            self.0[resource as usize].lock().add(account, amount, capacity);
            self.clone()
        });
        Charge { shares, resource, account, amount: amount as u64 }
    }

    /// Returns whether [`Self::try_charge`] would succeed.
    pub fn has_capacity(&self, resource: Resource, account: Account, capacity: usize) -> bool {
        account == UNMETERED
            || shares::check(&self.0[resource as usize].lock().ledger, account, capacity as u64).is_ok()
    }

    /// Returns how much `account` holds of `resource`.
    pub fn held(&self, resource: Resource, account: Account) -> usize {
        self.0[resource as usize].lock().ledger.get(&account).map_or(0, |held| *held as usize)
    }

    /// Returns the usage of the largest user of each resource.
    pub fn largest_usages(&self) -> Vec<(Resource, Usage)> {
        let largest = |resource: Resource| {
            let counts = self.0[resource as usize].lock();
            Some((resource, Usage::largest(&counts.ledger, counts.capacity)?))
        };
        Resource::ALL.into_iter().filter_map(largest).collect()
    }
}

impl Counts {
    fn add(&mut self, account: Account, amount: usize, capacity: usize) {
        self.capacity = capacity as u64;
        shares::charge(&mut self.ledger, account, amount as u64);
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        if let Some(node) = &self.shares {
            shares::release(&mut node.0[self.resource as usize].lock().ledger, self.account, self.amount);
        }
    }
}

impl fmt::Display for ShareExhausted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let resource = self.resource.name();
        let share = self.share;
        write!(f, "this user has reached its share of {share} {resource} on the node: use fewer, and retry")
    }
}

impl std::error::Error for ShareExhausted {}

/// Admits the requests of users to the queue for a few permits. A user has at most its share of the permits
/// running or queued there, so its backlog delays another user by only that many requests.
pub struct UserQueue {
    share: usize,
    by_account: Mutex<BTreeMap<Account, Arc<Semaphore>>>,
    unreserved: Arc<Semaphore>,
}

/// A place behind a [`UserQueue`], until it is dropped.
#[derive(Default)]
pub struct Turn {
    _permits: [Option<OwnedSemaphorePermit>; 2],
}

impl UserQueue {
    /// Returns the queue in front of `capacity` permits.
    pub fn new(capacity: usize) -> Self {
        let unreserved = Arc::new(Semaphore::new(shares::unreserved(capacity as u64) as usize));
        Self { share: shares::share(capacity as u64, 0) as usize, by_account: Mutex::default(), unreserved }
    }

    /// Waits until `account` may ask for a permit.
    pub async fn turn(&self, account: Account) -> Turn {
        if account == UNMETERED {
            return Turn::default();
        }
        // The semaphores are never closed.
        let own = self.semaphore_of(account).acquire_owned().await.ok();
        Turn { _permits: [own, self.unreserved.clone().acquire_owned().await.ok()] }
    }

    fn semaphore_of(&self, account: Account) -> Arc<Semaphore> {
        let mut by_account = self.by_account.lock();
        if !by_account.contains_key(&account) {
            by_account.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        }
        by_account.entry(account).or_insert_with(|| Arc::new(Semaphore::new(self.share))).clone()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn each_resource_has_its_own_share_until_the_charges_are_dropped() {
        let shares = Shares::default();
        let take_all = |resource| -> Vec<_> {
            (0..16).filter_map(|_| shares.try_charge(resource, 1, 1, 16).ok()).collect()
        };
        let charges = Resource::ALL.map(take_all);
        assert_eq!(
            shares.largest_usages(),
            Resource::ALL.map(|it| (it, Usage { account: 1, held: 7, share: 7 }))
        );
        drop(charges);
        assert!(shares.largest_usages().is_empty());
    }

    #[test]
    fn backlog_of_one_user_leaves_turns_for_another_and_for_admins() {
        let queue = UserQueue::new(4);
        let take_all =
            |account| -> Vec<_> { (0..16).filter_map(|_| queue.turn(account).now_or_never()).collect() };
        let turns = [1, 2, UNMETERED].map(take_all);
        assert_eq!(turns.each_ref().map(Vec::len), [2, 1, 16]);
    }
}
