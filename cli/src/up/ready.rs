//! Waits until a local cluster serves all shards. It initialises a new cluster and joins its initial groups.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_admin::health::{Health, assess};
use flotilla_client::{Client, ClientOptions};
use flotilla_proto::ctrl_v1::NewGroup;

use super::log_tail::tail;
use super::node::{LocalNode, log_file};
use crate::cluster_dir::{ClusterDir, ClusterRecord, CreationStage};
use crate::init::{REPLICAS_DEFAULT, enable_auto_join};
use crate::probe::{self, ClusterView};
use crate::progress::{DIAGNOSIS_DELAY, Progress};
use crate::{GlobalArgs, duration, exit};

const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// The timeout of one poll of the cluster.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of one attempt to join the initial groups.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time to wait for an existing cluster to become fully healthy once it serves all shards.
const DEGRADED_WAIT_MAX: Duration = Duration::from_secs(10);

/// Waits until the cluster is healthy, or serves all shards and is not expected to improve. Fails on timeout
/// or if a node exits.
pub async fn wait(
    global: &GlobalArgs,
    dir: &mut ClusterDir,
    nodes: &mut [LocalNode],
    timeout: Duration,
) -> Result<()> {
    let progress = Progress::spinner();
    let started = Instant::now();
    let mut serving_since = None;
    let mut dead = BTreeSet::new();
    let endpoints: Vec<String> = nodes.iter().map(|local| local.ports.grpc.to_string()).collect();
    let global = global.with(&endpoints, PROBE_TIMEOUT);
    let mut poller = probe::Poller::new(&global, POLL_INTERVAL);
    loop {
        report_dead_nodes(dir, nodes, &mut dead, &progress)?;
        let waiting = match poll(dir, &global, &mut poller).await? {
            Readiness::Healthy => break,
            Readiness::Fenced => {
                progress.println(
                    "a cutover has fenced this cluster, so it serves no requests; see `flotilla status`",
                );
                break;
            }
            Readiness::Degraded(problem) => {
                let since = *serving_since.get_or_insert_with(Instant::now);
                let is_existing_cluster = dir.record.stage == CreationStage::Complete;
                if !dead.is_empty() || (is_existing_cluster && since.elapsed() >= DEGRADED_WAIT_MAX) {
                    progress.println(format_args!("all shards are served, but {problem}"));
                    break;
                }
                problem
            }
            Readiness::Waiting(waiting) => waiting,
        };
        if started.elapsed() >= timeout {
            return Err(timeout_error(timeout, &waiting));
        }
        let is_slow = started.elapsed() >= DIAGNOSIS_DELAY;
        progress.set_status(if is_slow { waiting.as_str() } else { "waiting for the cluster to start" });
    }
    ensure_all_alive(&dead)
}

fn timeout_error(timeout: Duration, waiting: &str) -> anyhow::Error {
    let timeout = duration::format(timeout);
    exit::unreachable(format!("the cluster is not ready after {timeout}: {waiting}"))
}

fn ensure_all_alive(dead: &BTreeSet<u32>) -> Result<()> {
    if dead.is_empty() {
        return Ok(());
    }
    let dead: Vec<_> = dead.iter().map(u32::to_string).collect();
    Err(exit::failure(format!("node {} exited; the remaining nodes serve all shards", dead.join(", "))))
}

/// The result of one poll of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Readiness {
    /// The cluster has no problems.
    Healthy,
    /// All shards are served, but the cluster has this problem.
    Degraded(String),
    /// The nodes run, but only an operator can end the fence of a cutover.
    Fenced,
    /// The cluster is not ready, for this reason.
    Waiting(String),
}

