//! Sends one request to a keyspace.

use std::sync::atomic::Ordering;

use flotilla_etcd_messages::keyspace::failure::Reason as Failed;
use flotilla_etcd_messages::keyspace::{
    CreateRequest, Empty, Keyspace, Request, Response, request, response,
};
use flotilla_etcd_messages::rpc::{RequestOp, ResponseHeader, TxnRequest, request_op};
use flotilla_gateway::{Error, Reason, Size};
use flotilla_keyspace::Effect;
use flotilla_proto::kv_v1::Consistency;
use flotilla_proto::kv_v1::op::{self, KeyspaceOp};
use flotilla_types::keys::DEFAULT_KEYSPACE;
use prost::Message;
use tonic::Status;

use crate::server::EtcdServer;
use crate::tenant::Tenant;
use crate::{error, uncreated};

/// The highest `bytes_max` of a page or of events that share a stream with gets and puts. A read with a
/// higher one waits for its turn among the large requests of its connection.
pub(crate) const SMALL_READ_BYTES_MAX: u32 = 96 * 1024;
/// The most values that a write may return without being such a large request. A leader cannot refuse its
/// reply, so a connection must not have hundreds of them in flight.
const SMALL_WRITE_VALUES_MAX: u64 = 4;

fn expected_size(request: &Request, effect: op::Effect) -> Size {
    let is_large = match &request.kind {
        Some(request::Kind::Page(page)) => page.keys_max > 0 && page.bytes_max > SMALL_READ_BYTES_MAX,
        Some(request::Kind::Events(events)) => events.bytes_max > SMALL_READ_BYTES_MAX,
        Some(request::Kind::Txn(txn)) => {
            effect != op::Effect::Reads && values_max(txn) > SMALL_WRITE_VALUES_MAX
        }
        _ => false,
    };
    if is_large { Size::Large } else { Size::Small }
}

/// Returns the most keys and values that the response to `txn` can have.
fn values_max(txn: &TxnRequest) -> u64 {
    let of_op = |op: &RequestOp| match &op.request {
        Some(request_op::Request::RequestPut(put)) => u64::from(put.prev_kv),
        Some(request_op::Request::RequestRange(range)) if range.count_only => 0,
        Some(request_op::Request::RequestRange(range)) if range.range_end.is_empty() => 1,
        Some(request_op::Request::RequestRange(range)) if range.limit > 0 => range.limit.unsigned_abs(),
        Some(request_op::Request::RequestDeleteRange(deletion)) if !deletion.prev_kv => 0,
        Some(request_op::Request::RequestDeleteRange(deletion)) if deletion.range_end.is_empty() => 1,
        Some(request_op::Request::RequestTxn(nested)) => values_max(nested),
        _ => u64::MAX,
    };
    let of_branch = |ops: &[RequestOp]| ops.iter().map(of_op).fold(0, u64::saturating_add);
    of_branch(&txn.success).max(of_branch(&txn.failure))
}

/// Returns why a request has failed, if it has.
pub(crate) fn failure(response: &Response) -> Option<Failed> {
    match &response.kind {
        Some(response::Kind::Failure(failure)) => Some(failure.reason()),
        _ => None,
    }
}

/// Converts a failure into its status. Any other response has a keyspace.
pub(crate) fn succeeded(tenant: &Tenant, response: Response) -> Result<Response, Status> {
    match &response.kind {
        Some(response::Kind::Failure(failure)) => Err(error::of_failure(&tenant.name, failure)),
        _ if response.keyspace.is_none() => Err(error::malformed_response()),
        _ => Ok(response),
    }
}

impl EtcdServer {
    /// Runs a request of a client. A write is applied at most once, and a read is linearizable.
    pub(crate) async fn call(&self, tenant: &Tenant, kind: request::Kind) -> Result<Response, Status> {
        succeeded(tenant, self.try_call(tenant, kind).await?)
    }

    /// Like [`Self::call`], but leaves a failure in the response.
    pub(crate) fn try_call(
        &self,
        tenant: &Tenant,
        kind: request::Kind,
    ) -> impl Future<Output = Result<Response, Status>> {
        self.try_call_with(tenant, kind, Consistency::Linearizable)
    }

    /// Like [`Self::try_call`], but a read has `consistency`.
    pub(crate) async fn try_call_with(
        &self,
        tenant: &Tenant,
        kind: request::Kind,
        consistency: Consistency,
    ) -> Result<Response, Status> {
        let is_counted = !matches!(kind, request::Kind::Events(_) | request::Kind::Describe(_));
        let request = Request { kind: Some(kind), is_copy: false };
        let effect = flotilla_keyspace::effect(&request);
        if effect != Effect::Reads {
            tenant.check_write()?;
        }
        let convert = if effect == Effect::Reads { error::of_gateway } else { error::of_write };
        let mut may_create = *tenant.name == *DEFAULT_KEYSPACE;
        loop {
            let response = match consistency {
                Consistency::Stale => Box::pin(self.read_stale(tenant, &request)).await,
                _ => self.send_for_client(tenant, &request).await,
            };
            let response = response.map_err(convert)?;
            match failure(&response) {
                Some(Failed::KeyspaceNotFound) if std::mem::take(&mut may_create) => {
                    Box::pin(self.create_default(tenant)).await?;
                    continue;
                }
                _ if is_counted && response.keyspace.is_some() => {
                    let counters = self.counters(tenant);
                    let counter = if effect == Effect::Reads { &counters.reads } else { &counters.writes };
                    counter.fetch_add(1, Ordering::Relaxed);
                }
                _ => {}
            }
            return Ok(response);
        }
    }

