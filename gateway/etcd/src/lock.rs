//! The Lock service, and the queue on which elections are built too.
//!
//! The queue `name` has the key `name/LEASE` for each lease that waits or holds, with the lease's id in hex.
//! The key with the lowest create revision holds, and each other waits for the deletion of the one before
//! it. Go's `concurrency` package does the same, so its clients and these services exclude each other.
//!
//! A call that fails deletes its key, possibly long after a retry with the same lease has been granted at
//! another node. So each call puts the key, a grant follows only the call's own put, and the deletion applies
//! only while the failed call's put is the latest and no grant can have preceded it.

use std::time::Duration;

use bytes::Bytes;
use flotilla_etcd_messages::lock::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_etcd_messages::mvcc::event::EventType;
use flotilla_etcd_messages::rpc::compare::{CompareTarget, TargetUnion};
use flotilla_etcd_messages::rpc::range_request::{SortOrder, SortTarget};
use flotilla_etcd_messages::rpc::request_op::Request as Op;
use flotilla_etcd_messages::rpc::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse, response_op,
};
use flotilla_gateway::Error;
use flotilla_types::engine::prefix_end;
use futures::TryStreamExt;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tonic::{Code, Status};

use crate::error;
use crate::server::EtcdServer;
use crate::tenant::Tenant;

/// The TTL of the lease that a request without one gets.
const DEFAULT_TTL_SECONDS: i64 = 60;
/// The pause after a waiter has failed to reach the keyspace.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A key in a queue.
#[derive(Clone)]
pub(crate) struct Place {
    pub key: Bytes,
    pub create_revision: i64,
}

/// A key that has reached the front of its queue.
pub(crate) struct Front {
    pub place: Place,
    pub lease: i64,
    /// The header of the transaction that put the key.
    pub joined: Option<ResponseHeader>,
    /// The header of a response at whose revision it was at the front.
    pub header: Option<ResponseHeader>,
}

impl Front {
    /// Returns the revision at which this call put the key.
    fn mod_revision(&self) -> i64 {
        self.joined.unwrap_or_default().revision
    }

    /// Returns a transaction that deletes the key, unless it has been put again.
    fn withdraw(&self) -> TxnRequest {
        self.place.if_put_at(self.mod_revision(), self.place.delete())
    }
}

impl Place {
    /// Returns a transaction that runs `success` if the key has this create revision (0 if it is absent).
    pub fn if_held(&self, success: impl IntoIterator<Item = Op>) -> TxnRequest {
        self.if_equal(CompareTarget::Create, TargetUnion::CreateRevision(self.create_revision), success)
    }

    /// Returns a transaction that runs `success` if the key's latest put is at `revision`.
    fn if_put_at(&self, revision: i64, success: Op) -> TxnRequest {
        self.if_equal(CompareTarget::Mod, TargetUnion::ModRevision(revision), [success])
    }

    fn if_equal(
        &self,
        target: CompareTarget,
        expected: TargetUnion,
        success: impl IntoIterator<Item = Op>,
    ) -> TxnRequest {
        let compare = Compare {
            key: self.key.clone(),
            target: target.into(),
            target_union: Some(expected),
            ..Compare::default()
        };
        TxnRequest { compare: vec![compare], success: ops(success), failure: Vec::new() }
    }

    pub fn put(&self, value: Bytes, lease: i64) -> Op {
        Op::RequestPut(PutRequest { key: self.key.clone(), value, lease, ..PutRequest::default() })
    }

    /// Returns a put that keeps the value of the existing key.
    fn touch(&self, lease: i64) -> Op {
        Op::RequestPut(PutRequest {
            key: self.key.clone(),
            lease,
            ignore_value: true,
            ..PutRequest::default()
        })
    }

    /// Returns a transaction that puts the existing key again if it has `value`.
    fn touch_if(&self, value: Bytes, lease: i64) -> Op {
        Op::RequestTxn(self.if_equal(CompareTarget::Value, TargetUnion::Value(value), [self.touch(lease)]))
    }

    /// Returns the request for this key and the one before it in the queue `name`. In a transaction, it could
    /// not be read in pages, and `name` may have any number of deleted keys.
    fn with_previous(&self, name: &[u8]) -> RangeRequest {
        RangeRequest {
            limit: 2,
            sort_order: SortOrder::Descend.into(),
            max_create_revision: self.create_revision,
            keys_only: true,
            ..front_of(name)
        }
    }