/// Reports nodes that have exited and adds them to `dead`. Fails if any node of a new cluster has exited, or
/// all nodes of an existing one.
fn report_dead_nodes(
    dir: &ClusterDir,
    nodes: &mut [LocalNode],
    dead: &mut BTreeSet<u32>,
    progress: &Progress,
) -> Result<()> {
    for local in nodes.iter_mut() {
        let Some(exit_description) = local.exit_description().filter(|_| !dead.contains(&local.node)) else {
            continue;
        };
        let message = format!(
            "node {} {exit_description} while starting\n{}",
            local.node,
            tail(&log_file(&dir.node_dir(local.node)), local.log_start)
        );
        if dir.record.stage != CreationStage::Complete {
            return Err(exit::failure(message));
        }
        progress.println(message);
        dead.insert(local.node);
    }
    if dead.len() == nodes.len() {
        return Err(exit::failure("all nodes exited while starting"));
    }
    Ok(())
}

async fn poll(dir: &mut ClusterDir, global: &GlobalArgs, poller: &mut probe::Poller) -> Result<Readiness> {
    match poller.next_view().await {
        Ok(view) => advance(dir, &view, global).await,
        // Waiting does not help if the running nodes have another protocol version, or if TLS fails.
        Err(error) if exit::exit_status(&error) != exit::ExitStatus::Unreachable => Err(error),
        Err(_) => Ok(Readiness::Waiting("waiting for the nodes to respond".to_owned())),
    }
}

/// Performs the next step of cluster creation, if any, and returns the cluster's readiness.
async fn advance(dir: &mut ClusterDir, view: &ClusterView, global: &GlobalArgs) -> Result<Readiness> {
    let endpoints = &global.endpoints.0;
    if dir.record.stage == CreationStage::New
        && view.config.is_none()
        && let Err(status) =
            crate::init::request(global, &endpoints[0], Some(dir.record.cluster), dir.record.shards).await
    {
        // The call is repeated until a config appears, and an earlier one may have succeeded.
        let is_done = status.code() == tonic::Code::AlreadyExists;
        let detail = if is_done { "waiting for the controller" } else { status.message() };
        return Ok(Readiness::Waiting(format!("initialising the cluster: {detail}")));
    }
    if view.config.is_none() || view.leader(0).is_none() {
        let empty_nodes = view.statuses().filter(|status| status.bootstrap == 0).count();
        if dir.record.stage != CreationStage::New && empty_nodes == endpoints.len() {
            return Err(exit::failure(format!(
                "every data directory in {} is empty, so the cluster's data is gone; to create a new \
                 cluster, run `flotilla down` and use another --dir",
                dir.path().display()
            )));
        }
        return Ok(Readiness::Waiting("waiting for the controller to elect a leader".to_owned()));
    }
    dir.advance_stage(CreationStage::Bootstrapped)?;
    if dir.record.stage != CreationStage::Complete {
        let missing = missing_nodes(view, dir.record.nodes);
        if missing > 0 {
            let nodes = dir.record.nodes;
            return Ok(Readiness::Waiting(format!("waiting for {missing} of {nodes} nodes to register")));
        }
        let missing = missing_groups(view, &dir.record);
        let is_configured = !dir.record.creates_groups()
            || view.registry.settings.is_some_and(|it| it.groups_per_node.or(it.auto_groups).is_some());
        if !missing.is_empty() || !is_configured {
            let joined = Box::pin(join(dir, global, missing)).await;
            let message = joined.map_or_else(
                |error| exit::format_chain(&error),
                |()| "joining the initial groups".to_owned(),
            );
            return Ok(Readiness::Waiting(message));
        }
    }
    let ready = readiness(&assess(view), dir.record.shards);
    if ready == Readiness::Healthy {
        dir.advance_stage(CreationStage::Complete)?;
    }
    Ok(ready)
}

fn missing_nodes(view: &ClusterView, nodes: u32) -> usize {
    (1..=nodes).filter(|node| view.registry.node(u64::from(*node)).is_none()).count()
}

/// Returns the initial groups that have not joined yet. Group `g` is placed on consecutive nodes, starting at
/// node `g` and wrapping around. With `auto_groups`, it starts after the nodes of the previous group.
fn missing_groups(view: &ClusterView, record: &ClusterRecord) -> Vec<NewGroup> {
    let stride = if record.auto_groups { REPLICAS_DEFAULT } else { 1 };
    let node = |group: u32, replica: u32| u64::from(((group - 1) * stride + replica) % record.nodes + 1);
    let nodes = |group| (0..REPLICAS_DEFAULT.min(record.nodes)).map(|replica| node(group, replica)).collect();
    let groups = (1..=record.groups).map(|group| NewGroup { gid: u64::from(group), nodes: nodes(group) });
    groups.filter(|group| view.registry.group(group.gid).is_none()).collect()
}

