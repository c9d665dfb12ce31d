//! The backup schedule. It is set before the faults begin, and runs beside the manual migrations.
//!
//! * At all times, the object store holds as many complete scheduled backups as have succeeded, up to `keep`.
//! * After healing, a backup succeeds, and the store then holds exactly the backups that the schedule keeps.
//! * No more backups succeed than the interval allows.
//!
//! The final checks read the kept backups like any other dump. They also notice if a manual one was deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_cloud_migration::{BackupSchedule, Backups, JobTarget};
use flotilla_dump::{Claim, MANIFEST_NAME};
use flotilla_proto::identity::with_identity;
use flotilla_proto::migration_v1::{ChangeCode, ChangeResponse, JobOptions, SetScheduleRequest};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::migration_workload::{MigrationWorkload, StartedMigration, unlimited_options, url};
use crate::world::World;

/// The key prefix of the scheduled backups.
const PREFIX: &str = "scheduled/";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the healed cluster may take for each step of [`ScheduleWorkload::finish`].
const TIME_LIMIT: Duration = Duration::from_secs(120);
/// The timeouts of one attempt to set a schedule, and to take a prefix over. Both wait for the bucket.
const SET_TIMEOUT: Duration = Duration::from_secs(8);
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(25);

/// A schedule that has been set, and the task that watches it.
pub(crate) struct ScheduleWorkload {
    world: Arc<World>,
    schedule: BackupSchedule,
    set_ns: u64,
    /// When each scheduled backup was first seen as kept, by job id.
    done_ns: Arc<parking_lot::Mutex<BTreeMap<u64, u64>>>,
    _watcher: AbortOnDropHandle<()>,
}

impl ScheduleWorkload {
    /// Sets a random schedule.
    ///
    /// # Errors
    /// Fails if the controller does not accept it.
    pub async fn start(world: Arc<World>, client: &MigrationWorkload) -> Result<Self, String> {
        let rng = world.rng.fork("backup schedule", 0);
        let schedule = BackupSchedule {
            target: Some(JobTarget { url: url(PREFIX), ..JobTarget::default() }),
            options: Some(JobOptions { keep_objects: false, ..unlimited_options(&rng) }),
            interval_ms: rng.one_of(&[2_000, 4_000, 8_000]),
            offset_ms: rng.range(0, 1_999),
            keep: rng.one_of(&[1, 1, 2, 3]) as u32,
            ..BackupSchedule::default()
        };
        let set_ns = world.stopwatch.now_ns();
        let done_ns = Arc::default();
        set(client, rng.next_u64(), Some(schedule.clone())).await?;
        let watcher = tokio::spawn(watch(world.clone(), schedule.keep as usize, Arc::clone(&done_ns)));
        Ok(Self { world, schedule, set_ns, done_ns, _watcher: AbortOnDropHandle::new(watcher) })
    }

    /// Waits for one more backup and for the retention, checks the object store, and removes the schedule.
    ///
    /// # Errors
    /// Fails if any of that does not happen in time.
    pub async fn finish(self, client: &MigrationWorkload) -> Result<(), String> {
        let world = &self.world;
        let rng = self.world.rng.fork("backup schedule", 1);
        let newest = |backups: &Backups| backups.kept.last().map(|record| record.job);
        let before = newest(&controller_state(world).0);
        self.wait_until("a scheduled backup succeeds", |backups, _| newest(backups) > before).await?;
        let yearly = BackupSchedule { interval_ms: 365 * 24 * 3_600_000, ..self.schedule.clone() };
        set(client, rng.next_u64(), Some(yearly.clone())).await?;
        let is_at_rest = |backups: &Backups, is_busy: bool| {
            backups.schedule.as_ref() == Some(&yearly)
                && backups.due_ms > backups.kept.last().map_or(0, |last| last.taken_ms) + 3_600_000
                && backups.expired.is_empty()
                && !is_busy
        };
        let backups = self.wait_until("expired and failed backups are deleted", is_at_rest).await?;
        self.check(&backups);
        set(client, rng.next_u64(), None).await
    }

