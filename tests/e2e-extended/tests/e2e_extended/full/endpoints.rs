//! Endpoints that are not Flotilla nodes, belong to another cluster or are down, and a controller that is
//! down.

use std::time::Duration;

use flotilla_client::{Client, ClientOptions, ErrorKind};
use flotilla_e2e::cluster::{Cluster, binary, ports};
use flotilla_env::Environment;
use flotilla_proto::ctrl_v1::QueryRequest;
use flotilla_proto::identity::{PROTOCOL, PROTOCOL_METADATA};
use flotilla_types::ClusterId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tonic::Request;

/// Starts a TCP server that sends `response` on every connection, or never responds if it is empty. Returns
/// its address.
async fn start_fake_server(response: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("a bound address").to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut buffer = [0; 1024];
                if response.is_empty() {
                    while stream.read(&mut buffer).await.is_ok_and(|length| length > 0) {}
                } else {
                    let _ = stream.read(&mut buffer).await;
                    let _ = stream.write_all(response).await;
                }
            });
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_fail_on_non_flotilla_endpoints() {
    let web =
        start_fake_server(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
            .await;
    let silent = start_fake_server(b"").await;
    let dead = format!("127.0.0.1:{}", ports::allocate());
    for endpoint in [&web, &silent, &dead] {
        for command in
            [&["get", "k"][..], &["put", "k", "v"], &["ctl", "query"], &["ctl", "leave", "1"], &["status"]]
        {
            let mut args = vec!["--endpoints", endpoint, "--timeout", "1s"];
            args.extend(command);
            binary::run(&args).await.expect(3, &[endpoint]);
        }
    }
    binary::run(&["--endpoints", "nonsense", "get", "k"]).await.expect(2, &["nonsense"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn request_for_another_cluster_is_rejected() {
    let cluster = Cluster::builder().shards(4).start().await;
    let mut request = Request::new(QueryRequest::default());
    let other = "0123456789abcdef0123456789abcdef";
    request.metadata_mut().insert("flotilla-cluster-id", other.parse().expect("text"));
    let status = cluster.ctrl_client(1).query(request).await.expect_err("the cluster id is wrong");
    assert_eq!(status.code(), tonic::Code::FailedPrecondition, "{status}");
    assert!(
        status.message().contains(other) && status.message().contains(&cluster.node(1).spec().cluster),
        "{status}"
    );

    let other: ClusterId = other.parse().expect("an id");
    let options = ClientOptions::new(cluster.endpoints()).cluster(other).timeout(Duration::from_secs(3));
    let refused = Client::connect_with(options, &Environment::real())
        .await
        .map(drop)
        .expect_err("the cluster id is wrong");
    assert_eq!(refused.kind(), ErrorKind::WrongCluster, "{refused}");
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn request_with_newer_protocol_is_rejected() {
    fn newer<T: Default>() -> Request<T> {
        let mut request = Request::new(T::default());
        request.metadata_mut().insert(PROTOCOL_METADATA, (PROTOCOL + 1).into());
        request
    }
    let cluster = Cluster::builder().shards(4).start().await;
    let query = cluster.ctrl_client(1).query(newer()).await.map(drop);
    let pull = cluster.peer_kv_client(1).get_shards_data(newer()).await.map(drop);
    for response in [query, pull] {
        let status = response.expect_err("the protocol version is unsupported");
        assert_eq!(status.code(), tonic::Code::FailedPrecondition, "{status}");
        assert!(status.message().contains("restart this node with the newer software"), "{status}");
    }
    cluster.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_outage_fails_ctl_but_not_reads_and_writes() {
    let (cluster, client) = Cluster::builder().nodes(6).shards(4).start_with_groups(&[(1, &[4, 5, 6])]).await;
    client.put("kept", "x").await.unwrap();
    // The controller loses its quorum, so admin commands must fail.
    cluster.kill9(&[1, 2]);
    for command in [&["ctl", "query"][..], &["ctl", "join", "2=4"], &["ctl", "move", "0", "1"]] {
        cluster.flotilla_with_timeout("2s", command).await.expect(3, &[]);
    }
    // Reads and writes still work, both for a client with cached routes and for a new client.
    client.put("kept", "y").await.unwrap();
    cluster.flotilla(&["get", "kept"]).await.expect(0, &["y"]);
    cluster.flotilla(&["status"]).await.expect(1, &["controller"]);
    cluster.restart(&[1, 2]);
    let json = cluster.flotilla(&["--json", "ctl", "query"]).await.expect(0, &[]).json();
    // The outcome of the failed commands is unknown, but each was applied either completely or not at all.
    assert!(json["num"].as_u64().is_some_and(|num| num <= 2), "{json}");
    cluster.wait_settled(&client).await;
    cluster.finish().await;
}
