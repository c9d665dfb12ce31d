//! What every measurement uses: migrations that are started, watched and called off, and the servers that are looked at.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use flotilla_bench::{Gaps, Sampler};
use flotilla_cli::{Asker, Common, Progress, accepted, exit, probe, store_error};
use flotilla_objstore::{Location, RequestOptions, Target};
use flotilla_proto::migration_v1::{CancelRequest, GetRequest, Options, Record, StartRequest, State};

use super::super::failed;
use super::MigrationBenchArgs;

/// How long one thing may take.
const PATIENCE: Duration = Duration::from_secs(3600);
/// How often a record is looked at.
const LOOK_INTERVAL: Duration = Duration::from_millis(5);
/// Nodes are at rest after so many seconds in a row, in which each took less than so much of a processor.
const REST_SECONDS: u32 = 2;
const REST_CPU: Duration = Duration::from_millis(30);
/// How long that is waited for.
const REST_MAX: Duration = Duration::from_secs(120);

/// The cluster that is measured.
pub struct Testbed<'a> {
    /// How it was asked for.
    pub args: &'a MigrationBenchArgs,
    /// Its nodes' addresses.
    pub nodes: Vec<String>,
    /// Looks at them, if they are on this machine.
    pub sampler: Option<Sampler>,
    common: &'a Common,
    asker: Asker,
    progress: Progress,
    run: u32,
}

/// A moment of a record's timeline, as the controller's leader saw it; 0: it never was.
pub fn at(record: &Record, what: &str) -> u64 {
    record.timeline.iter().find(|event| event.what == what).map_or(0, |event| event.at_ms)
}

/// Seconds between two of them.
pub fn seconds(record: &Record, from: &str, to: &str) -> f64 {
    at(record, to).saturating_sub(at(record, from)) as f64 / 1000.0
}

impl<'a> Testbed<'a> {
    /// Looks at the cluster. Nothing is changed yet.
    pub async fn new(common: &'a Common, args: &'a MigrationBenchArgs) -> Result<Self> {
        if !args.to.starts_with("s3://") {
            return Err(exit::misuse("--to names a bucket, as in s3://bucket/prefix"));
        }
        let view = probe::view(&common.endpoints.0, common.timeout).await?;
        let nodes: Vec<String> = view.nodes.iter().map(|seen| seen.address.clone()).collect();
        let sampler = Sampler::start(&nodes);
        let (asker, progress) = (Asker::new(common), Progress::steps());
        let testbed = Self { args, nodes, sampler, common, asker, progress, run: rand::random() };
        testbed.target()?;
        if testbed.sampler.is_none() {
            testbed.note("not all nodes are processes of this machine that may be looked at: no processor time, no memory");
        }
        Ok(testbed)
    }

    /// Says what is going on.
    pub fn say(&self, words: &str) {
        self.progress.label(words);
    }

    /// Says something that stays.
    pub fn note(&self, words: impl std::fmt::Display) {
        self.progress.note(words);
    }

    /// The bar.
    pub fn progress(&self) -> &Progress {
        &self.progress
    }

    /// How to ask another cluster.
    pub fn asker(&self) -> &Asker {
        &self.asker
    }

    /// The deadline of one question.
    pub fn timeout(&self) -> Duration {
        self.common.timeout
    }

    /// Waits until the nodes have merged what was written before, which would be taken for the cost of what comes next.
    pub async fn rest(&self) {
        let Some(sampler) = &self.sampler else { return };
        self.say("waiting until the nodes are at rest");
        let (began, mut quiet) = (Instant::now(), 0);
        while quiet < REST_SECONDS {
            if began.elapsed() > REST_MAX {
                return self.note("the nodes do not come to rest: the figures include their other work");
            }
            let base = sampler.begin();
            tokio::time::sleep(Duration::from_secs(1)).await;
            quiet = if sampler.since(&base).cpu < REST_CPU * self.nodes.len() as u32 { quiet + 1 } else { 0 };
        }
    }

    /// Writers in a loop, some for each group.
    pub async fn writers(&self) -> Result<Gaps> {
        let each = self.args.writers;
        let started = Gaps::start(&self.common.endpoints.0, each, rand::random(), self.common.timeout).await;
        started.map_err(failed)
    }

