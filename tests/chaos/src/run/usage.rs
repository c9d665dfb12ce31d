//! Samples each node's memory, open files and disk use, and checks that they level off in a long run.
//!
//! A restart releases memory and files, so only a run whose faults restart no node can show a slow leak of
//! those.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_workload::HttpTarget;
use tokio::time::{sleep, timeout};

use super::context::RunContext;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const METRICS_INTERVAL: Duration = Duration::from_secs(60);
const METRICS_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of equal periods for which the use is reported.
const PERIODS: usize = 6;
/// The shortest run in whose first third the caches, logs and change feeds reach their sizes.
const CHECKED_DURATION_MIN: Duration = Duration::from_secs(30 * 60);
/// The name of each resource, and the growth per node that is tolerated in addition to a fifth. The workload
/// keeps all its keys, and moves make the use fluctuate.
const RESOURCES: [(&str, u64); 3] = [("memory in MiB", 16), ("open files", 10), ("disk in MiB", 32)];

/// For each resource and node, the median use in each sixth of the fault phase. It is 0 if the node was down.
pub type UsageOverTime = BTreeMap<&'static str, BTreeMap<u64, Vec<u64>>>;

/// The use of [`RESOURCES`] by each node that responded at one time.
type Sample = BTreeMap<u64, [u64; 3]>;

/// Samples the nodes until `faults` ends, and records a violation for each resource that keeps growing.
pub(super) async fn measure(ctx: &RunContext, faults: impl Future<Output = ()>) -> UsageOverTime {
    let started = tokio::time::Instant::now();
    let mut samples = Vec::new();
    let sampling = async {
        loop {
            samples.push(sample(ctx));
            sleep(SAMPLE_INTERVAL).await;
        }
    };
    tokio::select! {
        () = faults => {}
        () = sampling => {}
        () = save_metrics(ctx) => {}
    }
    let usage = summarize(&samples, &ctx.nodes.ids());
    ctx.recorder.event("usage", None, &format!("{usage:?}"));
    if started.elapsed() >= CHECKED_DURATION_MIN {
        find_growth(&usage).iter().for_each(|message| ctx.recorder.violation("resource-bounds", message));
    }
    usage
}

/// Periodically saves each node's metrics in its directory, where they show what grew in a failed run.
async fn save_metrics(ctx: &RunContext) {
    loop {
        sleep(METRICS_INTERVAL).await;
        let name = format!("metrics-{:05}s.txt", Duration::from_nanos(ctx.stopwatch.now_ns()).as_secs());
        let http = HttpTarget::new(ctx.nodes.http_endpoints());
        for (index, node) in ctx.nodes.ids().into_iter().enumerate() {
            // A fault may have made the node unreachable, or filled its disk.
            if let Ok(Some(metrics)) = timeout(METRICS_TIMEOUT, http.metrics(index)).await
                && let Ok(node) = ctx.nodes.node(node)
            {
                drop(std::fs::write(node.spec.dir.join(&name), metrics));
            }
        }
    }
}

fn sample(ctx: &RunContext) -> Sample {
    let reported = ctx.cluster_status().used_bytes;
    let running = ctx.nodes.resource_usage().into_iter();
    running
        .filter_map(|(node, process)| {
            let (memory, disk) = reported.get(&node)?;
            Some((node, [memory >> 20, process.files, disk >> 20]))
        })
        .collect()
}

fn summarize(samples: &[Sample], nodes: &[u64]) -> UsageOverTime {
    let mut usage = UsageOverTime::new();
    for period in 0..PERIODS {
        let samples = &samples[period * samples.len() / PERIODS..(period + 1) * samples.len() / PERIODS];
        for (index, (name, _)) in RESOURCES.into_iter().enumerate() {
            for node in nodes {
                let mut values: Vec<u64> =
                    samples.iter().filter_map(|it| Some(it.get(node)?[index])).collect();
                values.sort_unstable();
                let median = values.get(values.len() / 2).copied().unwrap_or(0);
                usage.entry(name).or_default().entry(*node).or_default().push(median);
            }
        }
    }
    usage
}

/// Compares the last third of the run with the second. It takes the mean of the nodes, because data moves
/// between them.
fn find_growth(usage: &UsageOverTime) -> Vec<String> {
    let mut found = Vec::new();
    for (name, tolerated) in RESOURCES {
        let mean = |third: usize| {
            let periods = usage[name].values().filter_map(|medians| medians.chunks(PERIODS / 3).nth(third));
            let values: Vec<u64> = periods.flatten().copied().filter(|median| *median > 0).collect();
            values.iter().sum::<u64>() / values.len().max(1) as u64
        };
        let second = mean(1);
        let last = mean(2);
        if last > second + second / 5 + tolerated {
            found.push(format!("{name} grew from {second} to {last} per node in the last third of the run"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steady_growth_is_reported_but_warm_up_and_peaks_are_not() {
        let sample = |at: u64| {
            let disk = if at == 590 { 100_000 } else { 100 };
            Sample::from([(1, [at.min(200), at, disk])])
        };
        let samples: Vec<Sample> = (0..600).map(sample).collect();
        let usage = summarize(&samples, &[1]);
        assert_eq!(usage["memory in MiB"][&1], [50, 150, 200, 200, 200, 200]);
        assert_eq!(
            find_growth(&usage),
            ["open files grew from 300 to 500 per node in the last third of the run"]
        );
    }
}
