//! Promotes a standby, and records that in the continuous backup, where its source finds it.

use std::time::Duration;

use flotilla_cloud_migration::command::Kind;
use flotilla_cloud_migration::restore::{Promotion, StandbyAction, StandbyStep};
use flotilla_cloud_migration::{RestoreOutcome, RestoreRecord, Standby};
use flotilla_dump::Point;
use flotilla_objstore::Target;
use flotilla_proto::restore_v1::{RestoreProgress, RunRequest};
use flotilla_raft_store::Group;
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::continuous::{await_served, check_history, open, wait, with_advice};
use super::progress::ProgressReporter;
use super::steps::{latest, propose};
use super::{RestoreError, source, users};
use crate::BackupContext;
use crate::target::FAIL_FAST;

/// How long a forced promotion looks for a point in the backup's location, which may be lost.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the request tries to record the promotion there.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the controller's leader tries that afterwards.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(15);
/// For how long it does: 30 days.
const ANNOUNCE_MS_MAX: u64 = 30 * 24 * 3_600_000;
const FORCE_ADVICE: &str = "if the backup is lost or damaged, `flotilla restore --promote --force` opens the \
                            standby at the last point that it can read";

/// Lets the standby catch up with the backup, unless a cutover has done that, and publishes it.
pub(super) async fn promote(
    context: &BackupContext,
    request: &RunRequest,
    reporter: &ProgressReporter,
) -> Result<RestoreProgress, RestoreError> {
    let record = latest(context).await?.unwrap_or_default();
    let is_standby = |standby: &&Standby| standby.follows && record.outcome() != RestoreOutcome::Abandoned;
    let Some(standby) = record.standby.as_ref().filter(is_standby) else {
        let message = "this cluster is not a standby; check --endpoints, or see `flotilla restore --follow`";
        return Err(RestoreError::Refused(message.to_owned()));
    };
    if ![0, record.id].contains(&request.restore_id) {
        return Err(RestoreError::Refused("restore_id: this cluster is another standby".to_owned()));
    }
    let access_digest = request.access_digest.clone();
    if !matches!(access_digest.len(), 0 | 64) {
        return Err(RestoreError::Refused("access_digest: send 64 hex digits, or none".to_owned()));
    }
    let mut promotion = Promotion { chain: request.chain, min_point: request.min_point, access_digest };
    let is_cutover = request.min_point != 0;
    let mut rules = None;
    let mut notes = Vec::new();
    if !is_cutover && standby.stop_point == 0 {
        users::check_promotion(context, request, standby)?;
        if request.force {
            let obstacle = Box::pin(catch_up_if_possible(context, &record, standby, reporter)).await?;
            notes.extend(obstacle.map(|obstacle| format!("The backup may have later points: {obstacle}.")));
            let held = read_standby(context).await?;
            users::check_promotion(context, request, &held)?;
            if users::needs_name_check(context, &held) {
                Box::pin(check_held_names(context, &record, &held)).await?;
            }
        } else {
            let newest = Box::pin(catch_up(context, &record, standby, reporter)).await?;
            // If the source has added points and failed again, the controller refuses to open without them.
            promotion.chain = newest.chain;
            promotion.min_point = newest.number;
            rules = users::rules_of(newest.access.as_ref())?;
            Box::pin(users::check(context, request, rules.as_ref())).await?;
        }
    }
    let action =
        StandbyAction { restore: record.id, revision: 0, step: Some(StandbyStep::Promote(promotion)) };
    propose(context, Kind::Standby(action)).await?;
    if !is_cutover {
        // The standby may have advanced between `standby` and its promotion.
        let announced = async { announce(context, &record, &read_standby(context).await?).await };
        if !matches!(timeout(ANNOUNCE_TIMEOUT, Box::pin(announced)).await, Ok(Ok(()))) {
            notes.push(format!(
                "The source cannot learn of this promotion until this cluster can write to {}. Keep it down.",
                record.url
            ));
        }
    }
    let mut done = await_served(context, record.id, rules, reporter).await?;
    done.notes.extend(notes);
    Ok(done)
}

async fn read_standby(context: &BackupContext) -> Result<Standby, RestoreError> {
    Ok(latest(context).await?.and_then(|record| record.standby).unwrap_or_default())
}

/// Fails if a user of the point that `standby` holds would get more rights, or if that point cannot be read.
async fn check_held_names(
    context: &BackupContext,
    record: &RestoreRecord,
    standby: &Standby,
) -> Result<(), RestoreError> {
    let read = async {
        let target = open(context, &record.url, &standby.credentials, FAIL_FAST)?;
        users::rules_of(target.require_point(standby.base.chain, standby.point).await?.access.as_ref())
    };
    match timeout(READ_TIMEOUT, Box::pin(read)).await {
        Ok(Ok(Some(rules))) => users::check_names(context, &rules).await,
        _ => Err(RestoreError::Refused(format!(
            "this cluster has its own users or roles, whose rights a user of the backup could get, and \
             cannot read the backup's from {} to compare them; run `flotilla ctl finalize` or delete them, \
             and try again",
            record.url
        ))),
    }
}

