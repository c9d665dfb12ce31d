//! The end of a run: everything is healed, and must come back, settle and agree.

use std::time::Duration;

use flotilla_checker::history::NodeView;
use flotilla_checker::invariants::convergence::{self, ExpectedState};
use flotilla_client::ClientError;
use flotilla_proto::ctrl_v1::{GroupRecord, GroupState};
use flotilla_workload::{OpMix, Workload, WorkloadContext, WorkloadOptions, final_reads};
use tokio::time::{Instant, sleep};

use super::context::RunContext;
use crate::node::resources::ResourceUsage;
use crate::node::watch::StatusPoller;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The numbers of the clients that write and read last.
const FINAL_WRITER_ID_BASE: u64 = 2_000_000;
const FINAL_READER_ID_BASE: u64 = 3_000_000;

/// Waits until all replicas are there, while load goes on.
pub(crate) async fn wait_for_recovery(ctx: &RunContext) {
    ctx.restart_stopped_nodes();
    ctx.expect_healthy(ctx.recovery_timeout, "all was healed").await;
}

/// After the load: writes and reads must succeed, all must settle and agree.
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
            &format!("not converged within {recovery_timeout:?} after all was healed: {missing}"),
        );
    }
    if let Err(unread) = final_reads(client_factory, FINAL_READER_ID_BASE, keys, recovery_timeout).await {
        ctx.recorder.violation("convergence", &unread.to_string());
    }
}

/// I13: nodes at rest hold hardly more files and threads than those of the new cluster did. Gives the most that one holds.
pub(crate) async fn check_resource_leaks(ctx: &RunContext, baseline: ResourceUsage) -> ResourceUsage {
    let deadline = Instant::now() + ctx.recovery_timeout;
    loop {
        let all = ctx.nodes.resource_usage();
        let leaks: Vec<_> = all.iter().filter(|(_, usage)| usage.is_leak(baseline)).collect();
        if leaks.is_empty() || Instant::now() >= deadline {
            for (node, usage) in leaks {
                let message =
                    format!("node {node} at rest: {usage:?}; in the new cluster, at most {baseline:?}");
                ctx.recorder.violation("process-health", &message);
            }
            return ResourceUsage::max_of(&all);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Appends to many keys: each must be acknowledged. Gives the keys.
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
        batch_per_mille: 0,
        scan_per_mille: 0,
        expire_per_mille: 0,
        short_timeout_per_mille: 0,
        reconnect_per_mille: 0,
        ops_per_client: Some(ops_per_client),
        first_client: FINAL_WRITER_ID_BASE,
        ..WorkloadOptions::default()
    };
    let expected = ops_per_client * plan.clients as u64;
    let stats = Workload::start(plan, client_factory).join().await;
    if stats.ok < expected {
        let message = format!(
            "of {expected} last writes to the healed cluster, {} were acknowledged, {} refused, {} of unknown outcome",
            stats.ok, stats.failed, stats.unknown
        );
        ctx.recorder.violation("convergence", &message);
    }
    stats.keys
}

/// Waits until everything is as the newest configuration says, and all replicas of a group hold the same.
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
            Err(error) => vec![format!("the controller does not answer: {error}")],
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

/// Replicas that all fail to tell their digests would look equal.
fn missing_digests(view: &NodeView) -> impl Iterator<Item = String> {
    let undigested = view.replicas.iter().flatten().filter(|replica| replica.digest.is_none());
    undigested.map(|replica| format!("node {} tells no digest of group {}", view.node, replica.gid))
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
