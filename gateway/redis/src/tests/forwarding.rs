//! Tests of forwarding between two nodes whose home fails at a chosen step. The simulator has real groups.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{GroupRecord, NodeRecord, Registry, Replica, ShardConfig};
use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService, Network, NetworkError};
use flotilla_gateway::Gateway;
use flotilla_proto::redis_v1::redis_service_client::RedisServiceClient;
use flotilla_proto::redis_v1::redis_service_server::RedisServiceServer;
use flotilla_proto::redis_v1::{Batch, Command, ForwardRequest, Window};
use flotilla_server::auth::Caller;
use flotilla_server::quota::ClientQuota;
use flotilla_types::NodeId;
use flotilla_types::cluster_version::{SECOND, THIRD};
use flotilla_types::keys::is_receipt;
use futures::{FutureExt, StreamExt, stream};
use http_body_util::{BodyStream, StreamBody};
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::ServiceExt;

use super::client::render;
use super::store::Store;
use super::{gateway_of, server_on};
use crate::RedisServer;
use crate::server::connection_state::ConnectionState;
use crate::server::dispatch::{self, Step};

const OPEN: usize = usize::MAX;

/// Lets a number of further messages pass, and holds the others.
#[derive(Clone)]
struct Gate(Arc<AtomicUsize>);

impl Gate {
    fn new() -> Self {
        Self(Arc::new(OPEN.into()))
    }

    fn allow(&self, messages: usize) {
        self.0.store(messages, Ordering::Relaxed);
    }

    fn guard(self, body: Body) -> Body {
        Body::new(StreamBody::new(BodyStream::new(body).then(move |frame| {
            let left = self.0.clone();
            async move {
                while left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |it| it.checked_sub(1)).is_err()
                {
                    sleep(Duration::from_millis(50)).await;
                }
                frame
            }
        })))
    }
}

/// The network of a node. The `gate` holds the responses of its `home`, or without one its own commands.
struct Links {
    store: Store,
    home: Option<RedisServer>,
    gate: Gate,
}

impl Network for Links {
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        let (store, home, gate) = (self.store.connect(address, class)?, self.home.clone(), self.gate.clone());
        Ok(GrpcService::new(tower::service_fn(move |mut request: http::Request<Body>| {
            let (path, gate) = (request.uri().path(), gate.clone());
            match home.clone() {
                Some(home) if path.contains("RedisService") => {
                    request.extensions_mut().insert(Caller::unrestricted());
                    request.extensions_mut().insert(ClientQuota::standalone());
                    let response = RedisServiceServer::new(home).oneshot(request);
                    response.map(|response| Ok(response.unwrap().map(|body| gate.guard(body)))).boxed()
                }
                None if path.ends_with("/CommandStream") => {
                    store.clone().oneshot(request.map(|body| gate.guard(body))).boxed()
                }
                _ => store.clone().oneshot(request).boxed(),
            }
        })))
    }
}

/// Node 1 forwards the key `k` to node 2.
struct Nodes {
    store: Store,
    sender: RedisServer,
    /// What the home sends to the sender, and to the store.
    responses: Gate,
    commands: Gate,
}

fn gateway(node: u64, links: Links, cluster_version: u32) -> Gateway {
    let record = |node| NodeRecord {
        node,
        address: format!("client:{node}"),
        peer_address: format!("peer:{node}"),
        ..Default::default()
    };
    // The sender takes the home for the leader. The home reaches the store as a third node.
    let replicas = vec![Replica { node: node + 1, ..Default::default() }];
    let groups = vec![GroupRecord { gid: 1, replicas, ..Default::default() }];
    let nodes = [1, 2, 3].map(record).into();
    let registry = Registry { revision: 1, shards: 1, nodes, groups, ..Default::default() };
    let env = Environment { network: Arc::new(links), ..Environment::real() };
    gateway_of(&env, NodeId(node), registry, ShardConfig { num: 1, shards: vec![1], cluster_version })
}

impl Nodes {
    async fn new(cluster_version: u32) -> Self {
        let nodes = Self::never_written(cluster_version).await;
        nodes.store.0.lock().put("other", "v");
        nodes
    }

