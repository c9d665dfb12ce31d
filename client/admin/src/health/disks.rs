//! Finds disks that are short of space, slow or corrupt.

use std::collections::BTreeSet;

use flotilla_proto::format::{bytes, millis};
use flotilla_proto::kv_v1::{DiskStatus, GetStatusResponse, SLOW_DISK_MS_MIN};

use crate::health::{ClusterView, Problem, ProblemKind};

/// The age from which a write in flight counts as a stall.
pub(super) const STALLED_MS_MIN: u64 = 5000;

pub(super) fn problems(view: &ClusterView, drainable: &BTreeSet<u64>) -> Vec<Problem> {
    let disks = view.statuses().filter_map(|status| Some((status, status.disk_status.as_ref()?)));
    let on_disk = |(status, disk): (&GetStatusResponse, &DiskStatus)| {
        let node = status.node;
        let or_drain = match drainable.contains(&node) {
            true => format!(", or run `flotilla ctl drain {node}`"),
            false => String::new(),
        };
        let space = space(status, disk).map(|problem| problem.aged(view.now_ms, disk.state_ms));
        let found =
            [space, snapshot(node, disk), speed(view, node, disk, &or_drain), scrub(view, node, disk)];
        found.into_iter().flatten().map(move |problem| problem.on_nodes([node]))
    };
    disks.flat_map(on_disk).collect()
}

fn free(disk: &DiskStatus) -> String {
    format!("{} of {} free", bytes(disk.free_bytes), bytes(disk.total_bytes))
}

/// It does not advise a drain, because the scheduler moves the replicas that fit elsewhere by itself.
fn space(status: &GetStatusResponse, disk: &DiskStatus) -> Option<Problem> {
    let node = status.node;
    let free = free(disk);
    let minimum = bytes(disk.free_bytes_min);
    let shortfall = bytes(disk.shortfall_bytes);
    if disk.shortfall_inodes > 0 {
        let (kind, effect) = match disk.state.as_str() {
            "full" => (ProblemKind::DiskFull, "its groups refuse writes that add data"),
            _ => (ProblemKind::DiskLow, "it takes no shards, replicas or backups"),
        };
        let and_bytes = if disk.shortfall_bytes > 0 { format!(" and {shortfall}") } else { String::new() };
        return Some(Problem::new(
            kind,
            format!("the disk of node {node} is short of inodes, so {effect}"),
            format!("delete {} files{and_bytes} of other programs from it", disk.shortfall_inodes),
        ));
    }
    let deletion = bytes(disk.delete_bytes.max(disk.shortfall_bytes));
    let or_delete = if disk.shortfall_bytes >= status.storage_bytes {
        format!("; other files fill the disk, and this node's take only {}", bytes(status.storage_bytes))
    } else if status.replicas.iter().any(|replica| replica.gid != 0) {
        format!(", delete keys that take about {deletion} on that disk, or add a node")
    } else {
        String::new()
    };
    let resume = bytes(disk.free_bytes.saturating_add(disk.shortfall_bytes));
    match disk.state.as_str() {
        "full" => Some(Problem::new(
            ProblemKind::DiskFull,
            format!(
                "the disk of node {node} is nearly full ({free}): it fell below disk-free-bytes-min \
                 ({minimum}), so its groups refuse writes that add data until {resume} are free"
            ),
            format!("free or add {shortfall}{or_delete}"),
        )),
        "low" => Some(Problem::new(
            ProblemKind::DiskLow,
            format!(
                "the disk of node {node} is low on space ({free}), so it takes no shards, replicas or backups"
            ),
            format!("free or add {shortfall}; writes are refused below {minimum}"),
        )),
        _ => None,
    }
}

fn snapshot(node: u64, disk: &DiskStatus) -> Option<Problem> {
    (disk.refused_snapshot_bytes > 0).then(|| {
        let size = bytes(disk.refused_snapshot_bytes);
        Problem::new(
            ProblemKind::SnapshotRefused,
            format!("the disk of node {node} ({}) has no space for a snapshot of {size}", free(disk)),
            "free or add space, or move the replica that needs it to another node",
        )
    })
}

fn speed(view: &ClusterView, node: u64, disk: &DiskStatus, or_drain: &str) -> Option<Problem> {
    if disk.stalled_ms >= STALLED_MS_MIN {
        let problem = Problem::new(
            ProblemKind::DiskStalled,
            format!("the disk of node {node} has stalled: a write does not finish"),
            "check the disk, and do not stop another node; this one exits after --disk-stall",
        );
        return Some(problem.aged(view.now_ms, disk.stalled_ms));
    }
    let median = millis(disk.write_median_ms.filter(|median_ms| *median_ms >= SLOW_DISK_MS_MIN)?);
    Some(Problem::new(
        ProblemKind::DiskSlow,
        format!("the disk of node {node} is slow: a write to its Raft log takes {median} (median)"),
        format!("check the disk and what else uses it{or_drain}"),
    ))
}

fn scrub(view: &ClusterView, node: u64, disk: &DiskStatus) -> Option<Problem> {
    let scrub = disk.scrub.as_ref()?;
    let problem = match scrub.corrupt {
        true => Problem::new(
            ProblemKind::DataCorrupt,
            format!("the scrub of node {node} found that {}", scrub.error),
            "check the disk, and replace the node or restore a backup",
        ),
        false if scrub.error.is_empty() => return None,
        false => Problem::new(
            ProblemKind::ScrubFailed,
            format!("the scrub of node {node} failed: {}", scrub.error),
            "check the disk if the next scrub fails too",
        ),
    };
    Some(problem.aged(view.now_ms, scrub.finished_ago_ms))
}
