//! [`Resource`]: memory, threads or open calls of a node, which its users and connections share.
//!
//! A request passes up to three limits, and gets one [`Permit`] for all of them.
//!
//! | Limit | `try_acquire` fails if | `acquire` waits |
//! |---|---|---|
//! | [`ConnectionCap`] | the connection has its maximum of permits | behind the connection's requests |
//! | The user's [share](shares) | the user holds its share of the capacity | behind the user's requests |
//! | The capacity | the amount does not fit | in the order of arrival |
//!
//! A user who waits has at most its share of the *places*, each of which is a request that holds a permit or
//! waits for the capacity. Its backlog therefore delays another user by only that many requests.
//!
//! An [`UNMETERED`] account has no share, and takes no lock unless it has to wait.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_types::shares::{self, Account, Ledger, ResourceKind, UNMETERED, Usage};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use crate::memory::Pressure;

/// The most bytes that a pool of memory admits at once under [`Pressure::Critical`].
const CRITICAL_BYTES_MAX: usize = 1024 * 1024;
/// How often a caller that waits under pressure checks whether that has ended.
const PRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A capacity of bytes or of items. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Resource(Arc<State>);

#[derive(Default, Debug)]
struct State {
    /// The name under which users are counted and reported. Without one, they are not counted.
    kind: Option<ResourceKind>,
    capacity: usize,
    used: AtomicUsize,
    /// The node's [`Pressure`], if that shrinks this resource.
    pressure: Option<Arc<AtomicU8>>,
    users: Mutex<Users>,
    places: usize,
    /// The places that are not kept for admins.
    places_of_users: OnceLock<Arc<Semaphore>>,
    /// Held by the first of the callers that wait, so that small requests do not overtake a large one.
    queue: tokio::sync::Mutex<()>,
    /// The callers that wait. If there are none, a permit needs neither `queue` nor `released`.
    waiters: AtomicUsize,
    released: Notify,
}

#[derive(Default, Debug)]
struct Users {
    ledger: Ledger,
    /// The capacity at the latest charge, for reports.
    capacity: u64,
    /// Each user's share of the places.
    places: BTreeMap<Account, Arc<Semaphore>>,
}

/// The limit that has refused a request.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exhausted {
    /// The connection has its maximum of permits.
    #[error("this connection has reached its limit")]
    Connection,
    /// The user holds its share, which is the given amount.
    #[error("this user has reached its share of {} {} on the node: use fewer, and retry", .1, .0.name())]
    Share(ResourceKind, u64),
    /// The amount does not fit.
    #[error("this node has reached its limit")]
    Capacity,
}

/// A part of a [`Resource`], until it is dropped. The default holds nothing.
#[derive(Default, Debug)]
pub struct Permit {
    /// Dropped before `_amount`, which wakes the callers that wait.
    _charge: Option<Charge>,
    _amount: Option<Amount>,
    place: Option<Box<Place>>,
    _connection: Option<OwnedSemaphorePermit>,
}

/// A part of a user's share.
#[derive(Debug)]
struct Charge {
    state: Arc<State>,
    account: Account,
    amount: usize,
}

/// A part of the capacity.
#[derive(Debug)]
struct Amount(Arc<State>, usize);

/// A place, as one of its user's and as one of all users'.
type Place = [Option<OwnedSemaphorePermit>; 2];

/// Counts as a caller that waits, until it is dropped.
struct Waiter<'a>(&'a State);

