//! Drives the restore of a continuous backup on the controller's leader.
//!
//! It loads the base, and then adds points in rounds until it reaches the record's `stop_point`, where it
//! publishes. A standby is such a restore without a `stop_point`. All progress is replicated, so after a
//! failure or a leader change the next attempt simply starts from the record.

use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::command::Kind;
use flotilla_cloud_migration::restore::{StagedPoint, StandbyAction, StandbyStep};
use flotilla_cloud_migration::{JobFailure, RestoreRecord, Standby};
use flotilla_dump::{Base, FORMAT, ManifestAccess, Point};
use flotilla_objstore::{ObjstoreError, RequestOptions, Target, VerifyDepth};
use flotilla_raft_store::Group;
use flotilla_shardkv::api::restore::{FollowStep, base_id};
use flotilla_types::ShardConfig;
use flotilla_types::cluster_version::THIRD;
use flotilla_types::limits::SHARDS_MAX;
use flotilla_types::mutants::{self, Mutant};
use futures::future::try_join_all;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{info, warn};

use super::continuous::{check_base, check_history, open};
use super::dump::Dump;
use super::importer::Importer;
use super::progress::ProgressReporter;
use super::round::{Round, StandbyGroups};
use super::steps::{open_groups, propose};
use super::{RestoreError, users};
use crate::BackupContext;
use crate::target::{FAIL_FAST, RequestedLocation, open_location};

/// How often a node checks whether it has a restore to drive.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
/// How often the leader checks whether it is deposed, or an operator has changed the restore.
const INTERRUPT_INTERVAL: Duration = Duration::from_millis(50);
/// How often a standby that has caught up asks for the next point.
const POINT_INTERVAL: Duration = Duration::from_millis(250);
/// How long a standby waits for the next point before it checks whether its chain has ended.
const BASE_INTERVAL: Duration = Duration::from_secs(5);
/// How often the progress of the base is recorded.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failure that may end by itself.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The delay after any other failure.
const LONG_RETRY_DELAY: Duration = Duration::from_secs(5);
/// The time after which a rejected base is read again, in case it has been repaired.
const REJECTED_BASE_DELAY: Duration = Duration::from_secs(3600);
/// The number of points that are read at a time, and share a round, while the restore catches up.
const WINDOW_POINTS_MAX: u64 = 16;

/// Runs until the node stops.
pub async fn run(context: BackupContext) {
    let rejected = Mutex::default();
    loop {
        let Some((record, standby, config)) = restore_to_drive(&context) else {
            sleep_until(context.store.aligned_deadline(IDLE_INTERVAL)).await;
            continue;
        };
        let request = (record.id, standby.stop_point, config.cluster_version);
        // A promotion must not wait for a request to a bucket that is gone.
        let interrupted = async {
            while restore_to_drive(&context)
                .map(|(record, standby, config)| (record.id, standby.stop_point, config.cluster_version))
                == Some(request)
            {
                sleep(INTERRUPT_INTERVAL).await;
            }
        };
        let follower = Follower {
            context: &context,
            rejected: &rejected,
            record,
            standby,
            config,
            is_open: false,
            access: None,
        };
        tokio::select! {
            biased;
            () = Box::pin(follower.attempt()) => {}
            () = interrupted => {}
        }
    }
}

fn restore_to_drive(context: &BackupContext) -> Option<(Arc<RestoreRecord>, Standby, Arc<ShardConfig>)> {
    let group = context.replicas.controller().filter(Group::is_leader)?;
    let machine = group.machine();
    let record = machine.latest_restore()?.clone();
    let standby = record.open_standby()?.clone();
    Some((record, standby, machine.latest_config().clone()))
}

/// A base that an earlier attempt has found damaged or too new. Reading it at each retry would cost much
/// traffic.
struct RejectedBase {
    url: String,
    cluster_version: u32,
    failure: JobFailure,
    found_at: Instant,
}

/// One attempt, which lasts until a failure, a new base or the end of the restore.
struct Follower<'r> {
    context: &'r BackupContext,
    rejected: &'r Mutex<Vec<RejectedBase>>,
    record: Arc<RestoreRecord>,
    /// The state as this attempt has left it. It is never read again: that would defeat the compare-and-set.
    standby: Standby,
    /// The latest config when the attempt began. Only a Finalize makes it newer than that of `record`.
    config: Arc<ShardConfig>,
    /// Whether every group is known to have opened the restore.
    is_open: bool,
    /// The users that this attempt has committed last.
    access: Option<ManifestAccess>,
}