/// Returns the backup's newest point. Fails if that continues another history than the one of `standby`.
async fn newest_point(target: &Target, standby: &Standby) -> Result<Point, RestoreError> {
    let newest = target.newest_point(standby.base.chain, standby.point.max(standby.base.first)).await?;
    check_history(target, standby, &newest).await?;
    Ok(newest)
}

/// Waits until the standby has caught up, and returns the newest point. Fails if the source may be running.
async fn catch_up(
    context: &BackupContext,
    record: &RestoreRecord,
    standby: &Standby,
    reporter: &ProgressReporter,
) -> Result<Point, RestoreError> {
    let steps = async {
        let target = open(context, &record.url, &standby.credentials, FAIL_FAST)?;
        let newest = newest_point(&target, standby).await?;
        wait(context, record.id, Some(&newest), reporter).await?;
        // That may have taken hours, in which the source may have come back.
        let newest = target.newest_point(newest.chain, newest.number).await?;
        // A chain that has no base yet cannot be restored, but shows that the source runs.
        let chain = newest.chain.max(target.next_chain().await? - 1);
        let from = if chain == newest.chain { newest.number } else { 0 };
        let written = target.last_point(chain, from).await?;
        match source::why_running(context, &target, &written).await? {
            Some(reason) => Err(RestoreError::Refused(reason)),
            None => Ok(newest),
        }
    };
    Box::pin(steps).await.map_err(|error| match error {
        RestoreError::Refused(_) => error,
        error => with_advice(error.to_failure(), FORCE_ADVICE),
    })
}

/// Waits until the standby holds every point of its history that it can read. Returns what keeps it from the
/// backup's newest point, if anything does.
async fn catch_up_if_possible(
    context: &BackupContext,
    record: &RestoreRecord,
    standby: &Standby,
    reporter: &ProgressReporter,
) -> Result<Option<String>, RestoreError> {
    let started_ms = context.env.clock.now_ms();
    let target = match open(context, &record.url, &standby.credentials, FAIL_FAST) {
        Ok(target) => target,
        Err(error) => return Ok(Some(error.to_string())),
    };
    let obstacle = match timeout(READ_TIMEOUT, Box::pin(newest_point(&target, standby))).await {
        Ok(Ok(newest)) => return reach(context, record, &newest, reporter).await,
        Ok(Err(RestoreError::Refused(_))) => "it now continues another history".to_owned(),
        Ok(Err(error)) => error.to_string(),
        Err(_) => return Ok(Some(format!("{} did not respond", record.url))),
    };
    // The standby's own chain may go on up to that obstacle. A source that is running must not prolong this.
    loop {
        let Standby { base, point, .. } = read_standby(context).await?;
        let read = timeout(READ_TIMEOUT, target.get_point(base.chain, point.max(base.after) + 1)).await;
        let Ok(Ok(Some(next))) = read else { break };
        if reach(context, record, &next, reporter).await?.is_some() || next.time_ms > started_ms {
            break;
        }
    }
    Ok(Some(obstacle))
}

/// Waits until the standby holds `point`. Returns why it does not, if it keeps failing or another request has
/// promoted it.
async fn reach(
    context: &BackupContext,
    record: &RestoreRecord,
    point: &Point,
    reporter: &ProgressReporter,
) -> Result<Option<String>, RestoreError> {
    match wait(context, record.id, Some(point), reporter).await {
        Ok(record) if record.is_open() => Ok(None),
        Ok(_) => Ok(Some("another request has promoted the standby".to_owned())),
        Err(RestoreError::Standby(advised)) => {
            Ok(Some(read_standby(context).await?.failure.unwrap_or(advised).message))
        }
        Err(error) => Err(error),
    }
}

/// Tells the source of the promotion. If a cutover to this standby has fenced it, it stays fenced.
async fn announce(
    context: &BackupContext,
    record: &RestoreRecord,
    standby: &Standby,
) -> Result<(), RestoreError> {
    let target = open(context, &record.url, &standby.credentials, FAIL_FAST)?;
    // The prefix may have been emptied and used again.
    if let Ok(Some(first)) = target.get_point(standby.base.chain, 0).await
        && first.time_ms > standby.point_ms
    {
        return Ok(());
    }
    Ok(target.put_promotion(record.id, standby.base.chain, standby.stop_point).await?)
}

/// Repeats [`announce`] on the controller's leader until it succeeds, because a source and its bucket often
/// fail and return together. Runs until the node stops.
pub async fn keep_announcing(context: BackupContext) {
    let mut announced_id = 0;
    loop {
        sleep(ANNOUNCE_INTERVAL).await;
        let leader = context.replicas.controller().filter(Group::is_leader);
        let Some(record) = leader.and_then(|group| group.machine().latest_restore().cloned()) else {
            continue;
        };
        let is_owed = record.outcome() == RestoreOutcome::Published
            && record.id != announced_id
            && context.env.clock.now_ms().saturating_sub(record.ended_ms) < ANNOUNCE_MS_MAX;
        // Only a cutover enables the users, and its source is fenced.
        let promoted = record.standby.as_ref().filter(|it| is_owed && it.follows && !it.enable_users);
        let Some(standby) = promoted else { continue };
        match Box::pin(announce(&context, &record, standby)).await {
            Ok(()) => announced_id = record.id,
            Err(error) => debug!(%error, "cannot record the promotion in the backup's location; will retry"),
        }
    }
}
