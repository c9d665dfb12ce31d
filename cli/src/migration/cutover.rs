//! `flotilla migration cutover`: fences this cluster and opens its standby.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_admin::cutover::{self, CutoverError, DifferentSetting, Options, Outcome};
use flotilla_client::{Admin, ClientError, ErrorKind};
use flotilla_proto::format;
use flotilla_proto::migration_v1::{Cutover, CutoverState, GetBackupsResponse};
use serde_json::json;

use super::client::MigrationClient;
use super::first_backup::{self, FirstBackup};
use crate::credentials::CredentialFlags;
use crate::endpoints::{self, Endpoints};
use crate::units::Unit;
use crate::{GlobalArgs, connect, duration, exit, output};

/// The time between the first two lines of progress in a state. It doubles with each further line.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(30);
/// How long the command waits for the new cluster's first backup. That is enough to see it fail.
const FIRST_BACKUP_WAIT: Duration = Duration::from_secs(10);

const CREDENTIALS_ADVICE: &str = "the standby has its own flags: give its CA with --to-ca-cert, and one of \
    its admins with --to-cert and --to-key, or with --to-token";

const AFTER_HELP: &str = "\
The standby takes over the source's backup schedule, at the URL that it has followed, unless it has a \
schedule of its own. It also takes the cluster settings that you have not set on it, except auto-groups and \
groups-per-node. It takes replicas only to raise the value of `flotilla init`, and only if it has enough \
nodes.

The exit code is 0 once the standby serves requests. If it is not backed up, its `flotilla status` fails.";

/// Arguments of `flotilla migration cutover`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
pub struct CutoverArgs {
    /// Comma-separated gRPC addresses of the standby's nodes. --endpoints names the source
    #[arg(long, value_name = "ENDPOINTS", value_parser = endpoints::parse)]
    #[arg(required_unless_present = "cancel")]
    to: Option<Endpoints>,
    /// Like --ca-cert, for the standby [default: --ca-cert]
    #[arg(long, value_name = "FILE")]
    to_ca_cert: Option<PathBuf>,
    /// Like --cert, for the standby [default: the credentials for the source, unless --to-ca-cert is set]
    #[arg(long, value_name = "FILE", requires = "to_key")]
    to_cert: Option<PathBuf>,
    /// PEM file with the private key of --to-cert [default: none]
    #[arg(long, value_name = "FILE", requires = "to_cert")]
    to_key: Option<PathBuf>,
    /// Like --token, for the standby [default: none]
    #[arg(long, value_name = "TOKEN", env = "FLOTILLA_TO_TOKEN", hide_env_values = true)]
    to_token: Option<String>,
    /// Fence the source only once the standby is at most this far behind
    #[arg(long, value_name = "DURATION", default_value = "3s", value_parser = duration::parse)]
    max_lag: Duration,
    /// Cancel the cutover, so that the source serves clients again. With --to, first check that the standby
    /// was not promoted
    #[arg(long)]
    cancel: bool,
    /// Begin although users would have different access on the standby. With --cancel: lift the fence of a
    /// cutover whose standby you have destroyed or abandoned
    #[arg(long)]
    force: bool,
    /// Cut over from a secure cluster to an open one. Anyone who reaches a node can then read and change the
    /// data
    #[arg(long, conflicts_with = "cancel")]
    insecure: bool,
}

/// Runs `flotilla migration cutover`.
pub async fn run(global: &GlobalArgs, args: CutoverArgs) -> Result<()> {
    let standby = connect_to_standby(global, &args).await.context(match args.cancel {
        true => "cannot use the standby (omit --to and --force to cancel without it)",
        false => "cannot use the standby",
    })?;
    let source = connect::for_admin_operations(global).await.context("cannot use the source")?.admin();
    if let Some(standby) = standby.as_ref().filter(|_| !args.cancel) {
        let options = Options { max_lag: args.max_lag, force: args.force, insecure: args.insecure };
        return cut_over(global, &source, standby, options).await;
    }
    let admin = standby.as_ref().map(|standby| &standby.admin);
    match cutover::cancel(&source, admin, args.force).await.map_err(explain)? {
        cancelled if global.json => output::json(&json!({ "cancelled": cancelled })),
        true if standby.is_none() => output::line(
            "cancelled the cutover; the source is serving requests, so make sure that the standby was not \
             promoted",
        ),
        true => output::line("cancelled the cutover; the source is serving requests"),
        false => output::line("no cutover is in progress"),
    }
}

/// The connection to the standby.
struct Standby {
    /// The global flags, with the standby's endpoints and credentials.
    global: GlobalArgs,
    admin: Admin,
}

