//! What `flotilla status` says about the free space and the scrub of each node's disk.

use std::time::Duration;

use flotilla_proto::kv_v1::{DiskStatus, ScrubStatus};
use serde_json::{Value, json};

use crate::duration;
use crate::probe::ClusterView;
use crate::table::format_bytes;

fn disks(view: &ClusterView) -> impl Iterator<Item = (u64, &DiskStatus)> {
    view.nodes
        .iter()
        .filter_map(|probed| Some((probed.node, probed.status.as_ref().ok()?.disk_status.as_ref()?)))
}

/// Returns one sentence for each disk that refuses writes or a snapshot, or that is corrupt.
pub fn problems(view: &ClusterView) -> Vec<String> {
    let mut problems = Vec::new();
    for (node, disk) in disks(view) {
        let free = format_free(disk);
        if disk.state == "full" {
            problems.push(format!(
                "the disk of node {node} is nearly full ({free}): it fell below disk-free-bytes-min ({}), so \
                 its groups refuse writes that add data until {} is free; delete keys, free or add space, or \
                 run `flotilla ctl drain {node}`",
                format_bytes(disk.free_bytes_min),
                format_bytes(disk.free_bytes.saturating_add(disk.shortfall_bytes))
            ));
        }
        if disk.refused_snapshot_bytes > 0 {
            problems.push(format!(
                "the disk of node {node} ({free}) has no space for a snapshot of {}: free or add space, or \
                 move the replica that needs it to another node",
                format_bytes(disk.refused_snapshot_bytes)
            ));
        }
        if let Some(scrub) = disk.scrub.as_ref().filter(|scrub| scrub.corrupt) {
            problems.push(format!(
                "the scrub of node {node} found that {}; check the disk, and replace the node or restore a \
                 backup",
                scrub.error
            ));
        }
    }
    problems
}

/// Formats one line for each disk that is low on space or could not be scrubbed. Neither affects clients yet.
pub fn warning_lines(view: &ClusterView) -> String {
    let mut text = String::new();
    for (node, disk) in disks(view) {
        if disk.state == "low" {
            text += &format!(
                "warning: the disk of node {node} is low on space ({}), so it takes no shards, replicas or \
                 backups until {} more is free; writes are refused below {}\n",
                format_free(disk),
                format_bytes(disk.shortfall_bytes),
                format_bytes(disk.free_bytes_min)
            );
        }
        if let Some(scrub) = disk.scrub.as_ref().filter(|scrub| !scrub.corrupt && !scrub.error.is_empty()) {
            text +=
                &format!("warning: the scrub of node {node} failed and will be repeated: {}\n", scrub.error);
        }
    }
    text
}

fn format_free(disk: &DiskStatus) -> String {
    format!("{} of {} free", format_bytes(disk.free_bytes), format_bytes(disk.total_bytes))
}

/// Formats the cells `free` and `scrubbed` of a node's row.
pub fn cells(disk: Option<&DiskStatus>) -> [String; 2] {
    let free = disk.filter(|disk| disk.total_bytes > 0).map(|disk| format_bytes(disk.free_bytes));
    let scrubbed = disk.and_then(|disk| match disk.scrub.as_ref()? {
        ScrubStatus { running_bytes: Some(bytes), .. } => Some(format!("{} so far", format_bytes(*bytes))),
        scrub => Some(format!("{} ago", duration::format(Duration::from_millis(scrub.finished_ago_ms?)))),
    });
    [free, scrubbed].map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}

/// Returns the status of a disk as JSON.
pub fn json(disk: &DiskStatus) -> Value {
    let scrub = |scrub: &ScrubStatus| {
        json!({
            "running_bytes": scrub.running_bytes,
            "finished_ago_ms": scrub.finished_ago_ms,
            "bytes": scrub.bytes,
            "error": scrub.error,
            "corrupt": scrub.corrupt,
        })
    };
    json!({
        "state": disk.state,
        "total_bytes": disk.total_bytes,
        "free_bytes": disk.free_bytes,
        "reserved_bytes": disk.reserved_bytes,
        "free_bytes_min": disk.free_bytes_min,
        "shortfall_bytes": disk.shortfall_bytes,
        "refused_snapshot_bytes": disk.refused_snapshot_bytes,
        "scrub": disk.scrub.as_ref().map(scrub),
    })
}