    /// Returns the state of the tenant's keyspace.
    pub(crate) async fn describe(
        &self,
        tenant: &Tenant,
        consistency: Consistency,
    ) -> Result<Keyspace, Status> {
        let response = self.try_call_with(tenant, request::Kind::Describe(Empty {}), consistency).await?;
        Ok(succeeded(tenant, response)?.keyspace.unwrap_or_default())
    }

    /// Returns the header for the keyspace in `response`.
    pub(crate) fn header_of(&self, response: &Response) -> Option<ResponseHeader> {
        response.keyspace.as_ref().map(|keyspace| self.header(keyspace))
    }

    /// Sends `request` as it is: it creates nothing and counts no traffic. The caller must check the user's
    /// permissions.
    pub(crate) async fn send(&self, tenant: &Tenant, request: &Request) -> Result<Response, Error> {
        let response = self.execute(tenant, request, Consistency::Linearizable).await?;
        Ok(self.record(tenant, response))
    }

    /// Like [`Self::send`], but `default` reads as an empty keyspace before its first write.
    pub(crate) async fn send_for_client(
        &self,
        tenant: &Tenant,
        request: &Request,
    ) -> Result<Response, Error> {
        let response = self.execute(tenant, request, Consistency::Linearizable).await?;
        Ok(self.record(tenant, uncreated::read(tenant, request, &response).unwrap_or(response)))
    }

    /// Records the state of the keyspace in the response to a linearizable request.
    fn record(&self, tenant: &Tenant, response: Response) -> Response {
        match (&response.keyspace, failure(&response)) {
            (Some(keyspace), _) => self.counters(tenant).latest.lock().advance_to(keyspace),
            (None, None | Some(Failed::KeyspaceNotFound)) => self.0.traffic.remove(&tenant.name),
            // The request is invalid, and was not sent.
            (None, Some(_)) => {}
        }
        response
    }

    /// Reads from any replica, unless that is behind what this node has served. A member of etcd has applied
    /// all that it has served, so its clients' stale reads see their own writes and events.
    async fn read_stale(&self, tenant: &Tenant, request: &Request) -> Result<Response, Error> {
        let counters = self.counters(tenant);
        let served = *counters.latest.lock();
        let response = self.execute(tenant, request, Consistency::Stale).await?;
        let may_be_lag = matches!(failure(&response), Some(Failed::Importing | Failed::FutureRevision));
        match &response.keyspace {
            Some(keyspace) if !may_be_lag && !served.is_after(keyspace) => {
                counters.latest.lock().advance_to(keyspace);
                Ok(response)
            }
            _ => self.send_for_client(tenant, request).await,
        }
    }

    async fn execute(
        &self,
        tenant: &Tenant,
        request: &Request,
        consistency: Consistency,
    ) -> Result<Response, Error> {
        if let Err(failure) = flotilla_keyspace::validate(request) {
            return Ok(Response { keyspace: None, kind: Some(response::Kind::Failure(failure)) });
        }
        let effect = match flotilla_keyspace::effect(request) {
            Effect::Reads => op::Effect::Reads,
            Effect::Removes => op::Effect::Removes,
            Effect::Adds => op::Effect::Adds,
        };
        let size = expected_size(request, effect);
        let request = request.encode_to_vec().into();
        let op = KeyspaceOp { key: tenant.key.clone(), request, effect: effect.into() };
        let encoded = self.gateway().keyspace(&tenant.call, op, size, consistency).await?;
        Response::decode(encoded).map_err(|error| {
            Error::new(Reason::OutcomeUnknown, format!("the keyspace's response is malformed: {error}"))
        })
    }

    /// Creates the keyspace `default`, unless another call has done so.
    async fn create_default(&self, tenant: &Tenant) -> Result<(), Status> {
        let random = &self.gateway().env().random;
        let request = Request::create(CreateRequest::default(), || random.next_u64());
        match self.send(tenant, &request).await {
            Ok(response) if failure(&response) == Some(Failed::KeyspaceExists) => Ok(()),
            Ok(response) => succeeded(tenant, response).map(drop),
            // Whatever became of the creation, the client's own request has had no effect.
            Err(error) if error.is_outcome_unknown() => {
                Err(error::refused(tonic::Code::Unavailable, error.message))
            }
            Err(error) => Err(error::of_gateway(error)),
        }
    }
}