impl Resource {
    /// Returns a resource that has a place for each unit of `capacity`, and does not count what users hold.
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(State { capacity, places: capacity, ..State::default() }))
    }

    /// Like [`Self::new`], but counts what users hold as `kind`.
    pub fn counted_as(kind: ResourceKind, capacity: usize) -> Self {
        Self(Arc::new(State { kind: Some(kind), capacity, places: capacity, ..State::default() }))
    }

    /// Returns a pool of memory.
    pub(crate) fn pool(
        kind: Option<ResourceKind>,
        capacity: usize,
        places: usize,
        pressure: Option<Arc<AtomicU8>>,
    ) -> Self {
        Self(Arc::new(State { kind, capacity, places, pressure, ..State::default() }))
    }

    /// Returns the name under which the users are counted, if they are.
    pub fn kind(&self) -> Option<ResourceKind> {
        self.0.kind
    }

    /// Returns the capacity.
    pub fn capacity(&self) -> usize {
        self.0.capacity
    }

    /// Returns the part of the capacity that may be used at the current [`Pressure`].
    pub fn usable(&self) -> usize {
        if self.pressure() == Pressure::Normal { self.0.capacity } else { self.0.capacity / 4 }
    }

    /// Returns the amount of all permits.
    pub fn used(&self) -> usize {
        self.0.used.load(Ordering::SeqCst)
    }

    /// Returns the amount that is counted for `account`.
    pub fn held_by(&self, account: Account) -> usize {
        if account == UNMETERED {
            return 0;
        }
        self.0.users.lock().ledger.get(&account).map_or(0, |held| *held as usize)
    }

    /// Returns whether `account` holds less than its share.
    pub fn is_within_share(&self, account: Account) -> bool {
        account == UNMETERED
            || shares::check(&self.0.users.lock().ledger, account, self.usable() as u64).is_ok()
    }

    /// Returns the usage of the user who holds the most.
    pub fn largest_usage(&self) -> Option<Usage> {
        let users = self.0.users.lock();
        Usage::largest(&users.ledger, users.capacity)
    }

    /// Takes `amount` for `account`, without waiting.
    ///
    /// # Errors
    /// Fails if the account holds its share. Also fails if the amount does not fit, unless at most a quarter
    /// of the capacity is used, so that a steady flow of small requests does not starve a large one.
    pub fn try_acquire(&self, account: Account, amount: usize) -> Result<Permit, Exhausted> {
        let charge = self.try_charge(account, amount, self.usable())?;
        Ok(Permit { _amount: Some(self.take(amount).ok_or(Exhausted::Capacity)?), ..charge })
    }

    /// Takes only `amount` of the share that `account` has of `capacity`. The caller enforces that capacity.
    ///
    /// # Errors
    /// Fails if the account holds its share.
    pub fn try_charge(&self, account: Account, amount: usize, capacity: usize) -> Result<Permit, Exhausted> {
        let Some(kind) = self.0.kind.filter(|_| account != UNMETERED) else { return Ok(Permit::default()) };
        let mut users = self.0.users.lock();
        shares::check(&users.ledger, account, capacity as u64)
            .map_err(|usage| Exhausted::Share(kind, usage.share))?;
        Ok(Permit { _charge: Some(self.charge(&mut users, account, amount, capacity)), ..Permit::default() })
    }

    /// Like [`Self::try_charge`], but never exceeds the share: it takes what is left of that, up to `most`,
    /// and also returns the amount. Returns `None` if less than `least` is left.
    pub fn try_charge_between(&self, account: Account, least: usize, most: usize) -> Option<(Permit, usize)> {
        if account == UNMETERED {
            return Some((Permit::default(), most));
        }
        let mut users = self.0.users.lock();
        let usage = Usage::of(&users.ledger, account, self.capacity() as u64);
        let amount = most.min(usage.share.saturating_sub(usage.held) as usize);
        let charge = (amount >= least).then(|| self.charge(&mut users, account, amount, self.capacity()))?;
        Some((Permit { _charge: Some(charge), ..Permit::default() }, amount))
    }

    /// Takes `amount` for `account` even beyond the limits, because it is in use already.
    pub fn force_acquire(&self, account: Account, amount: usize) -> Permit {
        let is_counted = self.0.kind.is_some() && account != UNMETERED;
        let charge =
            is_counted.then(|| self.charge(&mut self.0.users.lock(), account, amount, self.usable()));
        self.0.used.fetch_add(amount, Ordering::SeqCst);
        Permit { _charge: charge, _amount: Some(Amount(self.0.clone(), amount)), ..Permit::default() }
    }

    /// Waits for a place of `account`, and then until `amount` fits as in [`Self::try_acquire`]. The caller
    /// must hold no other permit of this resource.
    pub async fn acquire(&self, account: Account, amount: usize) -> Permit {
        let place = if account == UNMETERED { None } else { Some(self.wait_for_place(account).await) };
        let is_first = self.0.waiters.load(Ordering::SeqCst) == 0;
        let taken = match is_first.then(|| self.take(amount)).flatten() {
            Some(taken) => taken,
            None => Box::pin(self.wait_for_capacity(amount)).await,
        };
        Permit { _amount: Some(taken), place, ..Permit::default() }
    }

    /// Returns a future that resolves once a permit has been dropped after this call.
    pub fn released(&self) -> impl Future<Output = ()> + Send + '_ {
        let waiter = Waiter::new(&self.0);
        let released = self.0.released.notified();
        async move {
            released.await;
            drop(waiter);
        }
    }

    fn pressure(&self) -> Pressure {
        self.0.pressure.as_deref().map_or(Pressure::Normal, Pressure::load)
    }

    fn charge(&self, users: &mut Users, account: Account, amount: usize, capacity: usize) -> Charge {
        users.capacity = capacity as u64;
        shares::charge(&mut users.ledger, account, amount as u64);
        Charge { state: self.0.clone(), account, amount }
    }

    fn take(&self, amount: usize) -> Option<Amount> {
        if amount > CRITICAL_BYTES_MAX && self.pressure() == Pressure::Critical {
            return None;
        }
        let usable = self.usable();
        let mut used = self.used();
        while used <= usable / 4 || used.saturating_add(amount) <= usable {
            match self.0.used.compare_exchange(used, used + amount, Ordering::SeqCst, Ordering::SeqCst) {
                Ok(_) => return Some(Amount(self.0.clone(), amount)),
                Err(current) => used = current,
            }
        }
        None
    }

    async fn wait_for_place(&self, account: Account) -> Box<Place> {
        let places = self.0.places as u64;
        let semaphore = |permits: u64| Arc::new(Semaphore::new(permits as usize));
        let own = {
            let by_account = &mut self.0.users.lock().places;
            if !by_account.contains_key(&account) {
                by_account.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
            }
            by_account.entry(account).or_insert_with(|| semaphore(shares::share(places, 0))).clone()
        };
        let all = self.0.places_of_users.get_or_init(|| semaphore(shares::for_users(places))).clone();
        // The semaphores are never closed.
        Box::new([own.acquire_owned().await.ok(), all.acquire_owned().await.ok()])
    }

    async fn wait_for_capacity(&self, amount: usize) -> Amount {
        let _waiter = Waiter::new(&self.0);
        let _first = self.0.queue.lock().await;
        loop {
            // Created before the check, so that no release is missed.
            let released = self.0.released.notified();
            if let Some(taken) = self.take(amount) {
                return taken;
            }
            if self.usable() == self.capacity() && self.used() > 0 {
                released.await;
            } else {
                let _ = tokio::time::timeout(PRESSURE_POLL_INTERVAL, released).await;
            }
        }
    }
}

