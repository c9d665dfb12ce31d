//! A deposed leader must not count delayed append responses as ReadIndex confirmations.
//!
//! The responses below were sent before the new election, so they prove nothing about leadership at the time
//! of the read. Counting them would return a stale value.
//!
//! ```text
//!   1. Leader A replicates an entry to B and C. Their responses, and all other traffic between A and
//!      them, are held back.
//!   2. B or C is elected and overwrites the key.
//!   3. A, which still considers itself the leader, starts a read.
//!   4. One held response arrives. A commits the entry and sends both followers an empty append with
//!      the new commit index.
//!   5. The other response arrives. It acknowledges the entry, not the empty append sent after the read.
//! ```

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use flotilla_env::Environment;
use flotilla_env::net::Routes;
use flotilla_env::net::{ConnectionClass, GrpcService, Network, NetworkError, TcpNetwork};
use flotilla_raft_store::test_machine::{PUT, Query, QueryResponse, TestKv, command};
use flotilla_raft_store::{
    Group, GroupOptions, Peer, ProposeError, RaftServer, RaftTimings, Store, StoreOptions,
};
use flotilla_server::{Port, grpc_server};
use flotilla_types::{MemberId, NodeId};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::common::{CLUSTER, TEST_TIMEOUT, eventually, replica};

const CONNECTION_CLASSES: [ConnectionClass; 4] =
    [ConnectionClass::Heartbeat, ConnectionClass::Append, ConnectionClass::Bulk, ConnectionClass::Client];

/// Controls one direction of a proxy. While it is `false`, bytes are held back but not lost.
type Gate = watch::Sender<bool>;

/// A TCP proxy for one node's connections of one class to one address.
struct Proxy {
    address: SocketAddr,
    requests: Gate,
    replies: Gate,
}

/// All proxies, keyed by source node, destination address and connection class.
#[derive(Default)]
struct Proxies(Mutex<BTreeMap<(u64, String, ConnectionClass), Arc<Proxy>>>);

impl Proxies {
    fn get_or_start(&self, from: u64, to: &str, class: ConnectionClass) -> Arc<Proxy> {
        let mut proxies = self.0.lock();
        proxies.entry((from, to.to_owned(), class)).or_insert_with(|| start_proxy(to.to_owned())).clone()
    }
}

fn start_proxy(to: String) -> Arc<Proxy> {
    let socket = std::net::TcpListener::bind("127.0.0.1:0").expect("bind");
    socket.set_nonblocking(true).expect("nonblocking");
    let socket = TcpListener::from_std(socket).expect("socket");
    let address = socket.local_addr().expect("address");
    let proxy = Arc::new(Proxy { address, requests: Gate::new(true), replies: Gate::new(true) });
    let requests = proxy.requests.subscribe();
    let replies = proxy.replies.subscribe();
    tokio::spawn(async move {
        while let Ok((downstream, _)) = socket.accept().await {
            let Ok(upstream) = TcpStream::connect(&to).await else { continue };
            let _ = (downstream.set_nodelay(true), upstream.set_nodelay(true));
            let (downstream_in, downstream_out) = downstream.into_split();
            let (upstream_in, upstream_out) = upstream.into_split();
            tokio::spawn(forward(downstream_in, upstream_out, requests.clone()));
            tokio::spawn(forward(upstream_in, downstream_out, replies.clone()));
        }
    });
    proxy
}

async fn forward(
    mut from: impl AsyncReadExt + Unpin,
    mut to: impl AsyncWriteExt + Unpin,
    mut open: watch::Receiver<bool>,
) {
    let mut bytes = vec![0; 64 * 1024];
    while let Ok(count @ 1..) = from.read(&mut bytes).await {
        if open.wait_for(|open| *open).await.is_err() || to.write_all(&bytes[..count]).await.is_err() {
            return;
        }
    }
}

/// One node's network, which routes every outgoing connection through a proxy.
struct ProxiedNetwork {
    tcp: TcpNetwork,
    from: u64,
    proxies: Arc<Proxies>,
}

impl Network for ProxiedNetwork {
    fn connect(&self, address: &str, class: ConnectionClass) -> Result<GrpcService, NetworkError> {
        self.tcp.connect(&self.proxies.get_or_start(self.from, address, class).address.to_string(), class)
    }
}

struct Node {
    group: Group<TestKv>,
    address: String,
    store: Arc<Store>,
    env: Environment,
}

