//! The text output of `flotilla status`: tables of nodes, groups and moves, followed by the health verdict.

use std::collections::BTreeMap;

use flotilla_admin::health::{
    ActiveMove, ClusterView, GroupHealth, Health, ProbedNode, Problem, ProblemKind,
};
use flotilla_proto::ctrl_v1::{GetSchedulerStatusResponse, GroupState};
use flotilla_proto::duration::format_time;
use flotilla_proto::format;
use flotilla_proto::kv_v1::{DiskStatus, MoveProgress, ScrubStatus};

use super::{backups, keyspaces};
use crate::ctl::replicas::pending_group_change;
use crate::ctl::show;
use crate::table::{self, format_bytes, format_ranges, table};

/// The number of finished moves to show. `--json` shows all that the nodes remember.
const FINISHED_MOVES_SHOWN: usize = 5;

/// Formats the whole status.
pub fn render(view: &ClusterView, health: &Health) -> String {
    let mut text = format!("cluster {}", view.cluster);
    text.extend(view.config.as_ref().map(|config| format!(", cluster version {}", config.cluster_version)));
    text += &format!("\n\n{}", node_table(view));
    text.extend(zone_line(view));
    if !view.registry.groups.is_empty() {
        text += &format!("\n{}", group_table(&health.groups));
    }
    text += &replica_change_lines(view);
    text.extend(view.scheduler.as_ref().and_then(show::auto_join).map(|line| format!("{line}\n")));
    text.extend(view.scheduler.as_ref().and_then(show::balancing).map(|line| format!("{line}\n")));
    text += &format!("\n{}", shard_line(view, health));
    text.extend(fault_tolerance_line(view, health));
    text.extend(view.scheduler.as_ref().and_then(shard_balancing_line));
    text.extend(transaction_line(&health.groups));
    text.extend(view.backups.iter().map(backups::text));
    text.extend(view.registry.recoveries.iter().map(crate::recover::show::recovery_text));
    text.extend(view.keyspaces.iter().map(keyspaces::text));
    if !health.moves.is_empty() {
        text += &format!("\n{}", active_moves_table(&health.moves));
    }
    text += &finished_moves_table(&super::finished_moves(view));
    text.push('\n');
    text.extend(health.problems.iter().map(|problem| problem_lines(problem, view.now_ms)));
    if health.is_healthy() {
        let is_redundant = health.problems.iter().all(|problem| problem.kind != ProblemKind::NoRedundancy);
        let is_standby = health.problems.iter().any(|problem| problem.kind == ProblemKind::Standby);
        text += if is_standby { "healthy as a standby" } else { "healthy" };
        text += if is_redundant { "\n" } else { ", but with a single point of failure\n" };
    }
    text
}

fn problem_lines(problem: &Problem, now_ms: u64) -> String {
    let label = match problem.kind.is_advisory() {
        true => "warning",
        false if problem.in_progress => "not healthy yet",
        false => "not healthy",
    };
    let since = problem.since_ms.map(|since_ms| {
        let age = format::millis(now_ms.saturating_sub(since_ms));
        format!("  since: {} ({age} ago)\n", format_time(since_ms))
    });
    format!("{label}: {}\n{}  next step: {}\n", problem.message, since.unwrap_or_default(), problem.next_step)
}

fn node_table(view: &ClusterView) -> String {
    let mut nodes = table([
        "node", "address", "state", "uptime", ">cpu", ">memory", ">disk", ">free", "scrubbed", "version",
    ]);
    for ProbedNode { node, address, status } in &view.nodes {
        let id = if *node == 0 { "?".to_owned() } else { node.to_string() };
        match status {
            Ok(status) => {
                let uptime = format::millis(status.uptime_ms);
                let cpu = status.cpu_percent.map_or_else(|| "-".to_owned(), |percent| format!("{percent}%"));
                let memory = format_bytes(status.memory_bytes);
                let disk = format_bytes(status.storage_bytes);
                let state = node_state(view, *node, Contact::Reachable);
                let version = status.version.clone();
                let [free, scrubbed] = disk_cells(status.disk_status.as_ref());
                let address = address.clone();
                nodes.add_row([id, address, state, uptime, cpu, memory, disk, free, scrubbed, version]);
            }
            Err(_) => {
                nodes.add_row([id, address.clone(), node_state(view, *node, Contact::Unreachable)]);
            }
        }
    }
    table::render(&nodes)
}

