//! Valid HTTP/2 that carries invalid gRPC: wrong content types, wrong length prefixes, compression bombs,
//! unknown methods, and thousands of mutated requests.

use std::process::Command;
use std::time::Duration;

use flotilla_e2e::cluster::limiter::{self, Weight};
use flotilla_e2e::hostile::h2::{self, RawConnection};
use flotilla_e2e::hostile::samples::{self, Method};
use flotilla_proto::ctrl_v1::{GroupLoadReport, NodeHeartbeatRequest, ReportLoadsRequest, ShardLoad};
use flotilla_proto::kv_v1::{CommandStreamRequest, TxnStepsRequest};
use flotilla_proto::raft_v1::Appends;
use flotilla_types::Wire;
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use super::fixture::AttackFixture;

const IDLE_TIMEOUT: Duration = Duration::from_millis(100);
const COMMAND_PATH: &str = "/flotilla.kv.v1.ShardKvService/Command";
const STREAM_PATH: &str = "/flotilla.kv.v1.ShardKvService/CommandStream";
/// The number of mutated requests sent to each method.
const MUTATIONS_PER_METHOD: usize = 300;
const STREAMS_PER_CONNECTION: usize = 20;

#[test]
fn sample_requests_decode() {
    fn assert_decodes<T: Wire>(name: &str) {
        let method = samples::methods().iter().find(|method| method.path.ends_with(name)).expect("a method");
        for seed in 0..100 {
            let request = method.request(&mut StdRng::seed_from_u64(seed));
            assert!(T::decode_from(request.into()).is_ok(), "{name}, seed {seed}");
        }
    }
    assert_decodes::<CommandStreamRequest>("/CommandStream");
    assert_decodes::<TxnStepsRequest>("/Steps");
    assert_decodes::<NodeHeartbeatRequest>("/NodeHeartbeat");
    assert_decodes::<Appends>("/StreamAppends");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_survives_malformed_grpc_calls() {
    let _permit = limiter::acquire(Weight::Heavy).await;
    let fixture = AttackFixture::setup().await;
    let address = &fixture.target;
    fixture.attack("wrong content types", wrong_content_types(address)).await;
    fixture.attack("unknown methods", unknown_methods(address)).await;
    // Raft's methods exist only on the peer port.
    for address in [address, &fixture.cluster.peer_address(fixture.node)] {
        fixture.attack("wrong message lengths", wrong_message_lengths(address)).await;
        fixture.attack("compression bombs", compression_bombs(address)).await;
    }
    for method in samples::methods() {
        // Send each request to the relevant leader. Any other node would just redirect it.
        let is_controller_method =
            ["/flotilla.ctrl.", "/flotilla.migration."].iter().any(|prefix| method.path.starts_with(prefix));
        let node = if is_controller_method { fixture.controller } else { fixture.node };
        let spec = fixture.cluster.node(node).spec();
        // The peer port serves every method except the gateway's.
        let (address, other_port) = match method.path.starts_with("/flotilla.v1.") {
            true => (&spec.listen, &spec.peer_listen),
            false => (&spec.peer_listen, &spec.listen),
        };
        fixture.attack(&method.path, fuzz_method(address, other_port, method)).await;
    }
    let controller = fixture.cluster.peer_address(fixture.controller);
    fixture.attack("bogus load reports", bogus_load_reports(&controller)).await;
    fixture.finish().await;
}

async fn wrong_content_types(address: &str) {
    let types = [
        "application/json",
        "",
        "application/grpc+json",
        "application/grpc-web",
        "text/\u{e9}",
        "application/grpc;x=\0",
    ];
    for kind in types {
        let mut connection = RawConnection::handshake(address, &[]).await;
        connection.call(1, &h2::grpc_headers(COMMAND_PATH, &[("content-type", kind)]), b"{}").await;
        connection.drain(IDLE_TIMEOUT).await;
    }
    let fields: [&[(&str, &str)]; 5] = [
        &[("grpc-timeout", "99999999999S")],
        &[("grpc-timeout", "-1m")],
        &[("grpc-encoding", "snappy")],
        &[("flotilla-cluster-id", "\u{7f}not hex")],
        &[(":path", "/twice"), ("content-length", "3")],
    ];
    for extra_headers in fields {
        let mut connection = RawConnection::handshake(address, &[]).await;
        connection.call(1, &h2::grpc_headers(COMMAND_PATH, extra_headers), b"").await;
        connection.drain(IDLE_TIMEOUT).await;
    }
}

async fn unknown_methods(address: &str) {
    let mut connection = RawConnection::handshake(address, &[]).await;
    let service = "/flotilla.kv.v1.ShardKvService";
    let paths = [
        "/".to_owned(),
        "*".to_owned(),
        "//".to_owned(),
        service.to_owned(),
        format!("{service}/"),
        format!("{service}/Nothing"),
        format!("{service}/Command/Command"),
        format!("{service}/%43ommand"),
        "/flotilla.kv.v2.ShardKvService/Command".to_owned(),
        "/../../etc/passwd".to_owned(),
        format!("/{}/Command", "s".repeat(8_000)),
    ];
    for (path, stream) in paths.iter().zip((1..).step_by(2)) {
        connection.call(stream, &h2::grpc_headers(path, &[]), b"").await;
    }
    let received_bytes = connection.read_response(IDLE_TIMEOUT).await;
    assert!(received_bytes > 0, "no response to unknown methods");
}

/// Sends messages whose length prefix is wrong, up to 4 GiB, on streams that end early or never end.
async fn wrong_message_lengths(address: &str) {
    for path in [COMMAND_PATH, STREAM_PATH, "/flotilla.raft.v1.RaftService/InstallSnapshot"] {
        for length in [u32::MAX, 1 << 31, 16 * 1024 * 1024 + 1, 100, 0] {
            for after in [h2::AfterBody::EndStream, h2::AfterBody::KeepOpen] {
                let mut connection = RawConnection::handshake(address, &[]).await;
                connection
                    .send_request(
                        1,
                        &h2::grpc_headers(path, &[]),
                        &h2::grpc_message(0, length, b"short"),
                        after,
                    )
                    .await;
                connection.drain(IDLE_TIMEOUT).await;
            }
        }
        // Announce the largest allowed message, send its first MiB, and then stall.
        let mut connection = RawConnection::handshake(address, &[]).await;
        let body = h2::grpc_message(0, 16 * 1024 * 1024, &vec![0; 1 << 20]);
        for stream in (1..16).step_by(2) {
            connection
                .send_request(stream, &h2::grpc_headers(path, &[]), &body, h2::AfterBody::KeepOpen)
                .await;
        }
        connection.drain(IDLE_TIMEOUT).await;
    }
}

/// Sends 64 MiB of zeros gzipped to 64 KiB, with valid and invalid values of the compression flag.
async fn compression_bombs(address: &str) {
    let bomb = gzipped_zeros();
    for path in [COMMAND_PATH, STREAM_PATH, "/flotilla.raft.v1.RaftService/Vote"] {
        for flag in [0, 1, 2, 255] {
            let mut connection = RawConnection::handshake(address, &[]).await;
            let headers = h2::grpc_headers(path, &[("grpc-encoding", "gzip")]);
            let length = u32::try_from(bomb.len()).expect("the compressed data is small");
            connection
                .send_request(1, &headers, &h2::grpc_message(flag, length, &bomb), h2::AfterBody::EndStream)
                .await;
            connection.drain(IDLE_TIMEOUT).await;
        }
    }
}

fn gzipped_zeros() -> Vec<u8> {
    let output = Command::new("sh").args(["-c", "head -c 64M /dev/zero | gzip"]).output().expect("sh runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Sends load reports for groups that do not exist. A controller that stored them would need about 500 MB.
async fn bogus_load_reports(address: &str) {
    let shards = vec![ShardLoad { shard: 1, ..ShardLoad::default() }; 50_000];
    let headers = h2::grpc_headers("/flotilla.ctrl.v1.ShardCtrlerService/ReportLoads", &[]);
    for gid in (1000..1400).step_by(4) {
        let mut connection = RawConnection::handshake(address, &[]).await;
        for (gid, stream) in (gid..gid + 4).zip((1..).step_by(2)) {
            let groups = vec![GroupLoadReport { gid, incarnation: 1, shards: shards.clone() }];
            let report = ReportLoadsRequest { groups };
            connection.call(stream, &headers, &report.to_bytes()).await;
        }
        let received_bytes = connection.read_response(IDLE_TIMEOUT).await;
        assert!(received_bytes > 0, "no request got a response");
    }
}

/// Sends the mutations to `address`, and a few more to `other_port`, which may not serve the method.
async fn fuzz_method(address: &str, other_port: &str, method: &Method) {
    let addresses = std::iter::repeat_n(address, MUTATIONS_PER_METHOD / STREAMS_PER_CONNECTION);
    let connections = addresses
        .chain([other_port; 2])
        .zip(0..)
        .map(|(address, seed)| send_mutations(address, method, seed));
    let received_bytes: usize = join_all(connections).await.into_iter().sum();
    assert!(received_bytes > 0, "{}: no request got a response", method.path);
}

async fn send_mutations(address: &str, method: &Method, seed: u64) -> usize {
    let mut rng = StdRng::seed_from_u64(seed);
    let headers = h2::grpc_headers(&method.path, &[]);
    let mut connection = RawConnection::handshake(address, &[]).await;
    for stream in (1..).step_by(2).take(STREAMS_PER_CONNECTION) {
        let request = method.request(&mut rng);
        // Half of the streams start with a valid message before the mutated one.
        let mut body = if rng.random() { h2::valid_grpc_message(&request) } else { Vec::new() };
        body.extend(h2::valid_grpc_message(&samples::mutate(&request, &mut rng)));
        let after =
            if rng.random_range(0..4) > 0 { h2::AfterBody::EndStream } else { h2::AfterBody::KeepOpen };
        connection.send_request(stream, &headers, &body, after).await;
    }
    connection.read_response(IDLE_TIMEOUT).await
}
