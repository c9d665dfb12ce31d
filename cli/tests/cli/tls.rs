//! TLS between the real dialer and the real listener, with a stub in place of a node's services.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use flotilla_env::Environment;
use flotilla_env::connections::{NODE_METADATA, with_metadata};
use flotilla_env::net::{ConnectionClass, GrpcService, Routes, respond};
use flotilla_env::tls::{Certificate, Tls};
use flotilla_proto::ctrl_v1::GetStatusRequest;
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_server::{Port, grpc_server};
use tonic::Status;

use super::cert::Certs;
use super::{CLOSED_ENDPOINT, EXIT_FAILURE, assert_fails};

/// A server that answers every call with the caller's certificate.
struct Stub {
    address: String,
    calls: Arc<AtomicUsize>,
}

impl Stub {
    async fn start(tls: Option<&Tls>, port: Port) -> Self {
        let env = Environment::real().with_credentials(tls, None);
        let listener = grpc_server::bind(&env, ([127, 0, 0, 1], 0).into(), port, Default::default())
            .await
            .expect("a free port");
        let stub = Self { address: listener.address().to_string(), calls: Arc::default() };
        let calls = stub.calls.clone();
        let routes = Routes::from_fn(move |request| {
            calls.fetch_add(1, Ordering::SeqCst);
            let caller =
                request.extensions().get::<Certificate>().map(|it| format!("{}, {}", it.subject, it.serial));
            let message = format!("served {}", caller.as_deref().unwrap_or("anonymous"));
            respond(Status::not_found(message).into_http())
        });
        tokio::spawn(listener.serve(routes, env.spawner.token().clone()));
        stub
    }

    fn connect(&self, tls: &Tls) -> GrpcService {
        let env = Environment::real().with_credentials(Some(tls), None);
        env.network.connect(&self.address, ConnectionClass::Client).expect("a valid address")
    }

    fn calls(&self) -> usize {
        self.calls.load(Ordering::SeqCst)
    }
}

/// Makes a call and returns the message of its status.
async fn call(service: &GrpcService) -> String {
    let response = ShardCtrlerServiceClient::new(service.clone()).get_status(GetStatusRequest {}).await;
    response.expect_err("the stub returns no response").message().to_owned()
}

fn served(tls: &Tls) -> String {
    let certificate = tls.certificate().expect("it has one");
    format!("served {}, {}", certificate.subject, certificate.serial)
}

