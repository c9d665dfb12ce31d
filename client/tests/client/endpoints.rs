//! Tests of endpoints that are unreachable, are not Flotilla nodes, or belong to another cluster.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::fake::{FakeCluster, closed_port, options, try_connect};
use flotilla_client::{ClientError, ClientOptions, ErrorKind};
use flotilla_server::{Port, grpc_server};
use flotilla_types::ClusterId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Starts a TCP server that replies to any input with `response`, and returns its address.
async fn canned_server(response: &'static [u8]) -> String {
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = socket.accept().await {
            tokio::spawn(async move {
                let mut buffer = [0; 1024];
                while stream.read(&mut buffer).await.is_ok_and(|bytes| bytes > 0) {
                    if stream.write_all(response).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    address
}

async fn connect_error(endpoint: &str) -> ClientError {
    let options = ClientOptions::new([endpoint]).timeout(Duration::from_millis(1500));
    let error = try_connect(options).await.unwrap_err();
    assert!(error.to_string().contains(endpoint), "the error must name the endpoint: {error}");
    assert!(!error.is_indeterminate());
    error
}

#[tokio::test]
async fn closed_port_is_unreachable() {
    let error = connect_error(&closed_port().await).await;
    assert_eq!(error.kind(), ErrorKind::Unreachable);
    assert!(error.to_string().to_lowercase().contains("connection refused"), "{error}");
}

#[tokio::test]
async fn http1_server_is_not_flotilla() {
    let response = b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    let error = connect_error(&canned_server(response).await).await;
    assert_eq!(error.kind(), ErrorKind::NotFlotilla, "{error}");
}

#[tokio::test]
async fn garbage_response_is_not_flotilla() {
    let error = connect_error(&canned_server(b"\xff\xfe\x00 -ERR unknown command\r\n").await).await;
    assert_eq!(error.kind(), ErrorKind::NotFlotilla, "{error}");
}

#[tokio::test]
async fn silent_server_is_unreachable() {
    let error = connect_error(&canned_server(b"").await).await;
    assert_eq!(error.kind(), ErrorKind::Unreachable, "{error}");
}

#[tokio::test]
async fn foreign_grpc_server_is_not_flotilla() {
    let env = flotilla_env::Environment::real();
    let listener = grpc_server::bind(&env, "127.0.0.1:0".parse().unwrap(), Port::Client, Default::default())
        .await
        .unwrap();
    let address = listener.address().to_string();
    let stop = env.spawner.token().clone();
    tokio::spawn(listener.serve(flotilla_env::net::Routes::default(), stop));
    let error = connect_error(&address).await;
    assert_eq!(error.kind(), ErrorKind::NotFlotilla, "{error}");
}

#[tokio::test]
async fn http2_web_server_is_not_flotilla() {
    let socket = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((stream, _)) = socket.accept().await {
            tokio::spawn(async move {
                let mut connection = h2::server::handshake(stream).await.unwrap();
                while let Some(Ok((request, mut respond))) = connection.accept().await {
                    let page =
                        http::Response::builder().header("content-type", "text/html").body(()).unwrap();
                    let mut body = respond.send_response(page, false).unwrap();
                    body.send_data("<html></html>".into(), true).unwrap();
                    tokio::spawn(async move {
                        let mut request = request.into_body();
                        while let Some(Ok(_)) = request.data().await {}
                    });
                }
            });
        }
    });
    let error = connect_error(&address).await;
    assert_eq!(error.kind(), ErrorKind::NotFlotilla, "{error}");
}

#[tokio::test]
async fn unresolvable_host_is_unreachable() {
    let error = connect_error("no-such-host.invalid:7101").await;
    assert_eq!(error.kind(), ErrorKind::Unreachable, "{error}");
    assert!(error.to_string().contains("DNS lookup of no-such-host.invalid"), "{error}");
}

#[tokio::test]
async fn one_good_endpoint_is_enough() {
    let (_cluster, node) = FakeCluster::single().await;
    let bad = [
        closed_port().await,
        canned_server(b"").await,
        canned_server(b"HTTP/1.1 404 Not Found\r\n\r\n").await,
    ];
    let endpoints = bad.into_iter().chain([node.address.clone()]);
    let client = try_connect(ClientOptions::new(endpoints)).await.unwrap();
    client.put("k", "v").await.unwrap();
}

#[tokio::test]
async fn connect_to_other_cluster_is_rejected() {
    let cluster = FakeCluster::with_id(ClusterId(0xbad));
    let node = cluster.start_node(1).await;
    let error = try_connect(options(&[&node]).cluster(ClusterId(1))).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WrongCluster);
    assert!(error.to_string().contains(&node.address), "{error}");
}

/// Reported against another system: <https://github.com/tikv/pd/pull/5281>.
#[tokio::test]
async fn endpoints_of_two_clusters_are_refused_unless_one_cluster_is_named() {
    let (cluster, node) = FakeCluster::single().await;
    let other = FakeCluster::with_id(ClusterId(0xbad)).start_node(9).await;
    let error = try_connect(options(&[&node, &other])).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WrongCluster, "{error}");
    for part in [&node.address, &other.address, &cluster.id.to_string(), &ClusterId(0xbad).to_string()] {
        assert!(error.to_string().contains(part), "{error}");
    }
    let client = try_connect(options(&[&other, &node]).cluster(cluster.id)).await.unwrap();
    client.put("k", "v").await.unwrap();
    assert_eq!((node.received().len(), other.received().len()), (1, 0));
}