    async fn never_written(cluster_version: u32) -> Self {
        let (store, responses, commands) = (Store::default(), Gate::new(), Gate::new());
        let links = Links { store: store.clone(), home: None, gate: commands.clone() };
        // At this version, it does not send blocked clients on to the node that it takes for the leader.
        let home = server_on(&gateway(2, links, SECOND));
        let links = Links { store: store.clone(), home: Some(home), gate: responses.clone() };
        let nodes =
            Self { store, sender: server_on(&gateway(1, links, cluster_version)), responses, commands };
        assert_eq!(nodes.run(&["exists k"]).await, "0");
        nodes
    }

    /// Starts the `commands` of a new client of the sender. The result has the last reply.
    fn start(&self, commands: &[&str]) -> JoinHandle<String> {
        let executor = self.sender.server.executor.clone();
        executor.forwarding().mark(&Bytes::from("k"), 2);
        let mut state = ConnectionState::new(&self.sender.server, ClientQuota::standalone(), None, None);
        let split = |command: &&str| command.split(' ').map(|arg| Bytes::from(arg.to_owned())).collect();
        let commands: Vec<Vec<Bytes>> = commands.iter().map(split).collect();
        tokio::spawn(Box::pin(async move {
            let mut reply = None;
            for args in commands {
                reply = match dispatch::admit(&mut state, args).1 {
                    Step::Reply(reply) => Some(reply),
                    Step::Batch(batch, form) => form.reply(executor.execute(&[batch]).await.remove(0)).ok(),
                    Step::Barrier(request) => {
                        Box::pin(dispatch::run_blocking(&mut state, request, CancellationToken::new()))
                            .await
                            .ok()
                    }
                };
            }
            reply.map_or("closed".to_owned(), |reply| render(&reply))
        }))
    }

    async fn run(&self, commands: &[&str]) -> String {
        self.start(commands).await.unwrap()
    }

    fn forwards(&self) -> u64 {
        self.sender.metrics().steps().find(|(name, _)| *name == "forward").unwrap().1
    }

    /// Returns the number of receipts, and how many of them the home has ever filled.
    fn receipts(&self) -> (usize, usize) {
        let store = self.store.0.lock();
        let values: Vec<_> = store.rows.iter().filter(|(key, _)| is_receipt(key)).map(|it| &it.1.0).collect();
        (values.len(), values.iter().filter(|value| !value.is_empty()).count())
    }
}

/// Like [`Nodes::new`], after one forwarded increment of the field `n`.
async fn counting_nodes() -> Nodes {
    let nodes = Nodes::new(THIRD).await;
    assert_eq!(nodes.run(&["hincrby k n 1"]).await, "1");
    assert_eq!(nodes.receipts(), (1, 1));
    nodes
}

/// Returns nodes with a client that is blocked at the home.
async fn nodes_with_blocked_client() -> (Nodes, JoinHandle<String>) {
    let nodes = Nodes::new(THIRD).await;
    let client = nodes.start(&["blpop k 0"]);
    sleep(Duration::from_millis(500)).await;
    assert_eq!(nodes.receipts(), (1, 0));
    (nodes, client)
}

#[tokio::test(start_paused = true)]
async fn forwarded_writes_reuse_one_receipt_and_need_one_commit_each() {
    let nodes = counting_nodes().await;
    let commits = nodes.store.0.lock().commits;
    for count in 2..12 {
        assert_eq!(nodes.run(&["hincrby k n 1"]).await, count.to_string());
    }
    assert_eq!((nodes.forwards(), nodes.receipts()), (11, (1, 1)));
    assert_eq!(nodes.store.0.lock().commits - commits, 10);
}

