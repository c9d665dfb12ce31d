//! [`Target`]: the keyspace that a copy fills, and the comparison with its source.

use std::collections::BTreeMap;

use anyhow::Result;
use bytes::Bytes;
use flotilla_admin::keyspaces::Keyspaces;
use flotilla_etcd_messages::keyspace::request::Kind;
use flotilla_etcd_messages::keyspace::{
    CreateRequest, FinishImportRequest, ImportRequest, Keyspace, Lease, LeasesRequest, PageRequest, Request,
    Response, response,
};
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_etcd_messages::rpc::LeaseRevokeRequest;
use prost::Message;

use super::accepted;
use super::source::Page;
use crate::{exit, output};

/// The size at which a request or a page ends. It may exceed this by one key.
const BATCH_BYTES: usize = 1 << 20;
const BATCH_ITEMS_MAX: usize = 1000;

/// A keyspace that is importing.
pub struct Target {
    keyspaces: Keyspaces,
    /// The state after the last request.
    pub state: Keyspace,
    /// What [`Self::flush`] will import.
    batch: ImportRequest,
    batch_bytes: usize,
}

impl Target {
    /// Creates the keyspace at `revision`, in place of one that is importing, has never been written, or has
    /// the id `replaces`.
    pub async fn create(
        keyspaces: &Keyspaces,
        name: &str,
        quota_bytes: u64,
        revision: i64,
        replaces: Option<u64>,
    ) -> Result<Self> {
        let options = CreateRequest {
            generation: Bytes::new(),
            quota_bytes,
            import_revision: Some(revision),
            replaces,
        };
        let state = accepted(name, keyspaces.create(name, options).await?)?.0;
        Ok(Self { keyspaces: keyspaces.clone(), state, batch: ImportRequest::default(), batch_bytes: 0 })
    }

    /// Returns the request to which the caller adds `item`, after sending the last one if that is full.
    pub async fn batch_for(&mut self, item: &impl Message) -> Result<&mut ImportRequest> {
        let items = self.batch.kvs.len() + self.batch.events.len() + self.batch.leases.len();
        if items >= BATCH_ITEMS_MAX || self.batch_bytes + item.encoded_len() > BATCH_BYTES {
            self.flush().await?;
        }
        self.batch_bytes += item.encoded_len();
        Ok(&mut self.batch)
    }

    /// Imports what has been added to the batch.
    pub async fn flush(&mut self) -> Result<()> {
        if std::mem::take(&mut self.batch_bytes) > 0 {
            let import = ImportRequest { id: self.state.id, ..std::mem::take(&mut self.batch) };
            let response = self.write(Kind::Import(import)).await?;
            self.accept(response)?;
        }
        Ok(())
    }

    /// Removes a lease that the source no longer has.
    pub async fn revoke(&mut self, id: i64) -> Result<()> {
        let response = self.write(Kind::Revoke(LeaseRevokeRequest { id })).await?;
        self.accept(response).map(drop)
    }

    /// Opens the keyspace to its clients, if it is at `revision`.
    pub async fn open(&mut self, revision: i64, raises_revision: bool) -> Result<()> {
        while self.state.is_importing {
            let finish = FinishImportRequest { id: self.state.id, revision, raises_revision };
            let response = self.write(Kind::FinishImport(finish)).await?;
            self.accept(response)?;
        }
        Ok(())
    }

    /// Fails unless the keyspace is at the revision of `page`, and has exactly its keys in its range.
    pub async fn compare(&mut self, page: &Page) -> Result<()> {
        let mut expected = page.kvs.iter();
        let mut key = page.start.clone();
        while !key.is_empty() {
            let request = PageRequest {
                key,
                range_end: page.end.clone(),
                keys_max: u64::MAX,
                bytes_max: BATCH_BYTES as u32,
                ..PageRequest::default()
            };
            let Some(response::Kind::Page(found)) = self.read(Kind::Page(request)).await? else {
                return Err(self.difference("a read has returned no page"));
            };
            self.compare_revision(page.revision)?;
            found.kvs.iter().try_for_each(|found| self.compare_key(expected.next(), Some(found)))?;
            key = found.next;
        }
        self.compare_key(expected.next(), None)
    }

    /// Returns the granted TTLs of the leases, by id. That of a lease which only keys have named is 0.
    pub async fn leases(&mut self) -> Result<BTreeMap<i64, i64>> {
        let mut leases = BTreeMap::new();
        let mut cursor = Bytes::new();
        loop {
            let Some(response::Kind::Leases(page)) =
                self.read(Kind::Leases(LeasesRequest { cursor })).await?
            else {
                return Err(self.difference("a read has returned no leases"));
            };
            leases.extend(page.leases.iter().map(ttl_by_id));
            cursor = page.cursor;
            if cursor.is_empty() {
                return Ok(leases);
            }
        }
    }

    /// Fails unless the keyspace is at `revision`, and has `keys` keys and exactly these leases.
    pub async fn compare_totals(
        &mut self,
        revision: i64,
        keys: u64,
        leases: &BTreeMap<i64, i64>,
    ) -> Result<()> {
        let found = self.leases().await?;
        self.compare_revision(revision)?;
        if let Some(id) = leases.keys().chain(found.keys()).find(|id| leases.get(id) != found.get(id)) {
            return Err(self.difference(&format!("lease {id:x} is missing on one side, or has another TTL")));
        }
        match self.state.keys {
            found if found == keys => Ok(()),
            found => Err(self.difference(&format!("it has {found} keys instead of {keys}"))),
        }
    }

    fn compare_revision(&self, revision: i64) -> Result<()> {
        match self.state.revision {
            found if found == revision => Ok(()),
            found => Err(self.difference(&format!("it is at revision {found} instead of {revision}"))),
        }
    }

    fn compare_key(&self, expected: Option<&KeyValue>, found: Option<&KeyValue>) -> Result<()> {
        match expected.into_iter().chain(found).map(|kv| &kv.key).min() {
            Some(key) if expected != found => Err(self.difference(&format!(
                "key '{}' is missing on one side, or has another value, revision, version or lease",
                output::abbreviate(key)
            ))),
            _ => Ok(()),
        }
    }

    fn difference(&self, detail: &str) -> anyhow::Error {
        exit::failure(format!(
            "keyspace {} differs from the source: {detail}. Check that the source's members agree with each \
             other, and that it was not restored meanwhile",
            self.state.name
        ))
    }

    async fn read(&mut self, kind: Kind) -> Result<Option<response::Kind>> {
        let response =
            self.keyspaces.read(&self.state.name, Request { kind: Some(kind), is_copy: true }).await?;
        self.accept(response)
    }

    async fn write(&self, kind: Kind) -> Result<Response> {
        Ok(self.keyspaces.write(&self.state.name, Request { kind: Some(kind), is_copy: true }).await?)
    }

    fn accept(&mut self, response: Response) -> Result<Option<response::Kind>> {
        if response.keyspace.as_ref().is_none_or(|keyspace| keyspace.id != self.state.id) {
            let name = &self.state.name;
            return Err(exit::failure(format!("keyspace {name} was deleted, or replaced by another copy")));
        }
        let (state, kind) = accepted(&self.state.name, response)?;
        self.state = state;
        Ok(kind)
    }
}

/// Returns the id of `lease` and its granted TTL in seconds.
pub fn ttl_by_id(lease: &Lease) -> (i64, i64) {
    (lease.id, lease.granted_ttl_seconds)
}
