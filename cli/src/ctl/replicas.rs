//! Replicas and leaders by hand: says what was decided, and waits until it is so if that was asked for.

use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_client::Client;
use flotilla_proto::ctrl_v1::{Directory, GroupRecord, GroupState};
use flotilla_types::{GroupId, NodeId};
use serde_json::json;

use crate::Common;
use crate::progress::Progress;
use crate::{duration, exit, output, probe};

/// How often to look.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// Whether to wait.
#[derive(clap::Args, Clone, Debug)]
pub struct Wait {
    /// Return only when it is done
    #[arg(long)]
    wait: bool,
    /// Give up waiting after this (exit code 3); the change itself goes on
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, requires = "wait")]
    wait_timeout: Option<Duration>,
}

/// `ctl add-replica`, `ctl remove-replica`.
pub async fn change(
    common: &Common,
    client: &Client,
    gid: GroupId,
    add: u64,
    remove: u64,
    wait: &Wait,
) -> Result<()> {
    client.admin().change_replicas(gid, add, remove).await?;
    if wait.wait {
        let what = format!("group {gid}");
        until(common, &what, wait, |view| of_group(view, gid.get())).await?;
    }
    let directory = client.admin().directory().await?;
    let group = directory.group(gid.get());
    let nodes: Vec<u64> =
        group.into_iter().flat_map(|group| &group.replicas).map(|replica| replica.node).collect();
    let changing = group.is_some_and(|group| group.change.is_some());
    if common.json {
        return output::json(&json!({ "gid": gid, "nodes": nodes, "changing": changing }));
    }
    let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
    let tense = if changing { "will be" } else { "is" };
    output::line(format_args!("group {gid} {tense} on nodes {}", nodes.join(", ")))
}

/// `ctl transfer-leader`.
pub async fn transfer(common: &Common, client: &Client, gid: GroupId, node: NodeId) -> Result<()> {
    client.admin().transfer_leader(gid, node.get()).await?;
    if common.json {
        return output::json(&json!({ "gid": gid, "leader": node }));
    }
    output::line(format_args!("node {node} leads group {gid}"))
}

/// `ctl drain`.
pub async fn drain(common: &Common, client: &Client, node: NodeId, wait: &Wait) -> Result<()> {
    client.admin().drain(node.get(), false).await?;
    if wait.wait {
        let what = format!("node {node}");
        until(common, &what, wait, |view| of_node(view, node.get())).await?;
    }
    let directory = client.admin().directory().await?;
    let left = left_on(&directory, node.get());
    if common.json {
        return output::json(&json!({ "node": node, "groups": left, "safe_to_stop": left.is_empty() }));
    }
    match left.len() {
        0 => output::line(format_args!("node {node} hosts nothing: it is safe to stop")),
        many => output::line(format_args!(
            "node {node} is being drained: {many} replicas are to go; flotilla ctl drain {node} --wait waits until it is safe to stop"
        )),
    }
}

/// `ctl undrain`.
pub async fn undrain(common: &Common, client: &Client, node: NodeId) -> Result<()> {
    client.admin().drain(node.get(), true).await?;
    if common.json {
        return output::json(&json!({ "node": node, "drained": false }));
    }
    output::line(format_args!("node {node} may host replicas again"))
}

/// What is still to be done; none: nothing.
pub type Left = Option<String>;

