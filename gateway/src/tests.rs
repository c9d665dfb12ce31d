//! Tests of a gateway whose only group is on a node that receives everything and never replies.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_client::{GroupRecord, NodeRecord, Registry, Replica, ShardConfig, TopologyView};
use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService, Network, NetworkError};
use flotilla_proto::v1;
use flotilla_server::auth::Caller;
use flotilla_server::quota::{CLIENT_WATCHES_MAX, NodeQuota, ReadPath, Work};
use flotilla_types::shares::ResourceKind;
use flotilla_types::{ClusterId, NodeId};
use futures::future::{FutureExt, join_all};
use futures::stream::{self, StreamExt};
use http_body_util::BodyExt;
use tokio::time::{Instant, sleep};
use tonic::body::Body;

use crate::{Call, Gateway, GatewayOptions, Reason};

const SECOND: Duration = Duration::from_secs(1);

/// Counts the bytes sent to the silent node: on the connection for small requests, and on the other one.
#[derive(Clone, Default)]
struct SilentPeer(Arc<[AtomicUsize; 2]>);

impl SilentPeer {
    fn take_counts(&self) -> [usize; 2] {
        self.0.each_ref().map(|bytes| bytes.swap(0, Ordering::Relaxed))
    }
}

impl Network for SilentPeer {
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        assert_eq!(address, "peer:2", "the gateway dials only peer addresses");
        let counts = self.0.clone();
        Ok(GrpcService::new(tower::service_fn(move |request: http::Request<Body>| {
            let counts = counts.clone();
            let mut body = request.into_body();
            async move {
                while let Some(Ok(frame)) = body.frame().await {
                    let bytes = frame.data_ref().map_or(0, bytes::Bytes::len);
                    counts[usize::from(class == ConnectionClass::Bulk)].fetch_add(bytes, Ordering::Relaxed);
                }
                std::future::pending().await
            }
        })))
    }
}

/// Returns a gateway that learns of its cluster after `delay`.
fn gateway(delay: Duration) -> (Gateway, SilentPeer) {
    let node = NodeRecord {
        node: 2,
        address: "client:2".into(),
        peer_address: "peer:2".into(),
        ..Default::default()
    };
    let replicas = vec![Replica { node: 2, ..Default::default() }];
    let groups = vec![GroupRecord { gid: 1, replicas, ..Default::default() }];
    let registry = Registry { revision: 1, shards: 1, nodes: vec![node], groups, ..Default::default() };
    let view = TopologyView {
        config: Arc::new(ShardConfig { num: 1, shards: vec![1], cluster_version: 1 }),
        registry: Arc::new(registry),
    };
    let topology = stream::once(sleep(delay)).map(move |()| view.clone()).chain(stream::pending()).boxed();
    let peer = SilentPeer::default();
    let env = Environment { network: Arc::new(peer.clone()), ..Environment::real() };
    (Gateway::new(GatewayOptions { cluster: ClusterId::default(), node: NodeId(1), topology }, &env), peer)
}

/// Returns a call on a new connection.
fn call(timeout: Duration) -> Call {
    let quota = Arc::new(NodeQuota::default()).connect();
    Call { caller: Caller::unrestricted(), quota, deadline: Some(Instant::now() + timeout), holder: None }
}

async fn failed_put(gateway: &Gateway, call: &Call, bytes: usize) -> Reason {
    let request = v1::PutRequest { key: "key".into(), value: vec![0; bytes].into(), ..Default::default() };
    gateway.write_key(call, request).await.expect_err("the node never replies").reason
}

async fn failed_get(gateway: &Gateway, call: &Call) -> Reason {
    let request = v1::GetRequest { key: "key".into(), stale: false };
    gateway.get(call, request).await.expect_err("the node never replies").reason
}

#[tokio::test(start_paused = true)]
async fn unanswered_write_is_unknown_and_unanswered_read_is_not_at_the_deadline() {
    let (gateway, _) = gateway(Duration::ZERO);
    let started = Instant::now();
    let call = call(3 * SECOND);
    let reasons = tokio::join!(failed_put(&gateway, &call, 1), failed_get(&gateway, &call));
    assert_eq!(reasons, (Reason::OutcomeUnknown, Reason::Unavailable));
    assert_eq!(started.elapsed().as_secs(), 3);
    assert_eq!(failed_put(&gateway, &call, 1).await, Reason::Unavailable, "an expired call sends nothing");
}