#[tokio::test(start_paused = true)]
async fn write_whose_response_is_lost_gets_its_stored_reply() {
    let cases: [(&[&str], &str); 3] = [
        (&["hincrby k n 1"], "2"),
        (&["eval return(redis.call('hincrby',KEYS[1],'n',1)) 1 k"], "2"),
        // This pop finds nothing, and does not block.
        (&["multi", "hincrby k n 1", "blpop list 0", "exec"], "[2 nil]"),
    ];
    for (commands, reply) in cases {
        let nodes = counting_nodes().await;
        nodes.responses.allow(0);
        assert_eq!(nodes.run(commands).await, reply);
        assert_eq!(nodes.run(&["hget k n"]).await, "2");
    }
}

#[tokio::test(start_paused = true)]
async fn late_commit_of_the_home_has_no_effect() {
    // A home that is not silent may still be unable to reach the group.
    for (is_silent, has_client_left) in [(true, false), (false, false), (true, true)] {
        let nodes = counting_nodes().await;
        // Only the load passes. The commit sets a key that the load does not cover.
        nodes.commands.allow(1);
        nodes.responses.allow(if is_silent { 0 } else { OPEN });
        let client = nodes.start(&["multi", "hexists k n", "hset k n 1", "set s first", "exec"]);
        if has_client_left {
            sleep(Duration::from_millis(100)).await;
            client.abort();
            sleep(Duration::from_millis(100)).await;
        } else {
            assert_eq!(client.await.unwrap(), "[1 0 OK]");
        }
        assert_eq!(nodes.run(&["set s second"]).await, "OK");
        let commits = nodes.store.0.lock().commits;
        nodes.commands.allow(OPEN);
        sleep(Duration::from_secs(30)).await;
        assert!(nodes.store.0.lock().commits > commits, "the home's commit has arrived");
        assert_eq!(nodes.run(&["get s"]).await, "second");
    }
}

#[tokio::test(start_paused = true)]
async fn home_stops_retrying_when_the_client_leaves() {
    let nodes = counting_nodes().await;
    nodes.store.0.lock().freeze_retry_ms = Some(100);
    let forwards = nodes.forwards();
    let client = nodes.start(&["hincrby k n 1"]);
    sleep(Duration::from_secs(1)).await;
    assert_eq!(nodes.forwards(), forwards + 1);
    client.abort();
    sleep(Duration::from_secs(1)).await;
    // The sender's abort is a write too, so a retry could overtake it at the thaw.
    nodes.commands.allow(OPEN);
    sleep(Duration::from_secs(2)).await;
    assert_eq!(nodes.commands.0.load(Ordering::Relaxed), OPEN, "the home has sent a command");
}

#[tokio::test(start_paused = true)]
async fn blocked_client_gets_the_element_that_a_silent_home_has_popped() {
    for wait in [Duration::ZERO, Duration::from_secs(700)] {
        let (nodes, client) = nodes_with_blocked_client().await;
        nodes.store.0.lock().started = Some(tokio::time::Instant::now());
        sleep(wait).await;
        nodes.responses.allow(0);
        assert_eq!(nodes.run(&["rpush k a b"]).await, "2");
        assert_eq!(client.await.unwrap(), "[k a]");
        assert_eq!(nodes.receipts(), (2, 2));
        assert_eq!(nodes.run(&["lrange k 0 -1"]).await, "[b]");
    }
}

#[tokio::test(start_paused = true)]
async fn blocked_client_goes_on_waiting_at_its_own_node_when_the_home_fails() {
    let (nodes, client) = nodes_with_blocked_client().await;
    nodes.commands.allow(0);
    nodes.responses.allow(0);
    sleep(Duration::from_secs(2)).await;
    assert!(!client.is_finished());
    assert_eq!(nodes.run(&["rpush k a b"]).await, "2");
    assert_eq!(client.await.unwrap(), "[k a]");
    nodes.commands.allow(OPEN);
    sleep(Duration::from_secs(30)).await;
    assert_eq!(nodes.run(&["lrange k 0 -1"]).await, "[b]");
}

