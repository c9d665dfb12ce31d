//! `flotilla backup schedule`: sets, shows and removes the schedule by which the cluster backs itself up.

use std::time::Duration;

use anyhow::Result;
use flotilla_proto::duration::format_time;
use flotilla_proto::migration_v1::{BackupSchedule, GetBackupsRequest, PreflightRequest, SetScheduleRequest};
use serde_json::json;

use super::client::MigrationClient;
use super::start::JobArgs;
use crate::status::backups;
use crate::{GlobalArgs, duration, exit, output, table};

const AFTER_HELP: &str = "\
With URL, this command replaces the schedule. Without, it shows the schedule and the backups that it keeps.

The first backup starts at once. Each backup is written under URL, with a new name that begins with its time \
in UTC. A backup that fails is retried, and `flotilla status` reports it.

After a backup has succeeded, the cluster deletes its older scheduled backups beyond --keep. It deletes \
nothing else. If you change URL or remove the schedule, the backups taken so far are never deleted.";

/// Arguments of `flotilla backup schedule`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
#[command(mut_arg("url", |arg| arg.help("Where to put the backups: s3://bucket/prefix or a shared directory")))]
#[command(mut_arg("url", |arg| arg.required(false).value_parser(parse_url)))]
#[command(mut_arg("keep_objects", |arg| arg.hide(true)), mut_arg("keep_files", |arg| arg.hide(true)))]
pub struct ScheduleArgs {
    /// Time between backups
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = duration::parse_ttl)]
    #[arg(requires = "url")]
    every: Duration,
    /// Backups are due this long after each multiple of --every in UTC; `--every 1d --offset 3h` means 03:00
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_offset)]
    #[arg(requires = "url")]
    offset: Duration,
    /// Number of backups to keep
    #[arg(long, value_name = "N", default_value_t = 7)]
    #[arg(requires = "url")]
    keep: u32,
    /// Also upload the changes every 5 seconds, or at this interval, for `restore --at` and `--follow`
    #[arg(long, value_name = "INTERVAL", value_parser = duration::parse_ttl, requires = "url")]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "5s")]
    continuous: Option<Duration>,
    /// Do not check now that the target is writable
    #[arg(long, requires = "url")]
    skip_preflight: bool,
    /// Remove the schedule; its backups stay, and one that is running finishes
    #[arg(long, conflicts_with = "url")]
    remove: bool,
    #[command(flatten)]
    job: Option<JobArgs>,
}

// `flotilla backup schedule show` must not replace the schedule with one that writes to `./show`.
fn parse_url(text: &str) -> Result<String, String> {
    if !text.contains('/') {
        return Err(format!("this is not a subcommand or a URL. For a directory, write ./{text}"));
    }
    super::target::parse_url(text)
}

fn parse_offset(text: &str) -> Result<Duration, String> {
    duration::parse_with_unit(text, "s").ok_or_else(|| "expected a duration such as 0s or 3h30m".to_owned())
}

/// Runs `flotilla backup schedule`.
pub async fn run(global: &GlobalArgs, client: &MigrationClient, mut args: ScheduleArgs) -> Result<()> {
    match args.job.take() {
        Some(job) => {
            let schedule = checked_schedule(client, job, args).await?;
            set(client, Some(schedule)).await?;
            show(global, client).await
        }
        None if !args.remove => show(global, client).await,
        None => match set(client, None).await? {
            removed if global.json => output::json(&json!({ "removed": removed })),
            true => output::line("removed the backup schedule; its backups stay and are no longer deleted"),
            false => output::line("there is no backup schedule"),
        },
    }
}

async fn checked_schedule(
    client: &MigrationClient,
    job: JobArgs,
    args: ScheduleArgs,
) -> Result<BackupSchedule> {
    let (target, options) = job.into_target_and_options()?;
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let schedule = BackupSchedule {
        target: Some(target),
        options: Some(options),
        interval_ms: millis(args.every),
        offset_ms: millis(args.offset),
        keep: args.keep,
        point_interval_ms: args.continuous.map_or(0, |interval| millis(interval).max(1)),
        backlog_bytes: 0,
    };
    schedule.validate().map_err(|refusal| {
        let flags = [
            ("point_interval_ms:", "--continuous (in ms):"),
            ("interval_ms:", "--every (in ms):"),
            ("offset_ms:", "--offset (in ms):"),
            ("keep:", "--keep:"),
        ];
        exit::usage_error(
            flags.iter().fold(refusal.message, |text, (field, flag)| text.replacen(field, flag, 1)),
        )
    })?;
    if args.skip_preflight {
        return Ok(schedule);
    }
    let request = PreflightRequest { target: schedule.target.clone(), options: schedule.options };
    // The other checks describe the cluster at this moment, and the schedule repeats them for each backup.
    let checks = client.preflight(request).await?.checks;
    match checks.iter().find(|check| matches!(check.name.as_str(), "target" | "shared") && !check.ok) {
        Some(check) => Err(exit::failure(format!("the schedule was not set: {}", check.message))),
        None => Ok(schedule),
    }
}

/// Sets or removes the schedule. Returns whether there was one before.
async fn set(client: &MigrationClient, schedule: Option<BackupSchedule>) -> Result<bool> {
    let request = SetScheduleRequest { request_id: client.request_id(), schedule };
    Ok(client.change("the change of the schedule", request).await?.count > 0)
}

async fn show(global: &GlobalArgs, client: &MigrationClient) -> Result<()> {
    let response = client.read(GetBackupsRequest { stale: false }).await?;
    if global.json {
        return output::json(&backups::json(&response));
    }
    let mut text = backups::text(&response);
    for problem in flotilla_admin::health::schedule_problems(&response, response.now_ms) {
        text += &format!("{problem}\n");
    }
    let kept = response.backups.as_ref().map_or(&[][..], |backups| &backups.kept);
    if !kept.is_empty() {
        let mut rows = table::table(["backup", "taken", ">size"]);
        for record in kept {
            let taken = format_time(record.taken_ms);
            rows.add_row([record.url.clone(), taken, table::format_bytes(record.bytes)]);
        }
        text += &format!("\n{}", table::render(&rows));
    }
    output::raw(&[text.as_bytes()])
}
