//! `flotilla backup schedule`: sets, shows and removes the schedule by which the cluster backs itself up.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use clap::ArgMatches;
use clap::parser::ValueSource;
use flotilla_cloud_migration::Refusal;
use flotilla_proto::duration::format_time;
use flotilla_proto::migration_v1::{BackupSchedule, GetBackupsRequest, PreflightRequest, SetScheduleRequest};
use serde_json::json;

use super::client::MigrationClient;
use super::start::JobArgs;
use crate::status::backups;
use crate::{GlobalArgs, duration, exit, output, table};

const AFTER_HELP: &str = "\
With URL or any option, this command sets or changes the schedule. An option that you omit keeps its value; \
the defaults apply to a new schedule. Without arguments, it shows the schedule and the backups that it keeps.

The first backup starts at once. Each backup is written under URL, with a new name that begins with its time \
in UTC. A backup that fails is retried, and `flotilla status` reports it.

After a backup has succeeded, the cluster deletes its older scheduled backups beyond --keep. It deletes \
nothing else. If you change URL or remove the schedule, the backups taken so far are never deleted.

URL has one writer. Any other cluster is refused, even one with the same id, until it uses --take-over.";

/// The options that change a setting, and the setting's name in a request.
const SETTINGS: [(&str, &str); 18] = [
    ("every", "interval_ms"),
    ("offset", "offset_ms"),
    ("keep", "keep"),
    ("continuous", "point_interval_ms"),
    ("no_continuous", "point_interval_ms"),
    ("credentials", "target.credentials"),
    ("no_credentials", "target.credentials"),
    ("freeze_until", "options.freeze_until"),
    ("drain_timeout", "options.drain_timeout_ms"),
    ("freeze_timeout", "options.freeze_timeout_ms"),
    ("node_timeout", "options.node_timeout_ms"),
    ("file_bytes", "options.file_bytes"),
    ("multipart_bytes", "options.multipart_bytes"),
    ("part_bytes", "options.part_bytes"),
    ("parallel_parts", "options.parallel_parts"),
    ("dump_bytes_per_second", "options.dump_bytes_per_second"),
    ("upload_bytes_per_second", "options.upload_bytes_per_second"),
    ("codec", "options.uncompressed"),
];

/// Arguments of `flotilla backup schedule`.
#[derive(clap::Args, Debug)]
#[command(after_help = AFTER_HELP)]
#[command(mut_arg("url", |arg| arg.help("Where to put the backups: s3://bucket/prefix or a shared directory")))]
#[command(mut_arg("url", |arg| arg.required(false).value_parser(parse_url)))]
#[command(mut_arg("url", |arg| arg.default_value("").hide_default_value(true)))]
#[command(mut_arg("keep_objects", |arg| arg.hide(true)), mut_arg("keep_files", |arg| arg.hide(true)))]
pub struct ScheduleArgs {
    // This comes first, because parsing a field removes its source.
    #[command(flatten)]
    given: GivenArgs,
    /// Time between backups
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = duration::parse_ttl)]
    every: Duration,
    /// Backups are due this long after each multiple of --every in UTC; `--every 1d --offset 3h` means 03:00
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_offset)]
    offset: Duration,
    /// Number of backups to keep
    #[arg(long, value_name = "N", default_value_t = 7)]
    keep: u32,
    /// Also upload the changes every 5 seconds, or at this interval, for `restore --at` and `--follow`
    #[arg(long, value_name = "INTERVAL", value_parser = duration::parse_ttl)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "5s")]
    continuous: Option<Duration>,
    /// End the continuous backup. Its standbys fall behind from then on
    #[arg(long = "no-continuous", id = "no_continuous", conflicts_with = "continuous")]
    _no_continuous: bool,
    /// Use each node's environment again, instead of the file that --credentials has named
    #[arg(long = "no-credentials", id = "no_credentials", conflicts_with = "credentials")]
    _no_credentials: bool,
    /// Become the writer of a URL that holds another cluster's backups. They stay, but that cluster can add
    /// no more. With --continuous, `restore URL` then gives this cluster's data, and --at the earlier ones
    #[arg(long)]
    take_over: bool,
    /// Do not check now that the target is writable
    #[arg(long)]
    skip_preflight: bool,
    /// Wait until the schedule has a backup that can be restored; exits with 1 if it fails
    #[arg(long, conflicts_with = "remove")]
    wait: bool,
    /// Remove the schedule; its backups stay, and one that is running finishes
    #[arg(long)]
    remove: bool,
    /// Declare that this cluster stays in use although a standby was promoted, as after a drill. Until then,
    /// `flotilla status` fails
    #[arg(long, conflicts_with = "remove")]
    dismiss_promotion: bool,
    #[command(flatten)]
    job: JobArgs,
}

