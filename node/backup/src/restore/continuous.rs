//! Handles the requests to restore or follow a continuous backup, on any node.
//!
//! A request only changes the controller's record and then reports on it. The `follower` does the work.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_cloud_migration::command::RestoreAction;
use flotilla_cloud_migration::{
    JobFailure, RestoreOutcome, RestorePhase, RestoreRecord, Standby, StandbyBase,
};
use flotilla_dump::{Base, Point};
use flotilla_objstore::{ChainReport, ObjstoreError, RequestOptions, Target};
use flotilla_proto::ctrl_v1::AccessRules;
use flotilla_proto::duration::format_time_millis;
use flotilla_proto::restore_v1::{RestoreProgress, RunRequest};
use flotilla_types::cluster_version::THIRD;
use flotilla_types::mutants::{self, Mutant};
use tokio::time::{Instant, sleep};

use super::importer::Importer;
use super::progress::ProgressReporter;
use super::steps::{self, latest};
use super::{RestoreError, location, users};
use crate::BackupContext;
use crate::target::{RequestedLocation, open_location};

/// How often a request reads the record.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long the restore may fail without progress before a request stops waiting for it.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(20);
/// How far a requested time may be ahead of this node's clock.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

pub(super) fn open(
    context: &BackupContext,
    url: &str,
    credentials: &str,
    options: RequestOptions,
) -> Result<Target, RestoreError> {
    let location = RequestedLocation {
        url: url.to_owned(),
        credentials: credentials.to_owned(),
        ..RequestedLocation::default()
    };
    Ok(open_location(&context.env, &location, options)?)
}

/// Returns whether `request` names a continuous backup. A location that cannot be listed holds none.
pub(super) async fn exists(context: &BackupContext, request: &RunRequest) -> Result<bool, RestoreError> {
    let target = open_location(&context.env, &location(request), RequestOptions::default())?;
    match target.list_objects(Base::PREFIX).await {
        Err(error) if error.is_retryable() => Err(error.into()),
        listed => Ok(listed.is_ok_and(|bases| !bases.is_empty())),
    }
}

/// Checks that `base` has its own first point and files. Returns its record, and the id of its cluster.
pub(super) async fn check_base(
    context: &BackupContext,
    url: &str,
    credentials: &str,
    base: &Base,
) -> Result<(StandbyBase, String), RestoreError> {
    let points = open(context, url, credentials, RequestOptions::default())?;
    let history = Box::pin(points.check_first_point(base)).await?.history;
    let history = if context.topology.current().config.cluster_version >= THIRD { history } else { 0 };
    let url = base.url(url);
    let target = open(context, &url, credentials, RequestOptions::default())?;
    let manifest = target.get_base_manifest(&url).await?;
    Box::pin(target.check_lengths(&manifest)).await?;
    let Base { chain, after, first, .. } = *base;
    Ok((StandbyBase { url, chain, after, first, bytes: manifest.bytes, history }, manifest.cluster))
}

/// Fails if `point`, of the continuous backup `target`, may lack writes that `standby` holds.
pub(super) async fn check_history(
    target: &Target,
    standby: &Standby,
    point: &Point,
) -> Result<(), RestoreError> {
    if standby.point == 0 || mutants::is_injected(Mutant::WriterKnownById) {
        return Ok(());
    }
    let held = match target.get_point(standby.base.chain, standby.point).await {
        Err(error) if error.is_damage() || matches!(error, ObjstoreError::Key(_)) => None,
        held => held?.filter(|held| held.time_ms == standby.point_ms),
    };
    // Before cluster version 3 the standby does not record its history.
    let history = held.as_ref().map_or(standby.base.history, |held| held.history);
    // A cluster of release 0.2.0 writes no history, but counters never decrease within one.
    let mut shards = held.iter().flat_map(|held| held.shards.iter().zip(&point.shards));
    if point.history == history && shards.all(|(held, new)| held.counter <= new.counter) {
        return Ok(());
    }
    Err(RestoreError::Refused(format!(
        "the backup now continues another history, because its prefix was taken over or its source was \
         recovered or reinstalled. This standby keeps the state of {}. If no other cluster serves its \
         clients, as one does after a cutover, open it with `flotilla restore --promote --force`; or discard \
         it with `flotilla restore --abandon --force` and follow again",
        format_time_millis(standby.point_ms)
    )))
}

/// Opens or resumes the restore, and waits until it is published or, as a standby, has caught up.
pub(super) async fn restore(
    context: &BackupContext,
    request: &RunRequest,
    reporter: &ProgressReporter,
) -> Result<RestoreProgress, RestoreError> {
    let mut corrupt_dumps = BTreeMap::new();
    loop {
        let result = Box::pin(restore_without(context, request, &corrupt_dumps, reporter)).await;
        // Only loading a dump shows that its content is corrupt. An older base may lead to the same point.
        if let Err(RestoreError::Standby(failure)) = &result
            && failure.code == "dump_damaged"
            && let Some(record) =
                latest(context).await?.filter(|it| it.outcome() == RestoreOutcome::Abandoned)
            && let Some(standby) = record.standby.filter(|standby| !standby.base_loaded)
            && corrupt_dumps.insert(standby.base.url, failure.clone()).is_none()
        {
            continue;
        }
        return result;
    }
}

