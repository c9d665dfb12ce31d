//! Checks that a cluster serves while faults last, and that its diagnosis is true.
//!
//! The checks act as an application and an operator would: they call the nodes' gateways, and assess the
//! cluster as `flotilla status` does. Their operations are not part of the history.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use flotilla_admin::Prober;
use flotilla_admin::health::{self, Health};
use flotilla_client::{AdminCode, Client, ErrorKind};
use flotilla_env::net::GrpcService;
use flotilla_proto::v1;
use flotilla_proto::v1::kv_client::KvClient;
use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, sleep};
use tonic::{Request, Status};

use crate::liveness::key_in_shard;
use crate::net::{HostId, address, connect};
use crate::observe::{self, Digests};
use crate::world::World;

/// The time within which a working, connected quorum must serve again.
pub const FAILOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of one call. It covers a leader transfer, but not the detection of a fault.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two rounds of calls after a failed round, and after a successful one.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// The terms that a group may begin after a failover, because the scheduler still balances leaders.
const NEW_TERMS_MAX: u64 = 2;
/// The client number of the checks.
const CLIENT_NUMBER: u64 = 930;

/// Returns the diagnosis that `flotilla status` would print.
pub async fn diagnose(world: &World) -> Health {
    let prober = Prober::new(world.client_env(CLIENT_NUMBER), CALL_TIMEOUT);
    let endpoints: Vec<String> = world.host_ids().into_iter().map(address).collect();
    let mut view = prober.view(&endpoints).await.unwrap_or_default();
    prober.add_details(&mut view).await;
    health::assess(&view)
}

