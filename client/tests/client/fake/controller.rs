//! The controller service of a fake node. It has only the methods that the tests call.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use flotilla_proto::ctrl_v1::{
    AdminResponse, GetStatusRequest, GetStatusResponse, JoinRequest, LeaveRequest, LockRequest,
    MoveManyRequest, MoveRequest, QueryRequest, QueryResponse, UnlockRequest, WatchConfigRequest,
    WatchConfigResponse,
};
use flotilla_proto::rpc::{ServerStreaming, Unary};
use tokio_stream::wrappers::WatchStream;
use tokio_stream::{Stream, StreamExt};
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::FakeNodeState;

/// Answers a call of any method.
pub async fn serve(node: Arc<FakeNodeState>, call: http::Request<Body>) -> http::Response<Body> {
    let path = call.uri().path().to_owned();
    match path.as_str() {
        QueryRequest::PATH => unary(node, call, query).await,
        GetStatusRequest::PATH => unary(node, call, get_status).await,
        JoinRequest::PATH => unary(node, call, |node, it: JoinRequest| admin(node, it.request_id)).await,
        LeaveRequest::PATH => unary(node, call, |node, it: LeaveRequest| admin(node, it.request_id)).await,
        MoveRequest::PATH => unary(node, call, |node, it: MoveRequest| admin(node, it.request_id)).await,
        MoveManyRequest::PATH => {
            unary(node, call, |node, it: MoveManyRequest| admin(node, it.request_id)).await
        }
        LockRequest::PATH => unary(node, call, lock).await,
        UnlockRequest::PATH => unary(node, call, |node, it: UnlockRequest| admin(node, it.request_id)).await,
        WatchConfigRequest::PATH => {
            let method = service_fn(move |request: Request<WatchConfigRequest>| {
                ready(watch_config(&node, &request).map(Response::new))
            });
            Grpc::new(ProstCodec::default()).server_streaming(method, call).await
        }
        _ => Status::internal(format!("the fake does not implement {path}")).into_http(),
    }
}

async fn unary<M: Unary + Default>(
    node: Arc<FakeNodeState>,
    call: http::Request<Body>,
    handler: fn(&FakeNodeState, M) -> Result<M::Response, Status>,
) -> http::Response<Body> {
    let method = service_fn(move |request: Request<M>| {
        let response = node.check_cluster(&request).and_then(|()| handler(&node, request.into_inner()));
        ready(response.map(Response::new))
    });
    Grpc::new(ProstCodec::<M::Response, M>::default()).unary(method, call).await
}

fn query(node: &FakeNodeState, request: QueryRequest) -> Result<QueryResponse, Status> {
    node.queries.fetch_add(1, Ordering::SeqCst);
    let QueryRequest { num, registry, known, .. } = request;
    let (latest, newest) = node.cluster.topology.borrow().clone();
    if known.is_some_and(|it| it.config >= latest.num && it.revision >= newest.revision) {
        return Ok(QueryResponse { latest: latest.num, ..QueryResponse::default() });
    }
    node.cluster.registries_sent.fetch_add(usize::from(registry), Ordering::SeqCst);
    let config = match num {
        Some(num) if num != latest.num => node.cluster.old_configs.lock().get(&num).cloned(),
        _ => Some(latest.clone()),
    };
    let registry = registry.then_some(newest);
    Ok(QueryResponse { config, latest: latest.num, registry, ..QueryResponse::default() })
}

fn get_status(node: &FakeNodeState, _: GetStatusRequest) -> Result<GetStatusResponse, Status> {
    Ok(GetStatusResponse { cluster: node.cluster.id.to_string(), ..GetStatusResponse::default() })
}

fn admin(node: &FakeNodeState, request_id: u64) -> Result<AdminResponse, Status> {
    let mut request_ids = node.request_ids.lock();
    request_ids.push(request_id);
    (node.admin.lock())(request_ids.len() - 1)
}

fn lock(node: &FakeNodeState, request: LockRequest) -> Result<AdminResponse, Status> {
    node.lock_duplicate_flags.lock().push(request.lock.is_some_and(|lock| lock.maybe_duplicate));
    admin(node, request.request_id)
}

fn watch_config(
    node: &FakeNodeState,
    request: &Request<WatchConfigRequest>,
) -> Result<impl Stream<Item = Result<WatchConfigResponse, Status>> + use<>, Status> {
    node.check_cluster(request)?;
    if !node.cluster.watch_enabled.load(Ordering::SeqCst) {
        return Err(Status::unavailable("WatchConfig is disabled by the test"));
    }
    let guard = StreamGuard::new(&node.watchers);
    Ok(WatchStream::new(node.cluster.topology.subscribe()).map(move |(config, registry)| {
        let _ = &guard;
        Ok(WatchConfigResponse { config: Some(config), registry: Some(registry), registry_delta: None })
    }))
}

/// Increments a counter of open streams for as long as it is alive.
struct StreamGuard(Arc<AtomicUsize>);

impl StreamGuard {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, Ordering::SeqCst);
        Self(count.clone())
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}