/// Formats the cells `free` and `scrubbed` of a node's row.
fn disk_cells(disk: Option<&DiskStatus>) -> [String; 2] {
    let free = disk.filter(|disk| disk.total_bytes > 0).map(|disk| format_bytes(disk.free_bytes));
    let scrubbed = disk.and_then(|disk| match disk.scrub.as_ref()? {
        ScrubStatus { running_bytes: Some(bytes), .. } => Some(format!("{} so far", format_bytes(*bytes))),
        scrub => Some(format!("{} ago", format::millis(scrub.finished_ago_ms?))),
    });
    [free, scrubbed].map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

/// Lists the nodes of each zone, if any node has one: `zones: a (nodes 1, 3), b (node 2)`.
fn zone_line(view: &ClusterView) -> Option<String> {
    let mut zones: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for record in view.registry.nodes.iter().filter(|record| !record.zone.is_empty()) {
        zones.entry(&record.zone).or_default().push(record.node);
    }
    let zones: Vec<String> =
        zones.into_iter().map(|(zone, nodes)| format!("{zone} ({})", format::nodes(nodes))).collect();
    (!zones.is_empty()).then(|| format!("zones: {}\n", zones.join(", ")))
}

/// Whether a node has answered this command's request for its status.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Contact {
    Reachable,
    Unreachable,
}

/// Formats the state of a node: `up`, `up, draining` or `stopped, drained`.
fn node_state(view: &ClusterView, node: u64, contact: Contact) -> String {
    let is_reachable = contact == Contact::Reachable;
    let liveness = view.scheduler.as_ref().and_then(|scheduler| show::node_liveness(scheduler, node));
    let label = if is_reachable { "up" } else { "unreachable" };
    let state = match liveness.map(show::health_text).as_deref() {
        None | Some("alive") => label.to_owned(),
        // Its last heartbeat announced a shutdown.
        Some("stopping") if !is_reachable => "stopped".to_owned(),
        Some(health) => format!("{label}, {health}"),
    };
    if !view.registry.node(node).is_some_and(|record| record.drained) {
        return state;
    }
    format!("{state}, {}", if view.registry.groups_on_node(node).is_empty() { "drained" } else { "draining" })
}

/// Formats one line for each group with a replica change in progress.
fn replica_change_lines(view: &ClusterView) -> String {
    let changing = view.active_groups().filter_map(|group| {
        let change = format::change(group.change.as_ref()?);
        let detail = pending_group_change(view, group.gid).unwrap_or_default();
        Some(format!("\n{}: {change}: {detail}", format::group(group.gid)))
    });
    let lines: String = changing.collect();
    if lines.is_empty() { lines } else { lines + "\n" }
}

