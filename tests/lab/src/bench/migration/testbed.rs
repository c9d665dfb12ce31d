//! What every measurement uses: migrations that are started, watched and called off, and the servers that are looked at.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_bench::{GapMonitor, ResourceSampler};
use flotilla_cli::{GlobalArgs, MigrationClient, Progress, ensure_accepted, exit, probe, store_error};
use flotilla_objstore::{Location, RequestOptions, Target};
use flotilla_proto::migration_v1::{CancelRequest, GetRequest, Job, JobOptions, JobState, StartRequest};

use super::super::to_exit_error;
use super::MigrationBenchArgs;

/// How long one thing may take.
const JOB_TIMEOUT: Duration = Duration::from_secs(3600);
/// How often a record is looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Nodes are at rest after so many seconds in a row, in which each took less than so much of a processor.
const IDLE_SECONDS: u32 = 2;
const IDLE_CPU_MAX: Duration = Duration::from_millis(30);
/// How long that is waited for.
const IDLE_WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The cluster that is measured.
pub struct Testbed<'a> {
    /// How it was asked for.
    pub args: &'a MigrationBenchArgs,
    /// Its nodes' addresses.
    pub nodes: Vec<String>,
    /// Looks at them, if they are on this machine.
    pub sampler: Option<ResourceSampler>,
    common: &'a GlobalArgs,
    client: MigrationClient,
    progress: Progress,
    run_id: u32,
}

/// A moment of a record's timeline, as the controller's leader saw it; 0: it never was.
pub fn event_time_ms(job: &Job, name: &str) -> u64 {
    job.timeline.iter().find(|event| event.description == name).map_or(0, |event| event.at_ms)
}

/// Seconds between two of them.
pub fn seconds_between(job: &Job, from: &str, to: &str) -> f64 {
    event_time_ms(job, to).saturating_sub(event_time_ms(job, from)) as f64 / 1000.0
}

impl<'a> Testbed<'a> {
    /// Looks at the cluster. Nothing is changed yet.
    pub async fn new(common: &'a GlobalArgs, args: &'a MigrationBenchArgs) -> Result<Self> {
        if !args.to.starts_with("s3://") {
            return Err(exit::usage_error("--to names a bucket, as in s3://bucket/prefix"));
        }
        let view = probe::cluster_view(&common.endpoints.0, common.timeout).await?;
        let nodes: Vec<String> = view.nodes.iter().map(|probed| probed.address.clone()).collect();
        let sampler = ResourceSampler::start(&nodes);
        let (client, progress) = (MigrationClient::new(common), Progress::spinner());
        let testbed = Self { args, nodes, sampler, common, client, progress, run_id: rand::random() };
        testbed.target()?;
        if testbed.sampler.is_none() {
            testbed.println("not all nodes are processes of this machine that may be looked at: no processor time, no memory");
        }
        Ok(testbed)
    }

    /// Says what is going on.
    pub fn set_label(&self, message: &str) {
        self.progress.set_label(message);
    }

    /// Says something that stays.
    pub fn println(&self, message: impl std::fmt::Display) {
        self.progress.println(message);
    }

    /// The bar.
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// How to ask another cluster.
    pub fn client(&self) -> &MigrationClient {
        &self.client
    }

    /// The deadline of one question.
    pub fn timeout(&self) -> Duration {
        self.common.timeout
    }

    /// Waits until the nodes have merged what was written before, which would be taken for the cost of what comes next.
    pub async fn wait_until_idle(&self) {
        let Some(sampler) = &self.sampler else { return };
        self.set_label("waiting until the nodes are at rest");
        let (started, mut idle_seconds) = (Instant::now(), 0);
        while idle_seconds < IDLE_SECONDS {
            if started.elapsed() > IDLE_WAIT_TIMEOUT {
                return self.println("the nodes do not come to rest: the figures include their other work");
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

    /// Writers in a loop, some for each group.
    pub async fn start_writers(&self) -> Result<GapMonitor> {
        let per_group = self.args.writers;
        let started =
            GapMonitor::start(&self.common.endpoints.0, per_group, rand::random(), self.common.timeout).await;
        started.map_err(to_exit_error)
    }

    /// Where one migration goes.
    pub fn location(&self, name: &str) -> Location {
        Location {
            url: format!("{}/{}/{name}", self.args.to.trim_end_matches('/'), self.run_prefix()),
            credentials_file: self.args.credentials_file.clone(),
            external_id: None,
        }
    }

    /// How much was dumped in a round: keys and values, in MiB.
    pub async fn raw_mib(&self, round: u32) -> Result<f64> {
        let target =
            Target::open(&self.location(&super::upload::dump_name(round)), RequestOptions::default());
        let failed = |error| store_error(&error);
        let manifest = target.map_err(failed)?.get_manifest().await.map_err(failed)?;
        Ok(manifest.raw_bytes as f64 / f64::from(1 << 20))
    }

    fn run_prefix(&self) -> String {
        format!("bench-{:08x}", self.run_id)
    }

    fn target(&self) -> Result<Target> {
        let (url, credentials_file) = (self.args.to.clone(), self.args.credentials_file.clone());
        Target::open(&Location { url, credentials_file, external_id: None }, RequestOptions::default())
            .map_err(|error| store_error(&error))
    }

    /// Removes everything of this run from the store.
    pub async fn clean(&self) -> Result<()> {
        self.set_label("tidying up");
        self.target()?.delete_objects(&self.run_prefix()).await.map_err(|error| store_error(&error))?;
        Ok(())
    }

    /// Removes what stands below one name.
    pub async fn remove(&self, name: &str) -> Result<()> {
        let prefix = format!("{}/{name}", self.run_prefix());
        self.target()?.delete_objects(&prefix).await.map_err(|error| store_error(&error))?;
        Ok(())
    }

    /// The options of a migration, as far as the command line says them.
    pub fn options(&self) -> JobOptions {
        JobOptions {
            parallel_parts: self.args.parallel_parts,
            part_bytes: self.args.part_bytes,
            multipart_bytes: self.args.multipart_bytes,
            ..JobOptions::default()
        }
    }

    /// Starts a migration.
    pub async fn start(&self, name: &str, options: JobOptions) -> Result<u64> {
        let file = self.args.credentials_file.as_ref().map(|file| file.display().to_string());
        let target = flotilla_proto::migration_v1::JobTarget {
            url: self.location(name).url,
            credentials_file: file.unwrap_or_default(),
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

    /// Calls it off.
    pub async fn cancel(&self, id: u64) -> Result<()> {
        let call =
            |mut grpc: flotilla_cli::MigrationGrpc| async move { grpc.cancel(CancelRequest { id }).await };
        ensure_accepted(self.client.call_leader(call).await?).map(drop)
    }

    /// The record as soon as this is so. One that has failed is an error.
    pub async fn wait_for(&self, id: u64, condition: impl Fn(&Job) -> bool) -> Result<Job> {
        self.poll_until(id, POLL_INTERVAL, condition, |_| ()).await
    }

    /// The same, looked for this often; whatever the record is meanwhile is shown to `each`.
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
            let job = response.job.with_context(|| format!("migration {id} was forgotten"))?;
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
                    "migration {id} does not move: see flotilla migration status"
                )));
            }
            tokio::time::sleep(interval).await;
        }
    }

    /// The record when it is over and tidied up.
    pub async fn wait_until_finished(&self, id: u64) -> Result<Job> {
        self.wait_for(id, |job| !job.has_pending_work()).await
    }
}
