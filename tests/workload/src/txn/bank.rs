//! The bank workload: transfers and renames that preserve the sum of the balances, and audits that read it.
//!
//! Some accounts get a TTL that outlasts the run. Some transactions also write a *lease*, which is a key with
//! a short TTL that may pass while the key is locked.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_checker::history::Action;
use flotilla_checker::txn::{ACCOUNT_PREFIX, ACCOUNTS, LEASE_PREFIX, OPENING_BALANCE, account_keys, balance};
use flotilla_env::Rng;
use tokio::time::sleep;

use super::client::TxnClient;
use crate::keys::KeyRange;
use crate::ttl::{LONG_TTL, SHORT_TTL_SUFFIX};
use crate::txn_request::KeyAction;

const LEASES: u64 = 3;
const LEASE_TTL_MS: std::ops::Range<u64> = 10..600;
/// The most scans and counts during one transaction, and the pause before each.
const AUDITS_MAX: usize = 12;
const AUDIT_PAUSE: std::ops::Range<Duration> = Duration::ZERO..Duration::from_millis(10);

/// Returns both keys of every account.
pub(super) fn all_keys() -> Vec<String> {
    (0..ACCOUNTS).flat_map(account_keys).collect()
}

fn accounts_range() -> KeyRange {
    KeyRange { prefix: ACCOUNT_PREFIX.to_owned(), names: all_keys() }
}

/// Executes one random operation, and returns whether it was acknowledged.
pub(super) async fn run_one(client: &TxnClient, rng: &Rng) -> bool {
    let first = rng.index(ACCOUNTS);
    let second = (first + 1 + rng.index(ACCOUNTS - 1)) % ACCOUNTS;
    let is_rename = rng.permille(450);
    let amount = rng.range(1, 20).cast_signed();
    let accounts = if is_rename { &[first][..] } else { &[first, second][..] };
    let keys: Vec<String> = accounts.iter().copied().flat_map(account_keys).collect();
    let decide = |values: &[Option<Bytes>]| rename_or_transfer(client, &keys, values, amount);
    match rng.below(100) {
        0..40 => {
            let Some(seen) = client.read(&keys).await else { return false };
            let values: Vec<_> = seen.iter().map(|read| read.value.clone().map(|value| value.0)).collect();
            if values.iter().all(Option::is_none) {
                return open(client).await;
            }
            let mut then = decide(&values);
            if let Some((key, _)) = then.last().filter(|_| rng.permille(300)).cloned() {
                then.push((key, Action::Expire { ttl_ms: LONG_TTL.as_secs() * 1000 }));
            }
            let lease = || if rng.permille(300) { write_lease(client, rng) } else { Vec::new() };
            client.one_shot(&keys, &seen, [then, lease()].concat(), lease()).await.is_some()
        }
        40..54 => client.closure(&keys, &decide).await,
        54..58 if client.speaks_redis() => {
            client.check_listing(ACCOUNT_PREFIX, names_each_account_once).await
        }
        54..65 => client.read(&all_keys()).await.is_some(),
        65..68 => client.closure(&all_keys(), &|_| Vec::new()).await,
        68..79 => {
            let is_done = AtomicBool::new(false);
            let write = async {
                let is_acknowledged = Box::pin(client.closure(&keys, &decide)).await;
                is_done.store(true, Ordering::Relaxed);
                is_acknowledged
            };
            tokio::join!(write, Box::pin(audit_until(client, rng, &is_done))).0
        }
        79..85 => client.read(&keys).await.is_some(),
        85..94 => {
            let then = [write_lease(client, rng), vec![(keys[0].clone(), Action::Get)]].concat();
            client.one_shot(&[], &[], then, Vec::new()).await.is_some()
        }
        94..97 => client.plain(&lease_key(rng), Action::Get).await,
        _ => client.plain(&keys[0], Action::Get).await,
    }
}

/// Scans or counts the accounts again and again, so that some of those reads meet each step of a commit.
async fn audit_until(client: &TxnClient, rng: &Rng, is_done: &AtomicBool) {
    for _ in (0..AUDITS_MAX).take_while(|_| !is_done.load(Ordering::Relaxed)) {
        sleep(rng.duration(AUDIT_PAUSE)).await;
        match rng.permille(700) {
            true => client.scan(accounts_range()).await,
            false => client.check_count(accounts_range(), ACCOUNTS as u64).await,
        };
    }
}

/// Returns whether `keys` has one key of each account, or the accounts are not open yet.
fn names_each_account_once(keys: &[String]) -> bool {
    keys.is_empty() || (0..ACCOUNTS).map(account_keys).all(|[a, b]| keys.contains(&a) != keys.contains(&b))
}

/// Opens all accounts, unless another client has.
async fn open(client: &TxnClient) -> bool {
    let keys = all_keys();
    let puts = keys.iter().step_by(2).map(|key| put(client, key, OPENING_BALANCE)).collect();
    client.one_shot(&keys, &vec![Default::default(); keys.len()], puts, Vec::new()).await.is_some()
}

/// Returns the writes that rename one account or transfer `amount` between two. `keys` has both keys of each.
/// There are none if an account is missing, as it may seem to a closure.
fn rename_or_transfer(
    client: &TxnClient,
    keys: &[String],
    values: &[Option<Bytes>],
    amount: i64,
) -> Vec<KeyAction> {
    // The position of the account's key in `keys`, and its balance.
    let find = |account: usize| {
        (2 * account..2 * account + 2)
            .find_map(|position| Some((position, balance(values.get(position)?.as_ref()?)?)))
    };
    match (find(0), find(1)) {
        (Some((old, balance)), _) if keys.len() == 2 => {
            vec![(keys[old].clone(), Action::Delete), put(client, &keys[1 - old], balance)]
        }
        (Some((from, source)), Some((to, target))) => {
            vec![put(client, &keys[from], source - amount), put(client, &keys[to], target + amount)]
        }
        _ => Vec::new(),
    }
}

fn put(client: &TxnClient, key: &str, balance: i64) -> KeyAction {
    (key.to_owned(), Action::Put { value: format!("{balance}@{};", client.unique()).into() })
}

fn lease_key(rng: &Rng) -> String {
    format!("{LEASE_PREFIX}{}", rng.below(LEASES))
}

/// Returns actions that write a lease and read it back. The value after an append shows whether the lease had
/// expired, and the watchers must see the same.
fn write_lease(client: &TxnClient, rng: &Rng) -> Vec<KeyAction> {
    let key = lease_key(rng);
    let value = format!("{}{SHORT_TTL_SUFFIX}", client.unique()).into();
    let write = if rng.permille(300) { Action::Put { value } } else { Action::Append { value } };
    [write, Action::Expire { ttl_ms: rng.within(LEASE_TTL_MS) }, Action::Get]
        .map(|action| (key.clone(), action))
        .into()
}
