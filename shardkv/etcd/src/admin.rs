//! Creating and deleting a keyspace.

use bytes::Bytes;
use flotilla_etcd_messages::DEFAULT_QUOTA_BYTES;
use flotilla_etcd_messages::keyspace::failure::Reason;
use flotilla_etcd_messages::keyspace::{CreateRequest, Response};
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::{garbage_key, generation_of, pages_prefix};
use flotilla_types::slot_of_key;

use crate::failure::{Stop, invalid};
use crate::layout::{Header, Import, Tag};
use crate::limits::REVISION_MAX;
use crate::rows::{Changes, Context, Rows, Stored};
use crate::store::Store;

pub(crate) fn quota_or_default(quota_bytes: u64) -> u64 {
    if quota_bytes == 0 { DEFAULT_QUOTA_BYTES } else { quota_bytes }
}

/// Creates the keyspace with the header row `key`. `existing` is the one that has this key now.
pub(crate) fn create(
    rows: &dyn Rows,
    key: &Bytes,
    existing: Option<Store<'_>>,
    request: &CreateRequest,
    context: Context,
) -> Result<(Response, Changes), Stop> {
    let generation = generation_of(&request.generation);
    let raises_revision = request.replaces.is_some();
    let mut import =
        request.import_revision.map(|revision| Import { revision, raises_revision, ..Import::default() });
    if let Some(existing) = existing {
        if existing.generation == generation {
            return Ok(existing.respond(None));
        }
        let is_named = request.replaces == Some(existing.describe().id);
        let is_replaceable = is_named || !existing.header.is_written || existing.header.import.is_some();
        let Some(import) = import.as_mut().filter(|_| is_replaceable) else {
            return Err(Reason::KeyspaceExists.into());
        };
        match existing.header.import {
            // Clients still remember the keyspace that the interrupted import has replaced.
            Some(interrupted) => {
                import.raises_revision |= interrupted.raises_revision;
                import.replaced_revision = interrupted.replaced_revision;
            }
            None => import.replaced_revision = existing.header.revision,
        }
    }
    let slot = slot_of_key(key);
    let prefix = pages_prefix(slot, generation);
    let has_rows = rows.scan(&prefix, &prefix_end(&prefix)).next().transpose()?.is_some();
    if has_rows || rows.get(&garbage_key(slot, generation))?.is_some() {
        return Err(invalid(
            "the generation has been used before: create the keyspace with a new random one",
        ));
    }

    let first_revision = context.first_revision.clamp(1, REVISION_MAX.unsigned_abs()) as i64;
    let revision = request.import_revision.unwrap_or(first_revision);
    let mut header = Header {
        revision,
        compacted: -1,
        quota_bytes: quota_or_default(request.quota_bytes),
        import,
        ..Header::default()
    };
    if revision > 1 {
        header.compacted = revision;
        header.purged = revision;
        // A listing of the source does not show what its last revision has deleted.
        header.events_from = revision + i64::from(header.import.is_some());
    }
    let mut store = Store::new(rows, key, generation, header, context.time_ms);
    store.put(store.row_key(Tag::Owner, &[]), key.clone(), Stored::Absent);
    Ok(store.respond(None))
}

impl Store<'_> {
    /// Fails if the keyspace is not the one with `id`, but a successor.
    pub(crate) fn check_id(&self, id: u64) -> Result<(), Stop> {
        if self.describe().id == id { Ok(()) } else { Err(Reason::KeyspaceNotFound.into()) }
    }

    /// Deletes the header. The shard deletes the other rows.
    pub(crate) fn delete_keyspace(self, id: u64) -> Result<(Response, Changes), Stop> {
        self.check_id(id)?;
        Ok((Response::default(), Changes { header: Some((self.key, None)), rows: Vec::new() }))
    }
}
