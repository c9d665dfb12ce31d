//! A cluster of three nodes in this process, over loopback, with real disks.
//!
//! These tests call private parts of a node, such as its dumper, so they cannot use node processes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use flotilla_cloud_migration::job::{FreezeAck, Job, JobFreeze, JobGroup};
use flotilla_env::Environment;
use flotilla_node_backup::dumper::Dumper;
use flotilla_node_backup::freeze::{self, FreezeSpec};
use flotilla_node_backup::staging::StagingArea;
use flotilla_node_data::replica::group_client::GroupClient;
use flotilla_proto::kv_v1::{Code, CommandRequest, Get, Op, Put, Reply, WriteId, op};
use flotilla_raft_store::{Disk, Group, RocksDisk, RocksOptions};
use flotilla_server::auth::Caller;
use flotilla_server::quota::ClientQuota;
use flotilla_shardctrler::api::command::{Command, Join, Kind, NewGroup};
use flotilla_shardkv::ShardKv;
use flotilla_types::{ClusterId, ConfigNum, GroupId, NodeId, shard_of_key};
use futures::future::join_all;
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use crate::{Node, NodeOptions, NodeSettings};

const CLUSTER: ClusterId = ClusterId(0xf107);
/// The timeout for anything that the tests wait for.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

pub struct TestCluster {
    pub nodes: Vec<Node>,
    pub shards: u32,
    pub groups: Vec<GroupId>,
    dirs: Vec<TempDir>,
    /// One staging area per node, separate from the node's own. Its worker would clean that one up, because
    /// the controller has no jobs for these tests' migrations.
    staging_areas: Vec<StagingArea>,
}

/// Returns a client or request id that no cluster of this process has used. A restore carries the sessions
/// over, so the new cluster would refuse an id that the old one had used for another write.
fn next_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

fn free_addresses(count: usize) -> Vec<SocketAddr> {
    (0..count).map(|_| SocketAddr::from(([127, 0, 0, 1], flotilla_test_support::ports::allocate()))).collect()
}

async fn start_nodes(dirs: &[TempDir]) -> Vec<Node> {
    let addresses = free_addresses(dirs.len());
    let peer_addresses = free_addresses(dirs.len());
    let controllers: Vec<_> =
        peer_addresses.iter().zip(1..).map(|(address, id)| (NodeId(id), address.to_string())).collect();
    let nodes = (0..dirs.len()).map(|index| {
        let options = NodeOptions {
            node: NodeId(index as u64 + 1),
            cluster: CLUSTER,
            dir: dirs[index].path().to_owned(),
            listen: addresses[index],
            advertise: None,
            peer_listen: Some(peer_addresses[index]),
            peer_advertise: None,
            http: None,
            redis: None,
            redis_advertise: None,
            controllers: controllers.clone(),
            zone: String::new(),
            enforce_access: false,
            version: env!("CARGO_PKG_VERSION"),
            settings: settings(),
        };
        start_node(options)
    });
    join_all(nodes).await
}

async fn start_node(options: NodeOptions) -> Node {
    let started = Instant::now();
    loop {
        match Node::start(options.clone(), Environment::real()).await {
            Ok(node) => return node,
            // A stopped node unlocks its data directory only after its last connection has closed.
            Err(error) => assert!(started.elapsed() < WAIT_TIMEOUT, "the node failed to start: {error}"),
        }
        sleep(Duration::from_millis(50)).await;
    }
}

impl TestCluster {
    pub async fn start(groups: u64, shards: u32) -> Self {
        let dirs: Vec<_> =
            (0..3).map(|_| tempfile::tempdir().expect("create a temporary directory")).collect();
        let nodes = start_nodes(&dirs).await;
        wait_until("the cluster is initialised", || async {
            nodes[0]
                .init(shards)
                .await
                .map_or_else(|status| status.code() == tonic::Code::AlreadyExists, |_| true)
        })
        .await;
        let groups: Vec<_> = (1..=groups).map(GroupId).collect();
        let disk: Arc<dyn Disk> = Arc::new(RocksDisk::new(&RocksOptions::default()));
        let staging_areas = dirs.iter().map(|dir| {
            StagingArea::open(disk.clone(), &dir.path().join("test")).expect("open the staging area")
        });
        let staging_areas = staging_areas.collect();
        let cluster = Self { nodes, shards, groups, dirs, staging_areas };
        cluster.join_groups().await;
        cluster
    }

