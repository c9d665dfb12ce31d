//! Filling a keyspace from another etcd, with the source's revisions and lease ids.
//!
//! The keyspace starts at a revision of the source and takes all later events in order. The keys that existed
//! at the start are listed meanwhile, so an event may come for a key whose earlier version is unknown. The
//! history up to that event is then incomplete, and counts as compacted.

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::{FinishImportRequest, ImportRequest};
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_etcd_messages::mvcc::event::EventType;
use flotilla_types::EngineError;
use flotilla_types::clock::raised_counter;
use prost::Message;

use crate::failure::{Stop, invalid};
use crate::layout::{Import, LeaseRow, Position, Record, Version, lease_id};
use crate::limits::LEASE_SECONDS_MIN;
use crate::rows::Context;
use crate::rows::Stored;
use crate::store::Store;

/// The TTL of a lease that imported keys name, but whose own TTL has never been imported.
const UNKNOWN_LEASE_SECONDS: i64 = 60;

impl Store<'_> {
    pub(crate) fn import(&mut self, request: &ImportRequest) -> Result<(), Stop> {
        self.check_id(request.id)?;
        let Some(mut import) = self.header.import else {
            return Err(invalid("the keyspace is not importing: copy into a new keyspace"));
        };
        let space = self.check_space();
        let bytes_before = self.header.bytes;
        for kv in &request.kvs {
            self.import_listed(kv, &mut import)?;
        }
        let mut last: Option<Position> = None;
        for (event, kv) in request.events.iter().filter_map(|event| Some((event, event.kv.as_ref()?))) {
            let sub = match last {
                None => request.first_sub,
                Some(last) if last.revision == kv.mod_revision => last.sub.saturating_add(1),
                Some(_) => 0,
            };
            let position = *last.insert(Position { revision: kv.mod_revision, sub });
            self.import_event(event.r#type(), kv, position, &mut import)?;
        }
        for lease in &request.leases {
            let ttl_seconds = lease.granted_ttl_seconds.max(LEASE_SECONDS_MIN);
            self.import_lease(lease.id, Some(ttl_seconds), &mut import)?;
        }
        self.header.import = Some(import);
        // A repeated request adds nothing, and neither do deletions.
        if self.header.bytes > bytes_before { space } else { Ok(()) }
    }

    fn import_listed(&mut self, kv: &KeyValue, import: &mut Import) -> Result<(), Stop> {
        if self.newest(&kv.key)?.is_some() {
            return Ok(());
        }
        if kv.mod_revision > import.revision {
            return Err(invalid(format!(
                "the listed key \"{}\" changed at revision {}, whose events have not been imported: import \
                 them first",
                kv.key.escape_ascii(),
                kv.mod_revision
            )));
        }
        let version = version_of(kv, Position { revision: kv.mod_revision, sub: import.listed });
        import.listed = import.listed.wrapping_add(1);
        self.import_lease(kv.lease, None, import)?;
        self.change_lease(&kv.key, 0, kv.lease)?;
        self.insert(Record { version, key: kv.key.clone(), value: kv.value.clone(), is_only: false }, None);
        Ok(())
    }

    fn import_event(
        &mut self,
        kind: EventType,
        kv: &KeyValue,
        position: Position,
        import: &mut Import,
    ) -> Result<(), Stop> {
        let Position { revision, sub } = position;
        let current = self.header.revision;
        if revision <= import.revision || (revision, sub) < (current, import.next_sub) {
            return Ok(());
        }
        if (revision, sub) != (current, import.next_sub) && (revision, sub) != (current + 1, 0) {
            return Err(invalid(format!(
                "the import is at revision {current}, so events are missing before change {sub} of revision \
                 {revision}: start the copy again"
            )));
        }
        self.header.revision = revision;
        import.next_sub = sub + 1;

        let newest = self.newest(&kv.key)?;
        let (version, value) = match kind {
            EventType::Put => (version_of(kv, position), kv.value.clone()),
            EventType::Delete => (Version { position, ..Version::default() }, Bytes::new()),
        };
        if version.version != 1 && !newest.as_ref().is_some_and(Version::is_live) {
            self.compact_to(revision);
            self.header.events_from = revision + 1;
        }
        self.import_lease(version.lease, None, import)?;
        self.change_lease(&kv.key, newest.as_ref().map_or(0, |newest| newest.lease), version.lease)?;
        Ok(self.append(&kv.key, value, version, newest)?)
    }

    /// Makes the lease `id` exist, unless that is 0, and sets its TTL if that is known. It gets no deadline.
    fn import_lease(
        &mut self,
        id: i64,
        ttl_seconds: Option<i64>,
        import: &mut Import,
    ) -> Result<(), EngineError> {
        if id == 0 {
            return Ok(());
        }
        let key = self.lease_key(id);
        match self.get::<LeaseRow>(&key)? {
            Some(stored) if ttl_seconds.is_none_or(|ttl_seconds| ttl_seconds == stored.ttl_seconds) => {
                return Ok(());
            }
            Some(_) => {}
            None => self.add_lease(id),
        }
        self.put(key, LeaseRow { ttl_seconds: ttl_seconds.unwrap_or(0) }.encode_to_vec(), Stored::Unknown);
        import.next_lease = 0;
        Ok(())
    }

    /// Starts one page of the leases, and opens the keyspace after the last one.
    pub(crate) fn finish_import(
        &mut self,
        request: &FinishImportRequest,
        context: Context,
    ) -> Result<(), Stop> {
        self.check_id(request.id)?;
        let Some(import) = self.header.import else { return Ok(()) };
        if self.header.revision != request.revision {
            return Err(invalid(format!(
                "the import is at revision {}, not at {}: start the copy again",
                self.header.revision, request.revision
            )));
        }
        let page = self.leases(&import.next_lease.to_be_bytes())?;
        for lease in page.leases {
            if lease.granted_ttl_seconds != 0 {
                self.start_lease(lease.id, lease.granted_ttl_seconds);
            } else if self.attached(lease.id)?.is_some_and(|attached| attached.keys != 0) {
                self.start_lease(lease.id, UNKNOWN_LEASE_SECONDS);
            } else {
                self.remove_lease(lease.id)?;
            }
        }
        if !page.cursor.is_empty() {
            self.header.import = Some(Import { next_lease: lease_id(&page.cursor)?, ..import });
            return Ok(());
        }
        self.header.import = None;
        if request.raises_revision || import.raises_revision {
            self.raise(|revision| {
                let known = revision.max(import.replaced_revision.unsigned_abs());
                raised_counter(known, context.unix_time_ms).max(context.first_revision)
            });
        }
        Ok(())
    }
}

fn version_of(kv: &KeyValue, position: Position) -> Version {
    let KeyValue { create_revision, version, lease, .. } = *kv;
    Version { position, create_revision, version, lease, ..Version::default() }
}
