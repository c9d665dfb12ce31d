//! Checks that the failure of one node does not affect the Redis clients of the others.
//!
//! In an episode of the nemesis any client may lose a reply, because faults overlap and can cost a group its
//! quorum. Each round here instead has one fault in a healthy cluster. It hits the leader of the keys of a
//! [`FailoverWorkload`], to which the other nodes forward their commands.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use flotilla_env::Rng;
use flotilla_types::{GroupId, shard_of_key};
use flotilla_workload::{FailoverOptions, FailoverWorkload, RedisTarget};
use tokio::time::sleep;

use super::context::RunContext;
use crate::faults::FaultClass;

/// The faults that hit one node and leave the links between the others alone.
const CLASSES: [FaultClass; 5] =
    [FaultClass::Kill, FaultClass::Pause, FaultClass::CutPeers, FaultClass::Reset, FaultClass::HalfOpen];
/// It exceeds the time after which the other nodes give up on a silent one.
const FAULT_DURATION: Duration = Duration::from_secs(4);
/// How long the clients run after the victim has returned, and may commit what it had been sent.
const AFTERMATH: Duration = Duration::from_secs(1);
/// The requests of each client before the fault, after which the keys are contended.
const WARM_UP_REQUESTS: u64 = 10;

/// Runs a round for each suitable fault among `classes`, and records the violations. No other workload may
/// change the cluster meanwhile. Returns the number of rounds that passed.
pub(super) async fn run(
    ctx: &RunContext,
    redis: &Arc<RedisTarget>,
    classes: &[FaultClass],
    seed: u64,
) -> u64 {
    let mut passed = 0;
    for class in CLASSES.into_iter().filter(|class| classes.contains(class)) {
        let rng = Rng::new(seed).fork(class.name(), 0);
        match Box::pin(run_round(ctx, redis, class, &rng)).await {
            Ok(has_run) => passed += u64::from(has_run),
            Err(error) => ctx.recorder.violation("failover", &format!("fault {}: {error:#}", class.name())),
        }
    }
    passed
}

/// Returns `false` if some group cannot spare a node.
async fn run_round(ctx: &RunContext, redis: &Arc<RedisTarget>, class: FaultClass, rng: &Rng) -> Result<bool> {
    let limit = ctx.recovery_timeout;
    ensure!(ctx.wait_healthy(limit).await, "the cluster is not healthy beforehand");
    let status = ctx.cluster_status();
    if status.groups().into_iter().chain([0]).any(|gid| status.nodes_of(gid).len() < 3) {
        return Ok(false);
    }
    let config = ctx.client.admin().query(None).await?.config.context("the cluster has no config")?;
    let gid = *config.shards.iter().min().context("the cluster has no shard")?;
    let other_gid = config.shards.iter().max().copied().unwrap_or(gid);
    let victim = status.leader(gid).with_context(|| format!("group {gid} has no leader"))?;
    let nodes = ctx.nodes.ids();
    let options = FailoverOptions {
        seed: rng.next_u64(),
        hashtags: [("first", gid), ("second", other_gid)].map(|(name, gid)| {
            key_of_group(&format!("{}-{name}-", class.name()), &config.shards, GroupId(gid))
        }),
        healthy_nodes: (0..nodes.len()).filter(|index| nodes[*index] != victim).collect(),
        failing_nodes: Vec::new(),
        // A slow host must not make a client resend.
        timeout: limit,
    };
    let workload = FailoverWorkload::start(redis, &ctx.stopwatch, options);
    workload.wait_for_replies(WARM_UP_REQUESTS, limit).await.map_err(|reason| anyhow!(reason))?;
    *ctx.victim.lock() = Some(victim);
    let slow_down = async {
        sleep(FAULT_DURATION / 4).await;
        workload.slow_down();
    };
    let (injected, ()) = tokio::join!(class.inject(ctx, rng, FAULT_DURATION), slow_down);
    *ctx.victim.lock() = None;
    let (_, fault) = injected?.context("it does not apply")?;
    ensure!(!fault.evidence.is_empty(), "it had no visible effect");
    // The history's faults are those under its own operations, whose throughput is measured.
    ctx.recorder.event("failover", Some(victim), &format!("{}: {}", fault.kind, fault.evidence));
    ensure!(ctx.wait_healthy(limit).await, "the cluster is not healthy afterwards");
    sleep(AFTERMATH).await;
    workload.finish(limit).await.map_err(|violation| anyhow!("on node {victim}: {violation}"))?;
    Ok(true)
}

/// Returns a key that starts with `prefix` and belongs to `gid`, which must be among the shards' `owners`.
pub(super) fn key_of_group(prefix: &str, owners: &[u64], gid: GroupId) -> String {
    assert!(owners.contains(&gid.get()), "group {gid} has no shard");
    let owner = |key: &String| owners[shard_of_key(key.as_bytes(), owners.len() as u32).get() as usize];
    let mut keys = (0..).map(|number| format!("{prefix}{number}"));
    keys.find(|key| owner(key) == gid.get()).expect("the iterator is infinite")
}