    /// Stops all nodes, and starts them at other addresses.
    pub async fn restart_at_new_addresses(&mut self) {
        join_all(std::mem::take(&mut self.nodes).into_iter().map(Node::stop)).await;
        self.nodes = start_nodes(&self.dirs).await;
    }

    async fn join_groups(&self) {
        let groups = self.groups.iter().map(|gid| NewGroup { gid: gid.get(), nodes: vec![1, 2, 3] });
        let kind = Kind::Join(Join { groups: groups.collect() });
        wait_until("the groups join", || async {
            for controller in self.nodes.iter().filter_map(|node| node.replicas().controller()) {
                // The controller refuses the join until every node has registered, and caches the refusal by
                // request id. Each attempt therefore needs a new id.
                let request_id = next_id();
                let command = Command { request_id, now_ms: now_ms(), kind: Some(kind.clone()) };
                match controller.propose(command).await {
                    Ok(response) if response.config == 1 => return true,
                    response => println!("not joined yet: {response:?}"),
                }
            }
            false
        })
        .await;
        wait_until("the groups settle", || async {
            self.nodes.iter().all(|node| {
                let settled = |gid| {
                    node.replicas().shard_group(gid).is_some_and(|group| {
                        let machine = group.machine();
                        machine.config() == ConfigNum(1) && !machine.exportable_shards().is_empty()
                    })
                };
                self.groups.iter().all(|gid| settled(*gid))
            })
        })
        .await;
    }

    pub fn owner(&self, key: &[u8]) -> GroupId {
        let config = self.nodes[0].restorer.topology.current().config.clone();
        config.owner(shard_of_key(key, self.shards))
    }

    pub fn staging(&self, node: usize) -> &StagingArea {
        &self.staging_areas[node]
    }

    pub fn dumper(&self, node: usize) -> Dumper {
        let replicas = self.nodes[node].replicas().clone();
        let staging = self.staging(node).clone();
        let store = replicas.controller().expect("every node hosts the controller").store().clone();
        Dumper { store, replicas, staging, metrics: Default::default() }
    }

    pub fn peers(&self, node: usize) -> &GroupClient {
        &self.nodes[node].restorer.peers
    }

    pub fn replica(&self, node: usize, gid: GroupId) -> Group<ShardKv> {
        self.nodes[node].replicas().shard_group(gid).expect("every node has every group")
    }

    /// Executes one operation on `node`, as if a client had sent it there.
    pub async fn execute_on(&self, node: usize, key: &str, op: op::Kind) -> Reply {
        self.execute_within(node, key, op, ATTEMPT_TIMEOUT).await
    }

    async fn execute_within(&self, node: usize, key: &str, op: op::Kind, limit: Duration) -> Reply {
        let timeout_ms = limit.as_millis() as u32;
        let mut request = tonic::Request::new(());
        request.extensions_mut().insert(Caller::unrestricted());
        request.extensions_mut().insert(ClientQuota::standalone());
        let commands = self.nodes[node].commands.for_request(&request).expect("a caller and a quota");
        let client = next_id();
        let id = WriteId { client, lane: 0, seq: 1, issued_at_ms: now_ms() };
        let gid = self.owner(key.as_bytes()).get();
        let op = Some(Op { kind: Some(op) });
        commands
            .command(CommandRequest { gid, id: Some(id), op, timeout_ms, ..CommandRequest::default() })
            .await
    }

