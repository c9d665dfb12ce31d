//! A node under hostile load, in a cgroup whose memory limit equals the node's setting.

use std::time::Duration;

use bytes::Bytes;
use flotilla_chaos::{Cgroup, CgroupKind};
use flotilla_client::Ops;
use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, key_in_shard};
use flotilla_e2e::hostile::h2::{self, AfterBody, RawConnection};
use flotilla_e2e::raw_requests;
use flotilla_e2e::resp::encode;
use flotilla_proto::kv_v1::CommandRequest;
use flotilla_proto::v1;
use flotilla_resources::memory::LIMIT_BYTES_MIN;
use flotilla_types::limits::VALUE_BYTES_MAX;
use flotilla_types::{GroupId, Wire};
use futures::future::join_all;
use tokio::time::{sleep, timeout};

const SHARDS: u32 = 4;
/// The connections of each attack. With a value of the maximum size each, they exceed the limit.
const CONNECTIONS: usize = 40;
/// How long an attacker keeps its connection open after it has sent its requests.
const HOLD_TIME: Duration = Duration::from_secs(2);
/// A `SETTINGS` payload with a flow-control window of zero, so that the node cannot send any reply.
const NO_WINDOW: [u8; 6] = [0, 4, 0, 0, 0, 0];
const GREEDY_SCRIPT: &[u8] = b"local s, t = ('a'):rep(2^20), {} for i = 1, 99 do t[i] = s .. i end";

struct RemovedOnDrop(Cgroup);