impl Permit {
    /// Gives the user's place to the next request, and keeps the rest.
    pub fn release_place(&mut self) {
        self.place = None;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        shares::release(&mut self.state.users.lock().ledger, self.account, self.amount as u64);
    }
}

impl Drop for Amount {
    fn drop(&mut self) {
        let Self(state, amount) = self;
        // A waiter counts itself before it reads `used`, so at least one of the two sees the other's change.
        state.used.fetch_sub(*amount, Ordering::SeqCst);
        if state.waiters.load(Ordering::SeqCst) > 0 {
            state.released.notify_waiters();
        }
    }
}

impl<'a> Waiter<'a> {
    fn new(state: &'a State) -> Self {
        state.waiters.fetch_add(1, Ordering::SeqCst);
        Self(state)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Limits the permits that one connection holds or waits for. Each is for one unit of a [`Resource`].
pub struct ConnectionCap {
    permits_max: usize,
    permits: Arc<Semaphore>,
    resource: Option<Resource>,
}

impl ConnectionCap {
    /// Returns a cap in front of `resource`. Without one, only connections are limited.
    pub fn new(permits_max: usize, resource: Option<Resource>) -> Self {
        Self { permits_max, permits: Arc::new(Semaphore::new(permits_max)), resource }
    }

    /// Returns whether the connection has a permit.
    pub fn is_used(&self) -> bool {
        self.permits.available_permits() < self.permits_max
    }

    /// Takes a permit without waiting.
    ///
    /// # Errors
    /// Fails if the connection has its maximum, and like [`Resource::try_acquire`].
    pub fn try_acquire(&self, account: Account) -> Result<Permit, Exhausted> {
        let own = self.permits.clone().try_acquire_owned().map_err(|_| Exhausted::Connection)?;
        let permit = self.resource.as_ref().map(|resource| resource.try_acquire(account, 1)).transpose()?;
        Ok(Permit { _connection: Some(own), ..permit.unwrap_or_default() })
    }

    /// Waits until the connection may have another permit, and then like [`Resource::acquire`].
    pub async fn acquire(&self, account: Account) -> Permit {
        // The semaphore is never closed.
        let own = self.permits.clone().acquire_owned().await.ok();
        let permit = match &self.resource {
            Some(resource) => resource.acquire(account, 1).await,
            None => Permit::default(),
        };
        Permit { _connection: own, ..permit }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn request_above_the_capacity_is_admitted_and_is_not_overtaken() {
        let pool = Resource::new(10);
        let first = pool.try_acquire(UNMETERED, 4);
        let mut large = Box::pin(pool.acquire(UNMETERED, 25));
        let mut small = Box::pin(pool.acquire(UNMETERED, 1));
        assert!(large.as_mut().now_or_never().is_none() && small.as_mut().now_or_never().is_none());
        drop(first);
        let large = large.now_or_never().expect("a permit");
        assert!(small.as_mut().now_or_never().is_none());
        drop(large);
        let _small = small.now_or_never().expect("a permit");
        assert_eq!(pool.used(), 1);
    }

    #[test]
    fn one_permit_counts_against_the_connection_the_user_and_the_node_until_it_is_dropped() {
        let watches = Resource::counted_as(ResourceKind::Watches, 16);
        let mut permits = Vec::new();
        for (account, granted, refusal) in [
            (1, 5, Exhausted::Connection),
            (1, 2, Exhausted::Share(ResourceKind::Watches, 7)),
            (UNMETERED, 5, Exhausted::Connection),
            (UNMETERED, 4, Exhausted::Capacity),
            (2, 0, Exhausted::Capacity),
        ] {
            let connection = ConnectionCap::new(5, Some(watches.clone()));
            permits.extend((0..granted).map(|_| connection.try_acquire(account).expect("a permit")));
            assert_eq!(connection.try_acquire(account).err(), Some(refusal));
            assert_eq!(connection.is_used(), granted > 0);
        }
        assert_eq!(watches.largest_usage(), Some(Usage { account: 1, held: 7, share: 7 }));
        drop(permits);
        assert_eq!((watches.used(), watches.largest_usage()), (0, None));
    }

    #[test]
    fn backlog_of_one_user_leaves_permits_for_another_and_for_admins() {
        let threads = Resource::new(4);
        let take_all = |account| -> Vec<_> {
            (0..16).filter_map(|_| threads.acquire(account, 1).now_or_never()).collect()
        };
        let permits = [1, 2, UNMETERED].map(take_all);
        assert_eq!(permits.each_ref().map(Vec::len), [2, 1, 1]);
    }
}
