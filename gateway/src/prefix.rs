//! Counting and deleting the keys with a prefix. Each page and each write of a deletion takes its own permit,
//! so a long one delays neither other requests nor a shutdown.

use bytes::Bytes;
use flotilla_client::{Counted, Op, PrefixDeletion};
use flotilla_proto::v1;
use flotilla_server::auth::Permission;
use flotilla_types::engine::prefix_end;

use crate::call::WaitFor;
use crate::gateway::Size;
use crate::{Call, Error, Gateway, Memory, Reason, Scan};

impl Gateway {
    /// Counts the keys with a prefix, like `Client::count`.
    ///
    /// # Errors
    /// The same as [`Gateway::scan_page`].
    pub async fn count(&self, call: &Call, request: v1::CountRequest) -> Result<v1::CountResponse, Error> {
        if let Some(counted) = Box::pin(self.count_prefixes(call, 0, vec![request.prefix.clone()], 0)).await?
        {
            return Ok(v1::CountResponse { count: counted.keys });
        }
        let mut scan = self.scan_keys(call, request.prefix)?;
        let mut count = 0;
        while let Some(page) = Box::pin(scan.next_page()).await? {
            count += page.entries.len() as u64;
        }
        Ok(v1::CountResponse { count })
    }

    /// Counts the stored keys of `database` with `prefixes` at one instant. No prefix may include another.
    /// Returns `None` before cluster version 3, or if a leader has too many. Unless `exact_max` is 0, the
    /// count of a whole database with more keys than that may include expired ones.
    ///
    /// # Errors
    /// The same as [`Gateway::scan_page`].
    pub async fn count_prefixes(
        &self,
        call: &Call,
        database: u8,
        prefixes: Vec<Bytes>,
        exact_max: u32,
    ) -> Result<Option<Counted>, Error> {
        let mut ranges = Vec::new();
        for prefix in prefixes {
            let request = v1::ScanRequest { prefix, ..v1::ScanRequest::default() };
            ranges.extend(self.scan_database(call, database, request)?.range());
        }
        let deadline = call.deadline();
        let _in_flight = self.begin_on_keys(deadline).await?;
        let _permit = call.scan_permit(WaitFor::Permit, deadline).await?;
        Ok(self.client_for(call, Size::Small, deadline)?.count_ranges(ranges, exact_max).await?)
    }

    /// Deletes the keys with a prefix.
    ///
    /// # Errors
    /// Fails if the prefix is empty, if the caller may not read and write all keys with it, and like
    /// [`Gateway::txn`]. Once a key may have been deleted, the reason is [`Reason::OutcomeUnknown`].
    pub async fn delete_prefix(
        &self,
        call: &Call,
        request: v1::DeletePrefixRequest,
    ) -> Result<v1::DeletePrefixResponse, Error> {
        let mut deletion = PrefixDeletion::new(&request.prefix)?;
        match Box::pin(self.delete_pages(call, request.prefix, &mut deletion)).await {
            Ok(()) => Ok(v1::DeletePrefixResponse { deleted: deletion.deleted }),
            Err(error) if deletion.deleted == 0 => Err(error),
            Err(error) => Err(Error::new(Reason::OutcomeUnknown, deletion.describe_failure(&error))),
        }
    }

    async fn delete_pages(
        &self,
        call: &Call,
        prefix: Bytes,
        deletion: &mut PrefixDeletion,
    ) -> Result<(), Error> {
        let mut scan = self.scan_keys(call, prefix.clone())?;
        loop {
            let page = Box::pin(scan.next_page()).await?;
            call.caller.check_range(Permission::Write, &prefix, &prefix_end(&prefix))?;
            let Some(page) = page else { return Ok(()) };
            let keys: Vec<Bytes> = page.entries.into_iter().map(|entry| entry.key).collect();
            let _memory = call.quota.acquire_memory(keys.iter().map(|key| size_of::<Op>() + key.len()).sum());
            let config = self.topology().config;
            let execute = |op| self.send(call, op, String::new(), Size::Small, Memory::Required);
            let is_too_large = |error: &Error| error.reason == Reason::TooLarge;
            let errors = deletion.delete(keys, &config, execute, is_too_large).await;
            if let Some(error) = errors.into_iter().max_by_key(Error::is_outcome_unknown) {
                return Err(error);
            }
        }
    }

    fn scan_keys(&self, call: &Call, prefix: Bytes) -> Result<Scan, Error> {
        self.scan_database(call, 0, v1::ScanRequest { prefix, keys_only: true, ..v1::ScanRequest::default() })
    }
}