#[tokio::test(start_paused = true)]
async fn client_that_only_waits_writes_nothing_to_a_new_cluster_and_is_served_once() {
    for has_home_popped in [true, false] {
        let nodes = Nodes::never_written(THIRD).await;
        assert_eq!(nodes.run(&["blpop k 3"]).await, "nil");
        let client = nodes.start(&["blpop k 0"]);
        sleep(Duration::from_millis(500)).await;
        assert_eq!((nodes.forwards(), nodes.store.0.lock().commits), (2, 0));
        nodes.responses.allow(0);
        nodes.commands.allow(if has_home_popped { OPEN } else { 0 });
        assert_eq!(nodes.run(&["rpush k a b"]).await, "2");
        assert_eq!(client.await.unwrap(), "[k a]");
        nodes.store.0.lock().started = Some(tokio::time::Instant::now());
        sleep(Duration::from_secs(700)).await;
        nodes.commands.allow(OPEN);
        sleep(Duration::from_secs(30)).await;
        assert_eq!(nodes.run(&["lrange k 0 -1"]).await, "[b]");
    }
}

#[tokio::test(start_paused = true)]
async fn pops_are_forwarded_on_a_full_disk() {
    let nodes = Nodes::new(THIRD).await;
    assert_eq!(nodes.run(&["rpush k a b"]).await, "2");
    nodes.store.0.lock().refuses_growth = true;
    nodes.responses.allow(0);
    assert_eq!(nodes.run(&["lpop k"]).await, "a");
    let store = nodes.store.0.lock();
    assert!(store.rows.iter().any(|(key, row)| is_receipt(key) && row.0.ends_with(b"a")));
}

#[tokio::test(start_paused = true)]
async fn window_whose_receipt_has_expired_runs_at_the_sender() {
    let nodes = counting_nodes().await;
    nodes.store.0.lock().rows.retain(|key, _| !is_receipt(key));
    assert_eq!(nodes.run(&["hincrby k n 1"]).await, "2");
    assert_eq!(nodes.receipts(), (0, 0));
    assert_eq!(nodes.run(&["hincrby k n 1"]).await, "3");
    assert_eq!(nodes.receipts(), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn work_that_a_receipt_cannot_cover_runs_at_the_sender() {
    let cases: [(&[&str], u64); 5] = [
        (&["multi", "rpush k a", "publish c m", "exec"], 0),
        (&["eval redis.call('rpush',KEYS[1],'a')redis.call('PUBLISH','c','m') 1 k"], 0),
        (&["eval redis.call('rpush',KEYS[1],'a')redis.call(ARGV[1],'c','m') 1 k publish"], 1),
        (&["eval redis.call('rpush',KEYS[1],'a')return(('x'):rep(2000000)) 1 k"], 1),
        (&["eval redis.call('rpush',KEYS[1],'a')for\ti=1,40000\tdo\tredis.call('set',i,1)end 1 k"], 1),
    ];
    for (commands, forwards) in cases {
        let nodes = Nodes::new(THIRD).await;
        let reply = nodes.run(commands).await;
        assert_eq!((nodes.forwards(), nodes.receipts().1), (forwards, 0), "{reply:.100}");
        assert_eq!(nodes.run(&["lrange k 0 -1"]).await, "[a]", "{reply:.100}");
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_forwarded_before_cluster_version_3() {
    let nodes = Nodes::new(SECOND).await;
    assert_eq!((nodes.run(&["rpush k a"]).await.as_str(), nodes.forwards()), ("1", 0));

    // A node of release 0.2.0 sends no receipt.
    let command = Command { args: ["rpush", "k", "b"].map(Bytes::from).into() };
    let window = Window {
        credential: Caller::unrestricted().forwarded_credential(),
        batches: vec![Batch { commands: vec![command], ..Batch::default() }],
        ..Window::default()
    };
    let requests = stream::iter([ForwardRequest { tag: 1, window: Some(window) }]).chain(stream::pending());
    let network = &nodes.sender.server.executor.gateway().env().network;
    let mut peer = RedisServiceClient::new(network.connect("client:2", ConnectionClass::Client).unwrap());
    let response = peer.forward(requests).await.unwrap().into_inner().message().await.unwrap().unwrap();
    assert_eq!((response.tag, response.outcomes.len()), (1, 0));
    assert_eq!(nodes.run(&["lrange k 0 -1"]).await, "[a]");
}
