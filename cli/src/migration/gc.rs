//! `flotilla backup gc`: finds and deletes orphaned objects and uploads at a target.

use std::collections::BTreeSet;

use anyhow::Result;
use flotilla_objstore::{Orphans, STORE_PATH};
use flotilla_proto::migration_v1::{Job, ListRequest};
use serde_json::json;

use super::client::MigrationClient;
use super::target::{self, TargetArgs};
use crate::GlobalArgs;
use crate::{output, table};

/// Arguments of `flotilla backup gc`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "An orphan is an object under a migration's prefix (m<ID>-a<ATTEMPT>-<CLUSTER>) that \
        MANIFEST.json does not list, or a multipart upload that was neither completed nor aborted. The \
        prefixes of migrations that are still running or cleaning up are not touched, nor, without a \
        MANIFEST.json, those of migrations that this cluster does not list. An upload that has \
        parts and whose key MANIFEST.json lists is skipped, because the parts may hold the backup's data."
)]
pub struct GcArgs {
    /// Where the backups to clean up are stored.
    #[command(flatten)]
    target: TargetArgs,
    /// Delete the orphans instead of only listing them
    #[arg(long)]
    delete: bool,
    /// Do not ask the cluster for running migrations. Safe only if no backup is being written to this target
    #[arg(long)]
    no_cluster: bool,
}

/// Runs `flotilla backup gc`.
pub async fn run(global: &GlobalArgs, client: &MigrationClient, args: GcArgs) -> Result<()> {
    let target = target::open(&args.target)?;
    let jobs = if args.no_cluster { None } else { Some(jobs(client).await?) };
    let active = directories(jobs.iter().flatten().filter(|job| job.has_pending_work()));
    // Once there is a manifest, no other job can succeed here, whichever cluster runs it.
    let is_complete = target.has_manifest().await.map_err(target::to_exit_error)?;
    let mut orphans = target.find_orphans(&active).await.map_err(target::to_exit_error)?;
    if let Some(jobs) = jobs.filter(|_| !is_complete) {
        let is_here =
            |job: &&Job| job.target.as_ref().is_some_and(|it| is_same_place(&it.url, &args.target.url));
        for directory in orphans.retain_directories(&directories(jobs.iter().filter(is_here))) {
            output::stderr_line(format_args!(
                "skipped {directory}: this cluster has no such migration at this URL, so another one may be \
                 writing it; if none is, add --no-cluster"
            ));
        }
    }
    if args.delete {
        target.delete_orphans(&orphans).await.map_err(target::to_exit_error)?;
    }
    print_orphans(global, &orphans, args.delete)
}

async fn jobs(client: &MigrationClient) -> Result<Vec<Job>> {
    Ok(client.read(ListRequest { stale: false, ..ListRequest::default() }).await?.jobs)
}

fn directories<'a>(jobs: impl Iterator<Item = &'a Job>) -> BTreeSet<String> {
    jobs.map(Job::directory).collect()
}

/// Returns whether `url` names a job's target. In a migration store, it also has the id that the store
/// assigned.
fn is_same_place(job_url: &str, url: &str) -> bool {
    let rest = url.trim_end_matches('/').strip_prefix(job_url.trim_end_matches('/'));
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(STORE_PATH))
}

fn print_orphans(global: &GlobalArgs, orphans: &Orphans, deleted: bool) -> Result<()> {
    let bytes: u64 = orphans.objects.iter().map(|object| object.size).sum();
    if global.json {
        let objects: Vec<_> =
            orphans.objects.iter().map(|object| json!({ "key": object.key, "bytes": object.size })).collect();
        let [uploads, skipped]: [Vec<_>; 2] = [&orphans.uploads, &orphans.skipped].map(|uploads| {
            uploads.iter().map(|upload| json!({ "key": upload.key, "upload": upload.upload_id })).collect()
        });
        return output::json(&json!({
            "objects": objects, "uploads": uploads, "skipped": skipped, "bytes": bytes, "deleted": deleted,
        }));
    }
    for object in &orphans.objects {
        output::line(format!("object  {}  {}", object.key, table::format_bytes(object.size)))?;
    }
    for upload in &orphans.uploads {
        output::line(format!("upload  {}  {}", upload.key, upload.upload_id))?;
    }
    for upload in &orphans.skipped {
        let reason =
            "its parts may hold the backup's data; it becomes an orphan when the manifest is deleted";
        output::line(format!("skipped {}  {}: {reason}", upload.key, upload.upload_id))?;
    }
    let objects = orphans.objects.len();
    let uploads = orphans.uploads.len();
    let size = table::format_bytes(bytes);
    match (objects + uploads, deleted) {
        (0, _) => output::line("no orphans"),
        (_, true) => output::line(format!("deleted {objects} objects ({size}) and {uploads} uploads")),
        (_, false) => output::line(format!(
            "found {objects} orphaned objects ({size}) and {uploads} uploads; pass --delete to remove them"
        )),
    }
}