async fn until(common: &Common, what: &str, wait: &Wait, left: impl Fn(&probe::View) -> Left) -> Result<()> {
    let progress = Progress::steps();
    let started = Instant::now();
    loop {
        let waiting = match probe::view_with_care(&common.endpoints.0, common.timeout).await {
            Ok(view) => match left(&view) {
                Some(waiting) => waiting,
                None => return Ok(()),
            },
            Err(error) => exit::words(&error),
        };
        progress.say(format!("{what}: {waiting}"));
        if let Some(limit) = wait.wait_timeout.filter(|limit| started.elapsed() >= *limit) {
            let limit = duration::shown(limit);
            return Err(exit::unreachable(format!(
                "{what} is not done after {limit}: {waiting}; it goes on by itself"
            )));
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
}

/// The groups that are on a node, or still have to leave it.
fn left_on(directory: &Directory, node: u64) -> Vec<u64> {
    let there = |group: &&GroupRecord| {
        let goes = group.going().iter().any(|replica| replica.node == node);
        group.state() != GroupState::TornDown && (group.is_on(node) || goes)
    };
    directory.groups.iter().filter(there).map(|group| group.gid).collect()
}

/// What is still to be done of a change of a group's replicas.
pub fn of_group(view: &probe::View, gid: u64) -> Left {
    if view.directory.revision == 0 {
        return Some("waiting for a controller that answers".to_owned());
    }
    let group = view.directory.group(gid)?;
    let change = group.change.as_ref()?;
    let Some((leader, replica)) = view.leader(gid) else {
        return Some("it has no leader now; the change goes on when it has one".to_owned());
    };
    let joins = replica.members.iter().find(|member| member.node == change.joins);
    let how = match joins {
        _ if change.joins == 0 => "the others are to confirm it".to_owned(),
        None => format!("node {} is to join", change.joins),
        Some(member) if member.voter => format!("node {} votes", change.joins),
        Some(_) => format!(
            "node {} is catching up{}",
            change.joins,
            behind(view, gid, change.joins, replica.last_log)
        ),
    };
    Some(format!("{how} (its leader is on node {leader})"))
}

fn behind(view: &probe::View, gid: u64, node: u64, last: u64) -> String {
    let applied = view.replicas(gid).find(|(on, _)| *on == node).map(|(_, replica)| replica.applied);
    applied.map_or_else(String::new, |applied| format!(", {} entries behind", last.saturating_sub(applied)))
}

fn of_node(view: &probe::View, node: u64) -> Left {
    if view.directory.revision == 0 {
        return Some("waiting for a controller that answers".to_owned());
    }
    let left = left_on(&view.directory, node);
    let first = left.first()?;
    let changing = left.iter().find_map(|gid| Some(format!("group {gid}: {}", of_group(view, *gid)?)));
    let obstacles = view.care.as_ref().map(|care| care.obstacles.join("; "));
    let how = changing.or(obstacles.filter(|text| !text.is_empty()));
    let how = how.unwrap_or_else(|| format!("group {first} waits for its turn"));
    Some(format!("{} replicas are to go; {how}", left.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_proto::ctrl_v1::{Change, GetCareResponse, Replica};

    #[test]
    fn a_node_is_left_when_nothing_is_on_it_and_nothing_has_to_go() {
        let on = |node| Replica { node, member: node, disk: node };
        let mut group = GroupRecord { gid: 1, replicas: vec![on(1), on(2)], ..GroupRecord::default() };
        group.change = Some(Change { joins: 2, goes: vec![on(3)], ..Change::default() });
        let directory = Directory { groups: vec![group], ..Directory::default() };
        assert_eq!(left_on(&directory, 2), [1]);
        assert_eq!(left_on(&directory, 3), [1]);
        assert!(left_on(&directory, 4).is_empty());
    }

    #[test]
    fn a_drain_that_is_stuck_says_why() {
        let replicas = vec![Replica { node: 2, ..Replica::default() }];
        let groups = vec![GroupRecord { gid: 1, replicas, ..GroupRecord::default() }];
        let directory = Directory { revision: 1, groups, ..Directory::default() };
        let mut view = probe::View { directory, ..probe::View::default() };
        let said = |view: &probe::View| of_node(view, 2).expect("a replica is there");
        assert_eq!(said(&view), "1 replicas are to go; group 1 waits for its turn");
        let obstacles = vec!["no node can take it".to_owned()];
        view.care = Some(GetCareResponse { obstacles, ..GetCareResponse::default() });
        assert_eq!(said(&view), "1 replicas are to go; no node can take it");
    }
}
