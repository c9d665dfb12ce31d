//! Measures the dump and upload of a full backup. A plain S3 client then uploads as many bytes to the same
//! bucket, as a baseline.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use flotilla_bench::{ResourceSampler, UsageBaseline};
use flotilla_cli::store_error;
use flotilla_objstore::{BaselineClient, RequestOptions, Target, UploadLimits};
use flotilla_proto::migration_v1::{Job, JobState};
use serde::Serialize;

use super::testbed::{Testbed, seconds_between};

/// The interval at which the job is polled: long enough not to load the nodes, and short enough to attribute
/// CPU time to the right state.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// Bytes in a MiB.
const MIB: f64 = (1 << 20) as f64;

/// The results of one full backup. The optional fields are `None` if the nodes are not on this host.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct BackupResult {
    /// The uncompressed size of the keys and values, in MiB.
    pub raw_mib: f64,
    /// The size of the compressed dump files, in MiB.
    pub files_mib: f64,
    /// The number of dump files.
    pub files: u32,
    /// The dump throughput of all nodes together, in uncompressed MiB/s.
    pub dump_mib_per_s: f64,
    /// The average number of CPU cores that all nodes used during the dump.
    pub dump_cores: Option<f64>,
    /// The uncompressed MiB dumped per second of CPU time.
    pub dump_mib_per_core_s: Option<f64>,
    /// The upload throughput of all nodes together, in compressed MiB/s, measured until the job was done.
    pub upload_mib_per_s: f64,
    /// The average number of CPU cores that all nodes used during the upload.
    pub upload_cores: Option<f64>,
    /// The throughput of a plain S3 client with the same object sizes, part size and concurrency, in MiB/s.
    pub baseline_mib_per_s: f64,
    /// `upload_mib_per_s` divided by `baseline_mib_per_s`.
    pub upload_ratio: f64,
    /// The largest growth of any node's memory, in MiB.
    pub memory_mib: Option<f64>,
}

/// The CPU time that the nodes had used since `base` when the job was first seen in each state.
#[derive(Default)]
struct CpuSamples {
    base: Option<UsageBaseline>,
    dump: Option<Duration>,
    upload: Option<Duration>,
    end: Option<Duration>,
}

/// Returns the name of the dump of backup number `number`.
pub fn dump_name(number: u32) -> String {
    format!("backup-{number}")
}

/// Runs one full backup and its baseline upload. Only the dump of the last round is kept.
pub async fn measure(testbed: &Testbed<'_>, number: u32) -> Result<BackupResult> {
    testbed.wait_until_idle().await;
    testbed.set_label("backing up");
    let mut samples =
        CpuSamples { base: testbed.sampler.as_ref().map(ResourceSampler::reset), ..CpuSamples::default() };
    let id = testbed.start(&dump_name(number), testbed.options()).await?;
    let is_finished = |job: &Job| job.state() >= JobState::Done && !job.has_pending_work();
    let job = testbed.poll_until(id, POLL_INTERVAL, is_finished, |job| samples.observe(testbed, job)).await?;
    let memory =
        testbed.sampler.as_ref().zip(samples.base.as_ref()).map(|(sampler, base)| sampler.usage_since(base));
    let baseline_seconds = time_baseline_upload(testbed, &job, number).await?;
    let mut result = BackupResult::new(&job, &samples, baseline_seconds);
    result.memory_mib = memory.map(|usage| usage.memory_mib());
    testbed.println(format_args!("backup {number}: {}", result.summary()));
    if number < testbed.args.rounds {
        testbed.delete_dump(&dump_name(number)).await?;
    }
    Ok(result)
}

/// Returns the seconds that a plain S3 client needs to upload objects of the same sizes as the dump's files.
async fn time_baseline_upload(testbed: &Testbed<'_>, job: &Job, number: u32) -> Result<f64> {
    testbed.set_label("uploading with the baseline S3 client");
    let failed = |error| store_error(&error);
    let target =
        Target::open(&testbed.location(&dump_name(number)), RequestOptions::default()).map_err(failed)?;
    let manifest = target.get_manifest().await.map_err(failed)?;
    let lengths: Vec<u64> = manifest.files.iter().map(|file| file.length).collect();
    let senders: BTreeSet<u64> = job.groups.iter().map(|group| group.node).collect();
    let args = testbed.args;
    let limits = UploadLimits {
        multipart_bytes: args.multipart_bytes,
        part_bytes: args.part_bytes,
        parallel_parts: senders.len().max(1) * args.parallel_parts as usize,
        ..UploadLimits::default()
    };
    let baseline_name = format!("baseline-{number}");
    let client = BaselineClient::open(&testbed.location(&baseline_name)).map_err(failed)?;
    let elapsed = client.send("objects", &lengths, &limits).await.map_err(failed)?;
    testbed.delete_dump(&baseline_name).await?;
    Ok(elapsed.as_secs_f64())
}

impl CpuSamples {
    fn observe(&mut self, testbed: &Testbed<'_>, job: &Job) {
        let Some((sampler, base)) = testbed.sampler.as_ref().zip(self.base.as_ref()) else { return };
        let now = || Some(sampler.usage_since(base).cpu);
        let state = job.state();
        if state >= JobState::Dump && self.dump.is_none() {
            self.dump = now();
        }
        if state >= JobState::Upload && self.upload.is_none() {
            self.upload = now();
        }
        if state >= JobState::Done && self.end.is_none() {
            self.end = now();
        }
    }
}

impl BackupResult {
    fn new(job: &Job, samples: &CpuSamples, baseline_seconds: f64) -> Self {
        let totals = job.totals();
        let (raw, sent) = (totals.bytes_dumped as f64 / MIB, totals.bytes_files as f64 / MIB);
        let cores = |from: Option<Duration>, to: Option<Duration>, seconds: f64| {
            Some(to?.saturating_sub(from?).as_secs_f64() / seconds)
        };
        // Timestamps have millisecond resolution, so avoid dividing by zero.
        let dump = seconds_between(job, "dump", "upload").max(0.001);
        let upload = seconds_between(job, "upload", "done").max(0.001);
        let (dump_cores, upload_cores) =
            (cores(samples.dump, samples.upload, dump), cores(samples.upload, samples.end, upload));
        let baseline_mib_per_s = sent / baseline_seconds.max(0.001);
        Self {
            raw_mib: raw,
            files_mib: sent,
            files: totals.files,
            dump_mib_per_s: raw / dump,
            dump_cores,
            dump_mib_per_core_s: dump_cores.map(|cores| raw / dump / cores.max(0.001)),
            upload_mib_per_s: sent / upload,
            upload_cores,
            baseline_mib_per_s,
            upload_ratio: sent / upload / baseline_mib_per_s.max(f64::MIN_POSITIVE),
            memory_mib: None,
        }
    }

    /// Returns a one-line summary.
    pub fn summary(&self) -> String {
        let format_optional =
            |value: Option<f64>, unit: &str| value.map_or("?".to_owned(), |f| format!("{f:.0}{unit}"));
        format!(
            "dump {:.0} MiB/s ({} per core), upload {:.0} MiB/s, baseline {:.0} MiB/s, ratio {:.2}; memory \
             growth {}",
            self.dump_mib_per_s,
            format_optional(self.dump_mib_per_core_s, " MiB/s"),
            self.upload_mib_per_s,
            self.baseline_mib_per_s,
            self.upload_ratio,
            format_optional(self.memory_mib, " MiB")
        )
    }
}
