//! Random bytes, other protocols, and invalid HTTP/2 on the gRPC port.

use std::time::Duration;

use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::hostile::h2::{
    self, CONTINUATION, DATA, END_HEADERS, HEADERS, PING, PREFACE, RST_STREAM, RawConnection, SETTINGS,
    WINDOW_UPDATE, frame,
};
use rand::rngs::StdRng;
use rand::{Rng, RngCore, SeedableRng};

use super::fixture::AttackFixture;

/// How long to wait for a response that may never come.
const IDLE_TIMEOUT: Duration = Duration::from_millis(50);
const STATUS_PATH: &str = "/flotilla.kv.v1.ShardKvService/GetStatus";

#[tokio::test(flavor = "multi_thread")]
async fn node_survives_random_bytes_and_malformed_http2() {
    let _permit = limiter::acquire(Weight::Heavy).await;
    let fixture = AttackFixture::setup().await;
    let address = &fixture.target;
    fixture.attack("random bytes", random_bytes(address)).await;
    fixture.attack("other protocols", other_protocols(address)).await;
    fixture.attack("truncated prefaces", truncated_prefaces(address)).await;
    fixture.attack("random frames", random_frames(address)).await;
    fixture.attack("invalid frames", invalid_frames(address)).await;
    fixture.attack("endless headers", endless_headers(address)).await;
    fixture.attack("huge headers", huge_headers(address)).await;
    fixture.attack("floods", frame_floods(address)).await;
    fixture.attack("rapid reset", rapid_reset(address)).await;
    fixture.finish().await;
}

/// Sends random bytes on many connections.
pub async fn random_bytes(address: &str) {
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..2000 {
        let mut bytes = vec![0; rng.random_range(1..4096)];
        rng.fill_bytes(&mut bytes);
        let mut connection = RawConnection::connect(address).await;
        connection.write(&bytes).await;
    }
}

async fn other_protocols(address: &str) {
    let long = format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(100_000));
    for text in [
        "GET / HTTP/1.1\r\nhost: a\r\n\r\n",
        "POST /flotilla.kv.v1.ShardKvService/Command HTTP/1.1\r\n\
         content-length: 99999999999999999999\r\n\r\n",
        "GET / HTTP/1.1\r\nupgrade: h2c\r\nconnection: upgrade, http2-settings\r\n\
         http2-settings: AAA\r\n\r\n",
        "PRI * HTTP/2.0\r\n\r\nXX\r\n\r\n",
        "\x16\x03\x01\x02\x00\x01\x00\x01\u{fc}\x03\x03",
        "*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\nb\r\n",
        long.as_str(),
    ] {
        let mut connection = RawConnection::connect(address).await;
        connection.write(text.as_bytes()).await;
        // This is half of the time after which the node closes any connection without a preface.
        let (_, is_closed) = connection.drain(Duration::from_secs(5)).await;
        assert!(is_closed, "the node kept a non-HTTP/2 connection open: {:.40}", text.escape_debug());
    }
}

async fn truncated_prefaces(address: &str) {
    let preface = [PREFACE, &frame(SETTINGS, 0, 0, &[]), &frame(SETTINGS, 1, 0, &[])].concat();
    for end in 0..preface.len() {
        RawConnection::connect(address).await.write(&preface[..end]).await;
    }
}

async fn random_frames(address: &str) {
    let mut rng = StdRng::seed_from_u64(2);
    for _ in 0..1500 {
        let mut connection = RawConnection::handshake(address, &[]).await;
        for _ in 0..rng.random_range(1..20) {
            let mut payload = vec![0; rng.random_range(0..200)];
            rng.fill_bytes(&mut payload);
            let stream = if rng.random() { rng.random_range(0..8) } else { rng.random() };
            connection.write(&frame(rng.random_range(0..12), rng.random(), stream, &payload)).await;
        }
        connection.drain(Duration::from_millis(2)).await;
    }
}