/// Makes one attempt of [`restore`]. `corrupt_dumps` has the failures of earlier ones, by their base's URL.
async fn restore_without(
    context: &BackupContext,
    request: &RunRequest,
    corrupt_dumps: &BTreeMap<String, JobFailure>,
    reporter: &ProgressReporter,
) -> Result<RestoreProgress, RestoreError> {
    let RunRequest { url, credentials, follow, at_ms, .. } = request.clone();
    let target = open(context, &url, &credentials, RequestOptions::default())?;
    let (base, point, source) = match Box::pin(check_point(context, &target, request, corrupt_dumps)).await {
        Ok(checked) => checked,
        Err(error) => {
            // The restore goes on without its request. By the time that is repeated, the restore may be
            // published, and retention may have deleted its point.
            let wanted = Standby { at_ms, ..Standby::default() };
            let is_done = |record: &RestoreRecord| {
                !follow && !record.is_open() && record.is_same_request(&url, &wanted)
            };
            let record = latest(context).await?.filter(is_done).ok_or(error)?;
            return await_served(context, record.id, None, reporter).await;
        }
    };
    let rules = users::rules_of(point.access.as_ref())?;
    Box::pin(users::check(context, request, rules.as_ref())).await?;
    let stop_point = if follow { 0 } else { point.number };
    let wanted = Standby { credentials, follows: follow, at_ms, base, stop_point, ..Standby::default() };
    let id = context.env.random.next_u64().max(1);
    let standby = Some(Box::new(wanted.clone()));
    let action = RestoreAction { restore: id, url: url.clone(), source, standby, ..RestoreAction::default() };
    let was_published = steps::open(context, action).await?.is_published;
    if follow && was_published {
        return Err(RestoreError::Refused(
            "this standby was promoted; follow with an empty cluster".to_owned(),
        ));
    }
    let resumed = latest(context).await?.filter(|record| record.is_same_request(&url, &wanted));
    let id = resumed.map_or(id, |record| record.id);
    if follow {
        wait(context, id, Some(&point), reporter).await?;
        // Loading the base may have taken hours.
        let newest = Box::pin(target.newest_point(point.chain, point.number)).await?;
        wait(context, id, Some(&newest), reporter).await?;
        return Ok(reporter.done(RestorePhase::Following));
    }
    await_served(context, id, rules, reporter).await
}

/// Finds and checks the point that `request` names. Returns its base, the point, and the id of its cluster.
async fn check_point(
    context: &BackupContext,
    target: &Target,
    request: &RunRequest,
    corrupt_dumps: &BTreeMap<String, JobFailure>,
) -> Result<(StandbyBase, Point, String), RestoreError> {
    let at_ms = request.at_ms;
    let (mut base, point) = Box::pin(find_point(target, at_ms)).await?;
    // A local time that was given as UTC would restore the very mistake that it was meant to precede.
    if at_ms.saturating_sub(CLOCK_SKEW_MS_MAX) > context.env.clock.now_ms().max(point.time_ms) {
        let message =
            "the requested time is in the future; give it in UTC, or omit --at for the newest point";
        return Err(RestoreError::Refused(message.to_owned()));
    }
    if point.is_stale_at(at_ms) {
        let next_ms = Box::pin(target.next_point_ms(&point)).await?;
        let next = next_ms.map(|next_ms| format!(", or {} for the next one", format_time_millis(next_ms)));
        return Err(RestoreError::Refused(format!(
            "the backup has a gap at {}; use --at {} for the last point before it{}",
            format_time_millis(at_ms),
            format_time_millis(point.time_ms),
            next.unwrap_or_default()
        )));
    }
    if at_ms == 0 && !request.follow && target.has_later_chain(point.chain).await? {
        return Err(RestoreError::Refused(format!(
            "the newest points cannot be restored, because their full backup is unfinished or missing; use \
             --at {} for the last point before them",
            format_time_millis(point.time_ms)
        )));
    }
    if at_ms == 0 && !request.follow {
        Box::pin(check_is_newest(target, &request.url, &point)).await?;
    }
    loop {
        let checked = match corrupt_dumps.get(&base.url(&request.url)) {
            Some(failure) => Err(RestoreError::Standby(failure.clone())),
            None => Box::pin(check_base(context, &request.url, &request.credentials, &base)).await,
        };
        match checked {
            Ok((base, source)) => return Ok((base, point, source)),
            Err(RestoreError::Dump(error)) if !error.is_damage() => return Err(error.into()),
            Err(error) => base = Box::pin(target.previous_base(&base)).await?.ok_or(error)?,
        }
    }
}

