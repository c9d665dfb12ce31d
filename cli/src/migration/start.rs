//! `flotilla backup start`.

use anyhow::Result;
use flotilla_cloud_migration::FreezeUntil;
use flotilla_proto::migration_v1::{
    ChangeResponse, JobOptions, JobTarget, PreflightCheck, PreflightRequest, StartRequest,
};
use serde_json::json;

use super::client::MigrationClient;
use super::{show, watch};
use crate::GlobalArgs;
use crate::args::TUNING_HEADING;
use crate::units::{Millis, Rate, Size, Unit, flag_of};
use crate::{exit, output, table};

const AFTER_HELP: &str = "\
The backup runs in the cluster as a cloud migration job. Follow it with --wait or \
`flotilla migration status`, and stop it with `flotilla backup cancel`. While the groups are frozen, reads \
are served and writes wait; see --freeze-until.

Each node reads the credentials from its own environment (AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, \
AWS_REGION, AWS_ENDPOINT_URL, AWS_ALLOW_HTTP, ...) or from the file that --credentials names. Credentials \
are never stored in the job. A node contacts a migration store only if its credentials list the store in \
FLOTILLA_STORE_URL.";

/// The target and options of a migration job.
#[derive(clap::Args, Debug)]
pub struct JobArgs {
    /// Backup target: `s3://bucket/prefix` (or `gs://`, `az://`), the HTTP address of a migration store, or a
    /// directory (a path or `file:///path`) that all nodes share and allow with --backup-dirs
    #[arg(value_parser = super::target::parse_url)]
    url: String,
    /// Name of a credentials file in every node's --backup-credentials-dir [default: each node's environment]
    #[arg(long, value_name = "NAME", value_parser = super::target::parse_credentials_name)]
    credentials: Option<String>,
    /// When writes resume: pinned (every group has taken a checkpoint), dumped (all files are written on the
    /// nodes) or done (the manifest is written). Writes wait for the first two until their timeout, and are
    /// refused at once during the last
    #[arg(long, value_name = "STAGE", default_value = defaults().freeze_until().name())]
    #[arg(value_parser = parse_freeze_until)]
    freeze_until: FreezeUntil,
    /// Timeout for shard moves in progress to finish before the freeze
    #[arg(long, value_name = "DURATION", default_value_t = Millis(defaults().drain_timeout_ms))]
    #[arg(help_heading = TUNING_HEADING, hide_short_help = true)]
    drain_timeout: Millis,
    /// Timeout for all groups to become read-only
    #[arg(long, value_name = "DURATION", default_value_t = Millis(defaults().freeze_timeout_ms))]
    #[arg(help_heading = TUNING_HEADING, hide_short_help = true)]
    freeze_timeout: Millis,
    /// Time after which the work of an unresponsive node is reassigned
    #[arg(long, value_name = "DURATION", default_value_t = Millis(defaults().node_timeout_ms))]
    #[arg(help_heading = TUNING_HEADING, hide_short_help = true)]
    node_timeout: Millis,
    /// For tests: approximate size of the keys and values in one dump file, before compression
    #[arg(long, value_name = "SIZE", default_value_t = Size(defaults().file_bytes))]
    #[arg(hide = true)]
    file_bytes: Size,
    /// For tests: use a multipart upload for files larger than this
    #[arg(long, value_name = "SIZE", default_value_t = Size(defaults().multipart_bytes))]
    #[arg(hide = true)]
    multipart_bytes: Size,
    /// Part size of multipart uploads, from 5MiB to 128MiB
    #[arg(long, value_name = "SIZE", default_value_t = Size(defaults().part_bytes))]
    #[arg(help_heading = TUNING_HEADING, hide_short_help = true)]
    part_bytes: Size,
    /// Number of parts that each node uploads concurrently
    #[arg(long, value_name = "N", default_value_t = defaults().parallel_parts)]
    #[arg(help_heading = TUNING_HEADING, hide_short_help = true)]
    parallel_parts: u32,
    /// Per-node rate limit for writing dump files; 0 is unlimited
    #[arg(long, value_name = "RATE", default_value_t = Rate(defaults().dump_bytes_per_second))]
    #[arg(help_heading = TUNING_HEADING, hide_short_help = true)]
    dump_bytes_per_second: Rate,
    /// Per-node rate limit for uploads; 0 is unlimited
    #[arg(long, value_name = "RATE", default_value_t = Rate(defaults().upload_bytes_per_second))]
    upload_bytes_per_second: Rate,
    /// For tests: compression of dump files
    #[arg(long, value_parser = ["zstd", "none"])]
    #[arg(default_value = if defaults().uncompressed { "none" } else { "zstd" })]
    #[arg(hide = true)]
    codec: String,
    /// Keep the uploaded objects if the job is cancelled or fails
    #[arg(long)]
    #[arg(help_heading = TUNING_HEADING, hide_short_help = true)]
    keep_objects: bool,
    /// Keep the dump files on the nodes if the upload fails, so that `migration retry` can upload them
    /// without another freeze. Requires --freeze-until pinned or dumped
    #[arg(long)]
    #[arg(help_heading = TUNING_HEADING, hide_short_help = true)]
    keep_files: bool,
}

