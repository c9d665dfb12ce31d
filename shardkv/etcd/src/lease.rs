//! Leases. A lease is a row with a deadline, which a native keep-alive extends. Its keys stay visible until
//! the shard hands that row to [`expire`](crate::expire), which deletes them all in one revision.

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::failure::Reason;
use flotilla_etcd_messages::keyspace::{Lease, Leases};
use flotilla_types::EngineError;
use flotilla_types::engine::prefix_end;
use flotilla_types::mutants::{self, Mutant};
use prost::Message;

use crate::failure::{Stop, invalid, limit};
use crate::layout::{Attached, LEASE_BYTES, LeaseRow, Tag, Version, corrupt, decode, lease_id};
use crate::limits::{DELETED_KEY_BYTES_MAX, DELETED_KEYS_MAX, LEASE_SECONDS_MIN, PAGE_LEASES_MAX};
use crate::rows::{Budget, Stored};
use crate::store::Store;

impl Store<'_> {
    pub(crate) fn lease_key(&self, id: i64) -> Vec<u8> {
        self.row_key(Tag::Lease, &[&id.to_be_bytes()])
    }

    fn attached_key(&self, id: i64) -> Vec<u8> {
        self.row_key(Tag::Attached, &[&id.to_be_bytes()])
    }

    fn member_key(&self, id: i64, key: &[u8]) -> Vec<u8> {
        self.row_key(Tag::Member, &[&id.to_be_bytes(), key])
    }

    /// Returns the totals of the keys of a lease, if it exists.
    pub(crate) fn attached(&self, id: i64) -> Result<Option<Attached>, EngineError> {
        self.get(&self.attached_key(id))
    }

    /// Fails unless `id` is 0 or a lease.
    pub(crate) fn check_lease(&self, id: i64) -> Result<(), Stop> {
        if id == 0 || self.attached(id)?.is_some() { Ok(()) } else { Err(Reason::LeaseNotFound.into()) }
    }

    pub(crate) fn grant(&mut self, id: i64, ttl_seconds: i64) -> Result<Lease, Stop> {
        self.check_space()?;
        if self.attached(id)?.is_some() {
            return Err(Reason::LeaseExists.into());
        }
        self.add_lease(id);
        self.start_lease(id, ttl_seconds.max(LEASE_SECONDS_MIN));
        self.lease(id, false)
    }

    /// Counts a new lease. The caller must store its lease row.
    pub(crate) fn add_lease(&mut self, id: i64) {
        self.put(self.attached_key(id), Attached::default().encode_to_vec(), Stored::Absent);
        self.header.leases += 1;
        self.header.bytes += LEASE_BYTES;
        self.header.live_bytes += LEASE_BYTES;
        self.header.is_written = true;
    }

    /// Gives a lease its full TTL.
    pub(crate) fn start_lease(&mut self, id: i64, ttl_seconds: i64) {
        let ttl_ms = ttl_seconds.unsigned_abs() * 1000;
        self.put_due(self.lease_key(id), LeaseRow { ttl_seconds }.encode_to_vec(), ttl_ms);
    }

    pub(crate) fn lease(&self, id: i64, has_keys: bool) -> Result<Lease, Stop> {
        let row_key = self.lease_key(id);
        let row = self.get_row(&row_key)?.ok_or(Reason::LeaseNotFound)?;
        Ok(Lease {
            id,
            granted_ttl_seconds: decode::<LeaseRow>(row.value)?.ttl_seconds,
            remaining_ms: row.expires_at_ms.saturating_sub(self.time_ms),
            keys: if has_keys { self.members(id)? } else { Vec::new() },
            row_key: row_key.into(),
            row_version: row.version,
        })
    }

    /// Returns one page of the leases. A cursor is the id of the page's first lease.
    pub(crate) fn leases(&self, cursor: &[u8]) -> Result<Leases, Stop> {
        let mut page = Leases::default();
        for row in self.scan(self.row_key(Tag::Lease, &[cursor]), self.end_of(Tag::Lease)) {
            let (id, _) = row?;
            if page.leases.len() == PAGE_LEASES_MAX {
                page.cursor = id;
                break;
            }
            page.leases.push(Lease {
                row_key: Bytes::new(),
                row_version: 0,
                ..self.lease(lease_id(&id)?, false)?
            });
        }
        Ok(page)
    }

    /// Returns the keys of a lease in ascending order.
    fn members(&self, id: i64) -> Result<Vec<Bytes>, EngineError> {
        if self.attached(id)?.is_none_or(|attached| attached.keys == 0) {
            return Ok(Vec::new());
        }
        let start = self.member_key(id, &[]);
        let end = prefix_end(&start);
        self.scan(start, end).map(|row| Ok(row?.0.slice(size_of::<i64>()..))).collect()
    }

    /// Moves `key` from the lease `old` to the lease `new`. Either may be 0.
    ///
    /// It refuses a key that would make the lease too large to delete, because an expiry cannot be refused.
    pub(crate) fn change_lease(&mut self, key: &[u8], old: i64, new: i64) -> Result<(), Stop> {
        if old == new {
            return Ok(());
        }
        if !mutants::is_injected(Mutant::LeaseKeepsKey) {
            self.detach(old, key)?;
        }
        if new == 0 {
            return Ok(());
        }
        let mut attached = self.attached(new)?.ok_or(Reason::LeaseNotFound)?;
        attached.keys += 1;
        attached.key_bytes += key.len() as u64;
        if attached.keys > DELETED_KEYS_MAX || attached.key_bytes > DELETED_KEY_BYTES_MAX {
            return Err(limit(format!(
                "lease {new:016x} is full: a lease may have {DELETED_KEYS_MAX} keys, whose names have at \
                 most {DELETED_KEY_BYTES_MAX} bytes in all. Grant another lease"
            )));
        }
        self.put(self.attached_key(new), attached.encode_to_vec(), Stored::Unknown);
        self.put(self.member_key(new, key), Bytes::new(), Stored::Unknown);
        Ok(())
    }

    /// Removes `key` from the lease `id`, unless that is 0.
    pub(crate) fn detach(&mut self, id: i64, key: &[u8]) -> Result<(), EngineError> {
        if id != 0 {
            let mut attached = self.attached(id)?.ok_or_else(|| corrupt("the lease of a key"))?;
            attached.keys -= 1;
            attached.key_bytes -= key.len() as u64;
            self.put(self.attached_key(id), attached.encode_to_vec(), Stored::Unknown);
            self.delete(self.member_key(id, key), Stored::Bytes(0));
        }
        Ok(())
    }

    pub(crate) fn revoke(&mut self, id: i64) -> Result<(), Stop> {
        let attached = self.attached(id)?.ok_or(Reason::LeaseNotFound)?;
        if self.header.import.is_some() && attached.keys != 0 {
            return Err(invalid(format!(
                "lease {id:016x} has keys: import their deletions before revoking it"
            )));
        }
        Ok(self.remove_lease(id)?)
    }

    /// Handles the due row of the lease `id`, whose value is `row`.
    pub(crate) fn expire_lease(
        &mut self,
        id: i64,
        row: Bytes,
        budget: &mut Budget,
    ) -> Result<(), EngineError> {
        if self.header.import.is_some() {
            // The import has begun to finish, but no client can keep the lease alive yet.
            self.start_lease(id, decode::<LeaseRow>(row)?.ttl_seconds);
            return Ok(());
        }
        self.remove_lease(id)?;
        budget.spend(self.next_sub as usize, self.work().bytes);
        Ok(())
    }

    /// Deletes a lease, and its keys under the request's revision.
    pub(crate) fn remove_lease(&mut self, id: i64) -> Result<(), EngineError> {
        for key in self.members(id)? {
            if let Some(current) = self.newest(&key)?.filter(Version::is_live) {
                self.delete_key(&key, current)?;
            }
        }
        self.delete(self.lease_key(id), Stored::Unknown);
        self.delete(self.attached_key(id), Stored::Unknown);
        self.header.leases -= 1;
        self.header.bytes -= LEASE_BYTES;
        self.header.live_bytes -= LEASE_BYTES;
        Ok(())
    }
}