/// The ids of the arguments on the command line, as opposed to those that have their default.
#[derive(Debug)]
struct GivenArgs(BTreeSet<String>);

impl clap::FromArgMatches for GivenArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let ids = matches.ids().map(|id| id.as_str());
        let given = ids.filter(|id| matches.value_source(id) == Some(ValueSource::CommandLine));
        Ok(Self(given.map(str::to_owned).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl clap::Args for GivenArgs {
    fn augment_args(command: clap::Command) -> clap::Command {
        command
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        command
    }
}

impl GivenArgs {
    fn has(&self, id: &str) -> bool {
        self.0.contains(id)
    }
}

// `flotilla backup schedule show` must not move the schedule to `./show`. An empty URL is the default.
fn parse_url(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Ok(String::new());
    }
    if !text.contains('/') {
        return Err(format!("this is not a subcommand or a URL. For a directory, write ./{text}"));
    }
    super::target::parse_url(text)
}

fn parse_offset(text: &str) -> Result<Duration, String> {
    duration::parse_with_unit(text, "s").ok_or_else(|| "expected a duration such as 0s or 3h30m".to_owned())
}

/// Runs `flotilla backup schedule`.
pub async fn run(global: &GlobalArgs, client: &MigrationClient, args: ScheduleArgs) -> Result<()> {
    let others = ["url", "take_over", "keep_objects", "keep_files"];
    let is_change = SETTINGS.iter().map(|(id, _)| *id).chain(others).any(|id| args.given.has(id));
    if args.remove && is_change {
        return Err(exit::usage_error("--remove cannot be combined with a URL or a setting"));
    }
    if args.remove {
        return match set(client, SetScheduleRequest::default()).await? {
            removed if global.json => output::json(&json!({ "removed": removed })),
            true => output::line("removed the backup schedule; its backups stay and are no longer deleted"),
            false => output::line("this cluster has no backup schedule, and `flotilla status` accepts that"),
        };
    }
    if args.dismiss_promotion {
        dismiss_promotion(client).await?;
    }
    let wait = args.wait;
    if is_change {
        let request = Box::pin(checked_request(client, args)).await?;
        set(client, request).await?;
    }
    if wait {
        super::first_backup::wait(client).await?;
    }
    show(global, client).await
}

async fn checked_request(client: &MigrationClient, args: ScheduleArgs) -> Result<SetScheduleRequest> {
    let ScheduleArgs { given, take_over, .. } = args;
    let (target, options) = args.job.into_target_and_options()?;
    if given.has("url") && target.url.is_empty() {
        return Err(exit::usage_error("the URL is empty; omit it to change the current schedule"));
    }
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    // This has the default for every option that is not given.
    let arguments = BackupSchedule {
        target: Some(target),
        options: Some(options),
        interval_ms: millis(args.every).max(1),
        offset_ms: millis(args.offset),
        keep: args.keep,
        point_interval_ms: args.continuous.map_or(0, |interval| millis(interval).max(1)),
        backlog_bytes: 0,
    };
    let current = client.read(GetBackupsRequest { stale: false }).await?.backups.and_then(|it| it.schedule);
    if current.is_none() && !given.has("url") {
        return Err(exit::usage_error("there is no backup schedule to change, so a URL is required"));
    }
    let schedule = match &current {
        Some(current) => merge(current, &arguments, &given),
        None => Ok(arguments.clone()),
    };
    let validated = schedule.and_then(|schedule| {
        // A request with `keep` 0 would keep its value.
        let schedule =
            if given.has("keep") { BackupSchedule { keep: arguments.keep, ..schedule } } else { schedule };
        schedule.validate().map(|()| schedule)
    });
    let schedule = validated.map_err(|refusal| {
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
    if !args.skip_preflight {
        check_target(client, &schedule).await?;
    }
    // A leader of release 0.2.0 needs the whole schedule, and knows no `reset`.
    let is_merged = |current: &BackupSchedule| current.changed(&schedule, &[]).as_ref() == Ok(&schedule);
    let reset =
        if current.as_ref().is_none_or(is_merged) { Vec::new() } else { given_settings(&given, true) };
    Ok(SetScheduleRequest { schedule: Some(schedule), reset, take_over, ..SetScheduleRequest::default() })
}

/// Returns the names of the settings that an option changes or, if not `is_given`, of all others.
fn given_settings(given: &GivenArgs, is_given: bool) -> Vec<String> {
    let is_changed = |name: &str| SETTINGS.iter().any(|(id, other)| *other == name && given.has(id));
    let names = SETTINGS.iter().map(|(_, name)| *name);
    names.filter(|name| is_changed(name) == is_given).map(str::to_owned).collect()
}

/// Returns `current` with the settings of `arguments` that were given.
fn merge(
    current: &BackupSchedule,
    arguments: &BackupSchedule,
    given: &GivenArgs,
) -> Result<BackupSchedule, Refusal> {
    let change = arguments.without(&given_settings(given, false))?;
    current.changed(&change, &given_settings(given, true))
}

async fn check_target(client: &MigrationClient, schedule: &BackupSchedule) -> Result<()> {
    let request = PreflightRequest { target: schedule.target.clone(), options: schedule.options };
    // The other checks describe the cluster at this moment, and the schedule repeats them for each backup.
    let checks = client.preflight(request).await?.checks;
    match checks.iter().find(|check| matches!(check.name.as_str(), "target" | "shared") && !check.ok) {
        Some(check) => Err(exit::failure(format!("the schedule was not set: {}", check.message))),
        None => Ok(()),
    }
}

async fn dismiss_promotion(client: &MigrationClient) -> Result<()> {
    let backups = client.read(GetBackupsRequest { stale: false }).await?.backups.unwrap_or_default();
    // A node of release 0.2.0 records no promotion, and would take this request for a removal.
    if backups.open_promotion().is_some() {
        set(client, SetScheduleRequest { dismiss_promotion: true, ..SetScheduleRequest::default() }).await?;
    } else {
        output::stderr_line("this cluster reports no promotion; it can take 30 seconds to find one");
    }
    Ok(())
}

/// Sets or removes the schedule. Returns whether there was one before.
async fn set(client: &MigrationClient, request: SetScheduleRequest) -> Result<bool> {
    let request = SetScheduleRequest { request_id: client.request_id(), ..request };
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

#[cfg(test)]
mod tests {
    use clap::Args;

    use super::*;

    /// An option that [`SETTINGS`] lacks would be ignored for an existing schedule.
    #[test]
    fn every_option_is_a_setting_or_an_action() {
        let command = ScheduleArgs::augment_args(clap::Command::new("schedule"));
        let ids = command.get_arguments().map(|argument| argument.get_id().as_str());
        let others = BTreeSet::from_iter(ids.filter(|id| SETTINGS.iter().all(|(setting, _)| setting != id)));
        let expected = "dismiss_promotion keep_files keep_objects remove skip_preflight take_over url wait";
        assert_eq!(others, expected.split(' ').collect());
        BackupSchedule::default().without(&SETTINGS.map(|(_, name)| name.to_owned())).unwrap();
    }
}
