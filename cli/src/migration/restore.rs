//! `flotilla restore`: loads a dump into an empty cluster.
//!
//! One node, the driver, coordinates the restore and streams its progress to this command. The progress is
//! replicated, so another node can resume the restore if the driver fails.

use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::Result;
use flotilla_admin::FailedCall;
use flotilla_admin::keyspaces::Keyspaces;
use flotilla_client::rpc::with_timeout;
use flotilla_cloud_migration::RestorePhase;
use flotilla_proto::duration::format_time_millis;
use flotilla_proto::format::agree;
use flotilla_proto::restore_v1::{RestoreProgress, RunRequest};
use serde_json::json;

use super::client::MigrationClient;
use crate::GlobalArgs;
use crate::progress::Progress;
use crate::{connect, exit, output, table};

/// The longest time that a node gets to accept the request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// For how long a finished restore tries to list the etcd keyspaces.
const KEYSPACE_LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Arguments of `flotilla restore`.
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The cluster must be empty, and may have any number of groups and shards. It serves no \
        requests until the restore is complete. If the restore is interrupted, run the same command again to \
        resume it. --timeout does not limit the restore, only the time for which the command tries other nodes \
        without making progress. A backup schedule is not restored. Users and roles are, but the users \
        are refused until you enable them with `flotilla user enable`."
)]
pub struct RestoreArgs {
    /// Location of the backup: `s3://bucket/prefix` (or `gs://`, `az://`), the HTTP address of a migration
    /// store, or a directory (a path or `file:///path`) that the nodes allow with --backup-dirs
    #[arg(required_unless_present_any = ["abandon", "promote"], value_parser = super::target::parse_url)]
    url: Option<String>,
    /// Name of a credentials file in the nodes' --backup-credentials-dir. The coordinating node reads the
    /// backup for nodes that have no credentials [default: each node's environment]
    #[arg(long, value_name = "NAME", value_parser = super::target::parse_credentials_name)]
    credentials: Option<String>,
    /// Id of the backup in the migration store
    #[arg(long, value_name = "ID")]
    external_id: Option<String>,
    /// Restore the last point of a continuous backup at or before this time: UTC as in 2027-01-31T14:05:00Z,
    /// or Unix milliseconds [default: the newest point]
    #[arg(long, value_name = "TIME", group = "mode", value_parser = parse_time)]
    at: Option<u64>,
    /// Make this cluster a standby that keeps applying a continuous backup. Returns once it has caught up
    #[arg(long, group = "mode")]
    follow: bool,
    /// Open this standby at the backup's newest point, because its source is lost. Keep the source down
    #[arg(long, group = "mode", conflicts_with_all = ["url", "credentials"])]
    promote: bool,
    /// With --promote, open the standby at the last point that it can read, even if the backup is lost or the
    /// source may still be running. --abandon needs it for a standby
    #[arg(long, conflicts_with = "url")]
    force: bool,
    /// Abandon an unfinished restore or a standby, and reset the cluster to empty
    #[arg(long, group = "mode", conflicts_with = "url")]
    abandon: bool,
    /// Restore, follow or promote the backup of a secure cluster although this cluster is open. Anyone who
    /// reaches a node can then read and change the data
    #[arg(long, conflicts_with = "abandon")]
    insecure: bool,
    /// Wait for the restore to finish, as the command does anyway
    #[arg(long = "wait")]
    _wait: bool,
}

/// Parses a time as Unix milliseconds. A time without a zone is refused, because it may be meant as local.
fn parse_time(text: &str) -> Result<u64, String> {
    let from_rfc3339 = || {
        let since_epoch = humantime::parse_rfc3339(text).ok()?.duration_since(UNIX_EPOCH).ok()?;
        u64::try_from(since_epoch.as_millis()).ok()
    };
    let unix_ms = text.parse().ok().or_else(from_rfc3339).filter(|unix_ms| *unix_ms != 0);
    unix_ms.ok_or_else(|| "use a UTC time such as 2027-01-31T14:05:00Z, or Unix milliseconds".to_owned())
}

