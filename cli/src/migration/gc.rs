//! `flotilla migration gc`: what lies at a target and belongs to no dump.

use std::collections::BTreeSet;

use anyhow::Result;
use flotilla_objstore::Orphans;
use flotilla_proto::migration_v1::ListRequest;
use serde_json::json;

use super::client::MigrationClient;
use super::target::{self, TargetArgs};
use crate::GlobalArgs;
use crate::{output, table};

/// Arguments of `flotilla migration gc`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "An orphan is an object in a migration's folder (m<ID>-a<ATTEMPT>) that MANIFEST.json does not name, or an upload that \
was neither completed nor aborted. The cluster is asked which migrations are not over; their folders are left alone. \
An upload with parts, under a key that MANIFEST.json names, is spared: they may be the dump's."
)]
pub struct GcArgs {
    /// The target.
    #[command(flatten)]
    target: TargetArgs,
    /// Delete what was found; without it, it is only shown
    #[arg(long)]
    delete: bool,
    /// Do not ask a cluster which migrations are not over: nothing is carried to this target now
    #[arg(long)]
    no_cluster: bool,
}

/// Finds orphans, and deletes them if asked to.
pub async fn run(common: &GlobalArgs, client: &MigrationClient, args: GcArgs) -> Result<()> {
    let target = target::open(&args.target)?;
    let active = if args.no_cluster { BTreeSet::new() } else { active_prefixes(client).await? };
    let orphans = target.find_orphans(&active).await.map_err(|error| target::to_exit_error(&error))?;
    if args.delete {
        target.delete_orphans(&orphans).await.map_err(|error| target::to_exit_error(&error))?;
    }
    print_orphans(common, &orphans, args.delete)
}

/// The folders of migrations that are not over or not tidied up.
async fn active_prefixes(client: &MigrationClient) -> Result<BTreeSet<String>> {
    let response = client
        .call_leader(|mut grpc| async move {
            grpc.list(ListRequest { stale: false, ..ListRequest::default() }).await
        })
        .await?;
    Ok(response.jobs.iter().filter(|job| job.has_pending_work()).map(|job| job.directory()).collect())
}

fn print_orphans(common: &GlobalArgs, orphans: &Orphans, deleted: bool) -> Result<()> {
    let bytes: u64 = orphans.objects.iter().map(|object| object.size).sum();
    if common.json {
        let objects: Vec<_> =
            orphans.objects.iter().map(|object| json!({ "key": object.key, "bytes": object.size })).collect();
        let [uploads, spared]: [Vec<_>; 2] = [&orphans.uploads, &orphans.spared].map(|uploads| {
            uploads.iter().map(|upload| json!({ "key": upload.key, "upload": upload.upload_id })).collect()
        });
        return output::json(
            &json!({ "objects": objects, "uploads": uploads, "spared": spared, "bytes": bytes, "deleted": deleted }),
        );
    }
    for object in &orphans.objects {
        output::line(format!("object  {}  {}", object.key, table::format_bytes(object.size)))?;
    }
    for upload in &orphans.uploads {
        output::line(format!("upload  {}  {}", upload.key, upload.upload_id))?;
    }
    for upload in &orphans.spared {
        let reason = "an upload whose parts may be the dump's; it is an orphan once the manifest is gone";
        output::line(format!("spared  {}  {}: {reason}", upload.key, upload.upload_id))?;
    }
    let (objects, uploads, size) = (orphans.objects.len(), orphans.uploads.len(), table::format_bytes(bytes));
    match (objects + uploads, deleted) {
        (0, _) => output::line("no orphans"),
        (_, true) => output::line(format!("deleted: objects {objects} ({size}), uploads {uploads}")),
        (_, false) => output::line(format!(
            "orphans: objects {objects} ({size}), uploads {uploads}; --delete removes them"
        )),
    }
}