    /// Returns a transaction that deletes the key, unless it has been created again.
    pub fn leave(&self) -> TxnRequest {
        self.if_held([self.delete()])
    }

    fn delete(&self) -> Op {
        Op::RequestDeleteRange(DeleteRangeRequest { key: self.key.clone(), ..DeleteRangeRequest::default() })
    }
}

fn cancelled() -> Status {
    Status::cancelled("context canceled")
}

fn ops(requests: impl IntoIterator<Item = Op>) -> Vec<RequestOp> {
    requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect()
}

/// Returns the request for the front of the queue `name`.
pub(crate) fn front_of(name: &[u8]) -> RangeRequest {
    let key = Bytes::from([name, b"/"].concat());
    RangeRequest {
        range_end: prefix_end(&key).into(),
        key,
        limit: 1,
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Ascend.into(),
        ..RangeRequest::default()
    }
}

/// Returns the first key that the range at `index` of `txn` has found.
fn found(txn: &TxnResponse, index: usize) -> Option<&KeyValue> {
    match txn.responses.get(index)?.response.as_ref()? {
        response_op::Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

impl EtcdServer {
    pub(crate) async fn lock(&self, tenant: &Tenant, request: LockRequest) -> Result<LockResponse, Status> {
        let front = self.queue(tenant, request.name, request.lease, None).await?;
        let front = front.ok_or_else(|| Status::unknown("mutex: session is expired"))?;
        Ok(LockResponse { header: front.header, key: front.place.key })
    }

    pub(crate) async fn unlock(
        &self,
        tenant: &Tenant,
        request: UnlockRequest,
    ) -> Result<UnlockResponse, Status> {
        let deletion = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
        Ok(UnlockResponse { header: self.delete_range(tenant, deletion).await?.header })
    }

    /// Returns `lease`, or a new lease if that is 0.
    pub(crate) async fn lease_or_default(&self, tenant: &Tenant, lease: i64) -> Result<i64, Status> {
        match lease {
            0 => {
                Ok(self.lease_grant(tenant, LeaseGrantRequest { id: 0, ttl: DEFAULT_TTL_SECONDS }).await?.id)
            }
            lease => Ok(lease),
        }
    }

    /// Adds the key of `lease` to the queue `name` unless it is there, gives it `value` if there is one, and
    /// waits until it is at the front. Returns `None` if it has been deleted by then.
    ///
    /// If the wait fails or the future is dropped, the key is deleted, unless another call may hold it.
    pub(crate) async fn queue(
        &self,
        tenant: &Tenant,
        name: Bytes,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<Option<Front>, Status> {
        let (mut sender, result) = oneshot::channel();
        let (server, mut tenant) = (self.clone(), tenant.clone());
        // The caller's deadline ends the wait. It must not end the write that the deletion has to follow.
        tenant.call.deadline = None;
        self.gateway().env().spawner.spawn(async move {
            let front = match Box::pin(server.join(&tenant, &name, lease, value, || sender.is_closed())).await
            {
                Ok(front) => front,
                Err(status) => return drop(sender.send(Err(status))),
            };
            let range = Box::pin(server.range(&tenant, front.place.with_previous(&name))).await;
            let may_withdraw = front.place.create_revision == front.mod_revision()
                || range.as_ref().is_ok_and(|range| range.kvs.len() > 1);
            let waited = match range {
                Ok(range) => tokio::select! {
                    biased;
                    () = sender.closed() => Err(cancelled()),
                    waited = server.wait_for_front(&tenant, &name, &front, range) => waited,
                },
                Err(status) => Err(status),
            };
            // If this fails too, the key ends with its lease.
            if waited.is_err() && may_withdraw {
                let _ = Box::pin(server.txn(&tenant, front.withdraw())).await;
            }
            drop(sender.send(waited.map(|header| header.is_some().then_some(Front { header, ..front }))));
        });
        result.await.unwrap_or_else(|_| Err(error::timed_out(&Error::shutting_down().message)))
    }

    /// Puts the key of `lease`, which keeps its place if it exists. The result has no `header`.
    ///
    /// Another value is replaced only if it was read before the call `is_cancelled`. After that, the client
    /// may have campaigned at another node and proclaimed it.
    async fn join(
        &self,
        tenant: &Tenant,
        name: &[u8],
        lease: i64,
        value: Option<Bytes>,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<Front, Status> {
        let lease = self.lease_or_default(tenant, lease).await?;
        let sign = if lease < 0 { "-" } else { "" };
        let key = Bytes::from([name, format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat());
        let mut place = Place { key: key.clone(), create_revision: 0 };
        let own = Op::RequestRange(RangeRequest { key, ..RangeRequest::default() });
        let create = place.if_held([place.put(value.clone().unwrap_or_default(), lease)]);
        let put_again = value.clone().map_or_else(|| place.touch(lease), |it| place.touch_if(it, lease));
        let request = TxnRequest { failure: ops([own, put_again]), ..create };
        loop {
            let mut txn = self.txn(tenant, request.clone()).await?;
            let existing = found(&txn, 0);
            place.create_revision =
                existing.map_or(txn.header.unwrap_or_default().revision, |kv| kv.create_revision);
            if let Some((existing, value)) = existing.zip(value.clone()).filter(|(kv, it)| kv.value != it) {
                if is_cancelled() {
                    return Err(cancelled());
                }
                let replace = place.if_put_at(existing.mod_revision, place.put(value, lease));
                txn = Box::pin(self.txn(tenant, replace)).await?;
                if !txn.succeeded {
                    continue;
                }
            }
            return Ok(Front { place, lease, joined: txn.header, header: None });
        }
    }

    /// Waits until no older key is in the queue. Returns `None` if the key of `front` has been deleted.
    /// `range` is the first response to [`Place::with_previous`].
    ///
    /// As in etcd, the wait outlasts an outage. A call that failed then could not delete its key, which would
    /// later hold the lock for no one.
    async fn wait_for_front(
        &self,
        tenant: &Tenant,
        name: &[u8],
        front: &Front,
        mut range: RangeResponse,
    ) -> Result<Option<ResponseHeader>, Status> {
        let place = &front.place;
        loop {
            let is_own = |kv: &&KeyValue| kv.key == place.key && kv.create_revision == place.create_revision;
            let (Some(header), Some(own)) = (range.header, range.kvs.first().filter(is_own)) else {
                return Ok(None);
            };
            let Some(previous) = range.kvs.get(1) else {
                if own.mod_revision == front.mod_revision() {
                    return Ok(Some(header));
                }
                // Another call has put the key since, and could still withdraw it.
                let txn = Box::pin(self.txn(tenant, place.if_held([place.touch(front.lease)]))).await?;
                return Ok(txn.header.filter(|_| txn.succeeded));
            };
            let after_deletion = async {
                let mut events = self.events_after(tenant, header, previous.key.clone(), Bytes::new());
                while events.try_next().await?.is_some_and(|(_, it)| it.r#type() != EventType::Delete) {}
                Box::pin(self.range(tenant, place.with_previous(name))).await
            };
            match after_deletion.await {
                Err(status) if status.code() == Code::Unavailable && !tenant.requires_leader => {
                    sleep(RETRY_DELAY).await;
                }
                result => range = result?,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;
    use crate::lease::tests::cut_off_node;

    #[tokio::test(start_paused = true)]
    async fn waiter_outlasts_an_outage_unless_it_requires_a_leader() {
        for requires_leader in [false, true] {
            let (server, tenant) = cut_off_node(requires_leader);
            let header = Some(ResponseHeader { revision: 3, ..ResponseHeader::default() });
            let place = Place { key: "l/2".into(), create_revision: 3 };
            let front = Front { place, lease: 2, joined: header, header: None };
            let kvs = [("l/2", 3), ("l/1", 2)].map(|(key, create_revision)| KeyValue {
                key: key.into(),
                create_revision,
                ..KeyValue::default()
            });
            let range = RangeResponse { header, kvs: kvs.into(), ..RangeResponse::default() };
            let wait = Box::pin(server.wait_for_front(&tenant, b"l", &front, range));
            let ended = timeout(Duration::from_secs(60), wait).await.ok();
            let status = ended.map(|result| result.expect_err("no replica answers"));
            assert_eq!(
                status.as_ref().map(Status::message),
                requires_leader.then_some("etcdserver: no leader")
            );
        }
    }
}