async fn connect_to_standby(global: &GlobalArgs, args: &CutoverArgs) -> Result<Option<Standby>> {
    let Some(endpoints) = &args.to else { return Ok(None) };
    let mut standby = global.with(&endpoints.0, global.timeout);
    if args.to_ca_cert.is_some() || args.to_cert.is_some() || args.to_token.is_some() {
        standby.credential_flags = CredentialFlags {
            ca_cert: args.to_ca_cert.clone().or_else(|| global.credential_flags.ca_cert.clone()),
            client_cert: args.to_cert.clone(),
            client_key: args.to_key.clone(),
            user_token: args.to_token.clone(),
        };
        standby.load_credentials().map_err(|error| exit::with_note(&error, CREDENTIALS_ADVICE))?;
    }
    let client = connect::for_admin_operations(&standby).await.map_err(|error| {
        match error.downcast_ref().is_some_and(is_about_credentials) {
            true => exit::with_note(&error, CREDENTIALS_ADVICE),
            false => error,
        }
    })?;
    Ok(Some(Standby { global: standby, admin: client.admin() }))
}

fn is_about_credentials(error: &ClientError) -> bool {
    matches!(error.kind(), ErrorKind::Tls | ErrorKind::Denied)
}

/// Names the standby's own flags if it is their values that `error` is about.
fn explain(error: CutoverError) -> anyhow::Error {
    match &error {
        CutoverError::Standby(cause) if is_about_credentials(cause) => {
            exit::with_note(&error.into(), CREDENTIALS_ADVICE)
        }
        _ => error.into(),
    }
}

/// Chooses what to print of a cutover's frequent progress reports.
#[derive(Default)]
struct ProgressLog {
    /// The state and the time of the last line.
    printed: Option<(CutoverState, Instant)>,
    interval: Duration,
    /// The errors that were printed last, without their digits, since times and counts differ on each retry.
    errors: String,
}

impl ProgressLog {
    /// Returns the text to print for `step`, which is the progress and then any errors, separated by `; `.
    fn line<'s>(&mut self, state: CutoverState, step: &'s str, now: Instant) -> Option<&'s str> {
        if self.printed.is_some_and(|(last, _)| last != state) {
            *self = Self::default();
        }
        let (progress, errors) = step.split_once("; ").unwrap_or((step, ""));
        let errors = errors.replace(|c: char| c.is_ascii_digit(), "");
        let has_new_error = !errors.is_empty() && errors != self.errors;
        let is_first_error = has_new_error && self.errors.is_empty();
        self.interval = match self.printed.filter(|_| !is_first_error) {
            Some((_, at)) if now < at + self.interval => return None,
            Some(_) => (self.interval * 2).min(PROGRESS_INTERVAL_MAX),
            None => PROGRESS_INTERVAL,
        };
        self.printed = Some((state, now));
        if !has_new_error {
            return Some(progress);
        }
        self.errors = errors;
        Some(step)
    }
}

async fn cut_over(global: &GlobalArgs, source: &Admin, standby: &Standby, options: Options) -> Result<()> {
    if !global.json {
        output::stderr_line(
            "if you interrupt this command, run it again; until its commit, a cutover cancels itself \
             within a minute",
        );
    }
    let mut log = ProgressLog::default();
    let print = |state: CutoverState, step: &str| {
        if !global.json
            && state.is_active()
            && let Some(line) = log.line(state, step, Instant::now())
        {
            output::stderr_line(format_args!("{}: {line}", state.name()));
        }
    };
    match cutover::run(source, &standby.admin, options, print).await {
        Ok(outcome) => Box::pin(report(global, source, standby, outcome)).await,
        Err(error) => {
            let record = cutover::read_record(source).await.ok();
            Err(exit::with_note(&explain(error), describe_interruption(record.as_ref())))
        }
    }
}

