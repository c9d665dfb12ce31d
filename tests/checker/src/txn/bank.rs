//! The `bank` checker, after Jepsen's bank test. It covers the puts and deletes that lists do not have.
//!
//! The bank has [`ACCOUNTS`] accounts, and each is stored under one of two keys. One transaction opens them
//! all. A *transfer* moves money between two accounts, and a *rename* deletes an account's key and creates
//! its other one. The checks are:
//!
//! - A transaction that reads both keys of an account finds exactly one, once the bank is open.
//! - A transaction that reads all keys finds the sum with which the bank was opened.
//! - The bank is opened once, and each value is replaced by at most one transaction.
//! - No transaction reads a value whose replacement was visible before its call.
//!
//! [`super::index`] finds reads of aborted writes.

use std::collections::HashMap;

use super::index::{IndexedTxn, TxnIndex, quote};
use super::{ACCOUNT_PREFIX, Findings, has_prefix};
use crate::history::ByteString;

/// The number of accounts.
pub const ACCOUNTS: usize = 4;
/// The balance with which each account is opened.
pub const OPENING_BALANCE: i64 = 100;

/// Returns the two keys of an account.
pub fn account_keys(account: usize) -> [String; 2] {
    ["a", "b"].map(|name| format!("{ACCOUNT_PREFIX}{account}{name}"))
}

/// Returns the balance in an account's value, which has the form `{balance}@{unique text};`.
pub fn balance(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.split_once('@')?.0.parse().ok()
}

pub(super) fn check(index: &TxnIndex<'_>, findings: &mut Findings) {
    let keys: Vec<_> = (0..ACCOUNTS).map(|account| account_keys(account).map(ByteString::from)).collect();
    let writers = || index.committed().filter(|(_, entry)| writes_account(entry));
    let opened_ns = writers().filter_map(|(_, entry)| entry.visible_ns).min().unwrap_or(u64::MAX);
    // The transaction that replaced each value. The opening replaces the empty value.
    let mut replaced_by: HashMap<&[u8], usize> = HashMap::new();
    for (txn, entry) in writers() {
        let mut replaced: Vec<&[u8]> =
            accounts_read(entry).filter(|(.., writes)| *writes).map(|(value, _)| value).collect();
        if accounts_read(entry).next().is_none() {
            replaced.push(&[]);
        }
        for value in replaced {
            if let Some(other) = replaced_by.insert(value, txn) {
                let message =
                    format!("two transactions replaced {}:{}", quote(value), index.describe([other, txn]));
                findings.violation(entry.txn.end_ns(), message);
            }
        }
        if entry.effects.values().any(|effect| effect.deletes()) {
            findings.count("bank_renames");
        }
    }
    for (txn, entry) in index.committed() {
        let is_stale =
            |writer: &usize| index.txns[*writer].visible_ns.is_some_and(|at| at < entry.txn.called_ns);
        if let Some(writer) =
            accounts_read(entry).find_map(|(value, _)| replaced_by.get(value).copied().filter(is_stale))
        {
            let message =
                format!("an account was read after it had been replaced:{}", index.describe([writer, txn]));
            findings.violation(entry.txn.end_ns(), message);
        }
        if entry.txn.called_ns <= opened_ns && accounts_read(entry).next().is_none() {
            continue;
        }
        match check_balances(entry, &keys) {
            Ok(false) => {}
            Ok(true) => {
                findings.verdict.keys = 2 * ACCOUNTS;
                findings.count("bank_reads");
            }
            Err(message) => {
                findings.violation(entry.txn.end_ns(), format!("{message}:{}", index.describe([txn])))
            }
        }
    }
}

fn writes_account(entry: &IndexedTxn<'_>) -> bool {
    entry.effects.iter().any(|(key, effect)| effect.writes && has_prefix(key, ACCOUNT_PREFIX))
}

/// Returns the values of the accounts that a transaction found, and whether it wrote each of them.
fn accounts_read<'a>(entry: &IndexedTxn<'a>) -> impl Iterator<Item = (&'a [u8], bool)> {
    let accounts = entry.effects.iter().filter(|(key, _)| has_prefix(key, ACCOUNT_PREFIX));
    accounts.filter_map(|(_, effect)| Some((effect.before.filter(|value| !value.is_empty())?, effect.writes)))
}

/// Checks the accounts of which a transaction read both keys, and returns whether it read them all.
fn check_balances(entry: &IndexedTxn<'_>, keys: &[[ByteString; 2]]) -> Result<bool, String> {
    let mut balances = Vec::new();
    for (account, names) in keys.iter().enumerate() {
        match names.each_ref().map(|key| entry.effects.get(key).and_then(|effect| effect.before)) {
            [Some([]), Some([])] => return Err(format!("account {account} is under neither of its keys")),
            [Some([]), Some(value)] | [Some(value), Some([])] => balances.push(balance(value).unwrap_or(0)),
            [Some(_), Some(_)] => return Err(format!("account {account} is under both of its keys")),
            _ => {}
        }
    }
    let sum = balances.iter().sum::<i64>();
    let expected = OPENING_BALANCE * ACCOUNTS as i64;
    match balances.len() == ACCOUNTS {
        true if sum != expected => {
            Err(format!("the balances {balances:?} add up to {sum} instead of {expected}"))
        }
        is_complete => Ok(is_complete),
    }
}
