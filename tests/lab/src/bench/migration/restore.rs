//! Measures the restore of a dump into another cluster, until every replica has applied all of it.

use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_bench::ResourceSampler;
use flotilla_cli::{exit, probe};
use flotilla_proto::ctrl_v1::GroupState;
use flotilla_proto::restore_v1::RunRequest;
use serde::Serialize;

use super::testbed::Testbed;
use super::upload;

/// The time that replicas get to catch up after the cluster starts serving.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval at which the replicas' applied indexes are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The results of one restore.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct RestoreResult {
    /// The number of restored keys.
    pub keys: u64,
    /// The number of dump files read.
    pub files: u64,
    /// The number of nodes in the destination cluster.
    pub nodes: usize,
    /// The number of groups in the destination cluster.
    pub groups: usize,
    /// The seconds until the restore had finished and the cluster was serving.
    pub served_s: f64,
    /// The seconds until every replica had also applied the restored data.
    pub replicated_s: f64,
    /// The uncompressed size of the dump in MiB, divided by `replicated_s`.
    pub mib_per_s: f64,
    /// The average number of CPU cores that all nodes used together, or `None` if they are not on this host.
    pub cores: Option<f64>,
    /// The largest growth of any node's memory in MiB, or `None` if the nodes are not on this host.
    pub memory_mib: Option<f64>,
}

/// Restores the dump of backup number `round` into the cluster at `endpoints`.
pub async fn measure(testbed: &Testbed<'_>, endpoints: &[String], round: u32) -> Result<RestoreResult> {
    testbed.wait_until_idle().await;
    let location = testbed.location(&upload::dump_name(round));
    let global = testbed.global.with(endpoints, testbed.timeout());
    let view = probe::cluster_view(&global).await?;
    let nodes: Vec<String> = view.nodes.iter().map(|probed| probed.address.clone()).collect();
    let sampler = ResourceSampler::start(&nodes);
    let base = sampler.as_ref().map(ResourceSampler::reset);
    let request =
        RunRequest { url: location.url, credentials: testbed.credentials_name(), ..RunRequest::default() };
    let started = Instant::now();
    let restoring = flotilla_cli::drive_restore(testbed.client(), endpoints, &request, testbed.progress());
    let step = restoring.await?;
    if !step.failure.is_empty() {
        return Err(exit::failure(format!("{} ({})", step.failure, step.failure_code)));
    }
    let served = started.elapsed();
    let groups = wait_for_catch_up(&global).await?;
    let replicated = started.elapsed();
    let usage = sampler.as_ref().zip(base.as_ref()).map(|(sampler, base)| sampler.usage_since(base));
    let seconds = replicated.as_secs_f64();
    let restored = RestoreResult {
        keys: step.keys,
        files: step.files,
        nodes: nodes.len(),
        groups,
        served_s: served.as_secs_f64(),
        replicated_s: seconds,
        mib_per_s: testbed.raw_mib(round).await? / seconds,
        cores: usage.map(|usage| usage.cpu.as_secs_f64() / seconds),
        memory_mib: usage.map(|usage| usage.memory_mib()),
    };
    testbed.println(format_args!(
        "restored {} keys: serving after {:.1} s, fully replicated after {:.1} s, {:.0} MiB/s",
        restored.keys, restored.served_s, restored.replicated_s, restored.mib_per_s
    ));
    Ok(restored)
}

/// Waits until every replica has applied its leader's current commit index, and returns the number of groups.
/// A replica fsyncs log entries before acknowledging them, so this includes the cost of making the data
/// durable.
async fn wait_for_catch_up(global: &flotilla_cli::GlobalArgs) -> Result<usize> {
    let first = probe::cluster_view(global).await?;
    let live: Vec<_> = first
        .registry
        .groups
        .iter()
        .filter(|group| group.gid != 0 && group.state() == GroupState::Live)
        .collect();
    let goals = live.iter().filter_map(|group| {
        let (_, leader) = first.leader(group.gid)?;
        Some((group.gid, group.replicas.len(), leader.committed))
    });
    let goals: Vec<_> = goals.collect();
    let started = Instant::now();
    loop {
        let view = probe::cluster_view(global).await?;
        let is_caught_up = |(gid, replicas, goal): &(u64, usize, u64)| {
            view.replicas(*gid).filter(|(_, replica)| replica.applied >= *goal).count() >= *replicas
        };
        if goals.len() == live.len() && goals.iter().all(is_caught_up) {
            return Ok(live.len());
        }
        if started.elapsed() > CATCH_UP_TIMEOUT {
            return Err(exit::unreachable(
                "a replica of the restored cluster did not catch up within 5 minutes: see `flotilla status`",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