/// A command that had waited for its timeout would exit with 3.
#[tokio::test(flavor = "multi_thread")]
async fn commands_name_the_cause_of_a_failed_handshake_without_waiting() {
    let certs = Certs::new();
    let other = Certs::new();
    certs.run("create-node 2 --hosts 127.0.0.1 --lifetime 1ms");
    certs.run("create-client late --lifetime 1ms");
    certs.run("create-node 3 --hosts db3,10.0.0.3");
    certs.wait_until_expired("client-late");
    let ca = format!("--ca-cert={}/ca.crt", certs.dir());
    let user = |certs: &Certs, name: &str| {
        format!("{ca} --cert={dir}/client-{name}.crt --key={dir}/client-{name}.key", dir = certs.dir())
    };
    let good = Some(certs.load("node-1"));
    let root = user(&certs, "root");
    let cases = [
        (
            good.clone(),
            Port::Client,
            "--json".to_owned(),
            "the server requires TLS, but the client sent plaintext",
        ),
        (None, Port::Client, root.clone(), "the server does not use TLS"),
        (Some(certs.load("node-2")), Port::Client, root.clone(), "the server's certificate expired at"),
        (
            Some(other.load("node-1")),
            Port::Client,
            root.clone(),
            "the server's certificate is not signed by a CA in",
        ),
        (
            Some(certs.load("node-3")),
            Port::Client,
            root.clone(),
            "for the host 127.0.0.1 (it names db3, 10.0.0.3)",
        ),
        (good.clone(), Port::Client, user(&certs, "late"), "this client's certificate, which has expired"),
        (good.clone(), Port::Client, user(&other, "root"), "not signed by a CA that the server trusts"),
        (good.clone(), Port::Peer, root.clone(), "this is a node's peer port"),
        (good.clone(), Port::Peer, ca.clone(), "if this is a node's peer port"),
    ];
    let commands = [
        "put k v",
        "status",
        "check",
        "init",
        "ctl query",
        "backup list",
        "restore --abandon",
        "recover finish",
    ];
    for (index, (tls, port, flags, expected)) in cases.iter().enumerate() {
        let stub = Stub::start(tls.as_ref(), *port).await;
        // A node that is down must not hide the cause.
        for endpoints in [stub.address.clone(), format!("{CLOSED_ENDPOINT},{}", stub.address)] {
            for command in &commands[..if index < 2 { commands.len() } else { 2 }] {
                let line = format!("--timeout 60s --endpoints {endpoints} {flags} {command}");
                let arguments: Vec<_> = line.split(' ').collect();
                tokio::task::block_in_place(|| assert_fails(&arguments, EXIT_FAILURE, &[expected]));
            }
        }
        assert_eq!(stub.calls(), 0, "{expected}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_carry_the_callers_certificate_and_reach_only_the_node_that_they_name() {
    let certs = Certs::new();
    certs.run("create-node 2 --hosts 127.0.0.1");
    let node = certs.load("node-2");
    let root = certs.load("client-root");
    let client_port = Stub::start(Some(&certs.load("node-1")), Port::Client).await;
    assert_eq!(call(&client_port.connect(&root)).await, served(&root));
    let anonymous = Tls::client(&certs.file("ca.crt"), None).unwrap();
    assert_eq!(call(&client_port.connect(&anonymous)).await, "served anonymous");

    let peer_port = Stub::start(Some(&certs.load("node-1")), Port::Peer).await;
    let connection = peer_port.connect(&node);
    assert_eq!(call(&connection).await, served(&node));
    let misdirected = call(&with_metadata(connection.clone(), NODE_METADATA, "3")).await;
    assert!(misdirected.contains("address of node 3, but node 1 answered"), "{misdirected}");
    assert_eq!(peer_port.calls(), 1);
    assert_eq!(call(&with_metadata(connection, NODE_METADATA, "1")).await, served(&node));

    let impostor = Stub::start(Some(&root), Port::Client).await;
    let refused = call(&impostor.connect(&node)).await;
    assert!(refused.contains("lacks an extended key usage") && impostor.calls() == 0, "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_keeps_the_last_good_files_and_closes_the_connections_of_a_retired_ca() {
    let certs = Certs::new();
    let server = Tls::node(Path::new(certs.dir()), 1, &["127.0.0.1:1".to_owned()]).unwrap();
    let stub = Stub::start(Some(&server), Port::Client).await;
    certs.run("rotate-ca");
    assert_eq!((server.reload(), server.reload()), (Ok(true), Ok(false)));
    // Both clients trust both CAs. Only one of them will renew its certificate.
    let renewed = certs.load("client-root");
    let stale = certs.load("client-root");
    let renewed_connection = stub.connect(&renewed);
    let stale_connection = stub.connect(&stale);
    assert_eq!(call(&renewed_connection).await, served(&stale));

    certs.run("create-node 1 --hosts elsewhere --overwrite");
    assert!(server.reload().unwrap_err().problem.contains("not valid for the host 127.0.0.1"));
    assert_eq!(call(&stale_connection).await, served(&stale));

    certs.run("create-node 1 --hosts 127.0.0.1 --overwrite");
    certs.run("create-client root --overwrite");
    assert_eq!((server.reload(), renewed.reload()), (Ok(true), Ok(true)));
    assert_ne!(served(&renewed), served(&stale));
    assert_eq!(call(&renewed_connection).await, served(&renewed));
    assert_eq!(call(&stale_connection).await, served(&stale));

    certs.run("retire-ca");
    assert_eq!(server.reload(), Ok(true));
    let calls = stub.calls();
    // The first calls may find the connection broken. A later one opens a new connection.
    while !call(&stale_connection).await.contains("not signed by a CA that the server trusts") {
        assert_eq!(stub.calls(), calls, "the open connection is still served");
    }
    assert_eq!(call(&renewed_connection).await, served(&renewed));
}

#[tokio::test(flavor = "multi_thread")]
async fn open_connection_ends_when_its_certificate_expires() {
    let certs = Certs::new();
    let stub = Stub::start(Some(&certs.load("node-1")), Port::Client).await;
    // On a slow host, a certificate may expire before its first use.
    let mut lifetimes = (1..).map(|power| 1 << power);
    let connection = loop {
        certs.run(&format!("create-client brief --overwrite --lifetime {}s", lifetimes.next().unwrap()));
        let connection = stub.connect(&certs.load("client-brief"));
        match call(&connection).await {
            message if message.starts_with("served") => break connection,
            message => assert!(stub.calls() <= 1 && !message.contains("signed"), "{message}"),
        }
    };
    tokio::task::block_in_place(|| certs.wait_until_expired("client-brief"));
    let calls = stub.calls();
    while !call(&connection).await.contains("has expired") {
        assert_eq!(stub.calls(), calls, "the open connection is still served");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn node_does_not_call_a_revoked_or_removed_node() {
    let certs = Certs::new();
    certs.run("create-node 2 --hosts 127.0.0.1");
    let server = certs.load("node-1");
    let node = certs.load("node-2");
    let stub = Stub::start(Some(&server), Port::Peer).await;
    let connection = stub.connect(&node);
    node.set_revoked_serials(["1".to_owned()].into());
    node.set_removed_nodes([3].into());
    assert_eq!(call(&connection).await, served(&node));

    node.set_revoked_serials([server.certificate().expect("it has one").serial].into());
    let revoked = call(&connection).await;
    node.set_revoked_serials([].into());
    node.set_removed_nodes([1].into());
    for refusal in [revoked, call(&connection).await] {
        assert!(refusal.contains("it was removed or its certificate was revoked"), "{refusal}");
    }
    assert_eq!(stub.calls(), 1);
    node.set_removed_nodes([].into());
    assert_eq!(call(&connection).await, served(&node));
}
