//! Formats migration jobs as text and JSON.

use std::fmt::Write as _;

use flotilla_cloud_migration::view::JobView;
use flotilla_proto::migration_v1::{GetWorkerStatusResponse, Job};
use serde_json::{Value, json};

use crate::table;

/// Returns the full status of `job` and its workers as JSON. A job contains no credentials.
pub fn json(job: &Job, workers: &[GetWorkerStatusResponse]) -> Value {
    let mut value = json!(JobView::from_job(job));
    let nodes: Vec<Value> = workers.iter().map(worker_json).collect();
    value["workers"] = nodes.into();
    value
}

fn worker_json(worker: &GetWorkerStatusResponse) -> Value {
    json!({
        "node": worker.node,
        "bytes_dumped": worker.bytes_dumped,
        "bytes_sent": worker.bytes_sent,
        "dump_bytes_per_second": worker.dump_bytes_per_second,
        "upload_bytes_per_second": worker.upload_bytes_per_second,
        "parts_in_flight": worker.parts_in_flight,
        "part_retries": worker.part_retries,
        "last_error": worker.last_error,
    })
}

/// Formats the status of `job` and its workers as text.
pub fn text(job: &Job, workers: &[GetWorkerStatusResponse]) -> String {
    let view = JobView::from_job(job);
    let mut text = String::new();
    let mut push_line = |line: String| {
        // Writing to a string cannot fail.
        let _ = writeln!(text, "{line}");
    };
    push_line(format!(
        "migration {} (attempt {}): {}, {} %",
        view.id, view.attempt, view.state, view.progress
    ));
    push_line(format!("  target {}, freeze-until: {}", view.target, view.freeze_until));
    if !view.key_id.is_empty() {
        push_line(format!("  encrypted with key {}", view.key_id));
    }
    if let Some(error) = &view.error {
        let retry_hint = if error.retryable { "; `flotilla migration retry` may succeed" } else { "" };
        push_line(format!("  error {} in {}: {}{retry_hint}", error.code, error.phase, error.message));
    }
    if let Some(owner) = &view.owner {
        push_line(format!("  coordinated by node {} (epoch {})", owner.node, owner.epoch));
    }
    if let Some(freeze) = &view.freeze {
        let window = freeze.read_only_ms.map_or("still active".to_owned(), |ms| format!("{ms} ms"));
        push_line(format!("  freeze {} at config {}: {window}", freeze.id, freeze.config));
    }
    if let Some(id) = view.files_of {
        push_line(format!(
            "  reuses the files of migration {id}, which do not include writes made after that freeze"
        ));
    }
    let dumped = table::format_bytes(view.bytes_dumped);
    let sent = table::format_bytes(view.bytes_uploaded);
    let planned = table::format_bytes(view.bytes_planned);
    let files = table::format_bytes(view.bytes_files);
    push_line(format!("  dumped {} of {} files, {dumped} of {planned}", view.files_dumped, view.files));
    push_line(format!("  uploaded {} of {} files, {sent} of {files}", view.files_done, view.files));
    for node in workers {
        let problem =
            if node.last_error.is_empty() { String::new() } else { format!("; {}", node.last_error) };
        let dump = table::format_bytes(node.dump_bytes_per_second);
        let send = table::format_bytes(node.upload_bytes_per_second);
        push_line(format!(
            "  node {}: dump {dump}/s, upload {send}/s, {} retries{problem}",
            node.node, node.part_retries
        ));
    }
    if view.files_kept {
        push_line(
            "  the nodes keep the dump files: `flotilla migration retry` uploads them, `flotilla migration \
             forget` deletes them"
                .to_owned(),
        );
    }
    for cleanup in &view.cleanup_pending {
        push_line(format!("  cleanup pending: {cleanup}"));
    }
    text
}

/// Formats `jobs` as a table with one row per job.
pub fn list(jobs: &[Job]) -> String {
    let mut rows = table::table(["id", "state", "%", "files", "size", "target"]);
    for job in jobs {
        let view = JobView::from_job(job);
        let state = if view.cleanup_pending.is_empty() {
            view.state.to_owned()
        } else {
            format!("{}, cleaning up", view.state)
        };
        rows.add_row([
            view.id.to_string(),
            state,
            view.progress.to_string(),
            format!("{}/{}", view.files_done, view.files),
            table::format_bytes(view.bytes_files),
            view.target,
        ]);
    }
    table::render(&rows)
}