/// Fails if the schedule at `url` has gone on without points after `point`, its last one.
async fn check_is_newest(target: &Target, url: &str, point: &Point) -> Result<(), RestoreError> {
    let is_taken_over = match target.read_claims().await {
        // The points are readable, so the claim's key is that of a later writer or a later rotation.
        Err(ObjstoreError::Key(_)) => true,
        claims => claims?.newest.is_some_and(|claim| claim.first_chain > point.chain),
    };
    if !is_taken_over && !target.has_end(point.chain).await? {
        return Ok(());
    }
    let time = format_time_millis(point.time_ms);
    // A name begins with the same digits as a time, up to the second.
    let second = |text: &str| text.chars().filter(char::is_ascii_digit).take(14).collect::<String>();
    let newer = match target.newest_scheduled_backup().await?.filter(|name| second(name) > second(&time)) {
        Some(name) => format!("restore the newer full backup {}/{name}", url.trim_end_matches('/')),
        None if is_taken_over => "wait for the first backup of the prefix's new writer".to_owned(),
        None => return Ok(()),
    };
    Err(RestoreError::Refused(format!(
        "the continuous backup has ended, and its last point is not the newest state; {newer}, or use --at \
         {time} for that point"
    )))
}

/// Fails if this cluster is a standby, whose source's clients may already be waiting for it to open.
pub(super) async fn check_not_following(context: &BackupContext) -> Result<(), RestoreError> {
    let record = latest(context).await?.unwrap_or_default();
    if record.open_standby().is_some_and(|standby| standby.follows) {
        let message = "this standby would become an empty cluster that accepts writes; keep the source's \
                       clients and load balancers away from it, then add --force";
        return Err(RestoreError::Refused(message.to_owned()));
    }
    Ok(())
}

/// Waits until the restore is published and served. `rules` are those of the backup, if they were read.
pub(super) async fn await_served(
    context: &BackupContext,
    id: u64,
    mut rules: Option<AccessRules>,
    reporter: &ProgressReporter,
) -> Result<RestoreProgress, RestoreError> {
    let config = wait(context, id, None, reporter).await?.config;
    let importer = Importer::new(context, id, config).await?;
    if rules.is_none() {
        let own = context.controller.get_access().await.ok().and_then(|response| response.rules);
        rules = own.filter(|rules| !rules.users.is_empty());
    }
    Box::pin(steps::finish(&importer, rules, reporter.done(RestorePhase::Done))).await
}

/// Reports the progress of restore `id` until it holds `point` or is published.
pub(super) async fn wait(
    context: &BackupContext,
    id: u64,
    point: Option<&Point>,
    reporter: &ProgressReporter,
) -> Result<RestoreRecord, RestoreError> {
    let abandoned = || RestoreError::Refused("this restore was abandoned; start it again".to_owned());
    let mut working_at = Instant::now();
    loop {
        let record = latest(context).await?.filter(|record| record.id == id).ok_or_else(abandoned)?;
        let standby = record.standby.clone().unwrap_or_default();
        reporter.update(|shown| *shown = progress(&standby)).await;
        let is_reached = point.is_some_and(|point| standby.has_reached(point.chain, point.number));
        match (record.outcome(), standby.failure) {
            (RestoreOutcome::Abandoned, None) => return Err(abandoned()),
            (RestoreOutcome::Abandoned, Some(failure)) => {
                return Err(with_advice(failure, "the restore was abandoned"));
            }
            _ if is_reached || !record.is_open() => return Ok(record),
            (_, Some(failure)) if working_at.elapsed() >= FAILURE_TIMEOUT => {
                let advice = "the cluster keeps trying: see `flotilla status`";
                return Err(with_advice(failure, advice));
            }
            _ if !reporter.is_connected() => return Err(ObjstoreError::Cancelled.into()),
            (_, Some(_)) => {}
            (_, None) => working_at = Instant::now(),
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn progress(standby: &Standby) -> RestoreProgress {
    let phase = match standby.base_loaded {
        false => RestorePhase::Base,
        true if standby.is_complete() => RestorePhase::Publish,
        true => RestorePhase::Increments,
    };
    RestoreProgress {
        phase: phase.name().to_owned(),
        bytes: standby.base_bytes,
        bytes_total: standby.base.bytes,
        point_ms: standby.point_ms,
        ..RestoreProgress::default()
    }
}

pub(super) fn with_advice(failure: JobFailure, advice: &str) -> RestoreError {
    RestoreError::Standby(JobFailure { message: format!("{}; {advice}", failure.message), ..failure })
}

/// Returns the last point at or before `at_ms`, or the newest for 0. An error names the earliest time.
async fn find_point(target: &Target, at_ms: u64) -> Result<(Base, Point), ObjstoreError> {
    let error = match target.find_point((at_ms != 0).then_some(at_ms)).await {
        Err(error @ ObjstoreError::Invalid(_)) => error,
        found => return found,
    };
    let bases = target.read_bases(&mut ChainReport::default()).await?;
    let earliest_ms = bases.iter().map(|base| base.first_ms).min().ok_or(error)?;
    Err(ObjstoreError::Invalid(format!(
        "there is no point at or before {}; choose a time from {} on that `flotilla backup list URL` shows",
        format_time_millis(at_ms),
        format_time_millis(earliest_ms)
    )))
}
