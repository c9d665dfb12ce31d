//! The cloud migration workload. It starts, cancels and retries migrations at random, and reads their dumps
//! back for checking.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_checker::history::ByteString;
use flotilla_checker::invariants::dump_consistency::DumpContents;
use flotilla_cloud_migration::options::{FreezeUntil, JobOptions, JobTarget};
use flotilla_cloud_migration::{Job, JobState};
use flotilla_dump::{DumpReader, MANIFEST_NAME, Manifest, ManifestFile, RowKind};
use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::identity::with_identity;
use flotilla_proto::migration_v1::migration_service_client::MigrationServiceClient;
use flotilla_proto::migration_v1::{
    CancelRequest, ChangeCode, ChangeResponse, GetRequest, GetResponse, LeaderHint, RetryRequest,
    StartRequest,
};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status};

use crate::net::address;
use crate::schedule_workload::ScheduleWorkload;
use crate::world::{CLUSTER, World};
use flotilla_env::Rng;

/// The timeout of one RPC attempt.
const RPC_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval between RPC attempts and between polls of a job.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// How many times to poll for a job, which a lagging controller replica may not have yet.
const POLLS_MAX: usize = 50;
/// How long [`MigrationWorkload::take_backup`] may take.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(180);
/// The client number of this workload.
const CLIENT_NUMBER: u64 = 950;

type MigrationClient = MigrationServiceClient<GrpcService>;

/// A migration that the controller accepted.
#[derive(Clone, Debug)]
pub struct StartedMigration {
    /// The job id.
    pub id: u64,
    /// The key prefix of the dump in the bucket.
    pub prefix: String,
    /// The time just before the request was sent.
    pub requested_ns: u64,
    /// The time at which the job was first seen as done, if it was.
    pub done_ns: Option<u64>,
}

/// A client that runs one cloud migration at a time.
pub struct MigrationWorkload {
    pub(crate) world: Arc<World>,
    env: Environment,
    rng: Rng,
    migrations_started: u64,
}

impl MigrationWorkload {
    /// Creates the workload for `world`.
    pub fn new(world: Arc<World>) -> Self {
        let env = world.client_env(CLIENT_NUMBER);
        let rng = world.rng.fork("courier", 0);
        Self { world, env, rng, migrations_started: 0 }
    }

    /// Runs migrations until `stop` is cancelled, then returns itself for the final migration.
    pub async fn run(mut self, stop: CancellationToken) -> Self {
        // `stop` is checked only between RPCs, because the final checks need their results.
        while !stop.is_cancelled() {
            sleep(self.rng.millis(100, 4_000)).await;
            if stop.is_cancelled() {
                break;
            }
            self.run_migration(&stop).await;
        }
        self
    }

    /// Returns the prefix and the start request of the next migration.
    fn next_start_request(&mut self, options: impl FnOnce(&Rng) -> JobOptions) -> (String, StartRequest) {
        self.migrations_started += 1;
        let prefix = format!("j{}", self.migrations_started);
        let target = JobTarget { url: url(&prefix), ..JobTarget::default() };
        let request_id = self.rng.next_u64();
        let target = Some(target);
        let options = Some(options(&self.rng));
        (prefix, StartRequest { request_id, target, options, skip_preflight: true })
    }

    async fn start(&self, start: StartRequest, stop: &CancellationToken) -> Option<ChangeResponse> {
        let call = self.call_leader(stop, |mut grpc| {
            let start = start.clone();
            async move { grpc.start(with_identity(start, Some(CLUSTER))).await }
        });
        call.await
    }

    /// Starts a migration with `options` and returns its id, or `None` if the controller refuses it.
    pub async fn start_with(&mut self, options: JobOptions) -> Option<u64> {
        let (prefix, start) = self.next_start_request(|_| options);
        let requested_ns = self.world.stopwatch.now_ns();
        let response = self.start(start, &CancellationToken::new()).await;
        self.record_start(response, &prefix, requested_ns)
    }

    async fn run_migration(&mut self, stop: &CancellationToken) {
        let (prefix, start) = self.next_start_request(random_options);
        let requested_ns = self.world.stopwatch.now_ns();
        let response = self.start(start, stop).await;
        let Some(mut id) = self.record_start(response, &prefix, requested_ns) else { return };
        loop {
            let succeeded = self.wait_or_cancel(id, stop).await;
            let should_retry = succeeded == Some(false) && !stop.is_cancelled() && self.rng.permille(600);
            if !should_retry {
                return;
            }
            let request = RetryRequest { request_id: self.rng.next_u64(), id };
            let requested_ns = self.world.stopwatch.now_ns();
            let call = self.call_leader(stop, |mut grpc| async move {
                grpc.retry(with_identity(request, Some(CLUSTER))).await
            });
            match self.record_start(call.await, &prefix, requested_ns) {
                Some(next) => id = next,
                None => return,
            }
        }
    }

