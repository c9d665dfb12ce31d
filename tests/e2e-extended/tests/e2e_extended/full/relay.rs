//! Clients that reach an endpoint but not the advertised addresses. The nodes advertise their proxies, and
//! the tests point those elsewhere. The simulator's tests check how long each change of path takes.

use std::sync::Arc;

use flotilla_client::{Client, ClientOptions, ErrorKind, Relay};
use flotilla_e2e::cluster::binary::{self, CommandOutput};
use flotilla_e2e::cluster::limiter::Weight;
use flotilla_e2e::cluster::wait::WAIT_TIMEOUT;
use flotilla_e2e::cluster::{Cluster, eventually, ports, secure};
use flotilla_e2e::proxy::{LinkFaults, Proxy};
use flotilla_env::Environment;
use flotilla_env::connections::with_metadata;
use flotilla_env::net::{ConnectionClass, GrpcService, Network, NetworkError};
use flotilla_proto::ctrl_v1::GetStatusRequest;
use flotilla_proto::ctrl_v1::access::{Change, Grant, Permission};
use flotilla_proto::ctrl_v1::shard_ctrler_service_client::ShardCtrlerServiceClient;
use flotilla_proto::kv_v1::DeleteShardsDataRequest;
use flotilla_proto::kv_v1::shard_kv_service_client::ShardKvServiceClient;
use flotilla_proto::relay::RELAY_TO_METADATA;
use tokio::net::TcpListener;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

/// Leads the advertised client address of each node to `target(node)`.
fn redirect(cluster: &Cluster, target: impl Fn(u64) -> String) {
    for node in cluster.nodes() {
        cluster.proxy(node).set_target(&target(node));
    }
}

fn listen_address(cluster: &Cluster, node: u64) -> String {
    cluster.node(node).spec().listen.clone()
}

async fn flotilla(endpoint: &str, arguments: &[&str]) -> CommandOutput {
    binary::run(&[&["--endpoints", endpoint, "--timeout", "60s"], arguments].concat()).await
}

/// Runs a command until it exits with `code`, as `status` does only once the cluster has settled.
async fn wait_for_exit(endpoint: &str, arguments: &[&str], code: i32) -> CommandOutput {
    eventually(&format!("{arguments:?} exits with {code}"), WAIT_TIMEOUT, async || {
        let output = flotilla(endpoint, arguments).await;
        if output.exit_code == code { Ok(output) } else { Err(format!("{output:?}")) }
    })
    .await
}

/// A network in which every address but `endpoint` leads to `elsewhere`.
struct Nat {
    inner: Arc<dyn Network>,
    endpoint: String,
    elsewhere: String,
}

impl Network for Nat {
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        self.inner.connect(if address == self.endpoint { address } else { &self.elsewhere }, class)
    }
}

async fn connect_behind_nat(env: Environment, endpoint: &str, elsewhere: &str) -> Client {
    let nat = Nat { inner: env.network.clone(), endpoint: endpoint.into(), elsewhere: elsewhere.into() };
    let env = Environment { network: Arc::new(nat), ..env };
    let options = ClientOptions::new([endpoint]).timeout(WAIT_TIMEOUT);
    Client::connect_with(options, &env).await.expect("the client connects")
}

