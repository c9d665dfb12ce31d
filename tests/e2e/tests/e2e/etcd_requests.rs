//! The etcd API's large responses, limits, quota, leases, watches and locks, over gRPC.

use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Code as Refusal, ErrorKind, Op};
use flotilla_e2e::cluster::{Cluster, eventually};
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_etcd_messages::lock::{LockRequest, LockResponse};
use flotilla_etcd_messages::rpc::*;
use flotilla_proto::kv_v1::op::{KeyspaceOp, Kind};
use flotilla_types::keys::keyspace_key;
use futures::future::{join, join_all};
use futures::{TryStreamExt, stream};
use prost::Message;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

const WAIT: Duration = Duration::from_secs(60);
const MIB: usize = 1024 * 1024;

/// A client of one keyspace at one node.
struct Etcd {
    grpc: Grpc<GrpcService>,
    keyspace: &'static str,
}

impl Etcd {
    fn new(cluster: &Cluster, node: u64, keyspace: &'static str) -> Self {
        let service = cluster.env().network.connect(&cluster.etcd_address(node), ConnectionClass::Client);
        Self { grpc: Grpc::new(service.expect("an address")).max_decoding_message_size(usize::MAX), keyspace }
    }

    /// Sends `messages` to the method at `path`.
    async fn open<R: Message + Default + 'static>(
        &self,
        path: &str,
        messages: Vec<impl Message + 'static>,
    ) -> Result<Streaming<R>, Status> {
        let mut request = Request::new(stream::iter(messages));
        request.metadata_mut().insert("flotilla-keyspace", self.keyspace.parse().expect("a name"));
        let mut grpc = self.grpc.clone();
        grpc.ready().await.expect("a connection");
        Ok(grpc.streaming(request, path.parse().expect("a path"), ProstCodec::default()).await?.into_inner())
    }

    /// Sends `messages` to `method`, and returns all responses.
    async fn stream<R: Message + Default + 'static>(
        &self,
        method: &str,
        messages: Vec<impl Message + 'static>,
    ) -> Result<Vec<R>, Status> {
        self.open(&format!("/etcdserverpb.{method}"), messages).await?.try_collect().await
    }

    async fn call<R: Message + Default + 'static>(
        &self,
        method: &str,
        message: impl Message + 'static,
    ) -> Result<R, Status> {
        Ok(self.stream(method, vec![message]).await?.remove(0))
    }

    async fn put(&self, key: impl Into<Bytes>, value: Vec<u8>) -> Result<PutResponse, Status> {
        self.call("KV/Put", PutRequest { key: key.into(), value: value.into(), ..Default::default() }).await
    }

    async fn range(&self, key: &'static str, range_end: &'static str) -> Result<RangeResponse, Status> {
        let request = RangeRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
        self.call("KV/Range", request).await
    }

    async fn alarms(&self) -> Vec<AlarmType> {
        let response: AlarmResponse =
            self.call("Maintenance/Alarm", AlarmRequest::default()).await.expect("the alarms");
        response.alarms.iter().map(AlarmMember::alarm).collect()
    }
}