    /// Executes one operation, trying the nodes in turn until the leader handles it.
    pub async fn execute(&self, key: &str, op: op::Kind) -> Reply {
        let started = Instant::now();
        loop {
            // A retry joins the end of a lock queue, so it must be able to wait longer than the last attempt.
            let limit = ATTEMPT_TIMEOUT + started.elapsed();
            let mut refusals = Vec::new();
            for node in 0..self.nodes.len() {
                let reply = self.execute_within(node, key, op.clone(), limit).await;
                if !matches!(
                    reply.code(),
                    Code::WrongLeader | Code::Timeout | Code::NotReady | Code::Overloaded
                ) {
                    return reply;
                }
                refusals.push((reply.code(), reply.message));
            }
            assert!(started.elapsed() < WAIT_TIMEOUT, "no node served {key}: {refusals:?}");
            sleep(Duration::from_millis(20)).await;
        }
    }

    pub async fn put(&self, key: &str, value: &str) -> Reply {
        self.execute(key, put(key, value, 0)).await
    }

    pub async fn get(&self, key: &str) -> Option<Bytes> {
        self.execute(key, op::Kind::Get(Get { key: to_bytes(key), any_type: false })).await.value
    }

    /// Freezes all groups concurrently. Returns their acknowledgements and the elapsed time.
    pub async fn freeze_all(&self, spec: FreezeSpec) -> (Vec<FreezeAck>, Duration) {
        let started = Instant::now();
        let acks = self.groups.iter().map(|gid| async move {
            loop {
                match freeze::freeze(self.peers(0), *gid, ConfigNum(1), spec).await {
                    Ok(ack) => return ack,
                    Err(failure) => assert!(started.elapsed() < WAIT_TIMEOUT, "{failure}"),
                }
                sleep(Duration::from_millis(5)).await;
            }
        });
        let acks = join_all(acks).await;
        (acks, started.elapsed())
    }

    pub async fn thaw_all(&self, freeze: u64) {
        let thaws = self.groups.iter().map(|gid| async move {
            freeze::thaw(self.peers(0), *gid, ConfigNum(1), freeze).await.expect("thaw the group");
        });
        join_all(thaws).await;
    }

    /// Returns a job as the controller would have it after every group has acknowledged the freeze.
    pub fn frozen_job(&self, spec: FreezeSpec, acks: &[FreezeAck]) -> Job {
        let groups = self.groups.iter().zip(acks).map(|(gid, ack)| JobGroup {
            gid: gid.get(),
            incarnation: 1,
            ack: Some(*ack),
            ..JobGroup::default()
        });
        Job {
            id: spec.migration,
            attempt: 1,
            cluster: CLUSTER.to_string(),
            shards: self.shards,
            freeze: Some(JobFreeze { id: spec.freeze, config: 1, ..JobFreeze::default() }),
            groups: groups.collect(),
            ..Job::default()
        }
    }

    pub async fn stop(self) {
        join_all(self.nodes.into_iter().map(Node::stop)).await;
    }
}

pub fn put(key: &str, value: &str, ttl_ms: u64) -> op::Kind {
    op::Kind::Put(Put { key: to_bytes(key), value: to_bytes(value), ttl_ms, ..Put::default() })
}

pub fn to_bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

pub fn now_ms() -> u64 {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
    u64::try_from(since.as_millis()).expect("the time fits in a u64")
}

/// Polls `condition` until it is true. Panics with the description `what` after [`WAIT_TIMEOUT`].
pub async fn wait_until<F: Future<Output = bool>>(what: &str, mut condition: impl FnMut() -> F) {
    let wait = async {
        while !condition().await {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(WAIT_TIMEOUT, wait)
        .await
        .unwrap_or_else(|_| panic!("timed out after {} s waiting until {what}", WAIT_TIMEOUT.as_secs()));
}

// These tests do not depend on durability, so fsync is off. Set `FLOTILLA_TEST_FSYNC` to get realistic
// timings.
fn settings() -> NodeSettings {
    let unsafe_no_fsync = std::env::var_os("FLOTILLA_TEST_FSYNC").is_none();
    NodeSettings {
        block_cache_bytes: 8 << 20,
        unsafe_no_fsync,
        balance_leaders_after_ms: 0,
        ..NodeSettings::default()
    }
}
