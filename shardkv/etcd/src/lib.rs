//! The rules of an etcd keyspace: revisions, history, transactions, leases and the quota.
//!
//! A *keyspace* is one logical etcd, stored in one shard as a header row and the rows under its generation
//! (`layout.rs` has the table). This crate is pure. It reads rows through [`Rows`], and returns [`Changes`]
//! that the shard stores atomically. Its replies are those of etcd 3.5, unless a request exceeds one of the
//! [`limits`].
//!
//! | Caller                                 | Calls                                       |
//! |----------------------------------------|---------------------------------------------|
//! | a gateway                              | [`validate()`], [`effect`], [`RangeReader`] |
//! | a shard, for a query or a log entry    | [`read`], [`write()`]                       |
//! | a shard, for a row that is due         | [`expire`]                                  |
//! | a shard, after a restore or a recovery | [`raise`]                                   |
//!
//! Every put or deletion of a key appends a *change* to the history, and points the key's index row at it.
//! A change points back at its predecessor. A put, a get and a watch therefore need only point reads, and a
//! read at an old revision follows the pointers. A compaction only moves a number in the header. *Purging*
//! later deletes the changes that no readable revision needs.
//!
//! Nothing here has a timer. Leases, purging and automatic compaction are rows with deadlines, which the
//! shard hands to [`expire`].

mod admin;
mod compaction;
mod failure;
mod history;
mod import;
mod layout;
mod lease;
pub mod limits;
mod range;
mod rows;
mod store;
#[cfg(test)]
mod tests;
mod txn;
mod validate;

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::failure::Reason;
use flotilla_etcd_messages::keyspace::request::Kind;
use flotilla_etcd_messages::keyspace::{Keyspace, Request, Response, response};
use flotilla_types::EngineError;

use crate::failure::{Stop, invalid};
use crate::layout::{Header, Tag};
pub use crate::range::{RangeReader, contains};
pub use crate::rows::{Budget, Change, Changes, Context, Row, Rows, Scan, Stored};
use crate::store::Store;
pub use crate::validate::{Effect, effect, validate};

/// Runs a request whose [`effect`] is [`Effect::Reads`] on the keyspace with the header row `key`. `time_ms`
/// is the shard's replicated time.
///
/// # Errors
/// Returns an [`EngineError`] if a row is unreadable. All other failures are in the response.
pub fn read(rows: &dyn Rows, key: &Bytes, request: &Request, time_ms: u64) -> Result<Response, EngineError> {
    if effect(request) != Effect::Reads {
        return invalid("the request may change the keyspace: send it as a write").into_response(None);
    }
    Ok(write(rows, key, request, Context { time_ms, unix_time_ms: 0, first_revision: 1 })?.0)
}

/// Runs any request on the keyspace with the header row `key`. A failure has no changes.
///
/// # Errors
/// Returns an [`EngineError`] if a row is unreadable. All other failures are in the response.
pub fn write(
    rows: &dyn Rows,
    key: &Bytes,
    request: &Request,
    context: Context,
) -> Result<(Response, Changes), EngineError> {
    let store = Store::open(rows, key, context.time_ms)?;
    let before = store.as_ref().map(Store::describe);
    let outcome = validate(request).map_err(Stop::from).and_then(|()| match (&request.kind, store) {
        (Some(Kind::Create(create)), store) => admin::create(rows, key, store, create, context),
        (Some(Kind::Delete(delete)), Some(store)) => store.delete_keyspace(delete.id),
        (Some(kind), Some(mut store)) => {
            let result = store.run(kind, request.is_copy, context)?;
            Ok(store.respond(result))
        }
        _ => Err(Reason::KeyspaceNotFound.into()),
    });
    outcome.or_else(|stop| Ok((stop.into_response(before)?, Changes::default())))
}

