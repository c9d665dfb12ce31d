//! Tests of the sentinels of three nodes, one of which can be cut off from the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{NodeRecord, Registry, ShardConfig};
use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService, Network, NetworkError};
use flotilla_server::auth::{Access, Enforcement};
use flotilla_server::quota::ClientQuota;
use flotilla_types::NodeId;
use http_body_util::{BodyExt, Full};
use tokio::time::{Instant, sleep};

use super::client::render;
use super::{INFO, gateway_of, request};
use crate::server::connection_state::ConnectionState;
use crate::server::dispatch;
use crate::server::sentinel::monitor;
use crate::{NodeInfo, RedisServer};

/// The network of one node. Every node that it reaches answers that it leads no group.
struct Links {
    own: u64,
    /// The node that is cut off, or 0.
    isolated: Arc<AtomicU64>,
}

impl Network for Links {
    fn connect(&self, address: &str, _: ConnectionClass) -> Result<GrpcService, NetworkError> {
        let ends = [self.own, address.rsplit(':').next().unwrap().parse().unwrap()];
        let is_cut = ends.contains(&self.isolated.load(Ordering::Relaxed));
        Ok(GrpcService::new(tower::service_fn(move |_| async move {
            if is_cut {
                std::future::pending::<()>().await;
            }
            let trailers = [("grpc-status".parse().unwrap(), 0.into())].into_iter().collect();
            let body = Full::new(Bytes::from_static(&[0; 5])).with_trailers(async { Some(Ok(trailers)) });
            Ok(http::Response::new(tonic::body::Body::new(body)))
        })))
    }
}

struct Node {
    server: RedisServer,
    /// How often it has closed its connections.
    closes: Arc<AtomicU64>,
}

impl Node {
    fn start(own: u64, isolated: &Arc<AtomicU64>, drained: u64) -> Self {
        let record = |node| NodeRecord {
            node,
            address: format!("client:{node}"),
            peer_address: format!("peer:{node}"),
            redis_address: format!("redis:{node}"),
            drained: node == drained,
            ..NodeRecord::default()
        };
        let registry =
            Registry { revision: 1, shards: 1, nodes: [1, 2, 3].map(record).into(), ..Default::default() };
        let config = ShardConfig { num: 1, shards: vec![1], cluster_version: 1 };
        let network = Arc::new(Links { own, isolated: isolated.clone() });
        let env = Environment { network, ..Environment::real() };
        let gateway = gateway_of(&env, NodeId(own), registry, config);
        let info = NodeInfo { node: NodeId(own), ..INFO };
        let server = RedisServer::new(&gateway, Access::new(Enforcement::Off), info, || None);
        let closes = Arc::<AtomicU64>::default();
        let state = server.server.clone();
        let counter = closes.clone();
        let close = move || _ = counter.fetch_add(1, Ordering::Relaxed);
        tokio::spawn(async move { monitor(&state, "", close).await });
        Self { server, closes }
    }

    /// Returns the reply to a subcommand, which must not wait for any node.
    async fn ask(&self, subcommand: &str) -> String {
        let mut state = ConnectionState::new(&self.server.server, ClientQuota::standalone(), None, None);
        let request = request(&format!("sentinel {subcommand}"));
        let started = Instant::now();
        let reply = dispatch::run(&mut state, request).await.unwrap();
        assert_eq!(started.elapsed(), Duration::ZERO);
        render(&reply)
    }
}

/// Returns the primary of each of 20 services after `seconds`. All `nodes` must agree.
async fn primaries_after(seconds: f64, nodes: &[Node; 3]) -> Vec<String> {
    sleep(Duration::from_secs_f64(seconds)).await;
    let mut primaries = Vec::new();
    for service in 0..20 {
        let question = format!("get-master-addr-by-name {service}");
        let answer = nodes[0].ask(&question).await;
        assert_eq!(nodes[1].ask(&question).await, answer);
        assert_eq!(nodes[2].ask(&question).await, answer);
        primaries.push(answer);
    }
    primaries
}

fn count(primaries: &[String], node: u64) -> usize {
    primaries.iter().filter(|primary| **primary == format!("[redis {node}]")).count()
}

#[tokio::test(start_paused = true)]
async fn all_nodes_send_clients_away_from_an_isolated_one_which_closes_its_connections() {
    let isolated = Arc::<AtomicU64>::default();
    let nodes = [1, 2, 3].map(|node| Node::start(node, &isolated, 0));
    let closes = || nodes.each_ref().map(|node| node.closes.load(Ordering::Relaxed));
    let before = primaries_after(0.5, &nodes).await;
    assert!((1..=3).all(|node| count(&before, node) > 0), "{before:?}");

    // The node misses one probe.
    isolated.store(1, Ordering::Relaxed);
    assert_eq!(primaries_after(1.1, &nodes).await, before);
    isolated.store(0, Ordering::Relaxed);
    assert_eq!(primaries_after(0.5, &nodes).await, before);

    isolated.store(1, Ordering::Relaxed);
    let during = primaries_after(3.0, &nodes).await;
    assert_eq!(count(&during, 1), 0);
    assert!(before.iter().zip(&during).all(|(old, new)| old == new || old == "[redis 1]"));
    assert_eq!(nodes[1].ask("sentinels mymaster").await.matches("s_down,sentinel").count(), 1);
    assert_eq!(closes(), [0, 0, 0]);
    assert_eq!(primaries_after(12.0, &nodes).await, during);
    assert_eq!(closes(), [1, 0, 0]);

    isolated.store(0, Ordering::Relaxed);
    assert_eq!(primaries_after(60.0, &nodes).await, before);
    assert_eq!(closes(), [1, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn drained_node_is_no_primary() {
    let nodes = [1, 2, 3].map(|node| Node::start(node, &Arc::default(), 2));
    assert_eq!(count(&primaries_after(0.5, &nodes).await, 2), 0);
}