    fn record_start(&self, response: Option<ChangeResponse>, prefix: &str, requested_ns: u64) -> Option<u64> {
        let reply = response?;
        let detail = format!("{:?} {} {}", reply.code(), reply.id, reply.message);
        self.world.record_event("migration_requested", None, &detail);
        if reply.code() != ChangeCode::Accepted {
            return None;
        }
        let migration =
            StartedMigration { id: reply.id, prefix: prefix.to_owned(), requested_ns, done_ns: None };
        self.world.migrations.lock().push(migration);
        Some(reply.id)
    }

    /// Waits for the job to end, sometimes cancelling it first. Returns whether it succeeded, or `None` if
    /// `stop` was cancelled.
    async fn wait_or_cancel(&self, id: u64, stop: &CancellationToken) -> Option<bool> {
        let cancel_after = match self.rng.permille(350) {
            true => self.rng.millis(0, self.rng.one_of(&[100, 1_000, 5_000])),
            false => Duration::from_secs(3600),
        };
        let started = Instant::now();
        while !stop.is_cancelled() {
            if started.elapsed() > cancel_after {
                self.cancel(id, stop).await;
            }
            if let Some(job) = self.get_job(id).await
                && job.state().is_terminal()
            {
                let is_done = self.record_end(&job);
                self.maybe_cancel_finished(id, stop).await;
                return Some(is_done);
            }
            sleep(RETRY_INTERVAL).await;
        }
        None
    }

    /// Sometimes cancels a job that has already ended. This must not change its state.
    async fn maybe_cancel_finished(&self, id: u64, stop: &CancellationToken) {
        let rng = self.world.rng.fork("late cancellation", id);
        if rng.permille(300) {
            sleep(rng.millis(200, 1_000)).await;
            self.world.count("late_cancellations", 1);
            self.cancel(id, stop).await;
        }
    }

    fn record_end(&self, job: &Job) -> bool {
        let code = job.error.as_ref().map_or("", |error| &error.code);
        let message = job.error.as_ref().map_or("", |error| &error.message);
        let detail = format!("{} {} {code} {message}", job.id, job.state());
        self.world.record_event("migration_ended", None, &detail);
        let is_done = job.state() == JobState::Done;
        if is_done {
            self.mark_done(job.id);
        }
        is_done
    }

    fn mark_done(&self, id: u64) {
        let now = self.world.stopwatch.now_ns();
        let mut migrations = self.world.migrations.lock();
        if let Some(migration) = migrations.iter_mut().find(|migration| migration.id == id) {
            migration.done_ns.get_or_insert(now);
        }
    }

    /// Cancels a job. Retries until the controller responds or `stop` is cancelled.
    pub async fn cancel(&self, id: u64, stop: &CancellationToken) {
        let call = self.call_leader(stop, |mut grpc| async move {
            grpc.cancel(with_identity(CancelRequest { id }, Some(CLUSTER))).await
        });
        call.await;
    }

    /// Reads the job from a random controller replica. The result may be stale.
    pub async fn get_job(&self, id: u64) -> Option<Job> {
        let node = self.rng.range(1, self.world.plan.controllers);
        let request = GetRequest { id, stale: true };
        let address = address(node);
        let call = self.call_node(&address, RPC_TIMEOUT, |mut grpc| async move {
            grpc.get(with_identity(request, Some(CLUSTER))).await
        });
        let GetResponse { job, .. } = call.await.ok()?;
        job
    }

    /// Retries `call`, following leader hints, until the controller's leader responds. Returns `None` if
    /// `stop` is cancelled.
    pub(crate) async fn call_leader<F, Fut>(
        &self,
        stop: &CancellationToken,
        call: F,
    ) -> Option<ChangeResponse>
    where
        F: Fn(MigrationClient) -> Fut,
        Fut: Future<Output = Result<Response<ChangeResponse>, Status>>,
    {
        self.call_leader_within(RPC_TIMEOUT, stop, call).await
    }

