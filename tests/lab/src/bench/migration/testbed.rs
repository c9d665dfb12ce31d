//! Helpers for all steps of `bench migration`: starting, polling and cancelling jobs, sampling the nodes, and
//! cleaning up the bucket.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_bench::{GapMonitor, ResourceSampler};
use flotilla_cli::{GlobalArgs, MigrationClient, Progress, ensure_accepted, exit, probe, store_error};
use flotilla_objstore::{Location, RequestOptions, Target};
use flotilla_proto::migration_v1::{CancelRequest, GetRequest, Job, JobOptions, JobState, StartRequest};

use super::super::to_exit_error;
use super::MigrationBenchArgs;

/// The longest wait for a job to reach an expected state.
const JOB_TIMEOUT: Duration = Duration::from_secs(3600);
/// The default interval at which a job is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The nodes count as idle after this many consecutive seconds in which they averaged less than
/// `IDLE_CPU_MAX` of CPU time each.
const IDLE_SECONDS: u32 = 2;
const IDLE_CPU_MAX: Duration = Duration::from_millis(30);
/// The longest wait for the nodes to become idle.
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The cluster under test and the bucket that receives its dumps.
pub struct Testbed<'a> {
    /// The command-line flags.
    pub args: &'a MigrationBenchArgs,
    /// The addresses of the nodes.
    pub nodes: Vec<String>,
    /// The sampler of the nodes' CPU and memory, or `None` if they are not all on this host.
    pub sampler: Option<ResourceSampler>,
    /// The global flags.
    pub global: &'a GlobalArgs,
    client: MigrationClient,
    progress: Progress,
    run_id: u32,
}

/// Returns the time of the event `name` in the job's timeline, by the controller leader's clock, or 0 if
/// there is no such event.
pub fn event_time_ms(job: &Job, name: &str) -> u64 {
    job.timeline.iter().find(|event| event.description == name).map_or(0, |event| event.at_ms)
}

/// Returns the seconds between two events in the job's timeline.
pub fn seconds_between(job: &Job, from: &str, to: &str) -> f64 {
    event_time_ms(job, to).saturating_sub(event_time_ms(job, from)) as f64 / 1000.0
}

impl<'a> Testbed<'a> {
    /// Validates the destination and discovers the cluster's nodes, without changing anything.
    pub async fn new(global: &'a GlobalArgs, args: &'a MigrationBenchArgs) -> Result<Self> {
        if !args.to.starts_with("s3://") {
            return Err(exit::usage_error("--to must have the form s3://bucket/prefix"));
        }
        let view = probe::cluster_view(global).await?;
        let nodes: Vec<String> = view.nodes.iter().map(|probed| probed.address.clone()).collect();
        let sampler = ResourceSampler::start(&nodes);
        let (client, progress) = (MigrationClient::new(global), Progress::spinner());
        let testbed = Self { args, nodes, sampler, global, client, progress, run_id: rand::random() };
        testbed.target()?;
        if testbed.sampler.is_none() {
            testbed
                .println("some nodes are remote or cannot be inspected, so CPU and memory are not reported");
        }
        Ok(testbed)
    }

    /// Sets the text next to the spinner.
    pub fn set_label(&self, message: &str) {
        self.progress.set_label(message);
    }

    /// Prints a permanent line above the spinner.
    pub fn println(&self, message: impl std::fmt::Display) {
        self.progress.println(message);
    }

    /// Returns the spinner.
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// Returns the migration client, which can also call other clusters.
    pub fn client(&self) -> &MigrationClient {
        &self.client
    }

    /// Returns the timeout of one request.
    pub fn timeout(&self) -> Duration {
        self.global.timeout
    }

    /// Waits for compactions of earlier writes to finish, so that they are not attributed to the next step.
    pub async fn wait_until_idle(&self) {
        let Some(sampler) = &self.sampler else { return };
        self.set_label("waiting for the nodes to become idle");
        let (started, mut idle_seconds) = (Instant::now(), 0);
        while idle_seconds < IDLE_SECONDS {
            if started.elapsed() > IDLE_WAIT_TIMEOUT {
                return self.println("the nodes are still busy, so the results include background work");
            }
            let base = sampler.reset();
            tokio::time::sleep(Duration::from_secs(1)).await;
            idle_seconds = if sampler.usage_since(&base).cpu < IDLE_CPU_MAX * self.nodes.len() as u32 {
                idle_seconds + 1
            } else {
                0
            };
        }
    }

    /// Starts `--writers` closed-loop writers per group.
    pub async fn start_writers(&self) -> Result<GapMonitor> {
        let per_group = self.args.writers;
        let started = GapMonitor::start(
            &self.global.endpoints.0,
            &self.global.credentials,
            per_group,
            rand::random(),
            self.global.timeout,
        )
        .await;
        started.map_err(to_exit_error)
    }

