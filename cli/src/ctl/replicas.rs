//! The `ctl` subcommands that change replicas and leaders: `add-replica`, `remove-replica`,
//! `transfer-leader`, `drain` and `remove-node`.

use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_client::{Admin, Client};
use flotilla_types::{GroupId, NodeId};
use serde_json::json;

use crate::GlobalArgs;
use crate::progress::Progress;
use crate::{duration, exit, output, probe};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The flags for waiting until a replica change or drain is complete.
#[derive(clap::Args, Clone, Debug)]
pub struct WaitArgs {
    /// Wait until the replica change is complete
    #[arg(long)]
    wait: bool,
    /// Exit with 3 after waiting this long; the replica change continues [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "wait")]
    wait_timeout: Option<Duration>,
}

/// Adds a replica of `gid` on node `add` and removes the one on node `remove`. Either may be 0 for none.
pub async fn change(
    global: &GlobalArgs,
    admin: &Admin,
    gid: GroupId,
    add: u64,
    remove: u64,
    wait: &WaitArgs,
) -> Result<()> {
    let revision = admin.change_replicas(gid, add, remove).await?.revision;
    if wait.wait {
        let subject = format!("group {gid}");
        wait_until_done(global, &subject, revision, wait, |view| pending_group_change(view, gid.get()))
            .await?;
    }
    let registry = admin.registry().await?;
    let group = registry.group(gid.get());
    let nodes: Vec<u64> =
        group.into_iter().flat_map(|group| &group.replicas).map(|replica| replica.node).collect();
    let changing = group.is_some_and(|group| group.change.is_some());
    if global.json {
        return output::json(&json!({ "gid": gid, "nodes": nodes, "changing": changing }));
    }
    let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
    let tense = if changing { "will be" } else { "is" };
    output::line(format_args!("group {gid} {tense} on nodes {}", nodes.join(", ")))
}

/// Runs `flotilla ctl transfer-leader`.
pub async fn transfer(global: &GlobalArgs, client: &Client, gid: GroupId, node: NodeId) -> Result<()> {
    client.admin().transfer_leader(gid, node.get()).await?;
    if global.json {
        return output::json(&json!({ "gid": gid, "leader": node }));
    }
    output::line(format_args!("node {node} leads group {gid}"))
}

/// Runs `flotilla ctl drain`.
pub async fn drain(global: &GlobalArgs, admin: &Admin, node: NodeId, wait: &WaitArgs) -> Result<()> {
    let revision = admin.drain(node.get()).await?.revision;
    if wait.wait {
        let subject = format!("node {node}");
        wait_until_done(global, &subject, revision, wait, |view| pending_drain(view, node.get())).await?;
    }
    let registry = admin.registry().await?;
    let remaining = registry.groups_on_node(node.get());
    if global.json {
        return output::json(
            &json!({ "node": node, "groups": remaining, "safe_to_stop": remaining.is_empty() }),
        );
    }
    match remaining.len() {
        0 => output::line(format_args!("node {node} hosts no replicas and is safe to stop")),
        count => output::line(format_args!(
            "node {node} is being drained: {count} replicas remaining; run `flotilla ctl drain {node} \
             --wait` to wait until it is safe to stop"
        )),
    }
}

/// Runs `flotilla ctl drain --cancel`.
pub async fn undrain(global: &GlobalArgs, client: &Client, node: NodeId) -> Result<()> {
    client.admin().undrain(node.get()).await?;
    if global.json {
        return output::json(&json!({ "node": node, "drained": false }));
    }
    output::line(format_args!("node {node} may host replicas again"))
}

/// Runs `flotilla ctl remove-node`.
pub async fn remove_node(global: &GlobalArgs, client: &Client, node: NodeId) -> Result<()> {
    client.admin().remove_node(node.get()).await?;
    if global.json {
        return output::json(&json!({ "node": node, "removed": true }));
    }
    output::line(format_args!("node {node} was removed; its data directory cannot be used again"))
}

/// A description of the remaining work, or `None` if the replica change is complete.
pub type PendingWork = Option<String>;