/// Arguments of `flotilla backup start`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct StartArgs {
    #[command(flatten)]
    job: JobArgs,
    /// Only run the preflight checks of the target, groups and disks, and estimate the size and duration
    #[arg(long, conflicts_with_all = ["wait", "skip_preflight"])]
    dry_run: bool,
    /// Wait for the job to finish and show its progress
    #[arg(long)]
    wait: bool,
    /// Skip the preflight checks
    #[arg(long)]
    skip_preflight: bool,
}

/// Returns the options that the controller uses where a request sets none.
fn defaults() -> JobOptions {
    JobOptions::default().with_defaults()
}

/// Checks `options` against the controller's bounds, so that the error can name the flag and use units.
/// The values are checked as given, because the controller would replace a 0 with the default.
fn check_bounds(options: &JobOptions) -> Result<()> {
    for ((field, value, min, max), (_, default, ..)) in options.bounds().into_iter().zip(defaults().bounds())
    {
        if !(min..=max).contains(&value) {
            let flag = flag_of(field);
            let unit = Unit::of(field);
            return Err(exit::usage_error(format!(
                "--{flag} {} is out of range: must be {} (the default is --{flag} {})",
                unit.format(value),
                unit.format_range(min, max),
                unit.format(default)
            )));
        }
    }
    Ok(())
}

fn parse_freeze_until(name: &str) -> Result<FreezeUntil, String> {
    FreezeUntil::from_name(name).ok_or_else(|| "expected pinned, dumped or done".to_owned())
}

impl JobArgs {
    pub(super) fn into_target_and_options(self) -> Result<(JobTarget, JobOptions)> {
        let options = JobOptions {
            freeze_until: self.freeze_until.into(),
            drain_timeout_ms: self.drain_timeout.0,
            freeze_timeout_ms: self.freeze_timeout.0,
            node_timeout_ms: self.node_timeout.0,
            file_bytes: self.file_bytes.0,
            multipart_bytes: self.multipart_bytes.0,
            part_bytes: self.part_bytes.0,
            parallel_parts: self.parallel_parts,
            dump_bytes_per_second: self.dump_bytes_per_second.0,
            upload_bytes_per_second: self.upload_bytes_per_second.0,
            uncompressed: self.codec == "none",
            keep_objects: self.keep_objects,
            keep_files: self.keep_files,
        };
        check_bounds(&options)?;
        if self.keep_files && !self.freeze_until.thaws_early() {
            return Err(exit::usage_error(format!(
                "--keep-files cannot be combined with --freeze-until {}, because a retry would lack the \
                 writes made after the failure: choose pinned or dumped",
                self.freeze_until.name()
            )));
        }
        let credentials = self.credentials.unwrap_or_default();
        Ok((JobTarget { url: self.url, credentials, key_id: String::new() }, options))
    }
}

async fn preflight(global: &GlobalArgs, client: &MigrationClient, args: JobArgs) -> Result<()> {
    let (target, options) = args.into_target_and_options()?;
    let request = PreflightRequest { target: Some(target), options: Some(options) };
    let response = client.preflight(request).await?;
    let all_passed = response.checks.iter().all(|check| check.ok);
    if global.json {
        let checks: Vec<_> = response.checks.iter().map(check_json).collect();
        output::json(&json!({
            "ok": all_passed, "checks": checks, "bytes": response.bytes, "seconds": response.seconds,
        }))?;
    } else {
        for check in &response.checks {
            let label = if check.ok { "ok" } else { "FAILED" };
            output::line(format!("{:<8} {label}  {}", check.name, check.message).trim_end())?;
        }
        output::line(format!(
            "estimate: {} of keys and values, at least {} s",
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

/// Runs `flotilla backup start`.
pub async fn run(global: &GlobalArgs, client: &MigrationClient, args: StartArgs) -> Result<()> {
    if args.dry_run {
        return preflight(global, client, args.job).await;
    }
    let (target, options) = args.job.into_target_and_options()?;
    let request = StartRequest {
        request_id: client.request_id(),
        target: Some(target),
        options: Some(options),
        skip_preflight: args.skip_preflight,
    };
    let response = client.change("the start of the backup", request).await?;
    report_started(global, client, &response, args.wait).await
}

/// Reports that a job has started and, if `wait` is set, follows it until it finishes.
pub async fn report_started(
    global: &GlobalArgs,
    client: &MigrationClient,
    response: &ChangeResponse,
    wait: bool,
) -> Result<()> {
    if wait {
        output::stderr_line(format_args!("migration {} started", response.id));
        return watch::follow(global, client, response.id).await;
    }
    match &response.job {
        Some(job) if global.json => output::json(&show::json(job, &[])),
        _ if global.json => output::json(&json!({ "id": response.id })),
        _ => output::line(format!(
            "migration {} started; follow it with `flotilla migration status --wait`",
            response.id
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_is_out_of_range() {
        assert!(check_bounds(&defaults()).is_ok());
        let cases = [
            ("--part-bytes 0", JobOptions { part_bytes: 0, ..defaults() }),
            ("--parallel-parts 0", JobOptions { parallel_parts: 0, ..defaults() }),
            ("--file-bytes 0", JobOptions { file_bytes: 0, ..defaults() }),
            ("--drain-timeout 0", JobOptions { drain_timeout_ms: 0, ..defaults() }),
        ];
        for (flag, options) in cases {
            assert!(check_bounds(&options).is_err_and(|error| error.to_string().contains(flag)), "{flag}");
        }
    }
}
