//! Formats durations, sizes and ids for messages.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::ctrl_v1::{ChangeCause, GroupState, Recovery, RecoveryPhase, ReplicaChange};

/// The most ids that a message lists one by one, and the most ranges that it lists of more ids.
const LISTED_MAX: usize = 12;

/// Formats a measured duration, rounded for display: `13 ms`, `4.2 s`, `2 min 5 s`.
pub fn duration(duration: Duration) -> String {
    match duration.as_secs() {
        0 => format!("{} ms", duration.as_millis()),
        1..60 => format!("{:.1} s", duration.as_secs_f64()),
        seconds @ 60..3600 => format!("{} min {} s", seconds / 60, seconds % 60),
        seconds => format!("{} h {} min", seconds / 3600, seconds % 3600 / 60),
    }
}

/// Like [`duration`], for a number of milliseconds.
pub fn millis(ms: u64) -> String {
    duration(Duration::from_millis(ms))
}

/// Formats a measured size, rounded for display: `17 B`, `1.5 MiB`.
pub fn bytes(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

/// Formats ascending numbers as ranges: `0-3, 7, 9-12`.
pub fn ranges(numbers: &[u32]) -> String {
    runs(numbers.iter().copied().map(u64::from)).join(", ")
}

fn runs(ascending: impl Iterator<Item = u64>) -> Vec<String> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for number in ascending {
        match runs.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(number) => *last = number,
            _ => runs.push((number, number)),
        }
    }
    let format_run =
        |(first, last)| if first == last { format!("{first}") } else { format!("{first}-{last}") };
    runs.into_iter().map(format_run).collect()
}

/// Formats `ids` after `noun`, in ascending order and without duplicates. The result has a bounded length.
fn list(noun: &str, ids: impl IntoIterator<Item = u64>) -> String {
    let ids: BTreeSet<u64> = ids.into_iter().collect();
    let mut parts = match ids.len() <= LISTED_MAX {
        true => ids.iter().map(u64::to_string).collect(),
        false => runs(ids.iter().copied()),
    };
    let rest =
        if parts.len() > LISTED_MAX { format!(" and others ({} in all)", ids.len()) } else { String::new() };
    parts.truncate(LISTED_MAX);
    format!("{noun}{} {}{rest}", if ids.len() == 1 { "" } else { "s" }, parts.join(", "))
}

/// Formats node ids: `node 1`, or `nodes 2, 3`.
pub fn nodes(ids: impl IntoIterator<Item = u64>) -> String {
    list("node", ids)
}

/// Formats shard numbers: `shard 7`, or `shards 0-63`.
pub fn shards(shards: &[u32]) -> String {
    list("shard", shards.iter().copied().map(u64::from))
}

/// Returns the name of a group: `group 3`, or `the controller`.
pub fn group(gid: u64) -> String {
    groups([gid])
}

/// Formats group ids: `groups 1, 2`, or `the controller and group 1`.
pub fn groups(gids: impl IntoIterator<Item = u64>) -> String {
    let mut gids: BTreeSet<u64> = gids.into_iter().collect();
    match (gids.remove(&0), gids.is_empty()) {
        (true, true) => "the controller".to_owned(),
        (true, false) => format!("the controller and {}", list("group", gids)),
        (false, _) => list("group", gids),
    }
}

/// Returns the form of a word that agrees with `items`.
pub fn agree<'a, T>(items: &[T], singular: &'a str, plural: &'a str) -> &'a str {
    if items.len() == 1 { singular } else { plural }
}

/// Returns the name of `state` in text and JSON output.
pub fn group_state(state: GroupState) -> &'static str {
    match state {
        GroupState::Live => "live",
        GroupState::Leaving => "leaving",
        GroupState::TornDown => "torn down",
    }
}

/// Returns the name of `cause` in text and JSON output.
pub fn change_cause(cause: ChangeCause) -> &'static str {
    match cause {
        ChangeCause::Requested => "requested",
        ChangeCause::Drain => "drain",
        ChangeCause::Lost => "lost",
        ChangeCause::Zone => "zone",
        ChangeCause::Rollback => "rollback",
        ChangeCause::Wiped => "wiped",
        ChangeCause::Balance => "balance",
        ChangeCause::Resize => "resize",
        ChangeCause::Space => "space",
    }
}

/// Formats a replica change: `adding node 4, removing node 2 (drain)`.
pub fn change(change: &ReplicaChange) -> String {
    let adding = (change.adding_node != 0).then(|| format!("adding node {}", change.adding_node));
    let removing = (!change.removing.is_empty())
        .then(|| format!("removing {}", nodes(change.removing.iter().map(|replica| replica.node))));
    let parts: Vec<String> = adding.into_iter().chain(removing).collect();
    format!("{} ({})", parts.join(", "), change_cause(change.cause()))
}

/// Describes the phase of a recovery.
pub fn recovery_phase(recovery: &Recovery) -> &'static str {
    match recovery.phase() {
        RecoveryPhase::Pausing => "collecting the surviving shard copies",
        RecoveryPhase::Resetting => "reassigning the shards",
        RecoveryPhase::Refilling => "refilling shards from the backup",
        RecoveryPhase::Replicating => "all shards are served; adding replicas",
        RecoveryPhase::Done => "complete",
        RecoveryPhase::Replaced => "replaced by a later recovery",
    }
}

/// Says that the links between `node` and each of `peers` are broken.
pub fn broken_links(node: u64, peers: impl ExactSizeIterator<Item = u64>) -> String {
    match peers.len() {
        1 => format!("the link between node {node} and {} is broken", nodes(peers)),
        _ => format!("the links between node {node} and {} are broken", nodes(peers)),
    }
}
