//! `flotilla ctl finalize`. The nodes run in this process, where they can imitate the next release.

use std::fmt::Debug;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use flotilla_client::{Client, Environment, NewGroup};
use flotilla_node::{Node, NodeOptions, NodeSettings};
use flotilla_proto::ctrl_v1::command::{Command, Finalize, Kind};
use flotilla_test_support::ports;
use flotilla_types::cluster_version::{SUPPORTED, SupportedVersions};
use flotilla_types::{ClusterId, NodeId};

use crate::{EXIT_FAILURE, EXIT_SUCCESS, EXIT_UNREACHABLE, run};

const NEXT: SupportedVersions = SupportedVersions { max: SUPPORTED.max + 1, ..SUPPORTED };

pub async fn retry<T, E: Debug>(attempt: impl AsyncFn() -> Result<T, E>) -> T {
    let started = Instant::now();
    loop {
        match Box::pin(attempt()).await {
            Ok(value) => return value,
            Err(error) => assert!(started.elapsed() < Duration::from_secs(60), "{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_finalize_succeeds_only_once_every_group_has_switched() {
    let dir = tempfile::tempdir().unwrap();
    let address = || SocketAddr::from(([127, 0, 0, 1], ports::allocate()));
    let clients = [address(), address()];
    let peers = [address(), address()];
    let start = async |node: usize, cluster_versions: SupportedVersions| {
        let options = NodeOptions {
            node: NodeId(node as u64),
            cluster: ClusterId(1),
            dir: dir.path().join(node.to_string()),
            listen: clients[node - 1],
            advertise: None,
            peer_listen: Some(peers[node - 1]),
            peer_advertise: None,
            http: None,
            redis: None,
            redis_advertise: None,
            etcd: None,
            etcd_advertise: None,
            controllers: vec![(NodeId(1), peers[0].to_string())],
            zone: String::new(),
            enforce_access: false,
            version: "test",
            settings: NodeSettings { cluster_versions, unsafe_no_fsync: true, ..NodeSettings::default() },
        };
        // A stopped node unlocks its data directory only after its last connection has closed.
        retry(async || Node::start(options.clone(), Environment::real()).await).await
    };
    let controller = start(1, SUPPORTED).await;
    controller.init(1).await.unwrap();
    controller.stop().await;
    let controller = start(1, NEXT).await;
    let member = start(2, NEXT).await;
    let endpoint = clients[0].to_string();
    let admin = retry(async || Client::connect([endpoint.as_str()]).await).await.admin();
    retry(async || admin.join(vec![NewGroup { gid: 1, nodes: vec![2] }]).await).await;
    retry(async || {
        let registry = admin.registry().await.unwrap_or_default();
        registry.group(1).filter(|group| group.settled == 1).map(|_| ()).ok_or("group 1 has not settled")
    })
    .await;
    member.stop().await;
    let finalize = |timeout: &str| run(&["ctl", "finalize", "--endpoints", &endpoint, "--timeout", timeout]);
    let refused = finalize("20s");
    assert_eq!(refused.code, EXIT_FAILURE, "{}", refused.err);
    assert!(refused.err.contains("not finalized, because node 2"), "{}", refused.err);
    let text = run(&["status", "--endpoints", &endpoint]).out;
    assert!(text.contains(&format!(", cluster version {}\n", SUPPORTED.max)), "{text}");
    let json = run(&["status", "--json", "--endpoints", &endpoint]).out;
    let status: serde_json::Value = serde_json::from_str(&json).unwrap();
    assert_eq!(status["nodes"][1]["cluster_version_max"], NEXT.max, "{status}");
    // As a number, jq and JavaScript would round it.
    assert!(status["nodes"][0]["disk"].is_string(), "{status}");

    // A node can also stop right after that check.
    let kind = Some(Kind::Finalize(Finalize { cluster_version: NEXT.max }));
    let command = Command { request_id: 0, now_ms: 0, kind };
    controller.replicas().controller().unwrap().propose(command).await.unwrap();
    let started = Instant::now();
    let early = finalize("1s");
    assert_eq!(early.code, EXIT_UNREACHABLE, "{}", early.err);
    // A short wait must not alarm the operator with a problem, because a new group has no quorum either.
    let shows_problem = early.err.contains("config 2: waiting for group 1 (");
    assert!(!shows_problem || started.elapsed() >= Duration::from_secs(5), "{}", early.err);

    let member = start(2, NEXT).await;
    let late = finalize("60s");
    assert_eq!(late.code, EXIT_SUCCESS, "{}", late.err);
    assert!(late.out.contains(&format!("is already {}", NEXT.max)), "{}", late.out);
    member.stop().await;
    controller.stop().await;
}
