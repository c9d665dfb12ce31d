//! The KV service.

use std::time::Duration;

use bytes::Bytes;
use flotilla_etcd_messages::keyspace::failure::Reason as Failed;
use flotilla_etcd_messages::keyspace::{PageRequest, Response, request, response};
use flotilla_etcd_messages::rpc::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse, request_op, response_op,
};
use flotilla_gateway::{Error, Reason};
use flotilla_keyspace::RangeReader;
use flotilla_proto::kv_v1::Consistency;
use tokio::time::{sleep, timeout_at};
use tonic::{Code, Status};

use crate::error;
use crate::list_memory::ListMemory;
use crate::server::EtcdServer;
use crate::store::{SMALL_READ_BYTES_MAX, failure, succeeded};
use crate::tenant::Tenant;

/// How often a range may start again, after a compaction or a wait for memory.
const RESTARTS_MAX: usize = 8;
/// The bounds of the interval at which a physical compaction checks its progress.
const PURGE_POLL_MIN: Duration = Duration::from_millis(5);
const PURGE_POLL_MAX: Duration = Duration::from_millis(500);

fn consistency(serializable: bool) -> Consistency {
    if serializable { Consistency::Stale } else { Consistency::Linearizable }
}

/// Returns whether `txn` has only ranges that may be stale, and at least one.
fn is_serializable(txn: &TxnRequest) -> bool {
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    ops.peek().is_some()
        && ops.all(|op| matches!(&op.request, Some(request_op::Request::RequestRange(it)) if it.serializable))
}

impl EtcdServer {
    pub(crate) async fn range(
        &self,
        tenant: &Tenant,
        request: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        let mut memory = ListMemory::new(&self.gateway().env().memory, &tenant.call, tenant.is_json);
        for _ in 0..=RESTARTS_MAX {
            if let Some(mut response) = self.read_range(tenant, &request, &mut memory).await? {
                if let Some(last) = response.kvs.last_mut() {
                    memory.attach(&mut last.key);
                }
                return Ok(response);
            }
            memory.restart().await?;
        }
        let message = format!(
            "the range had to start again {RESTARTS_MAX} times, because of compactions or a lack of memory: \
             retry, or read it in parts with a limit"
        );
        Err(error::refused(Code::Unavailable, message))
    }

    /// Joins the pages of a range, all at one revision. Returns `None` if it must start again.
    async fn read_range(
        &self,
        tenant: &Tenant,
        request: &RangeRequest,
        memory: &mut ListMemory<'_>,
    ) -> Result<Option<RangeResponse>, Status> {
        let mut reader =
            RangeReader::new(request.clone()).map_err(|failure| error::of_failure(&tenant.name, &failure))?;
        let mut header: Option<ResponseHeader> = None;
        while let Some(mut page) = reader.next_page() {
            let is_first = header.is_none();
            if is_first {
                page.bytes_max = page.bytes_max.min(SMALL_READ_BYTES_MAX);
            }
            let response = self.read_page(tenant, page, consistency(request.serializable)).await?;
            // The keyspace may have been deleted and created again.
            let id = response.keyspace.as_ref().map(|keyspace| keyspace.id);
            if header.is_some_and(|header| Some(header.cluster_id) != id)
                || !is_first && request.revision <= 0 && failure(&response) == Some(Failed::Compacted)
            {
                return Ok(None);
            }
            let Response { keyspace: Some(keyspace), kind: Some(response::Kind::Page(mut page)) } =
                succeeded(tenant, response)?
            else {
                return Err(error::malformed_response());
            };
            header.get_or_insert_with(|| self.header(&keyspace));
            // A slice would keep the whole page, and count it against the connection.
            if !is_first || !page.next.is_empty() {
                let fields = page.kvs.iter_mut().flat_map(|kv| [&mut kv.key, &mut kv.value]);
                fields.chain([&mut page.next]).for_each(|field| *field = Bytes::copy_from_slice(field));
            }
            reader.add(page, keyspace.revision);
            if !is_first && !memory.grow_to(reader.bytes())? {
                return Ok(None);
            }
        }
        Ok(Some(RangeResponse { header, ..reader.finish() }))
    }

    async fn read_page(
        &self,
        tenant: &Tenant,
        page: PageRequest,
        consistency: Consistency,
    ) -> Result<Response, Status> {
        let counters = (!page.range_end.is_empty()).then(|| self.counters(tenant));
        let _permit = match &counters {
            None => None,
            Some(counters) => {
                let permit = Box::pin(timeout_at(tenant.call.deadline(), counters.pages.acquire())).await;
                let message = "the range waited for earlier ones of its keyspace until its deadline: retry";
                Some(permit.map_err(|_| error::of_gateway(Error::new(Reason::Overloaded, message)))?)
            }
        };
        self.try_call_with(tenant, request::Kind::Page(page), consistency).await
    }

    pub(crate) async fn put(&self, tenant: &Tenant, request: PutRequest) -> Result<PutResponse, Status> {
        match self.run_one(tenant, request::Kind::Put(request)).await? {
            (header, Some(response_op::Response::ResponsePut(put))) => Ok(PutResponse { header, ..put }),
            _ => Err(error::malformed_response()),
        }
    }

    pub(crate) async fn delete_range(
        &self,
        tenant: &Tenant,
        request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        let op = RequestOp { request: Some(request_op::Request::RequestDeleteRange(request)) };
        let txn = TxnRequest { success: vec![op], ..TxnRequest::default() };
        match self.run_one(tenant, request::Kind::Txn(txn)).await? {
            (header, Some(response_op::Response::ResponseDeleteRange(deletion))) => {
                Ok(DeleteRangeResponse { header, ..deletion })
            }
            _ => Err(error::malformed_response()),
        }
    }

    /// Runs a write whose result is a transaction of one operation.
    async fn run_one(
        &self,
        tenant: &Tenant,
        kind: request::Kind,
    ) -> Result<(Option<ResponseHeader>, Option<response_op::Response>), Status> {
        let mut txn = self.txn_response(tenant, self.try_call(tenant, kind).await?)?;
        Ok((txn.header, txn.responses.pop().and_then(|op| op.response)))
    }

    pub(crate) async fn txn(&self, tenant: &Tenant, request: TxnRequest) -> Result<TxnResponse, Status> {
        let consistency = consistency(is_serializable(&request));
        let response = self.try_call_with(tenant, request::Kind::Txn(request), consistency).await?;
        self.txn_response(tenant, response)
    }

    fn txn_response(&self, tenant: &Tenant, response: Response) -> Result<TxnResponse, Status> {
        let response = succeeded(tenant, response)?;
        let header = self.header_of(&response);
        match response.kind {
            Some(response::Kind::Txn(txn)) => Ok(TxnResponse { header, ..txn }),
            _ => Err(error::malformed_response()),
        }
    }

    pub(crate) async fn compact(
        &self,
        tenant: &Tenant,
        request: CompactionRequest,
    ) -> Result<CompactionResponse, Status> {
        let mut keyspace =
            self.call(tenant, request::Kind::Compact(request)).await?.keyspace.unwrap_or_default();
        let header = self.header(&keyspace);
        let mut pause = PURGE_POLL_MIN;
        while request.physical && keyspace.id == header.cluster_id && keyspace.purged < request.revision {
            sleep(pause).await;
            pause = (pause * 2).min(PURGE_POLL_MAX);
            // The compaction has been applied, so no error may say otherwise.
            let described = self.describe(tenant, Consistency::Linearizable).await;
            keyspace = described.map_err(|status| error::timed_out(status.message()))?;
        }
        Ok(CompactionResponse { header: Some(header) })
    }
}
