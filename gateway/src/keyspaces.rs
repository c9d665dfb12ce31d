//! The calls with which the etcd API reaches keyspaces. Their callers must check the user's permissions.

use bytes::Bytes;
use flotilla_client::{Client, Op, Reply, ScanOptions, ScanRange};
use flotilla_proto::kv_v1::Consistency;
use flotilla_proto::kv_v1::op::{Effect, KeyspaceOp, Kind};
use flotilla_server::quota::ReadPath;
use flotilla_types::cluster_version::THIRD;
use flotilla_types::engine::prefix_end;
use flotilla_types::keys::keyspaces_prefix;

use crate::call::{Call, WaitFor};
use crate::error::{Error, Reason};
use crate::gateway::{Gateway, SMALL_BYTES_MAX, Size};
use crate::operations::Memory;

/// The most headers in one page.
const HEADERS_MAX: usize = 1000;

impl Gateway {
    /// Runs `op`, and returns the encoded response, which counts against the connection's memory. `size` is
    /// what the caller expects of that response. Only a read has a `consistency`.
    ///
    /// # Errors
    /// Fails before cluster version 3, and otherwise like [`Self::execute`].
    pub async fn keyspace(
        &self,
        call: &Call,
        op: KeyspaceOp,
        size: Size,
        consistency: Consistency,
    ) -> Result<Bytes, Error> {
        if self.cluster_version() < THIRD {
            Box::pin(self.check_keyspaces_allowed(call)).await?;
        }
        let reply = if op.effect() == Effect::Reads {
            let op = &op;
            let send = |client: Client| async move { client.read_keyspace(op.clone(), consistency).await };
            let size = if op.request.len() > SMALL_BYTES_MAX { Size::Large } else { size };
            let value: fn(&Reply) -> Option<&Bytes> = |reply| reply.value.as_ref();
            self.read(call, &op.request, size, Memory::Preferred, send, value).await?
        } else {
            let op = Op { kind: Some(Kind::Keyspace(op)) };
            let size = if call.quota.reads_large_values() { Size::Large } else { size };
            let reply = self.send(call, op, String::new(), size, Memory::Preferred).await?;
            call.quota.record_read(reply.value.as_ref().map_or(0, Bytes::len), ReadPath::Queued);
            reply
        };
        let missing = || Error::new(Reason::OutcomeUnknown, "the reply has no response of the keyspace");
        Ok(call.quota.track(reply.value.ok_or_else(missing)?))
    }

    /// Returns the keys and values of some header rows, in key order from `start`. The result is empty only
    /// if there are no more.
    ///
    /// # Errors
    /// Fails before cluster version 3, or if a shard is unavailable until the deadline.
    pub async fn keyspace_headers(&self, call: &Call, start: Bytes) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.check_keyspaces_allowed(call).await?;
        let deadline = call.deadline();
        let _in_flight = self.begin_on_keys(deadline).await?;
        let _permit = call.scan_permit(WaitFor::PermitAndMemory, deadline).await?;
        let prefix = keyspaces_prefix();
        let range = ScanRange::Range { end: prefix_end(&prefix).into(), start: start.max(prefix) };
        let options = ScanOptions { page: HEADERS_MAX, ..ScanOptions::default() };
        let mut scan = self.client_for(call, Size::Large, deadline)?.scan(range, options).unvalidated();
        let rows = Box::pin(scan.next_page_with_expiry()).await?.unwrap_or_default();
        Ok(rows.into_iter().map(|row| (row.key, row.found.value)).collect())
    }

    async fn check_keyspaces_allowed(&self, call: &Call) -> Result<(), Error> {
        let _in_flight = self.begin_on_keys(call.deadline()).await?;
        if self.cluster_version() >= THIRD {
            return Ok(());
        }
        Err(Error::invalid(format!(
            "the etcd API needs cluster version {THIRD}: upgrade every node, and run `flotilla ctl finalize`"
        )))
    }
}