/// The delay between two passes over the endpoints.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The outcome of asking one node to coordinate the restore.
enum AttemptOutcome {
    /// The restore succeeded or failed; this is its last progress report.
    Finished(RestoreProgress),
    /// The node accepted the request, but the stream ended before the restore did. `position` is the bytes
    /// and the time of the point that were restored by then.
    Interrupted { reason: String, position: (u64, u64) },
    /// The node did not accept the request.
    NotStarted(FailedCall),
}

/// Runs `flotilla restore`.
pub async fn run(global: &GlobalArgs, client: &MigrationClient, args: RestoreArgs) -> Result<()> {
    let request = RunRequest {
        url: args.url.unwrap_or_default(),
        credentials: args.credentials.unwrap_or_default(),
        external_id: args.external_id.unwrap_or_default(),
        abandon: args.abandon,
        at_ms: args.at.unwrap_or(0),
        follow: args.follow,
        promote: args.promote,
        force: args.force,
        insecure: args.insecure,
        ..RunRequest::default()
    };
    let bar = Progress::spinner();
    // This only checks the endpoints. Their given order selects the node that coordinates the restore.
    client.endpoints().await?;
    let progress = run_with_failover(client, &global.endpoints.0, &request, &bar).await?;
    drop(bar);
    report_result(global, &request, &progress).await?;
    if !request.follow && !request.abandon {
        super::first_backup::warn_if_unscheduled(client).await;
    }
    Ok(())
}