fn group_table(groups: &[GroupHealth]) -> String {
    // Without a config, no shard has a known owner.
    let knows_owners = groups.iter().any(|group| group.owned_shards > 0);
    let headings = ["group", "state", "leader", ">term", ">config", ">settled", ">shards", "replicas"];
    let mut rows = table(headings);
    for group in groups {
        let number = |number: Option<u64>| number.map_or_else(|| "-".to_owned(), |number| number.to_string());
        let leader = match group.leader {
            Some(node) => format!("node {node}"),
            None if group.has_quorum => "unreachable".to_owned(),
            None if group.electing => "electing".to_owned(),
            None => "no quorum".to_owned(),
        };
        let is_down =
            !group.has_quorum && !group.electing && group.state == format::group_state(GroupState::Live);
        let state = if is_down { "unavailable" } else { group.state };
        let frozen = if group.frozen { ", frozen" } else { "" };
        let hibernating = if group.hibernating { ", hibernating" } else { "" };
        rows.add_row([
            if group.gid == 0 { "controller".to_owned() } else { group.gid.to_string() },
            format!("{state}{frozen}{hibernating}"),
            leader,
            number(Some(group.term).filter(|term| *term > 0)),
            number(group.config),
            number(group.settled),
            number((group.gid != 0 && knows_owners).then_some(group.owned_shards as u64)),
            replica_summary(group),
        ]);
    }
    table::render(&rows)
}

/// Formats the node, role and lag of each replica: `1 leader, 2 follower -12, 3 unreachable`.
fn replica_summary(group: &GroupHealth) -> String {
    let replicas = group.replicas.iter().map(|replica| match replica.lag {
        Some(lag @ 1..) => format!("{} {} -{lag}", replica.node, replica.role),
        _ => format!("{} {}", replica.node, replica.role),
    });
    replicas.collect::<Vec<_>>().join(", ")
}

fn shard_line(view: &ClusterView, health: &Health) -> String {
    let Some(config) = &view.config else { return "shards: unknown\n".to_owned() };
    let served = health.served_count();
    let total = health.shards.len();
    let moving = health.moves.len();
    let at_least = if health.is_key_count_partial() { "at least " } else { "" };
    let keys = health.key_count();
    let is_closed =
        health.problems.iter().any(|it| matches!(it.kind, ProblemKind::Standby | ProblemKind::RestoreOpen));
    let state = if is_closed { "up but closed to clients" } else { "served" };
    let mut text = format!("shards: {served} of {total} {state}, {moving} moving, {at_least}{keys} keys");
    let sealed: Vec<u32> = health.shards.iter().filter(|it| it.in_cutover).map(|it| it.shard).collect();
    if !sealed.is_empty() {
        text += &format!(", in handoff: {}", format_ranges(&sealed));
    }
    text + &format!("; config {}\n", config.num)
}

/// Says how many nodes may fail, and how to raise that if the cluster has the nodes for it.
fn fault_tolerance_line(view: &ClusterView, health: &Health) -> Option<String> {
    let failures = health.failures_survived()?;
    let survived = match failures {
        0 => "no further failure".to_owned(),
        1 => "the failure of any 1 node".to_owned(),
        count => format!("the failure of any {count} nodes"),
    };
    let nodes = view.registry.nodes.iter().filter(|record| !record.drained).count();
    let advice = match failures == 1 && nodes >= 5 && view.registry.replicas_setting() < 5 {
        true => format!("; to survive 2 of the {nodes}, run `flotilla ctl settings replicas=5`"),
        false => String::new(),
    };
    Some(format!("fault tolerance: survives {survived}{advice}\n"))
}

/// Says why the scheduler moves shards, or which moves it suggests to the operator.
fn shard_balancing_line(scheduler: &GetSchedulerStatusResponse) -> Option<String> {
    let label = if scheduler.shard_balancing_is_manual { "suggestion" } else { "balancing" };
    Some(format!("{label}: {}\n", show::shard_balancing(scheduler)?))
}

/// Describes the prepared transactions, if there are any.
fn transaction_line(groups: &[GroupHealth]) -> Option<String> {
    let oldest = groups.iter().filter_map(|group| group.oldest_intent).max_by_key(|intent| intent.age_ms)?;
    let intents = groups.iter().map(|group| group.intents).fold(0, u64::saturating_add);
    let age = oldest.age_ms.map_or_else(|| "an unknown time".to_owned(), format::millis);
    Some(format!(
        "transactions: {intents} prepared; the oldest has held locks in shard {} for {age} (primary shard {})\n",
        oldest.shard, oldest.primary
    ))
}