/// Waits for the change that made the registry's `revision`. Earlier registries are ignored: an endpoint
/// without a controller replica hears of the change late, and until then shows nothing to wait for.
async fn wait_until_done(
    global: &GlobalArgs,
    subject: &str,
    revision: u64,
    wait: &WaitArgs,
    pending_work: impl Fn(&probe::ClusterView) -> PendingWork,
) -> Result<()> {
    let progress = Progress::spinner();
    let started = Instant::now();
    let mut poller = probe::Poller::new(global, POLL_INTERVAL);
    loop {
        let waiting = match view_with_scheduler(&mut poller).await {
            Ok(view) if view.registry.revision < revision => "waiting for the controller to respond".into(),
            Ok(view) => match pending_work(&view) {
                Some(waiting) => waiting,
                None => return Ok(()),
            },
            Err(error) => exit::format_chain(&error),
        };
        progress.set_status(format!("{subject}: {waiting}"));
        if let Some(timeout) = wait.wait_timeout.filter(|timeout| started.elapsed() >= *timeout) {
            let timeout = duration::format(timeout);
            return Err(exit::unreachable(format!(
                "timed out after {timeout} waiting for {subject}: {waiting}; the change continues in the \
                 background"
            )));
        }
    }
}

async fn view_with_scheduler(poller: &mut probe::Poller) -> Result<probe::ClusterView> {
    let mut view = poller.next_view().await?;
    poller.prober.add_details(&mut view).await;
    Ok(view)
}

/// Describes the current step of the replica change of group `gid`, if one is in progress.
pub fn pending_group_change(view: &probe::ClusterView, gid: u64) -> PendingWork {
    let group = view.registry.group(gid)?;
    let change = group.change.as_ref()?;
    let Some((leader, replica)) = view.leader(gid) else {
        return Some("waiting for the group to have a quorum".to_owned());
    };
    let joining = replica.members.iter().find(|member| member.node == change.adding_node);
    let detail = match joining {
        _ if change.adding_node == 0 => "waiting for the membership change to commit".to_owned(),
        None => format!("waiting for node {} to be added as a learner", change.adding_node),
        Some(member) if member.voter => format!("node {} is a voter", change.adding_node),
        Some(_) => format!(
            "node {} is catching up{}",
            change.adding_node,
            format_lag(view, gid, change.adding_node, replica.last_log)
        ),
    };
    Some(format!("{detail} (leader on node {leader})"))
}

fn format_lag(view: &probe::ClusterView, gid: u64, node: u64, last: u64) -> String {
    let applied = view
        .replicas(gid)
        .find(|(replica_node, _)| *replica_node == node)
        .map(|(_, replica)| replica.applied);
    applied.map_or_else(String::new, |applied| format!(", {} entries behind", last.saturating_sub(applied)))
}

fn pending_drain(view: &probe::ClusterView, node: u64) -> PendingWork {
    let remaining = view.registry.groups_on_node(node);
    let first = remaining.first()?;
    let changing =
        remaining.iter().find_map(|gid| Some(format!("group {gid}: {}", pending_group_change(view, *gid)?)));
    let blockers = view.scheduler.as_ref().map(|scheduler| scheduler.blockers.join("; "));
    let detail = changing.or(blockers.filter(|text| !text.is_empty()));
    let detail = detail.unwrap_or_else(|| format!("group {first} is queued"));
    Some(format!("{} replicas remaining; {detail}", remaining.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_proto::ctrl_v1::{
        GetSchedulerStatusResponse, GroupRecord, Registry, Replica, ReplicaChange,
    };

    #[test]
    fn node_hosts_group_until_its_replica_is_removed() {
        let replica_on = |node| Replica { node, member: node, disk: node };
        let mut group =
            GroupRecord { gid: 1, replicas: vec![replica_on(1), replica_on(2)], ..GroupRecord::default() };
        group.change =
            Some(ReplicaChange { adding_node: 2, removing: vec![replica_on(3)], ..ReplicaChange::default() });
        let registry = Registry { groups: vec![group], ..Registry::default() };
        assert_eq!(registry.groups_on_node(2), [1]);
        assert_eq!(registry.groups_on_node(3), [1]);
        assert!(registry.groups_on_node(4).is_empty());
    }

    #[test]
    fn stuck_drain_reports_reason() {
        let replicas = vec![Replica { node: 2, ..Replica::default() }];
        let groups = vec![GroupRecord { gid: 1, replicas, ..GroupRecord::default() }];
        let registry = Registry { revision: 1, groups, ..Registry::default() };
        let mut view = probe::ClusterView { registry, ..probe::ClusterView::default() };
        let describe = |view: &probe::ClusterView| pending_drain(view, 2).expect("the node hosts a replica");
        assert_eq!(describe(&view), "1 replicas remaining; group 1 is queued");
        let blockers = vec!["no node can take it".to_owned()];
        view.scheduler =
            Some(GetSchedulerStatusResponse { blockers, ..GetSchedulerStatusResponse::default() });
        assert_eq!(describe(&view), "1 replicas remaining; no node can take it");
    }
}