/// Waits until the cluster is reported as healthy.
///
/// # Errors
/// Fails with the worst problem after `limit`.
pub async fn wait_until_healthy(world: &World, limit: Duration) -> Result<(), String> {
    let started = Instant::now();
    while let Some(problem) = diagnose(world).await.worst_problem() {
        if started.elapsed() >= limit {
            return Err(format!("the cluster is not healthy after {limit:?}: {problem}"));
        }
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Checks that a write to every shard succeeds, or that the cluster is not reported as healthy.
///
/// # Errors
/// Fails if a write times out between two diagnoses that both say healthy.
pub async fn check_healthy_implies_writable(world: &World, client: &Client) -> Result<(), String> {
    let client = client.with_timeout(FAILOVER_TIMEOUT);
    let write = async |shard| {
        let written = client.put(key_in_shard("health-", shard, world.shards()), "value").await;
        written
            .map_err(|error| format!("the cluster is healthy, but a write to shard {shard} failed: {error}"))
    };
    let mut result = Ok(());
    // A stall shows only while work waits, so the first write precedes the first diagnosis.
    for _ in 0..2 {
        let Err(failure) = try_join_all((0..world.shards()).map(&write)).await else { return Ok(()) };
        if !diagnose(world).await.is_healthy() {
            world.count("outages_reported", 1);
            return Ok(());
        }
        result = Err(failure);
    }
    result
}

/// Waits until writes, reads, transactions across groups and writes to the controller succeed through the
/// gateway of each of `nodes`. Returns how long that took.
///
/// # Errors
/// Fails if a call that began after [`FAILOVER_TIMEOUT`] fails.
pub async fn wait_until_serving(world: &World, nodes: &[HostId]) -> Result<Duration, String> {
    let started = Instant::now();
    try_join_all(nodes.iter().map(|node| call_for(world, *node, Duration::ZERO))).await?;
    Ok(started.elapsed())
}

/// Checks that the cluster serves through each of `nodes` within [`FAILOVER_TIMEOUT`], and then for
/// `duration` without a failed call and without flapping leaders.
///
/// # Errors
/// Fails with the first call or group that violates this.
pub async fn check_keeps_serving(world: &World, nodes: &[HostId], duration: Duration) -> Result<(), String> {
    let calls = try_join_all(nodes.iter().map(|node| call_for(world, *node, FAILOVER_TIMEOUT + duration)));
    let terms_after_failover = async {
        sleep(FAILOVER_TIMEOUT).await;
        Ok(leader_terms(world))
    };
    let (_, before) = tokio::try_join!(calls, terms_after_failover)?;
    for (gid, term) in leader_terms(world) {
        if let Some(first) = before.get(&gid).filter(|first| term > **first + NEW_TERMS_MAX) {
            return Err(format!("the leader of group {gid} flaps: terms {first} to {term} in {duration:?}"));
        }
    }
    Ok(())
}

/// Returns the term of each group's leader, by gid.
fn leader_terms(world: &World) -> BTreeMap<u64, u64> {
    let views = observe::poll_nodes(world, Digests::Skip);
    let gids = views.iter().flat_map(|view| view.replicas.iter().flatten()).map(|replica| replica.gid);
    gids.filter_map(|gid| Some((gid, observe::find_leader(&views, gid)?.1.term))).collect()
}

/// Returns one shard of each group that has any, by gid.
pub fn shard_of_each_group(world: &World) -> BTreeMap<u64, u32> {
    let views = observe::poll_nodes(world, Digests::Skip);
    let replicas = views.iter().flat_map(|view| view.replicas.iter().flatten());
    replicas.filter_map(|replica| Some((replica.gid, replica.shards.first()?.shard))).collect()
}

/// Calls the gateway of `node` in rounds, until one succeeds after `duration`.
async fn call_for(world: &World, node: HostId, duration: Duration) -> Result<(), String> {
    let kv = KvClient::new(connect(&world.client_env(CLIENT_NUMBER), &address(node)));
    let gateway = Gateway { world, node, kv };
    let started = Instant::now();
    loop {
        let began = started.elapsed();
        match Box::pin(gateway.round()).await {
            Ok(()) if started.elapsed() >= duration => return Ok(()),
            Ok(()) => sleep(ROUND_INTERVAL).await,
            Err(_) if began < FAILOVER_TIMEOUT => sleep(RETRY_INTERVAL).await,
            Err(failure) => return Err(format!("through node {node}, after {began:?}: {failure}")),
        }
    }
}

/// A connection to one node's gateway.
struct Gateway<'a> {
    world: &'a World,
    node: HostId,
    kv: KvClient<GrpcService>,
}

impl Gateway<'_> {
    /// Makes every kind of call, all at once.
    async fn round(&self) -> Result<(), String> {
        let shards = shard_of_each_group(self.world);
        if shards.is_empty() {
            return Err("no running replica has a shard".to_owned());
        }
        let groups = join_all(shards.iter().map(|(gid, shard)| self.write_and_read(*gid, *shard)));
        let (groups, transaction, controller) =
            tokio::join!(groups, self.transact(&shards), self.write_to_controller());
        groups.into_iter().chain([transaction, controller]).collect()
    }

    /// Returns a write of a key that no other node's calls use.
    fn put(&self, name: &str, shard: u32) -> v1::PutRequest {
        let key = key_in_shard(&format!("{name}-{}-", self.node), shard, self.world.shards());
        v1::PutRequest { key: key.into(), value: Bytes::from("value"), ..Default::default() }
    }

    async fn write_and_read(&self, gid: u64, shard: u32) -> Result<(), String> {
        let put = self.put("serving", shard);
        let get = v1::GetRequest { key: put.key.clone(), stale: false };
        let written = self.kv.clone().put(with_timeout(put)).await;
        let written = written.map_err(failed(format!("a write to group {gid}")))?.into_inner().version;
        let read = self.kv.clone().get(with_timeout(get)).await;
        let read = read.map_err(failed(format!("a read from group {gid}")))?.into_inner().version;
        assert!(
            read >= written,
            "group {gid} returned version {read} after it acknowledged version {written}"
        );
        Ok(())
    }

    async fn transact(&self, shards: &BTreeMap<u64, u32>) -> Result<(), String> {
        // During a move, two groups have the same shard.
        let shards: BTreeSet<u32> = shards.values().copied().collect();
        let puts = shards.iter().map(|shard| v1::operation::Request::Put(self.put("serving-txn", *shard)));
        let then_ops = puts.map(|put| v1::Operation { request: Some(put) }).collect();
        let request = with_timeout(v1::TxnRequest { then_ops, ..Default::default() });
        self.kv.clone().txn(request).await.map(drop).map_err(failed("a transaction across groups"))
    }

    /// Commits an entry to the controller's log. No lock has token 0, so the entry changes nothing.
    async fn write_to_controller(&self) -> Result<(), String> {
        let deadline = Instant::now() + CALL_TIMEOUT;
        let mut failure = "the node is down".to_owned();
        while let Some(admin) = self.world.host(self.node).with_node(|node| node.admin(deadline)).flatten() {
            let Err(error) = Box::pin(admin.unlock_migrations(0)).await else { return Ok(()) };
            failure = error.to_string();
            match error.kind() {
                ErrorKind::Admin(AdminCode::NotFound | AdminCode::Refused) => return Ok(()),
                // The client also reports a refusal in this way if an earlier attempt was lost.
                ErrorKind::Unknown => {}
                _ => break,
            }
        }
        Err(format!("a write to the controller failed: {failure}"))
    }
}

fn with_timeout<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(CALL_TIMEOUT);
    request
}

fn failed(call: impl std::fmt::Display) -> impl FnOnce(Status) -> String {
    move |status| format!("{call} failed: {}", status.message())
}