impl Drop for RemovedOnDrop {
    fn drop(&mut self) {
        if let Err(error) = self.0.remove() {
            eprintln!("{error:#}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_under_hostile_load_survives_a_cgroup_limit_equal_to_its_setting() {
    survive_hostile_load(1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn leader_and_followers_survive_their_cgroup_limits_under_load_through_a_follower() {
    survive_hostile_load(3).await;
}

/// Starts `count` nodes, each in a cgroup of its own. Node 1 leads all groups, and the last one is attacked.
async fn survive_hostile_load(count: u64) {
    let nodes: Vec<u64> = (1..=count).collect();
    let create_cgroup = |node: &u64| {
        let name = format!("flotilla-test-{}-{node}-of-{count}", std::process::id());
        RemovedOnDrop(Cgroup::create(CgroupKind::Memory, &name).expect("a memory cgroup"))
    };
    let cgroups: Vec<_> = nodes.iter().map(create_cgroup).collect();
    let builder = Cluster::builder().nodes(count).controllers(count).shards(SHARDS).http().redis();
    let cluster = builder.weight(Weight::Heavy).setting("memory_limit_bytes", LIMIT_BYTES_MIN).start().await;
    let client = cluster.client_with_timeout(WAIT_TIMEOUT).await;
    cluster.join(&client, &[(1, &nodes), (2, &nodes)]).await;
    for (node, cgroup) in nodes.iter().map(|node| cluster.node(*node)).zip(&cgroups) {
        cgroup.0.set_limit(LIMIT_BYTES_MIN as u64).expect("the limit is set");
        // A cgroup counts only what a process allocates after it has joined.
        node.kill9();
        node.restart();
        let pid = node.pid().expect("the node is running").as_raw_nonzero();
        cgroup.0.add(pid.get().unsigned_abs()).expect("the node joins the cgroup");
    }
    for gid in [1, 2].map(GroupId) {
        eventually("node 1 leads", WAIT_TIMEOUT, async || {
            client.admin().transfer_leader(gid, 1).await.map(drop).map_err(|error| error.to_string())
        })
        .await;
    }
    let node = cluster.node(count);

    let mut value = vec![0; VALUE_BYTES_MAX];
    rand::fill(&mut value[..]);
    let value = Bytes::from(value);
    client.put("large", value.clone()).await.expect("the largest value fits the lowest limit");

    let grpc = &node.spec().listen;
    let http = node.spec().http.as_deref().expect("an HTTP port");
    let redis = node.spec().redis.as_deref().expect("a Redis port");
    let small_requests = async || {
        client.put("small", "value").await.expect("a small put during the attack");
    };
    let put_head =
        format!("PUT /v1/kv/h HTTP/1.1\r\nhost: {http}\r\ncontent-length: {VALUE_BYTES_MAX}\r\n\r\n");
    tokio::join!(
        small_requests(),
        native_writes(&cluster, &value),
        flood(http, [put_head.as_bytes(), &value[..]].concat()),
        flood(redis, encode::<&[u8]>(&[b"SET", b"r", &value[..]])),
        flood(redis, encode::<&[u8]>(&[b"EVAL", GREEDY_SCRIPT, b"0"])),
    );
    let gateway_get = v1::GetRequest { key: "large".into(), stale: false };
    let gateway_get = h2::valid_grpc_message(&gateway_get.to_bytes());
    let native_gets = |gid| {
        let get = CommandRequest { gid, ..raw_requests::get("large") };
        let body = h2::valid_grpc_message(&get.to_bytes());
        flood_grpc(grpc, "kv.v1.ShardKvService/Command", body, 4, AfterBody::EndStream)
    };
    let unfinished = h2::grpc_message(0, 16 << 20, &value[..60_000]);
    tokio::join!(
        small_requests(),
        flood(http, format!("GET /v1/kv/large HTTP/1.1\r\nhost: {http}\r\n\r\n").repeat(4).into_bytes()),
        flood(redis, encode::<&[u8]>(&[b"GET", b"large"]).repeat(4)),
        join_all([1, 2].map(native_gets)),
        flood_grpc(grpc, "v1.Kv/Get", gateway_get, 4, AfterBody::EndStream),
        flood_grpc(grpc, "kv.v1.ShardKvService/Command", unfinished, 8, AfterBody::KeepOpen),
        flood_grpc(grpc, "kv.v1.ShardKvService/CommandStream", Vec::new(), 500, AfterBody::KeepOpen),
    );

    cluster.check_process_health();
    client.put("after", value.clone()).await.expect("a large put after the attack");
    assert!(client.get("large").await.expect("a large get").is_some_and(|stored| stored.value == value));
    cluster.finish().await;
}

/// Sends large puts, and transactions that compete for the same keys. The node may refuse any of them.
async fn native_writes(cluster: &Cluster, value: &Bytes) {
    let attack = async |index: usize| {
        let client = cluster.client().await;
        let keys = (0..SHARDS).map(|shard| key_in_shard(shard, SHARDS, 0));
        let ops = keys.fold(Ops::new(), |ops, key| ops.put(key, value.slice(..200_000)));
        if index.is_multiple_of(4) {
            join_all((0..8).map(|_| client.txn(ops.clone()))).await;
        } else {
            drop(client.put(format!("native-{index}"), value.clone()).await);
        }
    };
    let _unfinished = timeout(3 * HOLD_TIME, join_all((0..CONNECTIONS).map(&attack))).await;
}

/// Sends `bytes` on each of many connections, and reads nothing.
async fn flood(address: &str, bytes: Vec<u8>) {
    join_all((0..CONNECTIONS).map(|_| async {
        let mut connection = RawConnection::connect(address).await;
        connection.write(&bytes).await;
        sleep(HOLD_TIME).await;
    }))
    .await;
}

/// Starts `calls` calls of `method` on each of many connections, and reads nothing.
async fn flood_grpc(address: &str, method: &str, body: Vec<u8>, calls: usize, after: AfterBody) {
    let headers = h2::grpc_headers(&format!("/flotilla.{method}"), &[]);
    join_all((0..CONNECTIONS).map(|_| async {
        let mut connection = RawConnection::handshake(address, &NO_WINDOW).await;
        for stream in (1..).step_by(2).take(calls) {
            if !connection.send_request(stream, &headers, &body, after).await {
                break;
            }
        }
        sleep(HOLD_TIME).await;
    }))
    .await;
}
