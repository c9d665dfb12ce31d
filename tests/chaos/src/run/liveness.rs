//! Checks that the cluster serves while a partial fault is still in effect.
//!
//! A partial fault leaves every group a working, connected quorum. Every node must therefore commit a
//! transaction that spans all shards. The simulation checks how soon that happens. This check only has to
//! tell a busy host from a cluster that waits for the fault to end.

use std::time::Duration;

use anyhow::{Result, ensure};
use flotilla_admin::Prober;
use flotilla_admin::health::{ProblemKind, assess};
use flotilla_env::net::ConnectionClass;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_proto::v1::operation::Request;
use flotilla_proto::v1::{DeleteRequest, GetRequest, Operation, TxnRequest};
use flotilla_types::slot::shard_of_key;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::context::RunContext;

const LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);
/// How soon writes must succeed after a backup's freeze that took most of [`LIVENESS_TIMEOUT`].
const THAW_TIMEOUT: Duration = Duration::from_secs(15);
const CALL_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Records a violation for each node through which no transaction across all shards commits.
pub(super) async fn check(ctx: &RunContext, fault: &str) {
    let started = Instant::now();
    let check_node = async |(node, address): (u64, String)| {
        let mut frozen = Duration::ZERO;
        let mut last_frozen_at = Instant::now();
        let mut sampled_at = Instant::now();
        let mut has_read = false;
        while let Err(mut error) = write_to_every_shard(ctx, node, &address).await {
            let is_frozen = is_frozen_for_backup(ctx);
            if is_frozen {
                // A frozen cluster must refuse writes, but it must still serve reads.
                match read_every_shard(ctx, node, &address).await {
                    Ok(()) => has_read = true,
                    Err(read_error) => error = read_error,
                }
                frozen += sampled_at.elapsed();
                last_frozen_at = Instant::now();
            }
            sampled_at = Instant::now();
            if !every_group_can_lose_a_voter(ctx) {
                return;
            }
            if started.elapsed() >= LIVENESS_TIMEOUT {
                let was_frozen_long = frozen >= LIVENESS_TIMEOUT / 2 && has_read;
                if was_frozen_long && is_frozen {
                    return;
                }
                if !was_frozen_long || last_frozen_at.elapsed() >= THAW_TIMEOUT {
                    let waited = started.elapsed();
                    let message =
                        format!("during {fault}, node {node} did not serve for {waited:.0?}: {error}");
                    return ctx.recorder.violation("availability", &message);
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    };
    join_all(ctx.nodes.addresses().into_iter().map(check_node)).await;
}

/// Records a violation unless the hung disk of `node` is reported and the node hands over its groups. Under a
/// light load, writes alone would show nothing, because they succeed until the memtables are full.
pub(crate) async fn check_hung_disk(ctx: &RunContext, fault: &str, node: u64) {
    let deadline = Instant::now() + LIVENESS_TIMEOUT;
    while let Err(error) = ensure_reported_and_deposed(ctx, node).await {
        if Instant::now() >= deadline {
            let message = format!("after {LIVENESS_TIMEOUT:?} of {fault} on node {node}: {error}");
            return ctx.recorder.violation("availability", &message);
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn ensure_reported_and_deposed(ctx: &RunContext, node: u64) -> Result<()> {
    let endpoints: Vec<String> = ctx.nodes.addresses().into_iter().map(|(_, address)| address).collect();
    let view = Prober::new(ctx.env.clone(), CALL_TIMEOUT).view(&endpoints).await?;
    let problems = assess(&view).problems;
    let is_reported =
        problems.iter().any(|it| it.kind == ProblemKind::DiskStalled && it.nodes.contains(&node));
    ensure!(is_reported, "the disk is not among the problems {problems:?}");
    let leads =
        view.active_groups().any(|group| view.leader(group.gid).is_some_and(|(leader, _)| leader == node));
    ensure!(!leads || !every_group_can_lose_a_voter(ctx), "the node still leads a group");
    Ok(())
}

/// Records a violation unless the link between two nodes is reported as broken.
pub(crate) async fn check_link_is_reported(ctx: &RunContext, fault: &str, link: (u64, u64)) {
    let deadline = Instant::now() + LIVENESS_TIMEOUT;
    while let Err(error) = ensure_link_is_reported(ctx, link).await {
        if Instant::now() >= deadline {
            let message = format!("after {LIVENESS_TIMEOUT:?} of {fault} on the link {link:?}: {error}");
            return ctx.recorder.violation("availability", &message);
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn ensure_link_is_reported(ctx: &RunContext, (from, to): (u64, u64)) -> Result<()> {
    let endpoints: Vec<String> = ctx.nodes.addresses().into_iter().map(|(_, address)| address).collect();
    let view = Prober::new(ctx.env.clone(), CALL_TIMEOUT).view(&endpoints).await?;
    let problems = assess(&view).problems;
    let is_reported = problems.iter().any(|it| {
        it.kind == ProblemKind::PeerUnreachable && it.nodes.contains(&from) && it.nodes.contains(&to)
    });
    // Only nodes that share a group probe their link, and the admin workload moves replicas.
    let status = ctx.cluster_status();
    let mut groups = status.members.keys().map(|gid| status.nodes_of(*gid));
    let is_needed = groups.any(|nodes| nodes.contains(&from) && nodes.contains(&to));
    ensure!(is_reported || !is_needed, "the link is not among the problems {problems:?}");
    Ok(())
}

/// A backup that freezes writes until it is done may itself be waiting for the faulty disk or link.
fn is_frozen_for_backup(ctx: &RunContext) -> bool {
    let status = ctx.cluster_status();
    let Some((_, controller)) = status.leader_replica(0) else { return false };
    controller.jobs.iter().any(|job| job.frozen && !job.is_terminal())
}

/// The admin workload may have shrunk a group, whose quorum then depends on the faulty disk or link.
fn every_group_can_lose_a_voter(ctx: &RunContext) -> bool {
    let groups = ctx.cluster_status().members;
    groups.values().all(|members| members.iter().filter(|(_, _, is_voter)| *is_voter).count() >= 3)
}

/// Deletes one absent key in each shard. That passes through the log of every group, but leaves no data that
/// the history would have to explain.
async fn write_to_every_shard(ctx: &RunContext, node: u64, address: &str) -> Result<()> {
    let delete = |key: String| Request::Delete(DeleteRequest { key: key.into(), ..DeleteRequest::default() });
    let operations = key_of_every_shard(ctx, node)?.map(|key| Operation { request: Some(delete(key)) });
    let txn = TxnRequest { then_ops: operations.collect(), ..TxnRequest::default() };
    let mut gateway = KvClient::new(ctx.env.network.connect(address, ConnectionClass::Client)?);
    timeout(CALL_TIMEOUT, gateway.txn(txn)).await??;
    Ok(())
}

async fn read_every_shard(ctx: &RunContext, node: u64, address: &str) -> Result<()> {
    let mut gateway = KvClient::new(ctx.env.network.connect(address, ConnectionClass::Client)?);
    let deadline = Instant::now() + CALL_TIMEOUT;
    for (shard, key) in key_of_every_shard(ctx, node)?.enumerate() {
        let get = timeout_at(deadline, gateway.get(GetRequest { key: key.into(), ..GetRequest::default() }));
        let response = get.await;
        ensure!(matches!(response, Ok(Ok(_))), "a read of the frozen shard {shard} returned {response:?}");
    }
    Ok(())
}

fn key_of_every_shard(ctx: &RunContext, node: u64) -> Result<impl Iterator<Item = String>> {
    let shards = u32::try_from(ctx.client.config().shards.len())?;
    Ok((0..shards).filter_map(move |shard| {
        let mut keys = (0..u32::MAX).map(|number| format!("liveness-{node}-{number}"));
        keys.find(|key| shard_of_key(key.as_bytes(), shards).0 == shard)
    }))
}