#[tokio::test(start_paused = true)]
async fn call_before_init_is_refused_and_call_just_after_it_waits_for_the_topology() {
    let (gateway, peer) = gateway(3 * SECOND);
    assert_eq!(failed_put(&gateway, &call(60 * SECOND), 1).await, Reason::NotInitialized);
    assert_eq!(peer.take_counts(), [0, 0]);
    assert_eq!(failed_put(&gateway, &call(60 * SECOND), 1).await, Reason::OutcomeUnknown);
}

#[tokio::test(start_paused = true)]
async fn stuck_calls_of_one_connection_leave_lanes_for_the_others() {
    let (gateway, _) = gateway(Duration::ZERO);
    let flood = call(10 * SECOND);
    let limit = Work::GatewayWrite.connection_permits_max();
    let stuck = join_all((0..3000).map(|_| failed_put(&gateway, &flood, 1)));
    let others = async {
        sleep(SECOND).await;
        let same_connection = Call { deadline: Some(Instant::now() + SECOND), ..flood.clone() };
        assert_eq!(failed_put(&gateway, &same_connection, 1).await, Reason::Overloaded);
        // The outcome is unknown only if the write got a lane and was sent.
        assert_eq!(failed_put(&gateway, &call(SECOND), 1).await, Reason::OutcomeUnknown);
    };
    let (stuck, ()) = tokio::join!(stuck, others);
    assert!(stuck.iter().filter(|reason| **reason == Reason::OutcomeUnknown).count() >= limit);
}

#[tokio::test(start_paused = true)]
async fn large_writes_scans_and_readers_of_large_values_stay_off_the_small_connection() {
    let (gateway, peer) = gateway(Duration::ZERO);
    let used = || peer.take_counts().map(|bytes| bytes > 0);
    failed_put(&gateway, &call(SECOND), 100).await;
    failed_get(&gateway, &call(SECOND)).await;
    assert_eq!(used(), [true, false]);
    failed_put(&gateway, &call(SECOND), 1 << 20).await;
    assert_eq!(used(), [false, true]);
    gateway.scan_page(&call(SECOND), 0, v1::ScanRequest::default()).await.expect_err("no reply");
    assert_eq!(used(), [false, true]);
    let reader = call(SECOND);
    reader.quota.record_read(16 << 20, ReadPath::Queued);
    failed_get(&gateway, &reader).await;
    assert_eq!(used(), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn watches_are_limited_for_each_connection_and_for_the_node() {
    let (gateway, _) = gateway(Duration::ZERO);
    let node = Arc::new(NodeQuota::default());
    let connections = [(); 5].map(|()| Call { quota: node.connect(), ..call(60 * SECOND) });
    let watch = |call| gateway.watch(call, v1::WatchRequest::default(), 1).map(Result::err).boxed();
    let assert_full = async |call, owner| {
        let error = watch(call).await.expect("a refusal");
        assert!(error.reason == Reason::Overloaded && error.message.contains(owner), "{error:?}");
    };
    sleep(SECOND).await;
    let mut starting = Vec::new();
    for call in &connections[..4] {
        for _ in 0..CLIENT_WATCHES_MAX {
            let mut watch = watch(call);
            assert!((&mut watch).now_or_never().is_none(), "the watch waits for the silent node");
            starting.push(watch);
        }
        assert_full(call, "connection").await;
    }
    assert_full(&connections[4], "node").await;
    drop(starting);
    assert_eq!(node.resource(ResourceKind::Watches).used(), 0);
    assert_eq!(watch(&connections[0]).await.map(|error| error.reason), Some(Reason::Unavailable));
}

#[tokio::test(start_paused = true)]
async fn drain_refuses_new_calls_and_ends_stuck_ones() {
    let (gateway, _) = gateway(Duration::ZERO);
    let started = Instant::now();
    let long_call = call(3600 * SECOND);
    let shutdown = async {
        sleep(SECOND).await;
        tokio::join!(biased; gateway.drain(), failed_put(&gateway, &long_call, 1)).1
    };
    let reasons =
        tokio::join!(failed_put(&gateway, &long_call, 1), failed_get(&gateway, &long_call), shutdown);
    assert_eq!(reasons, (Reason::OutcomeUnknown, Reason::ShuttingDown, Reason::ShuttingDown));
    assert_eq!(started.elapsed().as_secs(), 3, "calls in flight get two seconds");
}

#[test]
fn request_without_a_quota_is_refused() {
    let mut extensions = http::Extensions::new();
    extensions.insert(Caller::unrestricted());
    assert_eq!(Call::from_extensions(&extensions).err().map(|error| error.reason), Some(Reason::Internal));
}
