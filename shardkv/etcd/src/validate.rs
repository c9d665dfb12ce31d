//! The checks that need no rows. They report what etcd would report first, and only then Flotilla's limits.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::failure::Reason;
use flotilla_etcd_messages::keyspace::request::Kind;
use flotilla_etcd_messages::keyspace::{CreateRequest, Failure, ImportRequest, Request};
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_etcd_messages::mvcc::event::EventType;
use flotilla_etcd_messages::rpc::range_request::{SortOrder, SortTarget};
use flotilla_etcd_messages::rpc::request_op::Request as Op;
use flotilla_etcd_messages::rpc::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use flotilla_types::keys::{GENERATION_BYTES, generation_of};
use prost::Message;

use crate::failure::failure;
use crate::limits::{
    IMPORT_BYTES_MAX, IMPORT_ITEMS_MAX, IMPORT_VALUE_BYTES_MAX, KEY_BYTES_MAX, LEASE_SECONDS_MAX,
    REQUEST_BYTES_MAX, REVISION_MAX, TXN_DEPTH_MAX, TXN_OPS_MAX, TXN_TOTAL_OPS_MAX,
};
use crate::txn::requests;

/// What a request may do.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Effect {
    /// It changes nothing.
    Reads,
    /// It writes, but only to remove data.
    Removes,
    /// It may add data.
    Adds,
}

/// Returns what `request` may do.
pub fn effect(request: &Request) -> Effect {
    request.kind.as_ref().map_or(Effect::Reads, effect_of)
}

pub(crate) fn effect_of(kind: &Kind) -> Effect {
    match kind {
        Kind::Txn(txn) => txn_effect(txn),
        Kind::Page(_) | Kind::Events(_) | Kind::Lease(_) | Kind::Leases(_) | Kind::Describe(_) => {
            Effect::Reads
        }
        Kind::Compact(_) | Kind::Revoke(_) | Kind::Delete(_) | Kind::SetQuota(_) => Effect::Removes,
        Kind::Put(_) | Kind::Grant(_) | Kind::Create(_) | Kind::Import(_) | Kind::FinishImport(_) => {
            Effect::Adds
        }
    }
}

fn txn_effect(txn: &TxnRequest) -> Effect {
    let effects = both_branches(txn).map(|op| match op {
        Op::RequestRange(_) => Effect::Reads,
        Op::RequestDeleteRange(_) => Effect::Removes,
        Op::RequestPut(_) => Effect::Adds,
        Op::RequestTxn(nested) => txn_effect(nested),
    });
    effects.max().unwrap_or(Effect::Reads)
}

fn both_branches(txn: &TxnRequest) -> impl Iterator<Item = &Op> {
    requests(&txn.success).chain(requests(&txn.failure))
}

/// Checks all that does not depend on the keyspace's state. [`read`](crate::read) and
/// [`write`](crate::write) do so too.
///
/// # Errors
/// Returns the failure that etcd would report first.
pub fn validate(request: &Request) -> Result<(), Failure> {
    let Some(kind) = &request.kind else {
        return Err(failure(Reason::Invalid, "the request is empty, or of a kind that this release lacks"));
    };
    match kind {
        Kind::Txn(txn) => {
            check_txn(txn, TXN_OPS_MAX)?;
            check_duplicates(&txn.success)?;
            check_duplicates(&txn.failure)?;
            require(txn.encoded_len() <= REQUEST_BYTES_MAX, Reason::RequestTooLarge)?;
            check_txn_limits(txn, 1, &mut 0)
        }
        Kind::Put(put) => {
            check_put(put)?;
            require(put.encoded_len() <= REQUEST_BYTES_MAX, Reason::RequestTooLarge)?;
            check_key_length(&put.key)
        }
        Kind::Page(page) => check_key(&page.key),
        Kind::Grant(grant) => check_grant(grant.id, grant.ttl),
        Kind::Create(create) => check_create(create),
        Kind::Import(import) => check_import(import),
        _ => Ok(()),
    }
}

fn require(condition: bool, reason: Reason) -> Result<(), Failure> {
    if condition { Ok(()) } else { Err(failure(reason, "")) }
}