/// Formats the most recent finished moves as a table.
fn finished_moves_table(history: &[(u64, &MoveProgress)]) -> String {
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
            format::millis(shard_move.elapsed_ms),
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
            let throttled = format::millis(shard_move.throttled_ms);
            problem = format!("{problem} writes throttled for {throttled} in total").trim_start().to_owned();
        }
        rows.add_row([
            shard_move.shard.to_string(),
            shard_move.from.to_string(),
            shard_move.to.to_string(),
            shard_move.step.clone(),
            format_bytes(shard_move.bytes_done),
            format_bytes(shard_move.bytes_done.saturating_add(shard_move.bytes_remaining)),
            format!("{} %", shard_move.percent.unwrap_or(0)),
            format!("{}/s", format_bytes(shard_move.bytes_per_second)),
            shard_move.eta_ms.map_or_else(|| "-".to_owned(), format::millis),
            problem,
        ]);
    }
    table::render(&rows)
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::get_scheduler_status_response::Node;
    use flotilla_proto::ctrl_v1::{GroupRecord, NodeRecord, Replica};

    use super::*;

    #[test]
    fn group_without_a_quorum_is_not_called_live() {
        for (has_quorum, expected) in [(true, "live"), (false, "unavailable")] {
            let text = group_table(&[GroupHealth { state: "live", has_quorum, ..GroupHealth::default() }]);
            assert!(text.contains(expected), "{text}");
        }
    }

    #[test]
    fn transaction_line_names_the_oldest_lock() {
        let group = |shard, age_ms| GroupHealth {
            intents: 2,
            oldest_intent: Some(flotilla_admin::health::OldestIntent { shard, keys: 1, primary: 9, age_ms }),
            ..GroupHealth::default()
        };
        assert_eq!(transaction_line(&[GroupHealth::default()]), None);
        let line = transaction_line(&[group(1, Some(5)), group(2, Some(9000)), group(3, None)]).unwrap();
        assert!(
            line.starts_with("transactions: 6 prepared; the oldest has held locks in shard 2 for 9"),
            "{line}"
        );
    }

    #[test]
    fn shard_moves_have_their_reason_and_a_suggestion_is_marked() {
        for (shard_balancing_is_manual, line) in
            [(false, "\nbalancing: why\n"), (true, "\nsuggestion: why\n")]
        {
            let shard_balancing = "why".to_owned();
            let status = GetSchedulerStatusResponse {
                shard_balancing,
                shard_balancing_is_manual,
                ..Default::default()
            };
            let view = ClusterView { scheduler: Some(status), ..ClusterView::default() };
            assert!(render(&view, &Health::default()).contains(line));
        }
    }

    #[test]
    fn node_state_shows_a_drain_and_a_clean_stop() {
        let mut view = ClusterView::default();
        view.registry.nodes = vec![NodeRecord { node: 1, ..NodeRecord::default() }];
        assert_eq!(
            [Contact::Reachable, Contact::Unreachable].map(|contact| node_state(&view, 1, contact)),
            ["up", "unreachable"]
        );
        view.registry.nodes[0].drained = true;
        let replicas = vec![Replica { node: 1, member: 1, disk: 1 }];
        view.registry.groups = vec![GroupRecord { replicas, ..GroupRecord::default() }];
        assert_eq!(node_state(&view, 1, Contact::Reachable), "up, draining");
        view.registry.groups.clear();
        let nodes = vec![Node { node: 1, health: "alive".into(), stopping: true, ..Node::default() }];
        view.scheduler = Some(GetSchedulerStatusResponse { nodes, ..Default::default() });
        assert_eq!(node_state(&view, 1, Contact::Reachable), "up, stopping, drained");
        assert_eq!(node_state(&view, 1, Contact::Unreachable), "stopped, drained");
    }
}