    async fn wait_until(
        &self,
        what: &str,
        is_met: impl Fn(&Backups, bool) -> bool,
    ) -> Result<Backups, String> {
        let deadline = Instant::now() + TIME_LIMIT;
        loop {
            let (backups, is_busy) = controller_state(&self.world);
            if is_met(&backups, is_busy) {
                return Ok(backups);
            }
            if Instant::now() > deadline {
                return Err(format!("timed out waiting until {what}: {backups:?}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn check(&self, backups: &Backups) {
        let world = &self.world;
        let now_ns = self.world.stopwatch.now_ns();
        let mut done_ns = self.done_ns.lock();
        let mut kept = BTreeSet::new();
        for record in &backups.kept {
            let prefix = record.url.trim_start_matches(&url("")).to_owned();
            kept.insert(prefix.clone());
            let done_ns = Some(*done_ns.entry(record.job).or_insert(now_ns));
            world.migrations.lock().push(StartedMigration {
                id: record.job,
                prefix,
                requested_ns: self.set_ns,
                done_ns,
            });
        }
        let (objects, uploads) = world.object_store.keys();
        let is_leftover = |key: &&String| {
            key.strip_prefix(PREFIX).is_some_and(|name| !name.starts_with(Claim::PREFIX))
                && !kept.iter().any(|kept| key.starts_with(kept.as_str()))
        };
        let leftovers: Vec<&String> = objects.iter().chain(&uploads).filter(is_leftover).collect();
        if !leftovers.is_empty() || kept.len() > self.schedule.keep as usize {
            violation(world, format!("the schedule keeps {kept:?}, and has left {leftovers:?}"));
        }
        let done = done_ns.len() as u64;
        let elapsed_ms = (now_ns - self.set_ns) / 1_000_000;
        if done > 2 + 2 * elapsed_ms / self.schedule.interval_ms {
            violation(world, format!("{done} backups succeeded in {elapsed_ms} ms: {:?}", self.schedule));
        }
        world.count("scheduled_backups", done);
        world.count("scheduled_backups_deleted", done - kept.len() as u64);
    }
}

/// Sets or removes the backup schedule.
///
/// # Errors
/// Fails if the controller refuses the change or does not respond in time.
pub async fn set(
    client: &MigrationWorkload,
    request_id: u64,
    schedule: Option<BackupSchedule>,
) -> Result<(), String> {
    match send(client, request(request_id, schedule)).await {
        Some(response) if response.code() == ChangeCode::Accepted => Ok(()),
        other => Err(format!("the backup schedule was not changed: {other:?}")),
    }
}

/// Returns the request that sets or removes the schedule. It turns off the points and the backlog limit of
/// the previous one, unless `schedule` has them.
pub fn request(request_id: u64, schedule: Option<BackupSchedule>) -> SetScheduleRequest {
    let reset =
        schedule.iter().flat_map(|_| ["point_interval_ms", "backlog_bytes"]).map(str::to_owned).collect();
    SetScheduleRequest { request_id, schedule, reset, ..SetScheduleRequest::default() }
}

/// Returns the response of the controller's leader to `request`, or `None` after two minutes.
pub async fn send(client: &MigrationWorkload, request: SetScheduleRequest) -> Option<ChangeResponse> {
    let never = CancellationToken::new();
    let limit = if request.take_over { TAKEOVER_TIMEOUT } else { SET_TIMEOUT };
    let call = client.call_leader_within(limit, &never, |mut grpc| {
        let request = request.clone();
        async move { grpc.set_schedule(with_identity(request, Some(client.world.cluster()))).await }
    });
    timeout(TIME_LIMIT, call).await.ok().flatten()
}

/// Returns the backups according to the most recent controller replica that is running, and whether a job is
/// running or cleaning up.
pub fn controller_state(world: &World) -> (Backups, bool) {
    let state = |node: &flotilla_node::Node| {
        let group = node.replicas().controller()?;
        let applied = group.watch().borrow().applied;
        let machine = group.machine();
        let is_busy = machine.migrations().values().any(|job| job.has_pending_work());
        Some((applied, machine.backups().clone(), is_busy))
    };
    let states = world.hosts().filter_map(|(_, host)| host.with_node(state).flatten());
    let newest = states.max_by_key(|(applied, ..)| *applied);
    newest.map_or((Backups::default(), true), |(_, backups, is_busy)| ((*backups).clone(), is_busy))
}

/// Checks that retention never deletes too much or too early.
async fn watch(world: Arc<World>, keep: usize, done_ns: Arc<parking_lot::Mutex<BTreeMap<u64, u64>>>) {
    loop {
        sleep(POLL_INTERVAL).await;
        let backups = controller_state(&world).0;
        let mut done_ns = done_ns.lock();
        for record in backups.kept.iter().chain(&backups.expired) {
            done_ns.entry(record.job).or_insert(world.stopwatch.now_ns());
        }
        let is_manifest = |key: &&String| key.starts_with(PREFIX) && key.ends_with(MANIFEST_NAME);
        let complete = world.object_store.keys().0.iter().filter(is_manifest).count();
        if complete < keep.min(done_ns.len()) {
            let done = done_ns.len();
            return violation(&world, format!("{complete} of {done} backups remain, but keep is {keep}"));
        }
    }
}

fn violation(world: &World, message: String) {
    world.record_violation("dump-consistency", message);
}