/// Handles the row `key` under a generation, whose deadline has passed at `time_ms`. The changes delete that
/// row, or store it again with a deadline of at least `time_ms`. There are none if it is not due.
///
/// # Errors
/// Returns an [`EngineError`] if a row is unreadable.
pub fn expire(
    rows: &dyn Rows,
    key: &Bytes,
    time_ms: u64,
    budget: &mut Budget,
) -> Result<Changes, EngineError> {
    let Some(row) = rows.get(key)?.filter(|row| (1..=time_ms).contains(&row.expires_at_ms)) else {
        return Ok(Changes::default());
    };
    budget.spend(1, 0);
    let Some(mut store) = Store::open_owner(rows, key, time_ms)? else {
        // The keyspace has been deleted.
        let change = Change { key: key.clone(), value: None, expires_at_ms: 0, stored: Stored::Unknown };
        return Ok(Changes { header: None, rows: vec![change] });
    };
    match layout::split(key) {
        Some((Tag::Lease, id)) => store.expire_lease(layout::lease_id(id)?, row.value, budget)?,
        Some((Tag::Purge, _)) => store.purge(row.value, budget)?,
        Some((Tag::HistoryTimer, _)) => store.compact_old_history(row.value)?,
        Some((Tag::QuotaTimer, _)) => store.compact_for_quota(),
        _ => return Err(EngineError::corrupt("a row of a keyspace has a deadline that it cannot have")),
    }
    Ok(store.finish())
}

/// Raises the revision of the keyspace with the header row `key` after a restore or a recovery, and compacts
/// its whole history. `raised` maps the stored revision to the new one.
///
/// A keyspace that is importing must keep the revisions of its source. It is raised when the import finishes.
///
/// # Errors
/// Returns an [`EngineError`] if a row is unreadable.
pub fn raise(
    rows: &dyn Rows,
    key: &Bytes,
    time_ms: u64,
    raised: impl FnOnce(u64) -> u64,
) -> Result<Changes, EngineError> {
    let Some(mut store) = Store::open(rows, key, time_ms)? else { return Ok(Changes::default()) };
    match &mut store.header.import {
        Some(import) => import.raises_revision = true,
        None => store.raise(raised),
    }
    Ok(store.finish())
}

/// Decodes the value of a header row. The result has no name. Returns `None` if it is malformed.
pub fn describe(header: &[u8]) -> Option<Keyspace> {
    let (generation, header) = Header::from_row(header).ok()?;
    Some(header.describe(generation))
}

impl Store<'_> {
    fn run(&mut self, kind: &Kind, is_copy: bool, context: Context) -> Result<Option<response::Kind>, Stop> {
        use response::Kind as Reply;

        let is_open = match kind {
            Kind::Describe(_) | Kind::SetQuota(_) | Kind::Import(_) | Kind::FinishImport(_) => true,
            Kind::Revoke(_) => is_copy,
            _ => is_copy && validate::effect_of(kind) == Effect::Reads,
        };
        if self.header.import.is_some() && !is_open {
            return Err(Reason::Importing.into());
        }
        match kind {
            Kind::Txn(txn) => return Ok(Some(Reply::Txn(self.txn(txn)?))),
            Kind::Put(put) => return Ok(Some(Reply::Txn(self.plain_put(put)?))),
            Kind::Page(page) => return Ok(Some(Reply::Page(self.page(page)?))),
            Kind::Events(events) => return Ok(Some(Reply::Events(self.events(events)?))),
            Kind::Grant(grant) => return Ok(Some(Reply::Lease(self.grant(grant.id, grant.ttl)?))),
            Kind::Lease(lease) => return Ok(Some(Reply::Lease(self.lease(lease.id, lease.keys)?))),
            Kind::Leases(leases) => return Ok(Some(Reply::Leases(self.leases(&leases.cursor)?))),
            Kind::Compact(compact) => self.compact(compact.revision)?,
            Kind::Revoke(revoke) => self.revoke(revoke.id)?,
            Kind::SetQuota(quota) => self.header.quota_bytes = admin::quota_or_default(quota.quota_bytes),
            Kind::Import(import) => self.import(import)?,
            Kind::FinishImport(finish) => self.finish_import(finish, context)?,
            // `write` handles the last two.
            Kind::Describe(_) | Kind::Create(_) | Kind::Delete(_) => {}
        }
        Ok(None)
    }
}