    /// Where one migration goes.
    pub fn location(&self, name: &str) -> Location {
        Location {
            url: format!("{}/{}/{name}", self.args.to.trim_end_matches('/'), self.folder()),
            credentials_file: self.args.credentials_file.clone(),
            external_id: None,
        }
    }

    /// How much was dumped in a round: keys and values, in MiB.
    pub async fn raw_mib(&self, round: u32) -> Result<f64> {
        let target = Target::open(&self.location(&super::upload::name(round)), RequestOptions::default());
        let failed = |error| store_error(&error);
        let manifest = target.map_err(failed)?.manifest().await.map_err(failed)?;
        Ok(manifest.raw_bytes as f64 / f64::from(1 << 20))
    }

    fn folder(&self) -> String {
        format!("bench-{:08x}", self.run)
    }

    fn target(&self) -> Result<Target> {
        let (url, credentials_file) = (self.args.to.clone(), self.args.credentials_file.clone());
        Target::open(&Location { url, credentials_file, external_id: None }, RequestOptions::default())
            .map_err(|error| store_error(&error))
    }

    /// Removes everything of this run from the store.
    pub async fn clean(&self) -> Result<()> {
        self.say("tidying up");
        self.target()?.delete_objects(&self.folder()).await.map_err(|error| store_error(&error))?;
        Ok(())
    }

    /// Removes what stands below one name.
    pub async fn remove(&self, name: &str) -> Result<()> {
        let folder = format!("{}/{name}", self.folder());
        self.target()?.delete_objects(&folder).await.map_err(|error| store_error(&error))?;
        Ok(())
    }

    /// The options of a migration, as far as the command line says them.
    pub fn options(&self) -> Options {
        Options {
            parallel_parts: self.args.parallel_parts,
            part_bytes: self.args.part_bytes,
            multipart_bytes: self.args.multipart_bytes,
            ..Options::default()
        }
    }

    /// Starts a migration.
    pub async fn start(&self, name: &str, options: Options) -> Result<u64> {
        let file = self.args.credentials_file.as_ref().map(|file| file.display().to_string());
        let target = flotilla_proto::migration_v1::Target {
            url: self.location(name).url,
            credentials_file: file.unwrap_or_default(),
        };
        let request = StartRequest {
            request_id: self.asker.request_id(),
            target: Some(target),
            options: Some(options),
            skip_preflight: true,
        };
        let call = |mut grpc: flotilla_cli::Grpc| {
            let request = request.clone();
            async move { grpc.start(request).await }
        };
        Ok(accepted(self.asker.ask(call).await?)?.id)
    }

    /// Calls it off.
    pub async fn cancel(&self, id: u64) -> Result<()> {
        let call = |mut grpc: flotilla_cli::Grpc| async move { grpc.cancel(CancelRequest { id }).await };
        accepted(self.asker.ask(call).await?).map(drop)
    }

    /// The record as soon as this is so. One that has failed is an error.
    pub async fn until(&self, id: u64, is_so: impl Fn(&Record) -> bool) -> Result<Record> {
        self.until_then(id, LOOK_INTERVAL, is_so, |_| ()).await
    }

    /// The same, looked for this often; whatever the record is meanwhile is shown to `each`.
    pub async fn until_then(
        &self,
        id: u64,
        interval: Duration,
        is_so: impl Fn(&Record) -> bool,
        mut each: impl FnMut(&Record),
    ) -> Result<Record> {
        let began = Instant::now();
        let request = GetRequest { id, stale: false };
        loop {
            let found = self.asker.ask(|mut grpc| async move { grpc.get(request).await }).await?;
            let record = found.record.with_context(|| format!("migration {id} was forgotten"))?;
            each(&record);
            if is_so(&record) {
                return Ok(record);
            }
            if let Some(error) = record.error.as_ref().filter(|_| record.state() == State::Error) {
                return Err(exit::no(format!("migration {id} failed: {} ({})", error.message, error.code)));
            }
            if began.elapsed() > PATIENCE {
                return Err(exit::unreachable(format!(
                    "migration {id} does not move: see flotilla migration status"
                )));
            }
            tokio::time::sleep(interval).await;
        }
    }

    /// The record when it is over and tidied up.
    pub async fn over(&self, id: u64) -> Result<Record> {
        self.until(id, |record| !record.is_owed()).await
    }
}
