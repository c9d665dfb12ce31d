//! The text output of `flotilla status`: tables of nodes, groups and moves, followed by the health verdict.

use std::time::Duration;

use flotilla_proto::ctrl_v1::{GroupRecord, GroupState};
use flotilla_proto::kv_v1::{MoveProgress, ReplicaStatus};

use super::health::{Health, active_groups, group_name};
use super::moves::ActiveMove;
use crate::ctl::replicas::pending_group_change;
use crate::ctl::show;
use crate::duration;
use crate::probe::{ClusterView, ProbedNode};
use crate::table::{self, format_bytes, format_ranges, table};

/// The number of finished moves to show. `--json` shows all that the nodes remember.
const FINISHED_MOVES_SHOWN: usize = 5;

/// Formats the whole status.
pub fn render(view: &ClusterView, health: &Health, moving: &[ActiveMove], backup_lines: &str) -> String {
    let mut text = format!("cluster {}\n\n{}", view.cluster, node_table(view));
    if !view.registry.groups.is_empty() {
        text += &format!("\n{}", group_table(view, health));
    }
    text += &replica_change_lines(view);
    text += &format!("\n{}", shard_line(view, health, moving));
    text += backup_lines;
    text.extend(view.registry.recoveries.iter().map(crate::recover::show::recovery_text));
    if !moving.is_empty() {
        text += &format!("\n{}", active_moves_table(moving));
    }
    text += &finished_moves_table(&super::finished_moves(view));
    text.push('\n');
    text += &view.scheduler.as_ref().map(show::blockers_text).unwrap_or_default();
    text += &super::disks::warning_lines(view);
    for problem in &health.problems {
        text += &format!("not healthy: {problem}\n");
    }
    if health.problems.is_empty() {
        text += "healthy\n";
    }
    text
}

fn node_table(view: &ClusterView) -> String {
    let mut nodes =
        table(["node", "address", "state", "uptime", ">memory", ">disk", ">free", "scrubbed", "version"]);
    let state = |label: &str, node: u64| {
        let liveness = view.scheduler.as_ref().and_then(|scheduler| show::node_liveness(scheduler, node));
        match liveness.map(show::health_text).filter(|health| health != "alive") {
            Some(health) => format!("{label}, {health}"),
            None => label.to_owned(),
        }
    };
    for ProbedNode { node, address, status } in &view.nodes {
        let id = if *node == 0 { "?".to_owned() } else { node.to_string() };
        match status {
            Ok(status) => {
                let uptime = duration::format(Duration::from_millis(status.uptime_ms));
                let (memory, disk) = (format_bytes(status.memory_bytes), format_bytes(status.storage_bytes));
                let (state, version) = (state("up", *node), status.version.clone());
                let [free, scrubbed] = super::disks::cells(status.disk_status.as_ref());
                nodes.add_row([id, address.clone(), state, uptime, memory, disk, free, scrubbed, version]);
            }
            Err(_) => {
                nodes.add_row([id, address.clone(), state("unreachable", *node)]);
            }
        }
    }
    table::render(&nodes)
}

/// Formats one line for each group with a replica change in progress.
fn replica_change_lines(view: &ClusterView) -> String {
    let changing = active_groups(view).filter_map(|group| {
        let change = show::change_text(group.change.as_ref()?);
        let detail = pending_group_change(view, group.gid).unwrap_or_default();
        Some(format!("\n{}: {change}: {detail}", group_name(group.gid)))
    });
    let lines: String = changing.collect();
    if lines.is_empty() { lines } else { lines + "\n" }
}

fn group_table(view: &ClusterView, health: &Health) -> String {
    let headings = ["group", "state", "leader", ">term", ">config", ">settled", ">shards", "replicas"];
    let mut rows = table(headings);
    for group in active_groups(view) {
        let leader = view.leader(group.gid);
        let group_status = leader.and_then(|(_, replica)| replica.group.as_ref());
        let dash = || "-".to_owned();
        let number = |number: Option<u64>| number.map_or_else(dash, |number| number.to_string());
        let serves = health.serving.get(&group.gid).map_or(0, Vec::len);
        rows.add_row([
            if group.gid == 0 { "controller".to_owned() } else { group.gid.to_string() },
            state_name(group.state()).to_owned(),
            leader.map_or_else(|| "none".to_owned(), |(node, _)| format!("node {node}")),
            number(leader.map(|(_, replica)| replica.term)),
            number(group_status.map(|group| group.config)),
            number(group_status.map(|group| group.settled)),
            if group.gid == 0 { dash() } else { serves.to_string() },
            replica_summary(view, group),
        ]);
    }
    table::render(&rows)
}