fn check_key(key: &[u8]) -> Result<(), Failure> {
    require(!key.is_empty(), Reason::EmptyKey)
}

fn check_key_length(key: &[u8]) -> Result<(), Failure> {
    if key.len() <= KEY_BYTES_MAX {
        return Ok(());
    }
    let message =
        format!("a key has {} bytes, but the limit is {KEY_BYTES_MAX}: use a shorter key", key.len());
    Err(failure(Reason::Limit, message))
}

pub(crate) fn check_range(range: &RangeRequest) -> Result<(), Failure> {
    check_key(&range.key)?;
    let is_known =
        SortOrder::try_from(range.sort_order).is_ok() && SortTarget::try_from(range.sort_target).is_ok();
    require(is_known, Reason::InvalidSortOption)
}

fn check_put(put: &PutRequest) -> Result<(), Failure> {
    check_key(&put.key)?;
    require(!put.ignore_value || put.value.is_empty(), Reason::ValueProvided)?;
    require(!put.ignore_lease || put.lease == 0, Reason::LeaseProvided)
}

fn check_grant(id: i64, ttl_seconds: i64) -> Result<(), Failure> {
    require(id != 0, Reason::LeaseNotFound)?;
    require(ttl_seconds <= LEASE_SECONDS_MAX, Reason::LeaseTtlTooLarge)
}

fn check_txn(txn: &TxnRequest, ops_max: usize) -> Result<(), Failure> {
    let ops = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    require(ops <= ops_max, Reason::TooManyOps)?;
    txn.compare.iter().try_for_each(|compare| check_key(&compare.key))?;
    txn.success.iter().chain(&txn.failure).try_for_each(|op| match &op.request {
        Some(Op::RequestRange(range)) => check_range(range),
        Some(Op::RequestPut(put)) => check_put(put),
        Some(Op::RequestDeleteRange(delete)) => check_key(&delete.key),
        Some(Op::RequestTxn(nested)) => check_txn(nested, ops_max - ops),
        None => Err(failure(Reason::KeyNotFound, "")),
    })
}

fn check_txn_limits(txn: &TxnRequest, depth: usize, total_ops: &mut usize) -> Result<(), Failure> {
    *total_ops += txn.compare.len() + txn.success.len() + txn.failure.len();
    if depth > TXN_DEPTH_MAX || *total_ops > TXN_TOTAL_OPS_MAX {
        let message = format!(
            "a transaction may be nested {TXN_DEPTH_MAX} deep, and have {TXN_TOTAL_OPS_MAX} comparisons and \
             operations in all: split it"
        );
        return Err(failure(Reason::Limit, message));
    }
    both_branches(txn).try_for_each(|op| match op {
        Op::RequestPut(put) => check_key_length(&put.key),
        Op::RequestTxn(nested) => check_txn_limits(nested, depth + 1, total_ops),
        _ => Ok(()),
    })
}

fn check_duplicates(ops: &[RequestOp]) -> Result<(), Failure> {
    match ops {
        [op] if !matches!(op.request, Some(Op::RequestTxn(_))) => Ok(()),
        _ => Writes::of(ops).map(drop),
    }
}

/// The keys that a list of operations may put and delete.
///
/// etcd refuses a put of a key that is also put or deleted elsewhere. Its check has two gaps, which this one
/// keeps: it takes the end of an unbounded deletion literally, and it compares a nested put only with the
/// deletions of earlier nested transactions.
#[derive(Default)]
struct Writes<'r> {
    puts: BTreeSet<&'r Bytes>,
    /// The starts and ends of ranges that do not overlap.
    deletions: BTreeMap<Bytes, Bytes>,
}

