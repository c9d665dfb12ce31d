//! The keyspace `default` before its first write. It reads as an empty keyspace, but nothing is stored, so a
//! cluster that has only served reads and watches can still take a restore.

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::failure::Reason as Failed;
use flotilla_etcd_messages::keyspace::{CreateRequest, Request, Response, response};
use flotilla_keyspace::{Context, Effect, Row, Rows, Scan};
use flotilla_types::EngineError;
use flotilla_types::keys::DEFAULT_KEYSPACE;

use crate::tenant::Tenant;

/// The id of that keyspace. It has no events, so its watchers can continue in any keyspace that follows it.
pub(crate) const UNCREATED_ID: u64 = u64::from_be_bytes(*b"flotilla");

/// A shard that has only this row, if any.
struct OneRow(Option<(Bytes, Option<Bytes>)>);

impl Rows for OneRow {
    fn get(&self, key: &[u8]) -> Result<Option<Row>, EngineError> {
        let value = self.0.clone().filter(|(own, _)| own == key).and_then(|(_, value)| value);
        Ok(value.map(|value| Row { value, version: 0, expires_at_ms: 0 }))
    }

    // The row is a header, which is outside of the ranges that a keyspace scans.
    fn scan<'a>(&'a self, _: &[u8], _: &[u8]) -> Scan<'a> {
        Box::new(std::iter::empty())
    }
}

/// Returns the response of an empty keyspace to `request`, if that is a read and `stored`, the shard's
/// response, says that `default` does not exist. After a restore or a recovery it returns `None`: revision 1
/// could take clients back in time, so the keyspace must be created at a raised one.
pub(crate) fn read(tenant: &Tenant, request: &Request, stored: &Response) -> Option<Response> {
    let Some(response::Kind::Failure(failure)) = &stored.kind else { return None };
    let is_uncreated = failure.reason() == Failed::KeyspaceNotFound && !failure.may_be_lost;
    if !is_uncreated
        || *tenant.name != *DEFAULT_KEYSPACE
        || flotilla_keyspace::effect(request) != Effect::Reads
    {
        return None;
    }
    let create = Request::create(CreateRequest::default(), || UNCREATED_ID);
    let context = Context { time_ms: 1, unix_time_ms: 0, first_revision: 1 };
    let (_, created) = flotilla_keyspace::write(&OneRow(None), &tenant.key, &create, context).ok()?;
    flotilla_keyspace::read(&OneRow(created.header), &tenant.key, request, context.time_ms).ok()
}