#[tokio::test(flavor = "multi_thread")]
async fn one_forwarded_port_is_enough_whatever_is_at_the_advertised_addresses() {
    let other_cluster = Cluster::single_node().weight(Weight::Medium).start().await;
    let cluster = Cluster::builder().shards(2).link_faults(LinkFaults::default()).start().await;
    cluster.join(&cluster.client().await, &[(1, &[2]), (2, &[3])]).await;
    let endpoint = listen_address(&cluster, 1);
    let closed = format!("127.0.0.1:{}", ports::allocate());
    for elsewhere in [&closed, "no-such-host.invalid:7101"] {
        let client = connect_behind_nat(Environment::real(), &endpoint, elsewhere).await;
        client.put("large", vec![7; 3 << 20]).await.expect(elsewhere);
        assert_eq!(client.get("large").await.expect(elsewhere).expect("the key").value.len(), 3 << 20);
        client.delete("large").await.expect(elsewhere);
    }

    let silent = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let silent_address = silent.local_addr().expect("an address").to_string();
    for elsewhere in [closed, silent_address, listen_address(&other_cluster, 1)] {
        redirect(&cluster, |_| elsewhere.clone());
        let forbidden = ["--endpoints", &endpoint, "--timeout=500ms", "--relay=never", "get", "key"];
        assert_ne!(binary::run(&forbidden).await.exit_code, 0, "{elsewhere}");
        flotilla(&endpoint, &["put", "key", &elsewhere]).await.expect(0, &[]);
        flotilla(&endpoint, &["scan"]).await.expect(0, &[&elsewhere]);
        wait_for_exit(&endpoint, &["status"], 0).await.expect(0, &["node 2 responds only through a relay"]);
    }
    // These commands name no cluster in their calls, and still must not reach the other one.
    wait_for_exit(&endpoint, &["check"], 0).await;
    flotilla(&endpoint, &["backup", "start", &cluster.backup_url("relayed"), "--wait"])
        .await
        .expect(0, &["done"]);

    // Every address leads to another node of the cluster, the endpoint included.
    redirect(&cluster, |node| listen_address(&cluster, node % 3 + 1));
    let endpoint = &cluster.endpoints()[0];
    flotilla(endpoint, &["put", "key", "rotated"]).await.expect(0, &[]);
    wait_for_exit(endpoint, &["status"], 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_returns_to_direct_connections_and_dead_nodes_are_still_reported() {
    let cluster = Cluster::builder().shards(2).link_faults(LinkFaults::default()).start().await;
    cluster.join(&cluster.client().await, &[(1, &[2])]).await;
    let forwarded = Proxy::start(listen_address(&cluster, 1), LinkFaults::default()).await;
    let endpoint = forwarded.address();
    let connect = async |relay| {
        let options = ClientOptions::new([&endpoint]).timeout(WAIT_TIMEOUT).relay(relay);
        Client::connect_with(options, &Environment::real()).await.expect("the client connects")
    };
    let is_relayed = async |client: &Client| {
        let before = forwarded.bytes_sent();
        client.put("key", vec![0; 50_000]).await.expect("a write");
        forwarded.bytes_sent() - before >= 50_000
    };
    redirect(&cluster, |_| "127.0.0.1:1".to_owned());
    let auto = connect(Relay::Auto).await;
    let always = connect(Relay::Always).await;
    assert!(is_relayed(&auto).await && is_relayed(&always).await);
    redirect(&cluster, |node| listen_address(&cluster, node));
    eventually("writes bypass the endpoint", WAIT_TIMEOUT, async || {
        if is_relayed(&auto).await { Err("relayed".to_owned()) } else { Ok(()) }
    })
    .await;
    assert!(is_relayed(&always).await);

    cluster.kill9(&[3]);
    cluster.proxy(3).close().await;
    let mut reports = Vec::new();
    for (relay, cause) in [("never", "refused"), ("auto", "refused"), ("always", "cannot reach")] {
        // On a slow host, `status` may time out on the node before it has learned the cause.
        let report = eventually("status names the cause", WAIT_TIMEOUT, async || {
            let status = wait_for_exit(&endpoint, &["--relay", relay, "--json", "status"], 1).await.json();
            assert_eq!(status["nodes"][2]["reachable"], false, "{status}");
            let report = status["nodes"][2]["error"].to_string();
            if report.contains(cause) { Ok(report) } else { Err(report) }
        });
        reports.push(report.await);
    }
    assert!(reports[0].contains("refused") && reports[1] == reports[0], "{reports:?}");
    assert!(reports[2].contains("node 1 cannot reach node 3"), "{reports:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn relayed_calls_over_tls_have_the_rights_of_their_caller() {
    let cluster = Cluster::builder().nodes(2).controllers(1).shards(2).secure().start().await;
    let root = cluster.client().await;
    cluster.join(&root, &[(1, &[2])]).await;
    let token = secure::add_user(&root, "ada", vec![Grant::new(Permission::Write, "app/")]).await;
    let endpoint = listen_address(&cluster, 1);
    let closed = format!("127.0.0.1:{}", ports::allocate());
    let with_token = Environment::real()
        .with_credentials(Some(&cluster.anonymous_tls()), Some(&token.parse().expect("a token")));
    let with_certificate = Environment::real().with_credentials(Some(&cluster.user_tls("ada").await), None);
    let mut clients = Vec::new();
    for env in [with_token, with_certificate] {
        let client = connect_behind_nat(env, &endpoint, &closed).await;
        client.put("app/key", "value").await.expect("a permitted write");
        let error = client.put("other", "value").await.expect_err("a write outside the prefix");
        assert!(error.kind() == ErrorKind::Denied && error.to_string().contains("ada"), "{error}");
        clients.push(client);
    }
    secure::change_access(&root, Change::DisableUser("ada".to_owned())).await;
    for client in clients {
        client.put("app/key", "late").await.expect_err("the user is disabled");
    }
    assert_eq!(root.get("app/key").await.expect("a read").expect("the key").value, "value");
}

#[tokio::test(flavor = "multi_thread")]
async fn relay_reaches_only_the_client_rpcs_of_registered_nodes() {
    let cluster = Cluster::builder().nodes(2).controllers(1).start().await;
    let via_node_1 = |target: &str| with_metadata(cluster.service(1), RELAY_TO_METADATA, target);
    let node_at = async |target: &str| {
        let response =
            ShardCtrlerServiceClient::new(via_node_1(target)).get_status(GetStatusRequest {}).await;
        response.map(|response| response.into_inner().node).map_err(|status| status.message().to_owned())
    };
    let node_2 = &cluster.endpoints()[1];
    assert_eq!(eventually("node 1 knows node 2", WAIT_TIMEOUT, async || node_at(node_2).await).await, 2);
    // The shared connection must outlast HTTP/2's limits on unusual frames.
    for call in 0..250 {
        assert_eq!(node_at(node_2).await, Ok(2), "call {call}");
    }

    let bystander = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    for target in [bystander.local_addr().expect("an address").to_string(), cluster.peer_address(2)] {
        let error = node_at(&target).await.expect_err(&target);
        assert!(error.contains("knows no node that advertises this address"), "{error}");
    }
    bystander.set_nonblocking(true).expect("a socket option");
    assert!(bystander.accept().is_err(), "the node connected to an address that the caller chose");

    let mut relayed = ShardKvServiceClient::new(via_node_1(node_2));
    let status = relayed.delete_shards_data(DeleteShardsDataRequest::default()).await.expect_err("node-only");
    assert_eq!(status.code(), tonic::Code::Unimplemented, "{status}");
    let mut public = HealthClient::new(via_node_1(node_2));
    let status = public.check(HealthCheckRequest::default()).await.expect_err("it needs no credentials");
    assert_eq!(status.code(), tonic::Code::Unimplemented, "{status}");
}