/// Runs a restore on the first of `endpoints` that accepts it, and fails over to another if that node fails.
/// Returns the last progress report, whose `failure` is set if the restore failed.
///
/// # Errors
/// Fails with exit code 3 if no node accepts the request, or if an interrupted restore makes no progress on
/// any node within the client's timeout.
async fn run_with_failover(
    client: &MigrationClient,
    endpoints: &[String],
    request: &RunRequest,
    bar: &Progress,
) -> Result<RestoreProgress> {
    let mut deadline = None;
    let mut furthest = None;
    loop {
        let mut last_error = "no endpoints given".to_owned();
        for address in endpoints {
            match attempt_on_node(client, address, request.clone(), bar).await {
                AttemptOutcome::Finished(progress) => return Ok(progress),
                AttemptOutcome::Interrupted { reason, position } => {
                    bar.set_status(format!(
                        "restore on {address} was interrupted: {reason}; resuming on another node"
                    ));
                    // Only progress restarts the timeout, so nodes that keep failing cannot prolong it.
                    if furthest < Some(position) {
                        deadline = Some(Instant::now() + client.timeout());
                        furthest = Some(position);
                    }
                    last_error = format!(
                        "restore on {address} was interrupted: {reason}; run the same command again to resume"
                    );
                }
                AttemptOutcome::NotStarted(reason) => {
                    // A restore that has started goes on, so a later denial does not mean "no effect".
                    if furthest.is_none() {
                        exit::stop_if_denied(&reason)?;
                    }
                    last_error = format!("{address}: {reason}");
                }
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
    let timeout = client.timeout().min(RESPONSE_TIMEOUT);
    let open = async { with_timeout(timeout, client.connect(address)?.open(request)).await };
    let mut stream = match open.await {
        Ok(stream) => stream,
        Err(status) => return AttemptOutcome::NotStarted(FailedCall::new(&status, status.message())),
    };
    let mut last = RestoreProgress::default();
    let reason = loop {
        match stream.message().await {
            Ok(Some(progress)) => {
                // Without a terminal, print only one line per phase.
                if progress.phase == last.phase {
                    bar.set_label(format_progress(&progress))
                } else {
                    bar.set_status(format_progress(&progress))
                }
                last = progress;
            }
            Ok(None) if last.done || !last.failure.is_empty() => return AttemptOutcome::Finished(last),
            Ok(None) => break "the node stopped before the restore finished".to_owned(),
            Err(status) => break status.message().to_owned(),
        }
    };
    AttemptOutcome::Interrupted { reason, position: (last.bytes, last.point_ms) }
}

fn format_progress(progress: &RestoreProgress) -> String {
    let bytes = table::format_bytes(progress.bytes);
    let total = table::format_bytes(progress.bytes_total);
    if progress.point_ms != 0 {
        return format!("{}  at {}", progress.phase, format_time_millis(progress.point_ms));
    }
    if progress.files_total == 0 {
        return format!("{}  {bytes}/{total}", progress.phase);
    }
    format!("{}  {}/{} files  {bytes}/{total}", progress.phase, progress.files, progress.files_total)
}

async fn report_result(global: &GlobalArgs, request: &RunRequest, last: &RestoreProgress) -> Result<()> {
    if !last.failure.is_empty() {
        let retry_hint = if last.retryable { "; a retry may succeed" } else { "" };
        let phase = if last.phase.is_empty() { String::new() } else { format!(", in {}", last.phase) };
        return Err(exit::failure(format!("{} ({}{phase}{retry_hint})", last.failure, last.failure_code)));
    }
    last.notes.iter().for_each(output::stderr_line);
    if last.point_ms != 0 {
        return report_point(global, request, last).await;
    }
    if global.json {
        return output::json(&json!({
            "done": true, "phase": last.phase, "files": last.files, "bytes": last.bytes, "keys": last.keys,
            "notes": last.notes,
        }));
    }
    if request.abandon {
        return output::line("restore abandoned; the cluster is empty and serving requests");
    }
    if last.phase == RestorePhase::AlreadyRestored.name() {
        return output::line("this backup was already restored; the cluster is serving requests");
    }
    let contents = describe_contents(last.keys, describe_keyspaces(global).await);
    output::line(format!("restored {contents} from {} files; the cluster is serving requests", last.files))
}

/// Names what a backup held. The number of `keys` omits those of the etcd `keyspaces`.
fn describe_contents(keys: u64, keyspaces: Option<String>) -> String {
    match keyspaces {
        None => format!("{keys} keys"),
        Some(keyspaces) if keys == 0 => keyspaces,
        Some(keyspaces) => format!("{keys} keys and {keyspaces}"),
    }
}

/// Counts the cluster's etcd keyspaces, as in `2 etcd keyspaces`, if it has any. The restore has succeeded,
/// so errors are ignored.
async fn describe_keyspaces(global: &GlobalArgs) -> Option<String> {
    let list =
        async { Keyspaces::of(&connect::for_one_admin_operation(global).await.ok()?).list().await.ok() };
    let listed = tokio::time::timeout(KEYSPACE_LIST_TIMEOUT, Box::pin(list)).await;
    let keyspaces = listed.ok().flatten().filter(|all| !all.is_empty())?;
    Some(format!("{} etcd {}", keyspaces.len(), agree(&keyspaces, "keyspace", "keyspaces")))
}

/// Reports the point of a continuous backup that the cluster holds.
async fn report_point(global: &GlobalArgs, request: &RunRequest, last: &RestoreProgress) -> Result<()> {
    if global.json {
        return output::json(
            &json!({ "done": true, "phase": last.phase, "point_at": last.point_ms, "notes": last.notes }),
        );
    }
    let mut point = format_time_millis(last.point_ms);
    if request.follow {
        return output::line(format!(
            "this cluster is a standby, and has caught up to {point}; `flotilla status` shows its lag"
        ));
    }
    if let Some(earlier_ms) = request.at_ms.checked_sub(last.point_ms) {
        point += &format!(", {} before the requested time", flotilla_proto::format::millis(earlier_ms));
    }
    point.extend(describe_keyspaces(global).await.map(|keyspaces| format!(", including {keyspaces}")));
    output::line(format!("restored the state of {point}; the cluster is serving requests"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_of_only_keyspaces_is_not_reported_as_empty() {
        let keyspaces = || Some("2 etcd keyspaces".to_owned());
        assert_eq!(describe_contents(0, keyspaces()), "2 etcd keyspaces");
        assert_eq!(describe_contents(5, keyspaces()), "5 keys and 2 etcd keyspaces");
        assert_eq!(describe_contents(0, None), "0 keys");
    }
}
