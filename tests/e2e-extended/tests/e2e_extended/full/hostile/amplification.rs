//! Valid requests that are small on the wire, but large in memory: gets of a large value whose replies no
//! client reads, appends to it, and messages with millions of empty elements.

use std::time::{Duration, Instant};

use flotilla_client::{Client, Ops};
use flotilla_e2e::cluster::eventually;
use flotilla_e2e::hostile::h2::{self, RawConnection};
use flotilla_e2e::raw_requests;
use flotilla_proto::kv_v1::{
    Code, CommandRequest, CommandStreamRequest, Consistency, Op, TaggedCommand, Txn, op,
};
use flotilla_types::Wire;
use flotilla_types::limits::{TXN_OPS_MAX, VALUE_BYTES_MAX};
use futures::future::join_all;

use super::fixture::AttackFixture;

const SERVICE: &str = "/flotilla.kv.v1.ShardKvService";
/// A `SETTINGS` payload with a flow-control window of zero, so that the node cannot send any reply.
const NO_WINDOW: [u8; 6] = [0, 4, 0, 0, 0, 0];
/// The payload of the server's keep-alive pings. A client that acknowledges them is not taken for dead.
const KEEP_ALIVE: [u8; 8] = [0x3b, 0x7c, 0xdb, 0x7a, 0x0b, 0x87, 0x16, 0xb4];
/// How long a node that needs the memory tolerates a connection that receives nothing.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT: Duration = Duration::from_secs(50);
const VALUE_BYTES: usize = VALUE_BYTES_MAX / 4;

#[tokio::test(flavor = "multi_thread")]
async fn small_requests_for_large_values_take_bounded_memory() {
    let fixture = AttackFixture::setup().await;
    let client = fixture.cluster.client_with_timeout(TIMEOUT).await;
    client.put("large", vec![7; VALUE_BYTES]).await.expect("the value is within the size limit");
    fixture.attack("empty elements", empty_elements(&fixture)).await;
    fixture.attack("unread gets", unread_gets(&fixture, &client)).await;
    fixture.attack("appends", appends(&client)).await;
    fixture.attack("many tiny operations", tiny_operations(&client)).await;
    fixture.finish().await;
}

/// Asks for 4 GiB of replies on eight connections, and reads none. Other clients can still read the value.
async fn unread_gets(fixture: &AttackFixture, client: &Client) {
    // Stale reads do not depend on which node is the leader.
    let get = CommandRequest {
        gid: 1,
        timeout_ms: 60_000,
        consistency: Consistency::Stale.into(),
        ..raw_requests::get("large")
    };
    let commands = (0..10).map(|tag| TaggedCommand { tag, command: Some(get.clone()) }).collect();
    let streamed = CommandStreamRequest { commands }.to_bytes();
    let mut open = Vec::new();
    let started = Instant::now();
    for (method, body, streams) in [("Command", get.to_bytes(), 250), ("CommandStream", streamed, 25)] {
        let headers = h2::grpc_headers(&format!("{SERVICE}/{method}"), &[]);
        for _ in 0..4 {
            let mut connection = RawConnection::handshake(&fixture.target, &NO_WINDOW).await;
            for stream in (1..).step_by(2).take(streams) {
                connection.call(stream, &headers, &body).await;
            }
            open.push(connection);
        }
    }
    let read = async |request: &CommandRequest| {
        let response = fixture.cluster.kv_client(fixture.node).command(request.clone()).await;
        response.expect("the node responds").into_inner().reply.expect("a reply")
    };
    eventually("the unread replies fill the node's budget", TIMEOUT, async || {
        let code = read(&get).await.code();
        // On a slow host, the node may have closed the connections before this read saw it full.
        let is_done = code == Code::Overloaded || started.elapsed() > STALL_TIMEOUT;
        if is_done { Ok(()) } else { Err(format!("{code:?}")) }
    })
    .await;
    let small = CommandRequest { op: raw_requests::get("absent").op, ..get.clone() };
    assert_eq!(read(&small).await.code(), Code::NoKey, "small replies are not held up");
    let open = tokio::sync::Mutex::new(open);
    eventually("the node closes the stalled connections", TIMEOUT, async || {
        for connection in open.lock().await.iter_mut() {
            connection.write(&h2::frame(h2::PING, h2::END_STREAM, 0, &KEEP_ALIVE)).await;
        }
        let code = read(&get).await.code();
        if code == Code::Ok { Ok(()) } else { Err(format!("{code:?}")) }
    })
    .await;
    drop(open);
    // A client that does read gets all its replies, although they are more than a connection may hold.
    let len = async |_| client.get("large").await.expect("a get").map(|found| found.value.len());
    assert_eq!(join_all((0..40).map(&len)).await, [Some(VALUE_BYTES); 40]);
}

/// Appends in one transaction, and then in more concurrent writes than the budget of one log entry admits.
async fn appends(client: &Client) {
    let ops = (0..TXN_OPS_MAX).fold(Ops::new(), |ops, _| ops.append("large", "x"));
    assert!(client.txn(ops).await.expect("a transaction of appends").succeeded);
    for appended in join_all((0..40).map(|_| client.append("large", "y"))).await {
        appended.expect("the client retries an append that is refused");
    }
    let value = client.get("large").await.expect("a get").expect("the key exists").value;
    assert_eq!(value[VALUE_BYTES..], ["x".repeat(TXN_OPS_MAX), "y".repeat(40)].concat().into_bytes());
}

async fn empty_elements(fixture: &AttackFixture) {
    let txn = Txn { then_ops: vec![Op::default(); 300_000], ..Txn::default() };
    let request = raw_requests::command(None, op::Kind::Txn(txn));
    let status = fixture.cluster.kv_client(fixture.node).command(request).await.expect_err("refused");
    assert!(status.message().contains("limit of 262144 fields"), "{status}");
}

/// Sends more fields at once than one request may hold. The client must split them.
async fn tiny_operations(client: &Client) {
    let ops = (0..1024).fold(Ops::new(), |ops, _| ops.get("k"));
    for result in join_all((0..100).map(|_| client.txn(ops.clone()))).await {
        result.expect("a transaction of gets");
    }
}