impl<'r> Writes<'r> {
    fn of(ops: &'r [RequestOp]) -> Result<Self, Failure> {
        let mut writes = Self::default();
        for op in requests(ops) {
            if let Op::RequestDeleteRange(delete) = op {
                let mut end = delete.range_end.clone();
                if end.is_empty() {
                    end = [&delete.key[..], &[0]].concat().into();
                }
                writes.add_deletion(delete.key.clone(), end);
            }
        }
        for op in requests(ops) {
            if let Op::RequestTxn(nested) = op {
                let success = Self::of(&nested.success)?;
                let failure = Self::of(&nested.failure)?;
                success.puts.union(&failure.puts).try_for_each(|key| writes.add_put(key))?;
                for (start, end) in success.deletions.into_iter().chain(failure.deletions) {
                    writes.add_deletion(start, end);
                }
            }
        }
        for op in requests(ops) {
            if let Op::RequestPut(put) = op {
                writes.add_put(&put.key)?;
            }
        }
        Ok(writes)
    }

    fn add_put(&mut self, key: &'r Bytes) -> Result<(), Failure> {
        let is_deleted = self.last_deletion_from(key).is_some_and(|(_, end)| key < end);
        require(!is_deleted && self.puts.insert(key), Reason::DuplicateKey)
    }

    fn add_deletion(&mut self, mut start: Bytes, mut end: Bytes) {
        if start >= end {
            return;
        }
        while let Some((other_start, other_end)) =
            self.last_deletion_from(&end).filter(|other| *other.1 >= start)
        {
            let other_start = other_start.clone();
            end = end.max(other_end.clone());
            self.deletions.remove(&other_start);
            start = start.min(other_start);
        }
        self.deletions.insert(start, end);
    }

    /// Returns the last range that starts at `key` or before it.
    fn last_deletion_from(&self, key: &[u8]) -> Option<(&Bytes, &Bytes)> {
        self.deletions.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
    }
}

fn check_create(create: &CreateRequest) -> Result<(), Failure> {
    if create.generation.len() != GENERATION_BYTES || generation_of(&create.generation) == 0 {
        return Err(failure(Reason::Invalid, "the generation of a keyspace must be 16 random bytes"));
    }
    if create.replaces.is_some() && create.import_revision.is_none() {
        return Err(failure(Reason::Invalid, "only an import can replace a keyspace: set its revision"));
    }
    if create.import_revision.is_some_and(|revision| !(1..=REVISION_MAX).contains(&revision)) {
        return Err(failure(
            Reason::Invalid,
            format!("the revision of an import must be 1 to {REVISION_MAX}"),
        ));
    }
    Ok(())
}

fn check_import(import: &ImportRequest) -> Result<(), Failure> {
    let items = import.kvs.len() + import.events.len() + import.leases.len();
    if items > IMPORT_ITEMS_MAX || import.encoded_len() > IMPORT_BYTES_MAX {
        let message = format!(
            "one request of an import may have {IMPORT_ITEMS_MAX} items and {IMPORT_BYTES_MAX} bytes: send \
             fewer at a time, and delete any larger value from the source"
        );
        return Err(failure(Reason::Limit, message));
    }
    import.kvs.iter().try_for_each(|kv| check_imported(kv, EventType::Put))?;
    for event in &import.events {
        let (Some(kv), Ok(kind)) = (&event.kv, EventType::try_from(event.r#type)) else {
            return Err(failure(Reason::Invalid, "an imported event has no key, or an unknown type"));
        };
        check_imported(kv, kind)?;
    }
    import.leases.iter().try_for_each(|lease| check_grant(lease.id, lease.granted_ttl_seconds))
}

fn check_imported(kv: &KeyValue, kind: EventType) -> Result<(), Failure> {
    check_key(&kv.key)?;
    check_key_length(&kv.key)?;
    let key = kv.key.escape_ascii();
    if kv.value.len() > IMPORT_VALUE_BYTES_MAX {
        let message = format!(
            "the value of \"{key}\" exceeds {IMPORT_VALUE_BYTES_MAX} bytes: make it smaller in the source"
        );
        return Err(failure(Reason::Limit, message));
    }
    let is_possible =
        (1..=kv.mod_revision).contains(&kv.create_revision) && (1..=REVISION_MAX).contains(&kv.version);
    if kind == EventType::Put && !is_possible {
        let message = format!("the key \"{key}\" has impossible revisions or no version: check the source");
        return Err(failure(Reason::Invalid, message));
    }
    Ok(())
}