fn code_and_text<T>(result: Result<T, Status>) -> (Code, String) {
    let status = result.err().expect("an error");
    (status.code(), status.message().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_beyond_the_message_limit_cross_nodes_at_one_revision() {
    // A list may take a sixteenth of the memory, and node 2 has no replica.
    let builder = Cluster::builder().nodes(2).controllers(1).shards(4).etcd();
    let (cluster, _) = builder.setting("memory_limit_bytes", 512 * MIB).start_with_groups(&[(1, &[1])]).await;
    let etcd = Etcd::new(&cluster, 2, "default");
    for number in 10..44 {
        etcd.put(format!("k{number}"), vec![number; MIB]).await.unwrap();
    }

    // The first and the last key of the list always change together.
    let change_both = async {
        for round in 0..20 {
            let put = |key: &'static str| {
                let put = PutRequest { key: key.into(), value: vec![round].into(), ..Default::default() };
                RequestOp { request: Some(request_op::Request::RequestPut(put)) }
            };
            let txn = TxnRequest { success: vec![put("k0"), put("k29x")], ..Default::default() };
            etcd.call::<TxnResponse>("KV/Txn", txn).await.unwrap();
        }
    };
    let list = join(etcd.range("k", "k3"), change_both).await.0.unwrap();
    let (large, small): (Vec<_>, Vec<_>) = list.kvs.iter().partition(|kv| kv.value.len() == MIB);
    assert!(large.iter().map(|kv| kv.value[MIB - 1]).eq(10..30));
    let revision = list.header.unwrap().revision;
    let expected = if revision == 35 { vec![] } else { vec![revision; 2] };
    assert_eq!(small.iter().map(|kv| kv.mod_revision).collect::<Vec<_>>(), expected);
    assert_eq!((list.count, list.more), (list.kvs.len() as i64, false));

    let (code, text) = code_and_text(etcd.range("k", "l").await);
    assert!(code == Code::InvalidArgument && text.contains("limit of 32 MiB"), "{code}: {text}");

    // Small writes share a batch, whose replies then exceed one message.
    let replace = (10..30).map(async |number: u8| {
        let put = PutRequest { key: format!("k{number}").into(), prev_kv: true, ..Default::default() };
        let previous = etcd.call::<PutResponse>("KV/Put", put).await.unwrap().prev_kv.unwrap();
        assert!(previous.value == vec![number; MIB]);
    });
    join_all(replace).await;
    assert_eq!(etcd.range("k0", "").await.unwrap().header.unwrap().revision, 1 + 34 + 20 + 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn serializable_read_sees_the_writes_that_its_node_has_acknowledged() {
    let (cluster, _) =
        Cluster::builder().nodes(3).shards(1).etcd().start_with_groups(&[(1, &[1, 2, 3])]).await;
    for node in cluster.nodes() {
        let etcd = Etcd::new(&cluster, node, "default");
        for round in 0..10 {
            let written = etcd.put("key", vec![round]).await.unwrap().header.unwrap().revision;
            let request = RangeRequest { key: "key".into(), serializable: true, ..Default::default() };
            let read: RangeResponse = etcd.call("KV/Range", request).await.unwrap();
            assert_eq!(read.kvs[0].mod_revision, written, "node {node}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_quota_refuses_one_tenant_and_clears_by_itself() {
    let (cluster, _) = Cluster::single_node().shards(1).etcd().start_with_groups(&[(1, &[1])]).await;
    cluster.flotilla(&["etcd", "create", "small", "--quota", "1MiB"]).await.expect(0, &[]);
    let [small, other] = ["small", "default"].map(|keyspace| Etcd::new(&cluster, 1, keyspace));
    let overwrite = async || small.put("key", vec![1; MIB / 4]).await;
    let mut result = overwrite().await;
    for _ in 0..4 {
        result = overwrite().await;
    }
    let no_space = (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded".to_owned());
    assert_eq!(code_and_text(result), no_space);
    assert_eq!((small.alarms().await, other.alarms().await), (vec![AlarmType::Nospace], vec![]));
    other.put("key", vec![1; MIB / 4]).await.unwrap();
    eventually("the history is dropped", WAIT, async || overwrite().await.map_err(|it| it.to_string())).await;
    assert_eq!(small.range("key", "").await.unwrap().kvs[0].value.len(), MIB / 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_requests_change_nothing_and_one_stream_keeps_many_leases_alive() {
    let (cluster, client) = Cluster::single_node().shards(4).etcd().start_with_groups(&[(1, &[1])]).await;
    let etcd = Etcd::new(&cluster, 1, "default");
    // This watcher begins before the keyspace is created.
    let create = WatchCreateRequest { key: "key".into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let mut watch = etcd.open::<WatchResponse>("/etcdserverpb.Watch/Watch", vec![request]).await.unwrap();
    let mut next = async || timeout(WAIT, watch.message()).await.unwrap().unwrap().unwrap();
    assert!(next().await.created);
    let too_large = (Code::InvalidArgument, "etcdserver: request is too large".to_owned());
    assert_eq!(code_and_text(etcd.put("key", vec![0; 3 * MIB / 2 + 1]).await), too_large);
    let (code, text) = code_and_text(etcd.put(vec![b'k'; 4001], vec![]).await);
    assert!(code == Code::InvalidArgument && text.contains("4000"), "{code}: {text}");
    let (code, text) = code_and_text(Etcd::new(&cluster, 1, "missing").put("key", vec![]).await);
    assert!(code == Code::FailedPrecondition && text.contains("flotilla etcd create missing"), "{text}");
    let native = KeyspaceOp { key: keyspace_key(b"default"), ..KeyspaceOp::default() };
    let error = client.execute(Op { kind: Some(Kind::Keyspace(native)) }).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Refused(Refusal::Invalid) && error.to_string().contains("reserved"));
    assert_eq!(etcd.range("key", "").await.unwrap().header.unwrap().revision, 1);
    cluster.flotilla(&["etcd", "list"]).await.expect(0, &["no keyspaces"]);
    etcd.put("key", vec![]).await.unwrap();
    let revisions: Vec<_> = next().await.events.into_iter().map(|it| it.kv.unwrap().mod_revision).collect();
    assert_eq!(revisions, [2]);

    // Only the even ids are granted.
    let ttl = |id: i64| if id % 2 == 0 { 600 + id } else { 0 };
    let grant =
        |id| etcd.call::<LeaseGrantResponse>("Lease/LeaseGrant", LeaseGrantRequest { id, ttl: ttl(id) });
    assert!(join_all((2..=300).step_by(2).map(grant)).await.iter().all(Result::is_ok));
    let requests = (1..=300).map(|id| LeaseKeepAliveRequest { id }).collect();
    let renewed: Vec<LeaseKeepAliveResponse> = etcd.stream("Lease/LeaseKeepAlive", requests).await.unwrap();
    assert!(renewed.iter().map(|it| (it.id, it.ttl)).eq((1..=300).map(|id| (id, ttl(id)))), "{renewed:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn watcher_gets_a_revision_of_many_pages_whole_and_ends_with_its_keyspace() {
    let (cluster, _) = Cluster::single_node().shards(1).etcd().start_with_groups(&[(1, &[1])]).await;
    let etcd = Etcd::new(&cluster, 1, "default");
    let keys = ["a0", "a1", "a2", "b0", "b1", "b2", "b3", "b4", "b5", "b6", "b7", "b8", "b9"];
    for key in keys {
        etcd.put(key, vec![1; MIB]).await.unwrap();
    }
    let create =
        WatchCreateRequest { key: "a".into(), range_end: "c".into(), prev_kv: true, ..Default::default() };
    let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let mut watch = etcd.open::<WatchResponse>("/etcdserverpb.Watch/Watch", vec![request]).await.unwrap();
    let mut next = async || timeout(WAIT, watch.message()).await.unwrap().unwrap().unwrap();
    assert!(next().await.created);
    // The node's feed reads the first revision. The second is too large for it, so the stream reads that.
    for (key, range_end, deleted) in [("a", "b", &keys[..3]), ("b", "c", &keys[3..])] {
        let deletion = DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
        etcd.call::<DeleteRangeResponse>("KV/DeleteRange", deletion).await.unwrap();
        let previous: Vec<_> = next().await.events.into_iter().map(|event| event.prev_kv.unwrap()).collect();
        assert_eq!(previous.iter().map(|kv| &kv.key).collect::<Vec<_>>(), deleted);
        assert!(previous.iter().all(|kv| kv.value.len() == MIB));
    }
    cluster.flotilla(&["etcd", "delete", "default", "--yes"]).await.expect(0, &[]);
    let last = next().await;
    assert!(last.canceled && last.compact_revision > 0, "{last:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn lock_passes_over_waiters_that_were_cancelled_or_have_lost_their_lease() {
    let (cluster, _) = Cluster::single_node().shards(1).etcd().start_with_groups(&[(1, &[1])]).await;
    let etcd = Etcd::new(&cluster, 1, "default");
    let has_keys = async |expected: &[&str]| {
        eventually("the queue has its keys", WAIT, async || {
            let keys: Vec<_> =
                etcd.range("l/", "l0").await.unwrap().kvs.into_iter().map(|kv| kv.key).collect();
            if keys == expected { Ok(()) } else { Err(format!("{keys:?}")) }
        })
        .await;
    };
    let keys = ["l/a", "l/b", "l/c", "l/d"];
    let mut calls = Vec::new();
    for (lease, count) in (10..).zip(1..=keys.len()) {
        let grant = LeaseGrantRequest { id: lease, ttl: 600 };
        etcd.call::<LeaseGrantResponse>("Lease/LeaseGrant", grant).await.unwrap();
        let client = Etcd::new(&cluster, 1, "default");
        calls.push(tokio::spawn(async move {
            let request = vec![LockRequest { name: "l".into(), lease }];
            client.open::<LockResponse>("/v3lockpb.Lock/Lock", request).await?.message().await
        }));
        has_keys(&keys[..count]).await;
    }
    let [holder, cancelled, expired, last] = calls.try_into().unwrap();
    assert_eq!(holder.await.unwrap().unwrap().unwrap().key, "l/a");
    cancelled.abort();
    has_keys(&["l/a", "l/c", "l/d"]).await;
    for id in [12, 10] {
        etcd.call::<LeaseRevokeResponse>("Lease/LeaseRevoke", LeaseRevokeRequest { id }).await.unwrap();
    }
    let (expired, last) = timeout(WAIT, join(expired, last)).await.unwrap();
    assert_eq!(code_and_text(expired.unwrap()).1, "mutex: session is expired");
    // Four keys were put, and three deleted.
    let LockResponse { header, key } = last.unwrap().unwrap().unwrap();
    assert_eq!((header.unwrap().revision, key), (1 + 4 + 3, "l/d".into()));

    // A retry keeps the place of its lease, and the end of the earlier call does not remove it.
    let mut calls = Vec::new();
    for version in 1..=2 {
        let client = Etcd::new(&cluster, 1, "default");
        calls.push(tokio::spawn(async move {
            let request = vec![LockRequest { name: "l".into(), lease: 11 }];
            client.open::<LockResponse>("/v3lockpb.Lock/Lock", request).await?.message().await
        }));
        eventually("the call has put its key", WAIT, async || {
            let kvs = etcd.range("l/b", "").await.unwrap().kvs;
            if kvs.iter().any(|kv| kv.version == version) { Ok(()) } else { Err(format!("{kvs:?}")) }
        })
        .await;
    }
    let [cancelled, retry] = calls.try_into().unwrap();
    cancelled.abort();
    etcd.call::<LeaseRevokeResponse>("Lease/LeaseRevoke", LeaseRevokeRequest { id: 13 }).await.unwrap();
    assert_eq!(timeout(WAIT, retry).await.unwrap().unwrap().unwrap().unwrap().key, "l/b");
    assert_eq!(etcd.range("l/b", "").await.unwrap().kvs[0].create_revision, 9);
}
