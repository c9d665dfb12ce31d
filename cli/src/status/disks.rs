//! What `flotilla status` says about the free space and the scrub of each node's disk.

use std::time::Duration;

use flotilla_proto::kv_v1::{DiskStatus, ScrubStatus};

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