/// Prints the result of a cutover that is done. Nothing that it finds fails the command, because a script
/// must not conclude that the source still serves.
async fn report(global: &GlobalArgs, source: &Admin, standby: &Standby, outcome: Outcome) -> Result<()> {
    let Outcome { record, refusals, access_differences } = outcome;
    for warning in access_differences.iter().chain(&refusals) {
        output::stderr_line(format_args!("warning: {warning}"));
    }
    let unavailable_ms = record.unavailable_ms();
    if !global.json {
        if let Some(unavailable) = unavailable_ms.map(format::millis) {
            output::line(format!("neither cluster served requests for at most {unavailable}"))?;
        }
        output::line("the standby is serving requests, and the source is fenced for good")?;
        output::line(match record.endpoints.join(",").as_str() {
            "" => "point your clients at the standby".to_owned(),
            endpoints => {
                format!("the source refers clients to {endpoints}; keep it running until they all use those")
            }
        })?;
    }
    let settings = cutover::different_settings(source, &standby.admin).await.ok();
    let backups = first_backup::watch(&MigrationClient::new(&standby.global), FIRST_BACKUP_WAIT).await.ok();
    if !global.json {
        output::line(describe_settings(settings.as_deref()))?;
        return output::line(describe_backup(backups.as_ref()));
    }
    let difference = |it: &DifferentSetting| {
        let DifferentSetting { setting, source, standby } = it;
        json!({ "name": setting.name, "source": source, "standby": standby })
    };
    output::json(&json!({
        "state": record.state().name(),
        "standby": record.standby,
        "unavailable_ms": unavailable_ms,
        "access_differences": access_differences,
        "different_settings": settings.map(|all| all.iter().map(difference).collect::<Vec<_>>()),
        "backed_up": backups.as_ref().map(|it| FirstBackup::of(it) == FirstBackup::Restorable),
        "backups": backups.as_ref().map(crate::status::backups::json),
    }))
}

/// Says which of the source's settings the new cluster does not have. `None` means that this is unknown.
fn describe_settings(settings: Option<&[DifferentSetting]>) -> String {
    let describe = |it: &DifferentSetting| {
        let unit = Unit::of_setting(it.setting);
        let own = it.standby.map_or_else(|| "default".to_owned(), |value| unit.format(value));
        format!("{}={own} (the source has {})", it.setting.name, unit.format(it.source))
    };
    match settings {
        None => "cannot compare the cluster settings; see `flotilla ctl settings` on both".to_owned(),
        Some([]) => "the new cluster has the source's cluster settings".to_owned(),
        Some(settings) => format!(
            "the new cluster has the source's cluster settings, but keeps {}",
            settings.iter().map(describe).collect::<Vec<_>>().join(", ")
        ),
    }
}

/// Says whether the new cluster is backed up. `response` is `None` if it does not respond.
fn describe_backup(response: Option<&GetBackupsResponse>) -> String {
    let Some(response) = response else {
        return "cannot tell whether the new cluster is backed up; see its `flotilla status`".to_owned();
    };
    let schedule = response.backups.as_ref().and_then(|backups| backups.schedule.as_ref());
    let url = schedule.map_or("", |schedule| schedule.url());
    match FirstBackup::of(response) {
        FirstBackup::Restorable => format!("the new cluster is backed up to {url}"),
        FirstBackup::Pending => {
            format!("the new cluster's first backup to {url} has not finished; see its `flotilla status`")
        }
        FirstBackup::Failing(cause) => format!(
            "the new cluster is NOT backed up, because its schedule for {url} fails: {cause}; remove the \
             cause, or run `flotilla backup schedule URL` on it with another URL"
        ),
        FirstBackup::Unscheduled => {
            "the new cluster is NOT backed up; run `flotilla backup schedule URL --continuous` on it, with \
             --take-over for the source's URL"
                .to_owned()
        }
    }
}

/// Says in which condition an error has left the source. `record` is `None` if that does not respond.
fn describe_interruption(record: Option<&Cutover>) -> &'static str {
    match record.map(Cutover::state) {
        _ if record.is_some_and(Cutover::is_in_doubt) => "the source stays fenced",
        None => "the source may be fenced (run this command again, or see `flotilla status`)",
        Some(CutoverState::Unspecified) => "this command has changed nothing",
        Some(CutoverState::Cancelled) => "the source is not fenced",
        Some(CutoverState::Preparing) => {
            "the source is not fenced yet (run this command again, or add --cancel)"
        }
        Some(CutoverState::Fencing | CutoverState::Fenced) => {
            "the source is fenced for up to a minute, or for good if the standby was promoted (see `flotilla \
             status`)"
        }
        Some(CutoverState::Committed) => "the source stays fenced (run this command again)",
        Some(CutoverState::Done) => "the source is fenced for good",
        Some(CutoverState::Cancelling) => "the source's fence is being lifted",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lasting_error_is_printed_once() {
        let start = Instant::now();
        let mut log = ProgressLog::default();
        let mut line = |state, second| {
            let step = format!("{second} s behind; attempt {second} failed");
            log.line(state, &step, start + Duration::from_secs(second)).map(str::to_owned)
        };
        let lines: Vec<_> = (0..10).filter_map(|second| line(CutoverState::Preparing, second)).collect();
        assert_eq!(lines, ["0 s behind; attempt 0 failed", "1 s behind", "3 s behind", "7 s behind"]);
        assert!(line(CutoverState::Fencing, 10).is_some_and(|line| line.ends_with("failed")));
    }
}