    /// Like [`Self::call_leader`], with a timeout of `limit` for each attempt.
    pub(crate) async fn call_leader_within<F, Fut>(
        &self,
        limit: Duration,
        stop: &CancellationToken,
        call: F,
    ) -> Option<ChangeResponse>
    where
        F: Fn(MigrationClient) -> Fut,
        Fut: Future<Output = Result<Response<ChangeResponse>, Status>>,
    {
        let mut endpoint = address(self.rng.range(1, self.world.plan.controllers));
        loop {
            match self.call_node(&endpoint, limit, &call).await {
                Ok(ChangeResponse { leader: Some(LeaderHint { address, .. }), .. })
                    if !address.is_empty() =>
                {
                    endpoint = address;
                }
                Ok(reply) if reply.leader.is_none() => return Some(reply),
                _ => endpoint = address(self.rng.range(1, self.world.plan.controllers)),
            }
            if stop.is_cancelled() {
                return None;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn call_node<T, F, Fut>(&self, address: &str, limit: Duration, call: F) -> Result<T, Status>
    where
        F: FnOnce(MigrationClient) -> Fut,
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let service = self.env.network.connect(address, ConnectionClass::Client);
        let service = service.map_err(|error| Status::unavailable(error.to_string()))?;
        match timeout(limit, call(MigrationClient::new(service))).await {
            Ok(reply) => reply.map(Response::into_inner),
            Err(_) => Err(Status::deadline_exceeded("the RPC timed out")),
        }
    }

    /// Waits for all earlier migrations to end, finishes the `schedule`, calls `at_start`, and runs a final
    /// migration on the healed cluster.
    ///
    /// # Errors
    /// Fails if a migration does not end within `time_limit`, or if the final one does not succeed.
    pub(crate) async fn run_final_migration(
        &mut self,
        time_limit: Duration,
        schedule: Option<ScheduleWorkload>,
        at_start: impl FnOnce(),
    ) -> Result<(), String> {
        let deadline = Instant::now() + time_limit;
        let never = CancellationToken::new();
        let before = self.world.migrations.lock().clone();
        for id in before.iter().filter(|migration| migration.done_ns.is_none()).map(|migration| migration.id)
        {
            // A rate-limited job may need hours. Cancel it, as an operator would; it must then end.
            if self.wait_until_terminal(id, Instant::now() + time_limit / 4).await.is_err()
                && self.is_rate_limited(id).await
            {
                self.cancel(id, &never).await;
                self.world.count("slow_migrations", 1);
            }
            self.wait_until_terminal(id, deadline).await?;
        }
        if let Some(schedule) = schedule {
            Box::pin(schedule.finish(self)).await?;
        }
        at_start();
        let mut blocked = 0;
        while blocked < 2 {
            let (prefix, start) = self.next_start_request(unlimited_options);
            let requested_ns = self.world.stopwatch.now_ns();
            let response = timeout(time_limit, self.start(start, &never)).await;
            let response = response.map_err(|_| "the request to start a migration timed out".to_owned())?;
            // An unknown job may block this one, if an earlier start request was abandoned but took effect.
            let blocking = response.as_ref().map_or(0, |reply| reply.id);
            match self.record_start(response, &prefix, requested_ns) {
                Some(id) => {
                    let job = self.wait_until_terminal(id, deadline).await?;
                    match (job.state(), &job.error) {
                        (JobState::Done, _) => return Ok(()),
                        // Retry a retryable failure until the deadline.
                        (JobState::Error, Some(error)) if error.retryable && Instant::now() < deadline => {
                            self.world.count("last_retried", 1);
                            sleep(RETRY_INTERVAL).await;
                        }
                        (state, error) => {
                            return Err(format!("the final migration ended in {state}: {error:?}"));
                        }
                    }
                }
                None => {
                    blocked += 1;
                    self.wait_until_terminal(blocking, deadline).await?;
                }
            }
        }
        Err("the final migration could not start because other migrations block it".to_owned())
    }

    /// Runs one migration to completion and returns its dump.
    ///
    /// # Errors
    /// Fails if the migration does not succeed within three minutes, or if its dump is unreadable.
    pub async fn take_backup(&mut self) -> Result<DumpContents, String> {
        self.run_final_migration(BACKUP_TIMEOUT, None, || ()).await?;
        Ok(crate::restore_workload::last_dump(&self.world).ok_or("the dump is unreadable")?.1)
    }

    async fn is_rate_limited(&self, id: u64) -> bool {
        for _ in 0..POLLS_MAX {
            // Not every controller replica has the job yet.
            if let Some(job) = self.get_job(id).await {
                let options = job.options.unwrap_or_default();
                return options.dump_bytes_per_second > 0 || options.upload_bytes_per_second > 0;
            }
            sleep(RETRY_INTERVAL).await;
        }
        false
    }

    async fn wait_until_terminal(&self, id: u64, deadline: Instant) -> Result<Job, String> {
        loop {
            let job = self.get_job(id).await;
            if let Some(job) = &job
                && job.state().is_terminal()
            {
                self.record_end(job);
                return Ok(job.clone());
            }
            if Instant::now() > deadline {
                let state = job.map_or("unknown".to_owned(), |job| {
                    format!("{} ({}), pending compensations {:?}", job.state(), job.detail, job.compensations)
                });
                return Err(format!("migration {id} did not end; its state is {state}"));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Returns the URL of `prefix` in the simulated bucket.
pub fn url(prefix: &str) -> String {
    format!("s3://sim/{prefix}")
}

fn random_options(rng: &Rng) -> JobOptions {
    let freeze_until = [FreezeUntil::Dumped, FreezeUntil::Pinned, FreezeUntil::Pinned, FreezeUntil::Done];
    JobOptions {
        freeze_until: rng.pick(&freeze_until).copied().unwrap_or(FreezeUntil::Dumped).into(),
        drain_timeout_ms: rng.one_of(&[2_000, 10_000, 60_000]),
        freeze_timeout_ms: rng.one_of(&[500, 3_000, 15_000]),
        node_timeout_ms: rng.one_of(&[500, 2_000, 10_000]),
        file_bytes: rng.one_of(&[1, 200, 4_000, 0]),
        multipart_bytes: rng.one_of(&[1, 1, 0]),
        dump_bytes_per_second: rng.one_of(&[0, 0, 2_000, 20_000]),
        upload_bytes_per_second: rng.one_of(&[0, 0, 2_000, 20_000]),
        parallel_parts: u32::try_from(rng.range(1, 4)).unwrap_or(1),
        uncompressed: rng.permille(300),
        keep_objects: rng.permille(200),
        ..JobOptions::default()
    }
}

/// Returns random options without rate limits or short drain and freeze timeouts, so that only a faulty
/// cluster can make the migration slow or fail.
pub(crate) fn unlimited_options(rng: &Rng) -> JobOptions {
    JobOptions {
        drain_timeout_ms: 0,
        freeze_timeout_ms: 0,
        dump_bytes_per_second: 0,
        upload_bytes_per_second: 0,
        ..random_options(rng)
    }
}

/// Reads and verifies the dump of `migration`. Returns `None` if the migration wrote no manifest. `end_ns` is
/// used as the completion time if it was never seen as done.
pub fn read_dump(
    world: &World,
    migration: &StartedMigration,
    end_ns: u64,
) -> Option<Result<DumpContents, String>> {
    let key = |name: &str| format!("{}/{name}", migration.prefix);
    let manifest = world.object_store.object(&key(MANIFEST_NAME))?;
    let manifest = match Manifest::from_json(&manifest) {
        Ok(manifest) if manifest.migration == migration.id => manifest,
        // The manifest belongs to another attempt with the same prefix, which is checked separately.
        Ok(_) => return None,
        Err(error) => return Some(Err(error.to_string())),
    };
    let mut dump = DumpContents {
        migration: migration.id,
        requested_ns: migration.requested_ns,
        done_ns: migration.done_ns.unwrap_or(end_ns),
        shards: manifest.shards,
        counters: BTreeMap::new(),
        rows: BTreeMap::new(),
    };
    for file in &manifest.files {
        let Some(bytes) = world.object_store.object(&key(&file.key)) else {
            return Some(Err(format!("{} is in the manifest but missing from the object store", file.key)));
        };
        if let Err(reason) = add_file(&mut dump, file, &bytes) {
            return Some(Err(format!("{}: {reason}", file.key)));
        }
    }
    Some(Ok(dump))
}

fn add_file(dump: &mut DumpContents, file: &ManifestFile, bytes: &[u8]) -> Result<(), String> {
    let mut reader = DumpReader::new(bytes, file.key.clone()).map_err(|error| error.to_string())?;
    let header = reader.header().clone();
    while let Some(block) = reader.next_block().map_err(|error| error.to_string())? {
        for row in block.rows.into_iter().filter(|row| row.kind == RowKind::Data) {
            dump.add_row(ByteString(row.key), row.version, ByteString(row.value))?;
        }
    }
    let summary = reader.summary().ok_or("the file has no footer")?;
    if (summary.blake3, summary.sums, summary.length) != (file.blake3, file.sums, file.length) {
        return Err("the file's checksums or length differ from the manifest".to_owned());
    }
    dump.add_counter(file.shard, header.facts.counter)
}
