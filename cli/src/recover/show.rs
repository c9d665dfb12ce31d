//! Formats recovery plans and records, for `flotilla recover` and `flotilla status`.

use flotilla_node::recovery::Plan;
use flotilla_proto::ctrl_v1::{RecoveredGroup, Recovery, RecoveryAction, ShardLosses};
use flotilla_proto::duration::format_time;
use flotilla_proto::format::{group as group_name, recovery_phase};
use serde_json::{Value, json};

use crate::table::{self, format_ranges, table};

/// What a recovery of the controller means for access control.
const ACCESS_LOSS: &str = "A change of users or roles that no surviving node had applied is undone, even a \
    revocation.\nThe recovery therefore suspends all users but root. As root, check flotilla user list, then \
    run flotilla user enable --restored.\n";

/// What the loss of any shard's writes means for the other shards.
const TORN_TRANSACTIONS: &str = "Transactions with a key in these shards may be torn (applied in part); \
    check invariants that span shards.\n";

fn format_nodes(nodes: &[u64]) -> String {
    let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
    if nodes.is_empty() { "none".to_owned() } else { nodes.join(",") }
}

/// Describes what a plan does to each group, and what it may lose.
pub fn plan_text(plan: &Plan) -> String {
    let mut groups = table(["group", "unavailable", "quorum", "action"]);
    for (group, found) in plan.recovery.groups.iter().zip(&plan.groups) {
        let action = match (group.action(), group.survivor.map(|survivor| survivor.node)) {
            (RecoveryAction::Force, Some(node)) if found.last_index == 0 => {
                format!("no survivor: rebuild it on node {node} from the cached topology")
            }
            (RecoveryAction::Force, Some(node)) => format!(
                "continue from node {node}: log up to entry {}, {} uncommitted (kept)",
                found.last_index, found.uncommitted
            ),
            (RecoveryAction::Keep, _) => "replace the lost replicas".to_owned(),
            _ => "no survivor: abandon it and give its shards to the other groups".to_owned(),
        };
        let quorum = if group.action() == RecoveryAction::Keep { "kept" } else { "lost" };
        groups.add_row([
            group_name(group.gid),
            format_nodes(&found.unavailable_nodes),
            quorum.to_owned(),
            action,
        ]);
    }
    let mut text = format!(
        "cluster {}\nnodes to remove for good: {}\n\n{}\n",
        plan.registry.cluster,
        format_nodes(&plan.recovery.lost_nodes),
        table::render(&groups)
    );
    text += &losses_text(&plan.losses, plan.recovery.refill.is_some());
    if let Some((source, backup)) = plan.recovery.refill.as_ref().zip(plan.backup.as_ref()) {
        let other = if backup.cluster == plan.registry.cluster { "" } else { " of ANOTHER CLUSTER" };
        let time = format_time(backup.frozen_at_ms);
        let keys = backup.keys;
        text += &format!("The backup{other} at {} holds {keys} keys as of {time}.\n", source.url);
    } else if !plan.losses.incomplete().is_empty() {
        text += "To refill those shards from a backup instead, plan again with --from URL.\n";
    }
    if let Some(survivor) = plan.controller_survivor() {
        text += "The controller may forget its latest changes and backup jobs.\n";
        text += ACCESS_LOSS;
        if plan.groups.first().is_some_and(|controller| controller.last_index == 0) {
            text += &format!(
                "The backup schedule is lost. New nodes will need node {} in --controllers.\n",
                survivor.node
            );
        }
    }
    if plan.fenced {
        text += "A cutover has fenced this cluster, and the recovery does not lift the fence.\n";
    }
    let overruled = plan.recovery.groups.iter().zip(&plan.groups);
    for (group, found) in overruled.filter(|(group, _)| group.action() != RecoveryAction::Keep) {
        for node in found.unavailable_nodes.iter().filter(|node| !plan.recovery.lost_nodes.contains(node)) {
            text +=
                &format!("Node {node} stays, and deletes any replica of {} it has.\n", group_name(group.gid));
        }
    }
    text + "Running backups are cancelled, and shard moves in progress start again.\n"
}

fn losses_text(losses: &ShardLosses, is_refilled: bool) -> String {
    let line = |shards: &[u32], what: &str| match shards {
        [] => String::new(),
        [shard] => format!("Shard {shard}: {what}.\n"),
        _ => format!("Shards {}: {what}.\n", format_ranges(shards)),
    };
    let mut text = line(&losses.stale, "the latest acknowledged writes may be lost");
    if is_refilled {
        text += &line(&losses.incomplete(), "no complete copy is left; ALL WRITES SINCE THE BACKUP ARE LOST");
        text += &line(&losses.partial, "the backup replaces the partial copy of an interrupted move");
    } else {
        text += &line(&losses.partial, "only part of an interrupted move is left; SOME KEYS MAY BE LOST");
        text += &line(&losses.partial, "ANY ETCD KEYSPACE THERE IS LOST");
        text += &line(&losses.missing, "no copy is left; ALL KEYS ARE LOST");
    }
    if text.is_empty() { "No shard loses a write.\n".to_owned() } else { text + TORN_TRANSACTIONS }
}

/// Describes a recovery and what it may have lost, in complete lines.
pub fn recovery_text(recovery: &Recovery) -> String {
    let time = format_time(recovery.started_ms);
    let nodes = format_nodes(&recovery.lost_nodes);
    let losses = recovery.losses.as_ref().map(|losses| losses_text(losses, recovery.refill.is_some()));
    let is_forced = recovery.group(0, 0).is_some_and(|group| group.action() == RecoveryAction::Force);
    let texts = losses.as_deref().into_iter().chain(is_forced.then_some(ACCESS_LOSS));
    let losses: String = texts.flat_map(str::lines).map(|line| format!("  {line}\n")).collect();
    format!(
        "recovery {} at {time} (lost nodes: {nodes}): {}\n{losses}",
        recovery.id,
        recovery_phase(recovery)
    )
}

fn group_json(group: &RecoveredGroup) -> Value {
    json!({
        "gid": group.gid,
        "action": format!("{:?}", group.action()).to_lowercase(),
        "survivor": group.survivor.map(|survivor| survivor.node),
        "replicas_wanted": group.replicas_wanted,
    })
}

/// Returns a recovery's record as JSON.
pub fn recovery_json(recovery: &Recovery) -> Value {
    json!({
        "id": recovery.id,
        "phase": format!("{:?}", recovery.phase()).to_lowercase(),
        "started_ms": recovery.started_ms,
        "lost_nodes": recovery.lost_nodes,
        "groups": recovery.groups.iter().map(group_json).collect::<Vec<_>>(),
        "refill_url": recovery.refill.as_ref().map(|source| &source.url),
        "losses": recovery.losses,
    })
}

/// Returns a plan as JSON. Its losses are those to expect.
pub fn plan_json(plan: &Plan) -> Value {
    json!({
        "cluster": plan.registry.cluster,
        "lost_nodes": plan.recovery.lost_nodes,
        "groups": plan.recovery.groups.iter().map(group_json).collect::<Vec<_>>(),
        "refill_url": plan.recovery.refill.as_ref().map(|source| &source.url),
        "losses": plan.losses,
        "fenced": plan.fenced,
        "access_revision": plan.access.as_ref().map(|rules| rules.revision),
        "stop_node": plan.controller_survivor().map(|survivor| survivor.node),
    })
}
