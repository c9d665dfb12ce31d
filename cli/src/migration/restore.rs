//! `flotilla migration restore`: a dump comes back into a cluster that is empty.

use std::time::{Duration, Instant};

use anyhow::Result;
use flotilla_env::net::ConnectionClass;
use flotilla_proto::restore_v1::restore_service_client::RestoreServiceClient;
use flotilla_proto::restore_v1::{RestoreProgress as Step, RunRequest};
use serde_json::json;

use super::client::MigrationClient;
use crate::GlobalArgs;
use crate::progress::Progress;
use crate::{exit, output, table};

/// How long a node may take to answer at all.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Arguments of `flotilla migration restore`.
#[derive(clap::Args, Debug)]
pub struct RestoreArgs {
    /// s3://bucket/prefix, or the http address of a migration store
    #[arg(required_unless_present = "abandon")]
    url: Option<String>,
    /// A file with the credentials, on every node; without it, their environment. The node that is asked reads for those that have none
    #[arg(long, value_name = "FILE")]
    credentials_file: Option<String>,
    /// What the migration store calls the dump
    #[arg(long, value_name = "ID")]
    external_id: Option<String>,
    /// Give up the restore that is open: the cluster begins anew, empty
    #[arg(long, conflicts_with = "url")]
    abandon: bool,
}

/// How long to look for a node that goes on, after one broke off.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);
/// Between two looks.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// What became of a restore at one node.
enum AttemptOutcome {
    /// It came to an end, good or bad.
    Finished(Step),
    /// It began there, and the node broke off.
    Interrupted(String),
    /// It did not begin there.
    NotStarted(String),
}

/// Restores, and says how far it is. When a node breaks off another one goes on where it was; after a failure the same
/// command does.
pub async fn run(common: &GlobalArgs, client: &MigrationClient, args: RestoreArgs) -> Result<()> {
    let request = RunRequest {
        url: args.url.unwrap_or_default(),
        credentials_file: args.credentials_file.unwrap_or_default(),
        external_id: args.external_id.unwrap_or_default(),
        abandon: args.abandon,
    };
    let bar = Progress::spinner();
    let step = run_with_failover(client, &common.endpoints.0, &request, &bar).await?;
    drop(bar);
    report_result(common, &request, &step)
}

/// Has these nodes restore, one after the other if one breaks off, until it came to an end, good or bad.
pub async fn run_with_failover(
    client: &MigrationClient,
    endpoints: &[String],
    request: &RunRequest,
    bar: &Progress,
) -> Result<Step> {
    let mut deadline = None;
    loop {
        let mut last_error = "no endpoint is known".to_owned();
        for address in endpoints {
            match attempt_on_node(client, address, request.clone(), bar).await {
                AttemptOutcome::Finished(step) => return Ok(step),
                AttemptOutcome::Interrupted(reason) => {
                    bar.set_status(format!("{address} broke off: {reason}; another node goes on"));
                    deadline = Some(Instant::now() + FAILOVER_TIMEOUT);
                    last_error =
                        format!("{address} broke off: {reason}; the same command goes on where it was");
                }
                AttemptOutcome::NotStarted(reason) => last_error = format!("{address}: {reason}"),
            }
        }
        if deadline.is_none_or(|deadline| Instant::now() >= deadline) {
            return Err(exit::unreachable(last_error));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn attempt_on_node(
    client: &MigrationClient,
    address: &str,
    request: RunRequest,
    bar: &Progress,
) -> AttemptOutcome {
    let service = match client.environment().network.connect(address, ConnectionClass::Client) {
        Ok(service) => service,
        Err(error) => return AttemptOutcome::NotStarted(error.to_string()),
    };
    let mut grpc = RestoreServiceClient::new(service);
    let mut stream = match tokio::time::timeout(RESPONSE_TIMEOUT, grpc.run(request)).await {
        Err(_) => {
            return AttemptOutcome::NotStarted(format!("no answer within {} s", RESPONSE_TIMEOUT.as_secs()));
        }
        Ok(Err(status)) => return AttemptOutcome::NotStarted(status.message().to_owned()),
        Ok(Ok(opened)) => opened.into_inner(),
    };
    let mut last = Step::default();
    loop {
        match stream.message().await {
            Ok(Some(step)) => {
                // Where nobody looks on, a line for each phase is enough.
                if step.phase == last.phase {
                    bar.set_label(format_progress(&step))
                } else {
                    bar.set_status(format_progress(&step))
                }
                last = step;
            }
            Ok(None) if last.done || !last.failure.is_empty() => return AttemptOutcome::Finished(last),
            Ok(None) => {
                return AttemptOutcome::Interrupted("it stopped before the restore was done".to_owned());
            }
            Err(status) => return AttemptOutcome::Interrupted(status.message().to_owned()),
        }
    }
}

fn format_progress(step: &Step) -> String {
    let (bytes, total) = (table::format_bytes(step.bytes), table::format_bytes(step.bytes_total));
    format!("{}  {}/{} files  {bytes}/{total}", step.phase, step.files, step.files_total)
}

fn report_result(common: &GlobalArgs, request: &RunRequest, last: &Step) -> Result<()> {
    if !last.failure.is_empty() {
        let retry_hint = if last.retryable { "; the same may help later" } else { "" };
        return Err(exit::failure(format!(
            "{} ({}, in {}{retry_hint})",
            last.failure, last.failure_code, last.phase
        )));
    }
    if common.json {
        return output::json(&json!({
            "done": true, "phase": last.phase, "files": last.files, "bytes": last.bytes, "keys": last.keys,
        }));
    }
    if request.abandon {
        return output::line("given up: the cluster is empty, and serves");
    }
    if last.phase == "done before" {
        return output::line("this dump was restored here before: nothing to do, the cluster serves");
    }
    output::line(format!("restored: {} keys from {} files; the cluster serves", last.keys, last.files))
}