#[tokio::test]
async fn hung_endpoint_is_tried_last() {
    let (cluster, node) = FakeCluster::single().await;
    let endpoints = [canned_server(b"").await, node.address.clone()];
    let env = flotilla_env::Environment::real();
    let found = flotilla_client::discover(&endpoints, None, Duration::from_secs(60), &env).await.unwrap();
    assert_eq!(found.endpoints, [endpoints[1].clone(), endpoints[0].clone()]);
    assert_eq!(found.cluster, Some(cluster.id));
}

#[tokio::test]
async fn other_protocol_version_is_reported_as_incompatible() {
    let (cluster, node) = FakeCluster::single().await;
    let connected = try_connect(options(&[&node])).await.unwrap();
    cluster.is_newer.store(true, Ordering::SeqCst);
    let errors = [
        try_connect(options(&[&node])).await.unwrap_err(),
        try_connect(ClientOptions::new([closed_port().await, node.address.clone()])).await.unwrap_err(),
        connected.put("k", "v").await.unwrap_err(),
    ];
    for error in errors {
        assert_eq!(error.kind(), ErrorKind::Incompatible, "{error}");
        assert!(error.to_string().contains("upgrade the client"), "{error}");
    }
}

#[tokio::test]
async fn address_reused_by_other_cluster_is_rejected() {
    let (cluster, node) = FakeCluster::single().await;
    let other = FakeCluster::with_id(ClusterId(0xbad)).start_node(9).await;
    // A node of another cluster now listens on the node's address.
    cluster.topology.send_modify(|(_, registry)| registry.nodes[0].address = other.address.clone());
    let client = try_connect(options(&[&node])).await.unwrap();
    let error = client.put("k", "v").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::WrongCluster, "{error}");
    assert!(other.received().is_empty(), "the other cluster must not execute the write");
}

#[tokio::test]
async fn connect_waits_for_bootstrap() {
    let cluster = FakeCluster::new();
    let node = cluster.start_node(1).await;
    let bootstrapped = cluster.topology.borrow().clone();
    cluster.topology.send_modify(|(_, registry)| registry.cluster.clear());
    let error = try_connect(options(&[&node]).timeout(Duration::from_millis(200))).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Timeout);
    assert!(error.to_string().contains("flotilla init"), "{error}");
    let connecting = tokio::spawn(try_connect(options(&[&node])));
    tokio::time::sleep(Duration::from_millis(50)).await;
    cluster.topology.send_replace(bootstrapped);
    connecting.await.unwrap().unwrap();
}