/// Sets `replicas` and `auto-rebalance` and joins `groups`, if there are any. Then lets the controller
/// create further groups, unless their number was given.
async fn join(dir: &ClusterDir, global: &GlobalArgs, groups: Vec<NewGroup>) -> Result<()> {
    let options = ClientOptions {
        endpoints: global.endpoints.0.clone(),
        timeout: Some(JOIN_TIMEOUT),
        cluster: Some(dir.record.cluster),
        follow_cutover: false,
        ..ClientOptions::default()
    };
    let client = Client::connect_with(options.relay(global.relay), &global.credentials.environment())
        .await
        .context("cannot join the initial groups yet")?;
    if !groups.is_empty() {
        // Two nodes would be under-replicated for ever. A single node is not, and grows when others arrive.
        let replicas = if dir.record.nodes == 2 { 2 } else { REPLICAS_DEFAULT };
        for (name, value) in [("replicas", replicas), ("auto-rebalance", 1)] {
            let configured = client.admin().configure(name, &value.to_string()).await;
            configured.with_context(|| format!("cannot set {name} yet"))?;
        }
        client.admin().join(groups).await.context("cannot join the initial groups yet")?;
    }
    if dir.record.creates_groups() {
        enable_auto_join(&client.admin(), Some(dir.record.groups_per_node).filter(|count| *count > 0))
            .await
            .context("cannot turn on automatic groups yet")?;
    }
    Ok(())
}

fn readiness(health: &Health, shards: u32) -> Readiness {
    if health.groups.iter().any(|group| group.fenced && group.leader.is_some()) {
        return Readiness::Fenced;
    }
    let served = health.served_count();
    let problem = health.worst_problem().map(|it| it.message.clone());
    if served + health.shards.iter().filter(|shard| shard.in_cutover).count() < shards as usize {
        let reason = problem.map(|reason| format!(" ({reason})")).unwrap_or_default();
        return Readiness::Waiting(format!("{served} of {shards} shards are served{reason}"));
    }
    problem.map_or(Readiness::Healthy, Readiness::Degraded)
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_admin::health::{Problem, ProblemKind, ShardHealth};
    use flotilla_types::ClusterId;

    #[test]
    fn initial_groups_are_spread_over_nodes() {
        let groups = |nodes, groups| -> Vec<Vec<u64>> {
            let record = ClusterRecord::new(ClusterId(1), nodes, groups, 64, 7100);
            missing_groups(&ClusterView::default(), &record).into_iter().map(|group| group.nodes).collect()
        };
        assert_eq!(groups(3, 2), [[1, 2, 3], [2, 3, 1]]);
        assert_eq!(groups(5, 3), [[1, 2, 3], [2, 3, 4], [3, 4, 5]]);
        assert_eq!(groups(1, 2), [[1], [1]]);
        let record = ClusterRecord { auto_groups: true, ..ClusterRecord::new(ClusterId(1), 5, 2, 64, 7100) };
        let fewest = missing_groups(&ClusterView::default(), &record);
        assert_eq!(fewest.into_iter().map(|group| group.nodes).collect::<Vec<_>>(), [[1, 2, 3], [4, 5, 1]]);
    }

    #[test]
    fn readiness_depends_on_serving_all_shards() {
        let shards = vec![ShardHealth { served: true, ..ShardHealth::default() }; 2];
        let problems = vec![Problem::new(ProblemKind::NodeUnreachable, "node 2 is unreachable", "start it")];
        let health = Health { problems, shards, ..Health::default() };
        assert_eq!(readiness(&health, 2), Readiness::Degraded("node 2 is unreachable".into()));
        assert_eq!(readiness(&Health { problems: vec![], ..health.clone() }, 2), Readiness::Healthy);
        assert!(matches!(readiness(&health, 3), Readiness::Waiting(_)));
    }
}