async fn start(n: u64, dir: &Path, proxies: &Arc<Proxies>) -> Node {
    let network = Arc::new(ProxiedNetwork { tcp: TcpNetwork::default(), from: n, proxies: proxies.clone() });
    let env = Environment { network, ..Environment::real() };
    let store = Store::open(StoreOptions::new(dir, CLUSTER, NodeId(n)), &env).expect("store");
    let listener = grpc_server::bind(&env, ([127, 0, 0, 1], 0).into(), Port::Client, Default::default())
        .await
        .expect("listen");
    let address = listener.address().to_string();
    let server = RaftServer::new(CLUSTER);
    let routes = Routes::new(server.service());
    let stop = env.spawner.token().clone();
    env.spawner.spawn(async move { listener.serve(routes, stop).await.expect("serve") });
    // The election must finish before the HTTP/2 keepalive closes the silent connections (4 s). The append
    // timeout is long, so that the held responses are still accepted.
    let timings = RaftTimings {
        heartbeat_ms: 50,
        election_ms_min: 200,
        election_ms_max: 300,
        append_ms_max: 20_000,
        ..RaftTimings::default()
    };
    let options = GroupOptions { timings, ..GroupOptions::new(replica(n), ()) };
    let group = Group::open(options, &store, &env).await.expect("group");
    server.register(&group);
    Node { group, address, store, env }
}

async fn leader_other_than(nodes: &BTreeMap<u64, Node>, old: Option<u64>) -> u64 {
    let find_leader = || nodes.iter().find(|(n, node)| Some(**n) != old && node.group.is_leader());
    eventually("a leader is elected", || find_leader().is_some()).await;
    *find_leader().expect("a leader").0
}

/// Writes `value` to key "a" through a leader other than `old`. Returns the node that accepted the write.
async fn write_via_other_than(nodes: &BTreeMap<u64, Node>, old: Option<u64>, value: &'static str) -> u64 {
    let deadline = Instant::now() + TEST_TIMEOUT;
    while Instant::now() < deadline {
        let leader = leader_other_than(nodes, old).await;
        match nodes[&leader].group.propose(command(PUT, "a", value)).await {
            Ok(_) => return leader,
            // With such short election timeouts, leadership may change again.
            Err(ProposeError::NotLeader { .. }) => {}
            Err(error) => panic!("{error}"),
        }
    }
    panic!("no stable leader within the timeout")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn replies_from_before_election_do_not_confirm_read() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let proxies = Arc::new(Proxies::default());
    let mut nodes = BTreeMap::new();
    for n in 1..=3 {
        nodes.insert(n, start(n, &dir.path().join(n.to_string()), &proxies).await);
    }
    let peer =
        |(n, node): (&u64, &Node)| (MemberId(*n), Peer { node: NodeId(*n), address: node.address.clone() });
    nodes[&1].group.initialize(nodes.iter().map(peer).collect()).await.expect("initialize");
    for _ in 0..10 {
        write_via_other_than(&nodes, None, "0").await;
    }
    let old = write_via_other_than(&nodes, None, "0").await;
    let group = nodes[&old].group.clone();
    let others: Vec<u64> = nodes.keys().copied().filter(|n| *n != old).collect();
    let last = |n: u64| nodes[&n].group.status().last_log;
    eventually("all followers have the whole log", || others.iter().all(|n| last(*n) == last(old))).await;
    // Let the followers also acknowledge the append that carries the last commit index.
    sleep(Duration::from_millis(100)).await;

    // Hold back all traffic to and from the old leader, except its append requests.
    let appends: Vec<_> = others
        .iter()
        .map(|n| proxies.get_or_start(old, &nodes[n].address, ConnectionClass::Append))
        .collect();
    for n in &others {
        for class in CONNECTION_CLASSES {
            proxies.get_or_start(old, &nodes[n].address, class).replies.send_replace(false);
            proxies
                .get_or_start(old, &nodes[n].address, class)
                .requests
                .send_replace(class == ConnectionClass::Append);
            proxies.get_or_start(*n, &nodes[&old].address, class).requests.send_replace(false);
        }
    }
    let before = last(old);
    let write = tokio::spawn({
        let group = group.clone();
        async move { group.propose(command(PUT, "a", "1")).await }
    });
    eventually("every replica has the entry", || nodes.keys().all(|n| last(*n) > before)).await;
    for proxy in &appends {
        proxy.requests.send_replace(false);
    }

    write_via_other_than(&nodes, Some(old), "2").await;
    assert!(group.is_leader(), "the old leader must not know that it was deposed");
    let read = tokio::spawn({
        let group = group.clone();
        async move { group.read(Query::Get("a")).await }
    });
    sleep(Duration::from_millis(30)).await;
    appends[0].replies.send_replace(true);
    // One response completes the quorum. The old leader then sends the new commit index on both streams.
    let written = tokio::time::timeout(TEST_TIMEOUT, write).await.expect("in time").expect("no panic");
    written.expect("the entry is committed: the new leader has it too");
    sleep(Duration::from_millis(30)).await;
    appends[1].replies.send_replace(true);
    let read = read.await.expect("no panic");
    assert!(
        !matches!(read, Ok(QueryResponse::Value(_))),
        "the deposed leader returned {read:?} after \"2\" was written"
    );

    drop(group);
    for node in nodes.into_values() {
        node.group.crash().await;
        node.env.spawner.stop().await;
        node.store.close();
    }
}
