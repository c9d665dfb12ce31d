//! Attacks on the HTTP port, which is unauthenticated and served by the same process as gRPC.

use std::time::Duration;

use flotilla_e2e::hostile::h2::{PREFACE, RawConnection, SETTINGS, frame};
use tokio::time::sleep;

use super::fixture::AttackFixture;
use super::framing::random_bytes;

/// How many connections a crowd has.
const CONNECTIONS: usize = 1000;
/// How long one connection may last.
const CONNECTION_LIFETIME_MAX: Duration = Duration::from_secs(30);
/// No head and no body is so long.
const REQUEST_BYTES_MAX: usize = 64 << 20;

const PARTIAL_HEADERS: &str = "GET /healthz HTTP/1.1\r\nhost: a\r\nx: ";
const PARTIAL_BODY: &str = "POST /api/cloud-migration HTTP/1.1\r\nhost: a\r\ncontent-type: application/json\r\n\
                         content-length: 999999999\r\n\r\n{\"target\": \"";

#[tokio::test(flavor = "multi_thread")]
async fn http_port_survives_garbage_and_slowloris() {
    let fixture = AttackFixture::setup().await;
    fixture.limit_open_files();
    let address =
        fixture.cluster.node(fixture.node).spec().http.clone().expect("the cluster was built with HTTP");
    fixture.attack("noise", random_bytes(&address)).await;
    fixture.attack("endless heads and bodies", endless_requests(&address)).await;
    fixture.attack("a crowd that does not finish", slowloris(&fixture, &address)).await;
    assert_served(&fixture).await;
    fixture.finish().await;
}

async fn assert_served(fixture: &AttackFixture) {
    assert_eq!(fixture.cluster.http(fixture.node, "GET /healthz", "").await, (200, "ok\n".to_owned()));
}

async fn endless_requests(address: &str) {
    for start in [PARTIAL_HEADERS, PARTIAL_BODY] {
        let mut connection = RawConnection::connect(address).await;
        connection.write(start.as_bytes()).await;
        let (mut sent, filler) = (0, vec![b'x'; 1 << 16]);
        while connection.write(&filler).await {
            sent += filler.len();
            assert!(sent < REQUEST_BYTES_MAX, "{sent} bytes were taken without a word: {start:?}");
        }
    }
}

// While all of them are there, an operator is served; and none of them is there for ever.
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
        assert!(is_closed, "somebody is still listened to after {CONNECTION_LIFETIME_MAX:?}");
    }
}
