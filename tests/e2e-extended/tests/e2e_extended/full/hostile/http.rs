//! Attacks on the HTTP port, which is unauthenticated and served by the same process as gRPC.

use std::time::Duration;

use flotilla_e2e::hostile::h2::{PREFACE, RawConnection, SETTINGS, frame};
use flotilla_types::limits::VALUE_BYTES_MAX;
use tokio::time::sleep;

use super::fixture::AttackFixture;
use super::framing::random_bytes;

/// The number of connections in the Slowloris attack.
const CONNECTIONS: usize = 1000;
/// How long the node keeps an HTTP connection that makes no progress.
const CONNECTION_LIFETIME_MAX: Duration = Duration::from_secs(30);
/// The node must close the connection before a request's headers or body reach this size.
const REQUEST_BYTES_MAX: usize = 64 << 20;

const PARTIAL_HEADERS: &str = "GET /healthz HTTP/1.1\r\nhost: a\r\nx: ";
const PARTIAL_BODY: &str = "POST /api/cloud-migration HTTP/1.1\r\nhost: localhost\r\n\
    content-type: application/json\r\n\
                         content-length: 999999999\r\n\r\n{\"target\": \"";

/// The number of connections that each hold a large value in the node's memory, if it lets them.
const LARGE_CONNECTIONS: usize = 60;

#[tokio::test(flavor = "multi_thread")]
async fn http_port_survives_garbage_and_slowloris() {
    let fixture = AttackFixture::setup().await;
    fixture.limit_open_files();
    let address =
        fixture.cluster.node(fixture.node).spec().http.clone().expect("the cluster was built with HTTP");
    fixture.attack("random bytes", random_bytes(&address)).await;
    fixture.attack("endless headers and bodies", endless_requests(&address)).await;
    fixture.attack("unfinished uploads", unfinished_uploads(&address)).await;
    fixture.attack("slowloris", slowloris(&fixture, &address)).await;
    assert_served(&fixture).await;
    fixture.finish().await;
}

async fn assert_served(fixture: &AttackFixture) {
    assert_eq!(fixture.cluster.http(fixture.node, "GET /healthz", "").await, (200, "ok\n".to_owned()));
}

async fn endless_requests(address: &str) {
    let chunked =
        "PUT /v1/kv/k HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\nffffffff\r\n";
    for start in [PARTIAL_HEADERS, PARTIAL_BODY, chunked] {
        let mut connection = RawConnection::connect(address).await;
        connection.write(start.as_bytes()).await;
        let mut sent = 0;
        let filler = vec![b'x'; 1 << 16];
        while connection.write(&filler).await {
            sent += filler.len();
            assert!(sent < REQUEST_BYTES_MAX, "the node accepted {sent} bytes of one request: {start:?}");
        }
    }
}

/// Sends all but the last byte of the largest value on each connection, which is 480 MiB in total.
async fn unfinished_uploads(address: &str) {
    let head =
        format!("PUT /v1/kv/k HTTP/1.1\r\nhost: localhost\r\ncontent-length: {VALUE_BYTES_MAX}\r\n\r\n");
    let request = [head.as_bytes(), &vec![b'x'; VALUE_BYTES_MAX - 1]].concat();
    let upload = async |_| {
        let mut connection = RawConnection::connect(address).await;
        connection.write(&request).await;
        // The write of a refused upload succeeds too, because the node discards it. Only a response tells.
        (connection.drain(Duration::from_secs(1)).await == (0, false), connection)
    };
    let uploads = futures::future::join_all((0..LARGE_CONNECTIONS).map(upload)).await;
    let accepted = uploads.iter().filter(|(was_accepted, _)| *was_accepted).count();
    assert!((1..LARGE_CONNECTIONS).contains(&accepted), "the node accepted {accepted} uploads");
}

/// Opens many connections that never finish a request. The node must still serve a health check, and must
/// eventually close them all.
async fn slowloris(fixture: &AttackFixture, address: &str) {
    let http2 = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    let starts = [&b""[..], PARTIAL_HEADERS.as_bytes(), PARTIAL_BODY.as_bytes(), &http2];
    let mut connections = Vec::new();
    for start in starts.iter().cycle().take(CONNECTIONS) {
        let mut connection = RawConnection::connect(address).await;
        connection.write(start).await;
        connections.push(connection);
    }
    assert_served(fixture).await;
    sleep(CONNECTION_LIFETIME_MAX + Duration::from_secs(2)).await;
    for connection in &mut connections {
        let (_, is_closed) = connection.drain(Duration::from_millis(100)).await;
        assert!(is_closed, "a connection is still open after {CONNECTION_LIFETIME_MAX:?}");
    }
}
