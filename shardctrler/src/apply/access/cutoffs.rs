//! Keeps the certificates of a deleted user from logging in as a later user of the same name.
//!
//! A certificate names only its user, and the cluster does not know which ones a CA has issued. A deletion
//! therefore records its time under the name, and nodes refuse the certificates that are not newer. A cutoff
//! outlives its user. If the table is full, the oldest one of an unused name is dropped, and applies to all
//! new users instead.

use crate::api::AccessRules;
use crate::api::access::{CERTIFICATE_CUTOFFS_MAX, CertificateCutoff};

/// Stands for the time of a command whose leader did not trust its clock. It refuses every certificate.
const UNKNOWN_MS: u64 = u64::MAX;

/// Returns the cutoff for a command with the timestamp `now_ms`.
pub(super) fn at(now_ms: u64) -> u64 {
    if now_ms == 0 { UNKNOWN_MS } else { now_ms }
}

/// Replaces unknown times by `now_ms`, which is later than they are.
pub(super) fn resolve_unknown(rules: &mut AccessRules, now_ms: u64) {
    let named = rules.certificate_cutoffs.iter_mut().map(|cutoff| &mut cutoff.issued_until_ms);
    for time_ms in named.chain([&mut rules.dropped_cutoff_ms, &mut rules.unrecorded_until_ms]) {
        if *time_ms == UNKNOWN_MS {
            *time_ms = at(now_ms);
        }
    }
}

/// Refuses the certificates for `name` that were issued until `issued_until_ms`. 0 changes nothing.
pub(super) fn raise(rules: &mut AccessRules, name: &str, issued_until_ms: u64) {
    if issued_until_ms <= rules.certificate_cutoff_ms(name) {
        return;
    }
    let cutoffs = &mut rules.certificate_cutoffs;
    match cutoffs.binary_search_by(|cutoff| cutoff.user.as_str().cmp(name)) {
        Ok(index) => cutoffs[index].issued_until_ms = issued_until_ms,
        Err(index) => cutoffs.insert(index, CertificateCutoff { user: name.to_owned(), issued_until_ms }),
    }
}

/// Drops the oldest cutoffs of names that no user has, until the table is within its limit.
pub(super) fn trim(rules: &mut AccessRules) {
    let excess = rules.certificate_cutoffs.len().saturating_sub(CERTIFICATE_CUTOFFS_MAX);
    let unused = rules.certificate_cutoffs.iter().filter(|cutoff| rules.user(&cutoff.user).is_none());
    let mut times_ms: Vec<u64> = unused.map(|cutoff| cutoff.issued_until_ms).collect();
    times_ms.sort_unstable();
    let Some(&dropped_ms) = times_ms.iter().take(excess).next_back() else { return };
    let mut cutoffs = std::mem::take(&mut rules.certificate_cutoffs);
    cutoffs.retain(|cutoff| cutoff.issued_until_ms > dropped_ms || rules.user(&cutoff.user).is_some());
    rules.certificate_cutoffs = cutoffs;
    rules.dropped_cutoff_ms = rules.dropped_cutoff_ms.max(dropped_ms);
}
