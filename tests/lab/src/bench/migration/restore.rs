//! How fast a dump comes back into another cluster, until each of its replicas has all of it.

use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_bench::ResourceSampler;
use flotilla_cli::{exit, probe};
use flotilla_proto::ctrl_v1::GroupState;
use flotilla_proto::restore_v1::RunRequest;
use serde::Serialize;

use super::testbed::Testbed;
use super::upload;

/// How long replicas may take to catch up after the cluster serves.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
/// How often they are looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A restore.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct RestoreResult {
    /// Keys.
    pub keys: u64,
    /// Files that were read.
    pub files: u64,
    /// How many nodes and groups took them.
    pub nodes: usize,
    /// The groups.
    pub groups: usize,
    /// Until the cluster served, counted and published.
    pub served_s: f64,
    /// Until every replica had all of it as well, in its log and applied.
    pub replicated_s: f64,
    /// MiB of rows a second until then.
    pub mib_per_s: f64,
    /// How many cores all nodes used meanwhile.
    pub cores: Option<f64>,
    /// By how much the memory of any node grew at most, in MiB.
    pub memory_mib: Option<f64>,
}

/// Brings the dump of a round back.
pub async fn measure(testbed: &Testbed<'_>, endpoints: &[String], round: u32) -> Result<RestoreResult> {
    testbed.wait_until_idle().await;
    let location = testbed.location(&upload::dump_name(round));
    let view = probe::cluster_view(endpoints, testbed.timeout()).await?;
    let nodes: Vec<String> = view.nodes.iter().map(|probed| probed.address.clone()).collect();
    let sampler = ResourceSampler::start(&nodes);
    let base = sampler.as_ref().map(ResourceSampler::reset);
    let file = location.credentials_file.as_ref().map(|file| file.display().to_string());
    let request =
        RunRequest { url: location.url, credentials_file: file.unwrap_or_default(), ..RunRequest::default() };
    let started = Instant::now();
    let restoring = flotilla_cli::drive_restore(testbed.client(), endpoints, &request, testbed.progress());
    let step = restoring.await?;
    if !step.failure.is_empty() {
        return Err(exit::failure(format!("{} ({})", step.failure, step.failure_code)));
    }
    let served = started.elapsed();
    let groups = wait_for_catch_up(endpoints, testbed.timeout()).await?;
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
        "restored {} keys: served after {:.1} s, on every replica after {:.1} s, {:.0} MiB/s",
        restored.keys, restored.served_s, restored.replicated_s, restored.mib_per_s
    ));
    Ok(restored)
}

/// Waits until every replica has applied what its leader had committed, and answers how many groups there are. What is applied stands
/// in the replica's log, which is synced before it is acknowledged.
async fn wait_for_catch_up(endpoints: &[String], timeout: Duration) -> Result<usize> {
    let first = probe::cluster_view(endpoints, timeout).await?;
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
        let view = probe::cluster_view(endpoints, timeout).await?;
        let is_caught_up = |(gid, replicas, goal): &(u64, usize, u64)| {
            view.replicas(*gid).filter(|(_, replica)| replica.applied >= *goal).count() >= *replicas
        };
        if goals.len() == live.len() && goals.iter().all(is_caught_up) {
            return Ok(live.len());
        }
        if started.elapsed() > CATCH_UP_TIMEOUT {
            return Err(exit::unreachable(
                "a replica of the restored cluster does not catch up: see flotilla status",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
