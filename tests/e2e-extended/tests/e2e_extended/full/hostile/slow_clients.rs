//! Slow clients: connections that are silent or send two bytes per second, and streams that are never read.

use std::time::Duration;

use flotilla_e2e::hostile::h2::{self, PREFACE, RawConnection};
use flotilla_e2e::raw_requests;
use flotilla_proto::kv_v1::{CommandRequest, CommandStreamRequest, TaggedCommand};
use flotilla_types::Wire;
use tokio::time::sleep;

use super::fixture::AttackFixture;

/// How many connections one attacker opens.
const CONNECTIONS: usize = 1000;
/// How long a node waits for the HTTP/2 preface before it closes the connection.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(20);
/// The size of a value that is large enough to fill HTTP/2 flow-control windows.
const VALUE_BYTES: usize = 4 << 20;

#[tokio::test(flavor = "multi_thread")]
async fn node_survives_idle_and_trickling_connections() {
    let fixture = AttackFixture::setup().await;
    fixture.limit_open_files();
    fixture.attack("idle connections", idle_connections(&fixture.target)).await;
    fixture.attack("trickled preface", trickle_preface(&fixture.target)).await;
    fixture.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn node_survives_unread_and_idle_streams() {
    let fixture = AttackFixture::setup().await;
    let client = fixture.cluster.client().await;
    client.put("large", vec![7; VALUE_BYTES]).await.expect("the value is within the size limit");
    fixture.attack("unread responses", unread_responses(&fixture.target)).await;
    fixture.attack("idle streams", idle_streams(&fixture.target)).await;
    fixture.finish().await;
}

async fn idle_connections(address: &str) {
    let mut silent = Vec::new();
    for _ in 0..CONNECTIONS {
        silent.push(RawConnection::connect(address).await);
    }
    sleep(PREFACE_TIMEOUT + Duration::from_secs(2)).await;
    let mut open = 0;
    for connection in &mut silent {
        let (_, is_closed) = connection.drain(Duration::from_millis(1)).await;
        open += usize::from(!is_closed);
    }
    assert!(
        open < CONNECTIONS / 10,
        "{open} of {CONNECTIONS} connections are still open after {PREFACE_TIMEOUT:?}"
    );
}

async fn trickle_preface(address: &str) {
    let mut slow = Vec::new();
    for _ in 0..CONNECTIONS {
        slow.push(RawConnection::connect(address).await);
    }
    for chunk in PREFACE.chunks(2) {
        for connection in &mut slow {
            connection.write(chunk).await;
        }
        sleep(Duration::from_secs(1)).await;
    }
}

/// Requests a large value many times with a flow-control window of zero, so the node cannot send the
/// responses.
async fn unread_responses(address: &str) {
    let no_window = [0, 4, 0, 0, 0, 0];
    let get = CommandRequest { gid: 1, ..raw_requests::get("large") };
    let commands = (0..100).map(|tag| TaggedCommand { tag, command: Some(get.clone()) }).collect();
    let message = h2::valid_grpc_message(&CommandStreamRequest { commands }.to_bytes());
    let mut open = Vec::new();
    for _ in 0..4 {
        let mut connection = RawConnection::handshake(address, &no_window).await;
        let headers = h2::grpc_headers("/flotilla.kv.v1.ShardKvService/CommandStream", &[]);
        connection.send_request(1, &headers, &message, h2::AfterBody::KeepOpen).await;
        open.push(connection);
    }
    sleep(Duration::from_secs(5)).await;
    assert_eq!(open.len(), 4, "the connections are held until here");
}

async fn idle_streams(address: &str) {
    let mut open = Vec::new();
    for path in [
        "kv.v1.ShardKvService/CommandStream",
        "raft.v1.RaftService/StreamAppends",
        "raft.v1.RaftService/CheckLeaders",
        "ctrl.v1.ShardCtrlerService/WatchConfig",
    ] {
        let headers = h2::grpc_headers(&format!("/flotilla.{path}"), &[]);
        let mut connection = RawConnection::handshake(address, &[]).await;
        for stream in (1..4000).step_by(2) {
            if !connection
                .send_request(stream, &headers, &h2::valid_grpc_message(&[]), h2::AfterBody::KeepOpen)
                .await
            {
                break;
            }
        }
        open.push(connection);
    }
    sleep(Duration::from_secs(3)).await;
    assert_eq!(open.len(), 4, "the connections are held until here");
}
