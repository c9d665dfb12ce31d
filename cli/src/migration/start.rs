//! Starting a migration, and looking first.

use anyhow::Result;
use flotilla_cloud_migration::FreezeUntil;
use flotilla_proto::migration_v1::{
    ChangeResponse, JobOptions, JobTarget, PreflightCheck, PreflightRequest, StartRequest,
};
use serde_json::json;

use super::client::{MigrationClient, ensure_accepted};
use super::{show, watch};
use crate::GlobalArgs;
use crate::{exit, output, table};

/// Where a migration goes, and how.
#[derive(clap::Args, Debug)]
pub struct JobArgs {
    /// s3://bucket/prefix, or the http address of a migration store
    url: String,
    /// A file on every node that holds the credentials; without it, they come from each node's environment
    #[arg(long, default_value = "", hide_default_value = true)]
    credentials_file: String,
    /// When writes are accepted again: pinned, dumped, uploaded, done
    #[arg(long, default_value = "dumped", value_parser = parse_freeze_until)]
    freeze_until: FreezeUntil,
    /// How long moves that are under way may take, in milliseconds
    #[arg(long, default_value_t = 300_000)]
    drain_timeout_ms: u64,
    /// How long the groups may take to become read-only, in milliseconds
    #[arg(long, default_value_t = 30_000)]
    freeze_timeout_ms: u64,
    /// How long a node may be silent before its work goes to another one, in milliseconds
    #[arg(long, default_value_t = 10_000)]
    node_timeout_ms: u64,
    /// About how many bytes of keys and values a file has
    #[arg(long, default_value_t = 128 << 20)]
    file_bytes: u64,
    /// Files larger than this go in parts
    #[arg(long, default_value_t = 100_000_000)]
    multipart_bytes: u64,
    /// The length of a part, 5 MiB to 5 GiB
    #[arg(long, default_value_t = 16 << 20)]
    part_bytes: u64,
    /// Parts that each node sends at a time
    #[arg(long, default_value_t = 4)]
    parallel_parts: u32,
    /// How many bytes a second each node dumps; 0: no limit
    #[arg(long, default_value_t = 0)]
    dump_bytes_per_second: u64,
    /// How many bytes a second each node sends; 0: no limit
    #[arg(long, default_value_t = 0)]
    upload_bytes_per_second: u64,
    /// How blocks are written: zstd, or none for debugging
    #[arg(long, default_value = "zstd", value_parser = ["zstd", "none"])]
    codec: String,
    /// Leave finished objects in the store if the migration is cancelled or fails
    #[arg(long)]
    keep_objects: bool,
    /// Leave the dumped files on the nodes if the migration fails on its way to the store: a retry sends them, and freezes nothing
    #[arg(long)]
    keep_files: bool,
}

/// What `start` takes.
#[derive(clap::Args, Debug)]
pub struct StartArgs {
    #[command(flatten)]
    job: JobArgs,
    /// Wait until it is over, with a progress bar
    #[arg(long)]
    wait: bool,
    /// Do not look first at what would fail later
    #[arg(long)]
    skip_preflight: bool,
}

fn parse_freeze_until(name: &str) -> Result<FreezeUntil, String> {
    FreezeUntil::from_name(name).ok_or_else(|| format!("{name:?} is none of pinned, dumped, uploaded, done"))
}

impl JobArgs {
    fn into_target_and_options(self) -> (JobTarget, JobOptions) {
        let options = JobOptions {
            freeze_until: self.freeze_until.into(),
            drain_timeout_ms: self.drain_timeout_ms,
            freeze_timeout_ms: self.freeze_timeout_ms,
            node_timeout_ms: self.node_timeout_ms,
            file_bytes: self.file_bytes,
            multipart_bytes: self.multipart_bytes,
            part_bytes: self.part_bytes,
            parallel_parts: self.parallel_parts,
            dump_bytes_per_second: self.dump_bytes_per_second,
            upload_bytes_per_second: self.upload_bytes_per_second,
            uncompressed: self.codec == "none",
            keep_objects: self.keep_objects,
            keep_files: self.keep_files,
        };
        (JobTarget { url: self.url, credentials_file: self.credentials_file }, options)
    }
}

/// Looks at what would fail later.
pub async fn preflight(common: &GlobalArgs, client: &MigrationClient, args: JobArgs) -> Result<()> {
    let (target, options) = args.into_target_and_options();
    let request = PreflightRequest { target: Some(target), options: Some(options) };
    let call = |mut grpc: super::client::MigrationGrpc| {
        let request = request.clone();
        async move { grpc.preflight(request).await }
    };
    let response = client.call_leader(call).await?;
    let all_passed = response.checks.iter().all(|check| check.ok);
    if common.json {
        let checks: Vec<_> = response.checks.iter().map(check_json).collect();
        output::json(
            &json!({ "ok": all_passed, "checks": checks, "bytes": response.bytes, "seconds": response.seconds }),
        )?;
    } else {
        for check in &response.checks {
            let label = if check.ok { "ok" } else { "NO" };
            output::line(format!("{:<8} {label}  {}", check.name, check.message).trim_end())?;
        }
        output::line(format!(
            "about {} of keys and values, {} s or more",
            table::format_bytes(response.bytes),
            response.seconds
        ))?;
    }
    if all_passed { Ok(()) } else { Err(exit::silent_failure()) }
}

fn check_json(check: &PreflightCheck) -> serde_json::Value {
    let failure = check.failure.as_ref();
    json!({
        "name": check.name,
        "ok": check.ok,
        "message": check.message,
        "code": failure.map(|failure| &failure.code),
        "retryable": failure.map(|failure| failure.retryable),
    })
}

/// Starts a migration.
pub async fn start(common: &GlobalArgs, client: &MigrationClient, args: StartArgs) -> Result<()> {
    let (target, options) = args.job.into_target_and_options();
    let request = StartRequest {
        request_id: client.request_id(),
        target: Some(target),
        options: Some(options),
        skip_preflight: args.skip_preflight,
    };
    let call = |mut grpc: super::client::MigrationGrpc| {
        let request = request.clone();
        async move { grpc.start(request).await }
    };
    let response = ensure_accepted(client.call_leader(call).await?)?;
    report_started(common, client, &response, args.wait).await
}

/// Says that a migration has begun, and follows it if that was asked for.
pub async fn report_started(
    common: &GlobalArgs,
    client: &MigrationClient,
    response: &ChangeResponse,
    wait: bool,
) -> Result<()> {
    if wait {
        output::stderr_line(format_args!("migration {} started", response.id));
        return watch::follow(common, client, response.id).await;
    }
    match &response.job {
        Some(job) if common.json => output::json(&show::json(job, &[])),
        _ if common.json => output::json(&json!({ "id": response.id })),
        _ => output::line(format!(
            "migration {} started; follow it with flotilla migration watch",
            response.id
        )),
    }
}
