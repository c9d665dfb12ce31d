//! The client host of the TCP simulation: bootstraps the cluster, runs the workload, and checks recovery
//! after the faults.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_client::{Client, ClientOptions};
use flotilla_env::failpoints::Failpoints;
use flotilla_proto::ctrl_v1::NewGroup;
use flotilla_workload::{
    AdminOptions, AdminWorkload, MemorySink, Stopwatch, Workload, WorkloadContext, WorkloadOptions,
    final_reads,
};
use tokio::time::{Instant, sleep, timeout};

use super::{NODES, RunPhase, SHARDS, SharedState, address, elapsed_ns, environment};
use crate::liveness::key_in_shard;
use crate::plan::random_admin_weights;
use flotilla_env::Rng;

/// The time limit for bootstrap and for each recovery step.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The client numbers outside the main workload.
const HARNESS_CLIENT: u64 = 900;
const FIRST_READER_CLIENT: u64 = 910;
const FIRST_ADMIN_CLIENT: u64 = 500;

/// Runs all phases and records a failure as a liveness violation.
pub(super) async fn run(shared: Arc<SharedState>, history: Arc<MemorySink>, rng: Rng) {
    let endpoints: Vec<String> = (1..=NODES).map(address).collect();
    let env_factory = {
        let rng = rng.fork("clients", 0);
        move |number: u64| {
            environment(rng.fork("client", number).fork("at", elapsed_ns()), &Failpoints::none())
        }
    };
    let context =
        WorkloadContext::new(ClientOptions::new(endpoints), env_factory, Stopwatch::start(), history);
    if let Err(reason) = run_phases(&shared, &context, &rng).await {
        shared.record_violation("liveness", reason);
    }
    shared.enter(RunPhase::Healed);
}

async fn run_phases(shared: &Arc<SharedState>, context: &WorkloadContext, rng: &Rng) -> Result<(), String> {
    let client = timeout(RECOVERY_TIMEOUT, bootstrap(context))
        .await
        .map_err(|_| format!("the cluster did not form within {RECOVERY_TIMEOUT:?}"))?;
    let options = WorkloadOptions {
        clients: 6,
        workers_per_key: 3,
        uses_gateway: true,
        seed: rng.range(0, u64::MAX - 1),
        ..WorkloadOptions::default()
    };
    let workload = Workload::start(options, context);
    let groups = vec![(1, vec![1, 2, 3]), (2, vec![1, 2, 3])];
    let options = AdminOptions {
        seed: rng.range(0, u64::MAX - 1),
        admins: 1,
        first_client: FIRST_ADMIN_CLIENT,
        groups,
        weights: random_admin_weights(rng),
        ..AdminOptions::default()
    };
    let admins = AdminWorkload::start(options, context);
    shared.enter(RunPhase::Faults);
    while shared.phase() != RunPhase::Healed {
        sleep(POLL_INTERVAL).await;
    }
    let stuck = |message: &'static str| {
        move |_| format!("{message} did not return within {RECOVERY_TIMEOUT:?} of healing")
    };
    timeout(RECOVERY_TIMEOUT, admins.stop()).await.map_err(stuck("an administrator's call"))?;
    workload.wait_for_acks(20, RECOVERY_TIMEOUT).await.map_err(|stalled| stalled.to_string())?;
    let stats = timeout(RECOVERY_TIMEOUT, workload.stop()).await.map_err(stuck("a client's call"))?;
    shared.acked.store(stats.ok, Ordering::SeqCst);
    for shard in 0..SHARDS {
        let written =
            client.with_timeout(RECOVERY_TIMEOUT).put(key_in_shard("last-", shard, SHARDS), "last").await;
        written.map_err(|error| format!("the final write to shard {shard} failed: {error}"))?;
    }
    final_reads(context, FIRST_READER_CLIENT, stats.keys, RECOVERY_TIMEOUT)
        .await
        .map_err(|error| error.to_string())?;
    wait_for_equal_digests(&client).await
}

/// Waits until all nodes have registered, then joins two groups.
async fn bootstrap(context: &WorkloadContext) -> Client {
    let client = loop {
        match Box::pin(context.connect(HARNESS_CLIENT)).await {
            Ok(client) => break client,
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    };
    let registered =
        async || client.admin().registry().await.map_or(0, |registered| registered.nodes.len() as u64);
    while registered().await < NODES {
        sleep(POLL_INTERVAL).await;
    }
    let groups = || (1..=2).map(|gid| NewGroup { gid, nodes: (1..=NODES).collect() }).collect();
    while client.admin().join(groups()).await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
    client
}

/// Waits until the replicas of each group report the same digest at the same index.
async fn wait_for_equal_digests(client: &Client) -> Result<(), String> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        let mut mismatch = None;
        for gid in 0..=2 {
            let digests = client.digests(gid).await;
            let all: Vec<_> =
                digests.iter().map(|digest| (digest.node, digest.response.as_ref().ok())).collect();
            let equal = all.windows(2).all(|pair| pair[0].1 == pair[1].1);
            if all.len() < NODES as usize || !equal || all.iter().any(|(_, response)| response.is_none()) {
                mismatch = Some(format!("group {gid}: replicas differ or do not respond: {all:?}"));
            }
        }
        match mismatch {
            None => return Ok(()),
            Some(reason) if Instant::now() > deadline => return Err(reason),
            Some(_) => sleep(POLL_INTERVAL).await,
        }
    }
}
