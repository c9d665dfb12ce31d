//! The rule by which users share every table, pool and listener.
//!
//! An eighth of each capacity is kept for admins. A user may take more of the rest while it holds less
//! than the users together have left free. One user therefore gets 7/16 of the capacity, a second one half of
//! what remains, and so on. This is the rule of A. K. Choudhury and E. L. Hahne, "Dynamic Queue Length
//! Thresholds for Shared-Memory Packet Switches" (IEEE/ACM Transactions on Networking, 1998).
//!
//! The rule only divides a capacity. The owner of the resource still enforces the capacity itself.

use std::collections::BTreeMap;

use strum::VariantArray;

/// The number under which a user's usage is counted. See [`account_of`].
pub type Account = u64;

/// The account of admins, of nodes, and of everyone in a cluster without access control. It is never counted,
/// and may use the whole capacity.
pub const UNMETERED: Account = 0;

/// How much of one resource each account holds. It has no entries of 0.
pub type Ledger = BTreeMap<Account, u64>;

/// What users share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum ResourceKind {
    /// The connections to a node's client port.
    GrpcConnections,
    /// The connections to a node's HTTP port.
    HttpConnections,
    /// The connections to a node's Redis port.
    RedisConnections,
    /// The requests in progress and the unsent replies of a node's connections.
    ConnectionBytes,
    /// The open gRPC calls of a node, beyond the few that every connection may have.
    GrpcCalls,
    /// The calls that a node relays to others.
    RelayedCalls,
    /// The watches of a node's gateway.
    Watches,
    /// The polls of watchers at a node's replicas.
    PollBytes,
    /// The writes that a node has proposed.
    WriteBytes,
    /// The transactions that a node coordinates.
    TransactionBytes,
    /// The requests that wait on a node for the locks of transactions.
    LockWaiterBytes,
    /// The writes that wait on a node for the end of a freeze or of a key reservation, and the reserved keys.
    ThawWaiterBytes,
    /// The large etcd ranges that a node is reading or sending.
    RangeBytes,
    /// The slow scripts that a node runs.
    ScriptThreads,
    /// A shard's sessions.
    Sessions,
    /// A shard's idempotency records.
    IdempotencyBytes,
    /// A shard's intents.
    PreparedTransactions,
}

impl ResourceKind {
    /// All resources, in the order of their declaration.
    pub const ALL: [Self; Self::VARIANTS.len()] =
        *Self::VARIANTS.first_chunk().expect("the lengths are equal");

    /// Returns the name in errors, status reports and metrics.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// Returns the account of a user who is not an admin: the FNV-1a hash of its name. Dumps contain accounts.
pub fn account_of(user: &str) -> Account {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    user.bytes().fold(0xcbf2_9ce4_8422_2325, step).max(1)
}

/// Returns the part of `capacity` that is not kept for admins, whose part is rounded to a whole number.
pub fn for_users(capacity: u64) -> u64 {
    capacity - capacity.saturating_add(4) / 8
}

/// Returns the share of a user while the other users hold `others` together.
pub fn share(capacity: u64, others: u64) -> u64 {
    for_users(capacity).saturating_sub(others).div_ceil(2)
}

/// What one account holds of a resource.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Usage {
    /// The account.
    pub account: Account,
    /// The amount that it holds.
    pub held: u64,
    /// The amount from which it gets no more.
    pub share: u64,
}

impl Usage {
    /// Returns the usage of `account`.
    pub fn of(ledger: &Ledger, account: Account, capacity: u64) -> Self {
        let held = ledger.get(&account).copied().unwrap_or(0);
        Self { account, held, share: share(capacity, ledger.values().sum::<u64>() - held) }
    }

    /// Returns the usage of the account that holds the most. No other reaches its share earlier.
    pub fn largest(ledger: &Ledger, capacity: u64) -> Option<Self> {
        let (account, _) = ledger.iter().max_by_key(|(_, held)| **held)?;
        Some(Self::of(ledger, *account, capacity))
    }
}

/// Checks that `account` may take one more item. That may have any size, so no item is too large for a share.
///
/// # Errors
/// Returns the account's usage if it has reached its share.
pub fn check(ledger: &Ledger, account: Account, capacity: u64) -> Result<(), Usage> {
    if account == UNMETERED {
        return Ok(());
    }
    let usage = Usage::of(ledger, account, capacity);
    if usage.held < usage.share { Ok(()) } else { Err(usage) }
}

/// Records that `account` has taken `amount`.
pub fn charge(ledger: &mut Ledger, account: Account, amount: u64) {
    if account != UNMETERED && amount > 0 {
        *ledger.entry(account).or_default() += amount;
    }
}

/// Records that `account` has given `amount` back.
pub fn release(ledger: &mut Ledger, account: Account, amount: u64) {
    let Some(held) = ledger.get_mut(&account) else { return };
    debug_assert!(*held >= amount, "account {account} releases {amount}, but holds {held}");
    *held = held.saturating_sub(amount);
    if *held == 0 {
        ledger.remove(&account);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what each of `users` gets if one after the other takes all that it may.
    fn take_all(capacity: u64, users: u64) -> Vec<u64> {
        let mut ledger = Ledger::new();
        for account in 1..=users {
            while check(&ledger, account, capacity).is_ok() {
                charge(&mut ledger, account, 1);
            }
        }
        assert_eq!(check(&ledger, UNMETERED, capacity), Ok(()));
        ledger.into_values().collect()
    }

    #[test]
    fn each_user_leaves_capacity_for_the_next_and_all_leave_some_for_admins() {
        assert_eq!(take_all(1024, 3), [448, 224, 112]);
        assert_eq!(take_all(1024, 100).iter().sum::<u64>(), 896);
        assert_eq!(take_all(4, 3), [2, 1]);
        assert_eq!(take_all(1, 1), [1]);
    }

    #[test]
    fn accounts_are_stable() {
        assert_eq!(account_of("a"), 0xaf63_dc4c_8601_ec8c);
    }
}
