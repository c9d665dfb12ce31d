//! What `flotilla status` says about the free space and the scrub of each node's disk.

use std::time::Duration;

use flotilla_proto::kv_v1::{DiskStatus, ScrubStatus};
use serde_json::{Value, json};

use crate::duration;
use crate::table::format_bytes;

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
        "state_ms": disk.state_ms,
        "stalled_ms": disk.stalled_ms,
        "write_median_ms": disk.write_median_ms,
        "total_bytes": disk.total_bytes,
        "free_bytes": disk.free_bytes,
        "reserved_bytes": disk.reserved_bytes,
        "free_bytes_min": disk.free_bytes_min,
        "shortfall_bytes": disk.shortfall_bytes,
        "refused_snapshot_bytes": disk.refused_snapshot_bytes,
        "scrub": disk.scrub.as_ref().map(scrub),
    })
}