impl Follower<'_> {
    async fn attempt(mut self) {
        let Err(error) = Box::pin(self.drive()).await else { return };
        let can_reload = match error {
            RestoreError::Refused(_) => false,
            RestoreError::Standby(_) => true,
            _ => error.is_permanent(),
        };
        if can_reload && matches!(Box::pin(self.skip_to_newest_base()).await, Ok(true)) {
            return;
        }
        let failure = error.to_failure();
        // A standby that has ever held a point is not abandoned. Its data may be the last copy.
        let is_first_load = self.standby.point == 0 && self.standby.reload_config == 0;
        let cannot_start = !self.is_open || (is_first_load && error.code() == "dump_damaged");
        let is_final = error.is_permanent() && (!self.standby.follows || cannot_start);
        let is_new = self.standby.failure.as_ref() != Some(&failure);
        if is_final || is_new {
            let step = if is_final { StandbyStep::Abandon(failure) } else { StandbyStep::Failing(failure) };
            if self.propose(step).await.is_err() {
                return sleep(RETRY_DELAY).await;
            }
            warn!(
                event = "restore_failed",
                code = error.code(),
                abandoned = is_final,
                "the restore is failing: {error}"
            );
        }
        sleep(if error.is_retryable() { RETRY_DELAY } else { LONG_RETRY_DELAY }).await;
    }

    async fn drive(&mut self) -> Result<(), RestoreError> {
        self.is_open = self.standby.revision > 0;
        let importer = Importer::new(self.context, self.record.id, self.record.config).await?;
        let groups = StandbyGroups { importer, reload_config: self.standby.reload_config };
        if self.config.num > self.record.config {
            for gid in groups.importer.groups() {
                groups.send(gid, FollowStep::Finalize((*self.config).clone())).await?;
            }
        }
        if !self.standby.base_loaded {
            open_groups(&groups.importer, self.record.config).await?;
            for gid in groups.importer.groups() {
                groups.send(gid, FollowStep::Reload(())).await?;
            }
            self.is_open = true;
            Box::pin(self.load_base(&groups)).await?;
            // An empty round records that the base is verified, whatever happens to the first points.
            self.begin_round().await?;
        }
        if !mutants::is_injected(Mutant::StandbyForgetsRound) {
            groups.apply(self.standby.committed_round).await?;
        }
        if !self.standby.is_complete() {
            Box::pin(self.follow(&groups)).await?;
        }
        if self.standby.is_complete() {
            self.propose(StandbyStep::Publish(())).await?;
            let Standby { point, point_ms, .. } = self.standby;
            info!(event = "restore_finished", point_ms, "the restore has published point {point}");
        }
        Ok(())
    }

    async fn load_base(&self, groups: &StandbyGroups) -> Result<(), RestoreError> {
        let url = self.standby.base.url.clone();
        let credentials = self.standby.credentials.clone();
        let location = RequestedLocation { url: url.clone(), credentials, ..RequestedLocation::default() };
        let target = open_location(&self.context.env, &location, RequestOptions::default())?;
        let manifest = target.get_base_manifest(&url).await?;
        self.check_source(&manifest.cluster)?;
        info!(
            event = "restore_started",
            url, "a restore started from a backup of cluster {}", manifest.cluster
        );
        let dump = Dump { location, target, manifest };
        let importer =
            Importer { id: base_id(self.record.id, groups.reload_config), ..groups.importer.clone() };
        let reporter = ProgressReporter::new(mpsc::channel(1).0);
        tokio::select! {
            biased;
            result = Box::pin(dump.load(&importer, &reporter)) => result.map(drop),
            result = self.record_progress(&reporter) => result,
        }
    }

    // Returns only if it fails.
    async fn record_progress(&self, reporter: &ProgressReporter) -> Result<(), RestoreError> {
        let mut recorded = self.standby.base_bytes;
        loop {
            sleep(PROGRESS_INTERVAL).await;
            let bytes = reporter.current().bytes;
            if bytes > recorded {
                self.propose(StandbyStep::Progress(bytes)).await?;
                recorded = bytes;
            }
        }
    }

    /// Adds points until the restore is complete or has been given a new base.
    async fn follow(&mut self, groups: &StandbyGroups) -> Result<(), RestoreError> {
        let target = self.open(RequestOptions::default())?;
        // Polls fail fast, so that the status soon shows an outage.
        let polled = self.open(FAIL_FAST)?;
        // Each attempt starts with one point, so that it gets as far as a damaged one.
        let mut window = 1;
        let mut check_base_at = Instant::now();
        while !self.standby.is_complete() {
            let held = self.standby.point.max(self.standby.base.after);
            // Read the base first: only a point that is missing afterwards will never come.
            let chain = self.standby.base.chain;
            let checks_base = window == 0 && check_base_at <= Instant::now();
            let mut newer = None;
            if checks_base {
                newer = Box::pin(polled.base_after(chain, held)).await?;
                check_base_at = Instant::now() + BASE_INTERVAL;
            }
            let points = self.read_points(&polled, held, window.max(1)).await?;
            if !points.is_empty() {
                window = (2 * points.len() as u64).min(WINDOW_POINTS_MAX);
                Box::pin(self.run_round(groups, &target, points)).await?;
                check_base_at = Instant::now() + BASE_INTERVAL;
                continue;
            }
            window = 0;
            match newer {
                Some(base) if base.chain > chain => return Box::pin(self.reload(&base)).await,
                Some(_) => return Err(self.missing(held + 1)),
                None if checks_base => {
                    Box::pin(polled.check_successor(chain, held, self.standby.point_ms)).await?;
                    if self.standby.failure.take().is_some() {
                        self.propose(StandbyStep::Progress(self.standby.base.bytes)).await?;
                    }
                }
                None => sleep(POINT_INTERVAL).await,
            }
        }
        Ok(())
    }

    /// Returns up to `count` points that follow point `after`. Fails if the restore needs one and has none.
    async fn read_points(&self, target: &Target, after: u64, count: u64) -> Result<Vec<Point>, RestoreError> {
        let Standby { base, stop_point, .. } = &self.standby;
        let limit = if *stop_point == 0 { u64::MAX } else { *stop_point };
        let numbers = after..after.saturating_add(count).min(limit);
        let reads: Vec<_> = numbers.map(|number| target.get_point(base.chain, number + 1)).collect();
        let points: Vec<Point> = try_join_all(reads).await?.into_iter().map_while(|point| point).collect();
        if points.is_empty() && after < base.first.max(*stop_point) {
            return Err(self.missing(after + 1));
        }
        for point in &points {
            self.check_source(&point.cluster)?;
            if !(1..=SHARDS_MAX as usize).contains(&point.shards.len()) {
                let message = format!("point {} must have 1 to {SHARDS_MAX} shards", point.number);
                return Err(RestoreError::Refused(message));
            }
        }
        Ok(points)
    }

    /// Stages, commits and applies `points`, and any further ones up to the base's first point.
    async fn run_round(
        &mut self,
        groups: &StandbyGroups,
        target: &Target,
        mut points: Vec<Point>,
    ) -> Result<(), RestoreError> {
        let number = self.begin_round().await?;
        let mut round = Round::new(groups, number);
        let mut previous_ms = (self.standby.point != 0).then_some(self.standby.point_ms);
        let last = loop {
            for point in &points {
                if let Some(Err(error)) = previous_ms.map(|time_ms| point.check_follows(time_ms)) {
                    return Err(
                        ObjstoreError::Chain { key: Point::key(point.chain, point.number), error }.into()
                    );
                }
                previous_ms = Some(point.time_ms);
            }
            round.add_points(target, &points).await?;
            let last = points.pop().expect("`read_points` fails if a point up to the first is missing");
            match self.standby.base.first.saturating_sub(last.number) {
                0 => break last,
                needed => {
                    points = self.read_points(target, last.number, needed.min(WINDOW_POINTS_MAX)).await?
                }
            }
        };
        round.finish(&last).await?;
        if mutants::is_injected(Mutant::StandbyAppliesEarly) {
            groups.apply(number).await?;
        }
        let is_unchanged = last.access.is_some() && last.access == self.access;
        let access = if is_unchanged {
            None
        } else {
            let rules = users::rules_of(last.access.as_ref())?.unwrap_or_default();
            Some(users::for_version(rules, self.config.cluster_version)?)
        };
        self.propose(StandbyStep::Commit(StagedPoint { point: last.number, time_ms: last.time_ms, access }))
            .await?;
        self.standby.revision += 1;
        self.standby.point = last.number;
        self.standby.point_ms = last.time_ms;
        self.standby.failure = None;
        self.access = last.access;
        groups.apply(number).await
    }

    async fn begin_round(&mut self) -> Result<u64, RestoreError> {
        self.propose(StandbyStep::Begin(())).await?;
        self.standby.revision += 1;
        Ok(self.standby.revision)
    }

    /// Starts again from the newest base if that avoids what is missing or damaged. Returns whether it did.
    async fn skip_to_newest_base(&self) -> Result<bool, RestoreError> {
        let Standby { base: own, point, stop_point: 0, .. } = &self.standby else { return Ok(false) };
        let newest = self.open(FAIL_FAST)?.newest_base().await?;
        match newest.filter(|base| (base.chain, base.after) > (own.chain, own.after.max(*point))) {
            Some(base) => self.reload(&base).await.map(|()| true),
            None => Ok(false),
        }
    }

    async fn reload(&self, base: &Base) -> Result<(), RestoreError> {
        let url = base.url(&self.record.url);
        let holds_data = self.standby.point != 0;
        if holds_data {
            self.check_not_rejected(&url)?;
        }
        // The data is discarded only for a base that is intact, and that has all of it.
        let target = self.open(RequestOptions::default())?;
        let first = Box::pin(target.check_first_point(base)).await?;
        Box::pin(check_history(&target, &self.standby, &first)).await?;
        let (base, cluster) =
            check_base(self.context, &self.record.url, &self.standby.credentials, base).await?;
        self.check_source(&cluster)?;
        if holds_data {
            Box::pin(self.verify_base(&url)).await?;
        }
        self.propose(StandbyStep::Reload(base)).await?;
        warn!(url, "the standby cannot continue from its point, and starts again from a newer base");
        Ok(())
    }

    /// Repeats the failure of [`Self::verify_base`], if that was recently and at the same cluster version.
    fn check_not_rejected(&self, url: &str) -> Result<(), RestoreError> {
        let mut rejected = self.rejected.lock();
        let version = self.config.cluster_version;
        rejected.retain(|it| it.cluster_version == version && it.found_at.elapsed() < REJECTED_BASE_DELAY);
        match rejected.iter().find(|base| base.url == url) {
            Some(base) => Err(RestoreError::Standby(base.failure.clone())),
            None => Ok(()),
        }
    }

    /// Checks that this cluster can load the base at `url`. It reads every byte.
    async fn verify_base(&self, url: &str) -> Result<(), RestoreError> {
        let cluster_version = self.config.cluster_version;
        let dump = open(self.context, url, &self.standby.credentials, RequestOptions::default())?;
        let error = if cluster_version < THIRD && dump.get_base_manifest(url).await?.format > FORMAT {
            let message =
                "the newer base needs cluster version 3: run `flotilla ctl finalize` on this standby";
            RestoreError::Refused(message.to_owned())
        } else {
            let report = Box::pin(dump.verify(VerifyDepth::Deep, |_| ())).await?;
            let Some((_, error)) = report.damaged.into_iter().next() else { return Ok(()) };
            RestoreError::from(error)
        };
        if !error.is_retryable() {
            let url = url.to_owned();
            let failure = error.to_failure();
            let base = RejectedBase { url, cluster_version, failure, found_at: Instant::now() };
            self.rejected.lock().push(base);
        }
        Err(error)
    }

    fn check_source(&self, cluster: &str) -> Result<(), RestoreError> {
        let RestoreRecord { url, source, .. } = &*self.record;
        if cluster == source {
            return Ok(());
        }
        Err(RestoreError::Refused(format!("{url} now holds a backup of another cluster than {source}")))
    }

    fn missing(&self, point: u64) -> RestoreError {
        ObjstoreError::NotFound { key: Point::key(self.standby.base.chain, point) }.into()
    }

    fn open(&self, options: RequestOptions) -> Result<Target, RestoreError> {
        open(self.context, &self.record.url, &self.standby.credentials, options)
    }

    async fn propose(&self, step: StandbyStep) -> Result<(), RestoreError> {
        let action =
            StandbyAction { restore: self.record.id, revision: self.standby.revision, step: Some(step) };
        Box::pin(propose(self.context, Kind::Standby(action))).await.map(drop)
    }
}
