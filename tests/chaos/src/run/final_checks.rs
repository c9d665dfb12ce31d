//! Checks that run after all faults are healed: the cluster must recover, serve writes and reads, converge,
//! and have no leaks.

use std::time::Duration;

use flotilla_checker::history::NodeView;
use flotilla_checker::invariants::convergence::{self, ExpectedState};
use flotilla_client::ClientError;
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState};
use flotilla_workload::{OpMix, RedisTarget, Workload, WorkloadContext, WorkloadOptions, final_reads};
use tokio::time::{Instant, sleep};

use super::context::RunContext;
use crate::node::poller::StatusPoller;
use crate::node::resources::ResourceUsage;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The first client ids of the final writers and the final readers.
const FINAL_WRITER_ID_BASE: u64 = 2_000_000;
const FINAL_READER_ID_BASE: u64 = 3_000_000;

/// Restarts stopped nodes and waits until all replicas are healthy. The workload is still running at this
/// point.
pub(crate) async fn wait_for_recovery(ctx: &RunContext) {
    ctx.restart_stopped_nodes();
    ctx.expect_healthy(ctx.recovery_timeout, "all faults were healed").await;
    remove_move_rate_limit(ctx).await;
}

/// Removes the rate limit on moves. It exists so that faults hit moves in progress, and at that rate the
/// backlog of a long run would outlast the recovery timeout.
async fn remove_move_rate_limit(ctx: &RunContext) {
    let admin = ctx.client.with_timeout(ctx.recovery_timeout).admin();
    if let Err(error) = admin.configure("move-bytes-per-second", "0").await {
        ctx.recorder.violation("convergence", &format!("cannot remove the rate limit on moves: {error}"));
    }
}

/// Waits until every form of Redis request has been acknowledged, so that the run does not pass vacuously.
pub(crate) async fn wait_for_redis_coverage(ctx: &RunContext, redis: &RedisTarget) {
    let deadline = Instant::now() + ctx.recovery_timeout;
    while !redis.missing_forms().is_empty() && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    for form in redis.missing_forms() {
        ctx.recorder
            .violation("non-vacuity", &format!("no Redis request of the form {form} was acknowledged"));
    }
}

/// Checks that writes succeed, all replicas converge, and every key can be read. Runs after the workload has
/// stopped.
pub(crate) async fn check_final_state(
    ctx: &RunContext,
    client_factory: &WorkloadContext,
    poller: &StatusPoller,
    shards: u32,
    mut keys: Vec<String>,
) {
    keys.append(&mut run_final_writes(ctx, client_factory, shards).await);
    let recovery_timeout = ctx.recovery_timeout;
    if let Err(missing) = wait_for_convergence(ctx, poller).await {
        let missing = missing.join("; ");
        ctx.recorder.violation(
            "convergence",
            &format!("the healed cluster did not converge within {recovery_timeout:?}: {missing}"),
        );
    }
    if let Err(unread) = final_reads(client_factory, FINAL_READER_ID_BASE, keys, recovery_timeout).await {
        ctx.recorder.violation("convergence", &unread);
    }
}

/// Checks that no idle node has significantly more open files or threads than `baseline`. Returns the highest
/// usage across the nodes.
pub(crate) async fn check_resource_leaks(ctx: &RunContext, baseline: ResourceUsage) -> ResourceUsage {
    let deadline = Instant::now() + ctx.recovery_timeout;
    loop {
        let all = ctx.nodes.resource_usage();
        let leaks: Vec<_> = all.iter().filter(|(_, usage)| usage.is_leak(baseline)).collect();
        if leaks.is_empty() || Instant::now() >= deadline {
            for (node, usage) in leaks {
                let message =
                    format!("possible leak on idle node {node}: {usage:?}; the baseline was {baseline:?}");
                ctx.recorder.violation("process-health", &message);
            }
            return ResourceUsage::max_of(&all);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Appends to twice as many keys as there are shards, and returns the keys. Records a violation unless every
/// append is acknowledged.
async fn run_final_writes(ctx: &RunContext, client_factory: &WorkloadContext, shards: u32) -> Vec<String> {
    let ops_per_client = u64::from(shards) * 2;
    let plan = WorkloadOptions {
        clients: 4,
        workers_per_key: 4,
        append_keys: usize::try_from(shards).unwrap_or(1) * 2,
        shared_keys: 0,
        prefix: "last-".to_owned(),
        mix: OpMix { get: 0, put: 0, append: 1, delete: 0, swap: 0 },
        think_time: Duration::ZERO..Duration::from_millis(1),
        txn_per_mille: 0,
        scan_per_mille: 0,
        expire_per_mille: 0,
        counter_per_mille: 0,
        repeat_per_mille: 0,
        short_timeout_per_mille: 0,
        reconnect_per_mille: 0,
        ops_per_client: Some(ops_per_client),
        first_client: FINAL_WRITER_ID_BASE,
        ..WorkloadOptions::default()
    };
    let expected = ops_per_client * plan.clients as u64;
    let workload = Workload::start(plan, client_factory);
    // Without a limit, the clients would wait forever for a cluster that has not recovered.
    let stats = match workload.wait_for_acks(expected - workload.acked(), ctx.recovery_timeout).await {
        Ok(()) => workload.join().await,
        Err(_) => workload.stop().await,
    };
    if stats.ok < expected {
        let message = format!(
            "of {expected} final writes to the healed cluster, {} were acknowledged, \
             {} were refused and {} have an unknown outcome",
            stats.ok, stats.failed, stats.unknown
        );
        ctx.recorder.violation("convergence", &message);
    }
    stats.keys
}

/// Waits until the cluster matches the latest config and all replicas of each group have equal digests. On
/// timeout, returns the unmet conditions.
async fn wait_for_convergence(ctx: &RunContext, poller: &StatusPoller) -> Result<(), Vec<String>> {
    let deadline = Instant::now() + ctx.recovery_timeout;
    loop {
        let missing = match expected_state(ctx).await {
            Ok(expected) => {
                let views = poller.views_with_digests().await;
                [
                    convergence::unmet_conditions(&views, &expected),
                    views.iter().flat_map(missing_digests).collect(),
                ]
                .concat()
            }
            Err(error) => vec![format!("cannot query the controller: {error}")],
        };
        if missing.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(missing);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns a message for each replica without a digest. Without this check, replicas that all failed to
/// compute one would compare as equal.
fn missing_digests(view: &NodeView) -> impl Iterator<Item = String> {
    let undigested = view.replicas.iter().flatten().filter(|replica| replica.digest.is_none());
    undigested.map(|replica| format!("node {} returned no digest for group {}", view.node, replica.gid))
}

async fn expected_state(ctx: &RunContext) -> Result<ExpectedState, ClientError> {
    let admin = ctx.client.admin();
    let config = admin.query(None).await?.config.unwrap_or_default();
    let groups = admin.registry().await?.groups;
    let live = groups.into_iter().filter(|group| group.state() == GroupState::Live);
    let nodes = |group: GroupRecord| group.replicas.iter().map(|replica| replica.node).collect();
    let groups = live.map(|group| (group.gid, nodes(group))).collect();
    Ok(ExpectedState { config: config.num, owners: config.shards, groups })
}