/// Sends frames with wrong lengths, invalid settings, overflowing windows and illegal stream ids.
async fn invalid_frames(address: &str) {
    let headers = h2::grpc_headers(STATUS_PATH, &[]);
    let frames: Vec<Vec<u8>> = vec![
        [&[255, 255, 255, DATA, 0, 0, 0, 0, 1][..], &[0; 100]].concat(),
        frame(SETTINGS, 0, 0, &[0; 5]),
        frame(SETTINGS, 0, 0, &[0, 4, 255, 255, 255, 255]),
        frame(SETTINGS, 0, 0, &[0, 5, 0, 0, 0, 0]),
        frame(SETTINGS, 0, 0, &[0, 2, 0, 0, 0, 9]),
        frame(WINDOW_UPDATE, 0, 0, &[0; 4]),
        [
            frame(WINDOW_UPDATE, 0, 0, &[0x7f, 255, 255, 255]),
            frame(WINDOW_UPDATE, 0, 0, &[0x7f, 255, 255, 255]),
        ]
        .concat(),
        frame(DATA, 0, 1, b"before its headers"),
        frame(HEADERS, END_HEADERS, 0, &headers),
        frame(HEADERS, END_HEADERS, 2, &headers),
        frame(HEADERS, END_HEADERS | 8, 1, &[255, 0]),
        frame(HEADERS, END_HEADERS | 32, 1, &[&[0, 0, 0, 1, 9][..], &headers].concat()),
        [frame(HEADERS, END_HEADERS, 5, &headers), frame(HEADERS, END_HEADERS, 3, &headers)].concat(),
        frame(HEADERS, END_HEADERS, 1, &h2::header_block(&[(":path", "/"), ("Upper", "x"), ("", "y")])),
        frame(HEADERS, END_HEADERS, 1, &[0x7f, 255, 255, 255, 255, 255, 255]),
        frame(CONTINUATION, END_HEADERS, 1, &headers),
    ];
    for bytes in frames {
        let mut connection = RawConnection::handshake(address, &[]).await;
        connection.write(&bytes).await;
        connection.drain(IDLE_TIMEOUT).await;
    }
}

/// Sends an endless series of `CONTINUATION` frames. The node must close the connection.
async fn endless_headers(address: &str) {
    let mut connection = RawConnection::handshake(address, &[]).await;
    connection.write(&frame(HEADERS, 0, 1, &h2::grpc_headers(STATUS_PATH, &[]))).await;
    let continuation = h2::header_block(&[("x-more", &"x".repeat(15_000))]);
    for _ in 0..20_000 {
        if !connection.write(&frame(CONTINUATION, 0, 1, &continuation)).await {
            return;
        }
    }
    panic!("the node accepted 300 MB of headers");
}

async fn huge_headers(address: &str) {
    let mut connection = RawConnection::handshake(address, &[]).await;
    let huge = "x".repeat(15_000);
    for nth in 0..200u32 {
        let fields = [("x-huge", &huge[..])];
        if !connection.call(1 + 2 * nth, &h2::grpc_headers(STATUS_PATH, &fields), &[]).await {
            return;
        }
    }
    let path = format!("/{huge}");
    connection.send_request(9999, &h2::grpc_headers(&path, &[]), &[], h2::AfterBody::EndStream).await;
    connection.drain(IDLE_TIMEOUT).await;
}

async fn frame_floods(address: &str) {
    for (kind, payload) in
        [(PING, &[7; 8][..]), (SETTINGS, &[][..]), (SETTINGS, &[0, 3, 0, 0, 0, 9][..]), (2, &[0; 5][..])]
    {
        let mut connection = RawConnection::handshake(address, &[]).await;
        let stream = if kind == 2 { 1 } else { 0 };
        let frames = frame(kind, 0, stream, payload).repeat(1000);
        // Never read the acknowledgements, so the node must either buffer them or close the connection.
        for _ in 0..50 {
            if !connection.write(&frames).await {
                break;
            }
        }
    }
}

/// The Rapid Reset attack (CVE-2023-44487): opens streams and cancels them immediately.
async fn rapid_reset(address: &str) {
    let headers = h2::grpc_headers(STATUS_PATH, &[]);
    let mut connection = RawConnection::handshake(address, &[]).await;
    for nth in 0..20_000u32 {
        let stream = 1 + 2 * nth;
        let bytes = [
            frame(HEADERS, END_HEADERS, stream, &headers),
            frame(DATA, 0, stream, &h2::valid_grpc_message(&[])),
            frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]),
        ];
        if !connection.write(&bytes.concat()).await {
            return;
        }
    }
}