/// Returns the name of `state` in text and JSON output.
pub fn state_name(state: GroupState) -> &'static str {
    match state {
        GroupState::Live => "live",
        GroupState::Leaving => "leaving",
        GroupState::TornDown => "torn down",
    }
}

/// Formats the node, role and apply lag of each replica: `1 leader, 2 follower -12, 3 absent`.
fn replica_summary(view: &ClusterView, group: &GroupRecord) -> String {
    let newest = view.leader(group.gid).map_or(0, |(_, leader)| leader.applied);
    let describe = |node: u64, member: u64| {
        let found = view
            .replicas(group.gid)
            .find(|(replica_node, replica)| *replica_node == node && replica.member == member);
        match found {
            Some((_, ReplicaStatus { role, applied, .. })) if newest > *applied => {
                format!("{node} {role} -{}", newest - applied)
            }
            Some((_, replica)) => format!("{node} {}", replica.role),
            None => format!("{node} absent"),
        }
    };
    let all = group.replicas.iter().map(|replica| describe(replica.node, replica.member));
    all.collect::<Vec<_>>().join(", ")
}

fn shard_line(view: &ClusterView, health: &Health, moving: &[ActiveMove]) -> String {
    let Some(config) = &view.config else { return "shards: unknown\n".to_owned() };
    let (serving, total) = (health.serving_count(), config.shards.len());
    let keys = super::key_count(view);
    let mut text = format!("shards: {serving} of {total} served, {} moving, {keys} keys", moving.len());
    if !health.sealed.is_empty() {
        text += &format!(", in cutover: {}", format_ranges(&health.sealed));
    }
    text + &format!("; config {}\n", config.num)
}

/// Formats the most recent finished moves as a table.
fn finished_moves_table(history: &[(u64, MoveProgress)]) -> String {
    if history.is_empty() {
        return String::new();
    }
    let mut rows =
        table([">shard", ">from", ">to", "result", ">bytes", ">duration", ">rate", ">pause", ">retries"]);
    for (gid, shard_move) in history.iter().rev().take(FINISHED_MOVES_SHOWN).rev() {
        rows.add_row([
            shard_move.shard.to_string(),
            shard_move.from.to_string(),
            gid.to_string(),
            shard_move.step.clone(),
            format_bytes(shard_move.bytes),
            duration::format(Duration::from_millis(shard_move.elapsed_ms)),
            format!("{}/s", format_bytes(shard_move.bytes_per_second)),
            format!("{} ms", shard_move.pause_ms),
            shard_move.retries.to_string(),
        ]);
    }
    format!("\nrecent moves\n{}", table::render(&rows))
}

fn active_moves_table(moving: &[ActiveMove]) -> String {
    let mut rows = table([
        ">shard", ">from", ">to", "step", ">copied", ">total", ">percent", ">rate", ">eta", "warnings",
    ]);
    for shard_move in moving {
        let mut problem = match shard_move.retries {
            0 => String::new(),
            retries if shard_move.last_error.is_empty() => format!("resumed after {retries} retries"),
            retries => format!("{retries} retries: {}", shard_move.last_error),
        };
        if shard_move.throttled_ms > 0 {
            let throttled = duration::format(Duration::from_millis(shard_move.throttled_ms));
            problem = format!("{problem} writes throttled for {throttled} in total").trim_start().to_owned();
        }
        rows.add_row([
            shard_move.shard.to_string(),
            shard_move.from.to_string(),
            shard_move.to.to_string(),
            shard_move.step.clone(),
            format_bytes(shard_move.bytes_done),
            format_bytes(shard_move.bytes_done.saturating_add(shard_move.bytes_remaining)),
            format!("{} %", shard_move.percent()),
            format!("{}/s", format_bytes(shard_move.bytes_per_second)),
            if shard_move.eta_ms == 0 {
                "-".to_owned()
            } else {
                duration::format(Duration::from_millis(shard_move.eta_ms))
            },
            problem,
        ]);
    }
    table::render(&rows)
}