    /// Returns the location of the dump `name`, below this run's prefix.
    pub fn location(&self, name: &str) -> Location {
        Location {
            url: format!("{}/{}/{name}", self.args.to.trim_end_matches('/'), self.run_prefix()),
            credentials_file: self.args.credentials_file.clone(),
            external_id: None,
        }
    }

    /// Returns the uncompressed size in MiB of the dump of backup number `round`.
    pub async fn raw_mib(&self, round: u32) -> Result<f64> {
        let target =
            Target::open(&self.location(&super::upload::dump_name(round)), RequestOptions::default());
        let failed = |error| store_error(&error);
        let manifest = target.map_err(failed)?.get_manifest().await.map_err(failed)?;
        Ok(manifest.raw_bytes as f64 / f64::from(1 << 20))
    }

    /// Returns the name by which the nodes know the credentials file, or nothing for their environment.
    pub fn credentials_name(&self) -> String {
        let name = self.args.credentials_file.as_ref().and_then(|file| file.file_name());
        name.unwrap_or_default().to_string_lossy().into_owned()
    }

    fn run_prefix(&self) -> String {
        format!("bench-{:08x}", self.run_id)
    }

    fn target(&self) -> Result<Target> {
        let (url, credentials_file) = (self.args.to.clone(), self.args.credentials_file.clone());
        Target::open(&Location { url, credentials_file, external_id: None }, RequestOptions::default())
            .map_err(|error| store_error(&error))
    }

    /// Deletes all objects of this run.
    pub async fn delete_all_dumps(&self) -> Result<()> {
        self.set_label("cleaning up");
        self.target()?.delete_objects(&self.run_prefix()).await.map_err(|error| store_error(&error))?;
        Ok(())
    }

    /// Deletes the objects of the dump `name`.
    pub async fn delete_dump(&self, name: &str) -> Result<()> {
        let prefix = format!("{}/{name}", self.run_prefix());
        self.target()?.delete_objects(&prefix).await.map_err(|error| store_error(&error))?;
        Ok(())
    }

    /// Returns the job options that the flags specify, with defaults for the rest.
    pub fn options(&self) -> JobOptions {
        JobOptions {
            parallel_parts: self.args.parallel_parts,
            part_bytes: self.args.part_bytes,
            multipart_bytes: self.args.multipart_bytes,
            ..JobOptions::default()
        }
    }

    /// Starts a migration to the dump `name` and returns its job id.
    pub async fn start(&self, name: &str, options: JobOptions) -> Result<u64> {
        let target = flotilla_proto::migration_v1::JobTarget {
            url: self.location(name).url,
            credentials: self.credentials_name(),
        };
        let request = StartRequest {
            request_id: self.client.request_id(),
            target: Some(target),
            options: Some(options),
            skip_preflight: true,
        };
        let call = |mut grpc: flotilla_cli::MigrationGrpc| {
            let request = request.clone();
            async move { grpc.start(request).await }
        };
        Ok(ensure_accepted(self.client.call_leader(call).await?)?.id)
    }

    /// Cancels the job `id`.
    pub async fn cancel(&self, id: u64) -> Result<()> {
        let call =
            |mut grpc: flotilla_cli::MigrationGrpc| async move { grpc.cancel(CancelRequest { id }).await };
        ensure_accepted(self.client.call_leader(call).await?).map(drop)
    }

    /// Polls the job until `condition` holds, and returns it. Fails if the job fails first or [`JOB_TIMEOUT`]
    /// passes.
    pub async fn wait_for(&self, id: u64, condition: impl Fn(&Job) -> bool) -> Result<Job> {
        self.poll_until(id, POLL_INTERVAL, condition, |_| ()).await
    }

    /// Like [`Self::wait_for`], but polls every `interval` and passes each result to `on_poll`.
    pub async fn poll_until(
        &self,
        id: u64,
        interval: Duration,
        condition: impl Fn(&Job) -> bool,
        mut on_poll: impl FnMut(&Job),
    ) -> Result<Job> {
        let started = Instant::now();
        let request = GetRequest { id, stale: false };
        loop {
            let response = self.client.call_leader(|mut grpc| async move { grpc.get(request).await }).await?;
            let job = response.job.with_context(|| format!("migration {id} no longer exists"))?;
            on_poll(&job);
            if condition(&job) {
                return Ok(job);
            }
            if let Some(error) = job.error.as_ref().filter(|_| job.state() == JobState::Error) {
                return Err(exit::failure(format!(
                    "migration {id} failed: {} ({})",
                    error.message, error.code
                )));
            }
            if started.elapsed() > JOB_TIMEOUT {
                return Err(exit::unreachable(format!(
                    "migration {id} timed out after an hour: see `flotilla migration status`"
                )));
            }
            tokio::time::sleep(interval).await;
        }
    }

    /// Waits until the job has ended and finished its cleanup, and returns it.
    pub async fn wait_until_finished(&self, id: u64) -> Result<Job> {
        self.wait_for(id, |job| !job.has_pending_work()).await
    }
}
