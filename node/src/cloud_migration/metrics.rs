//! Migration metrics for `/metrics` and status: this process's counters, and gauges derived from the jobs.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_cloud_migration::{Job, JobState};
use flotilla_proto::migration_v1::GetWorkerStatusResponse;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::job_cache::JobsSnapshot;

/// This node's migration counters. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct MigrationMetrics(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    bytes_dumped: AtomicU64,
    bytes_sent: AtomicU64,
    in_flight: AtomicU64,
    retries: AtomicU64,
    resumes: AtomicU64,
    aborted: AtomicU64,
    errors: AtomicU64,
    last_duration_ms: AtomicU64,
    last_error: Mutex<String>,
    /// The byte counters at the start of the current window, and the throughput over the previous window.
    throughput: Mutex<Option<ThroughputSample>>,
}

#[derive(Clone, Copy, Debug)]
struct ThroughputSample {
    at: Instant,
    dumped: u64,
    sent: u64,
    dump_speed: u64,
    send_speed: u64,
}

/// The minimum length of the window over which throughput is averaged.
const THROUGHPUT_WINDOW_SECONDS: f64 = 1.0;

impl MigrationMetrics {
    /// Counts uncompressed row bytes written to dump files.
    pub fn add_dumped_bytes(&self, bytes: u64) {
        self.0.bytes_dumped.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts bytes sent to the object store.
    pub fn add_sent_bytes(&self, bytes: u64) {
        self.0.bytes_sent.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Sets the number of upload requests in flight.
    pub fn set_in_flight(&self, requests: usize) {
        self.0.in_flight.store(requests as u64, Ordering::Relaxed);
    }

    /// Counts a retried upload request.
    pub fn inc_retries(&self) {
        self.0.retries.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts a multipart upload that was resumed.
    pub fn inc_resumes(&self) {
        self.0.resumes.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts multipart uploads aborted in the object store.
    pub fn add_aborted_uploads(&self, uploads: u64) {
        self.0.aborted.fetch_add(uploads, Ordering::Relaxed);
    }

    /// Sets the worker's most recent transient error. An empty string clears it.
    pub fn set_last_error(&self, error: &str) {
        error.clone_into(&mut self.0.last_error.lock());
    }

    /// Records the outcome and duration of a finished migration that this node owned.
    pub fn record_finished_job(&self, job: &Job) {
        if job.state() == JobState::Error {
            self.0.errors.fetch_add(1, Ordering::Relaxed);
        }
        let duration_ms = job.updated_ms.saturating_sub(job.created_ms);
        self.0.last_duration_ms.store(duration_ms, Ordering::Relaxed);
    }

    /// Returns the worker's counters and throughput. The caller fills in the hosted groups and free disk
    /// space.
    pub fn worker_status(&self, node: u64) -> GetWorkerStatusResponse {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let (dump_speed, send_speed) = self.speeds();
        GetWorkerStatusResponse {
            node,
            bytes_dumped: load(&self.0.bytes_dumped),
            bytes_sent: load(&self.0.bytes_sent),
            dump_bytes_per_second: dump_speed,
            upload_bytes_per_second: send_speed,
            parts_in_flight: u32::try_from(load(&self.0.in_flight)).unwrap_or(u32::MAX),
            part_retries: load(&self.0.retries),
            last_error: self.0.last_error.lock().clone(),
            ..GetWorkerStatusResponse::default()
        }
    }

    /// Returns the dump and upload throughput in bytes per second. A call starts a new averaging window if
    /// the current one is at least [`THROUGHPUT_WINDOW_SECONDS`] old.
    fn speeds(&self) -> (u64, u64) {
        let dumped = self.0.bytes_dumped.load(Ordering::Relaxed);
        let sent = self.0.bytes_sent.load(Ordering::Relaxed);
        let fresh = ThroughputSample { at: Instant::now(), dumped, sent, dump_speed: 0, send_speed: 0 };
        let mut sample = self.0.throughput.lock();
        let before = *sample.get_or_insert(fresh);
        let seconds = before.at.elapsed().as_secs_f64();
        if seconds >= THROUGHPUT_WINDOW_SECONDS {
            let speed = |now: u64, earlier: u64| ((now - earlier) as f64 / seconds) as u64;
            let (dump_speed, send_speed) = (speed(dumped, before.dumped), speed(sent, before.sent));
            *sample = Some(ThroughputSample { dump_speed, send_speed, ..fresh });
        }
        sample.map_or((0, 0), |sample| (sample.dump_speed, sample.send_speed))
    }

    /// Returns the name, Prometheus type, help text and `(labels, value)` samples of every metric.
    pub fn samples(
        &self,
        cached: &JobsSnapshot,
        now_ms: u64,
    ) -> Vec<(&'static str, &'static str, &'static str, Vec<(String, u64)>)> {
        let latest = cached.jobs.values().next_back();
        let unlabeled = |value: u64| vec![(String::new(), value)];
        let load = |counter: &AtomicU64| unlabeled(counter.load(Ordering::Relaxed));
        let in_state = |state: JobState| {
            let is_current = latest.is_some_and(|job| job.state() == state);
            (format!("{{state=\"{state}\"}}"), u64::from(is_current))
        };
        let (dump_speed, send_speed) = self.speeds();
        let read_only = latest.map_or(0, |job| read_only_ms(job, now_ms));
        let progress = unlabeled(latest.map_or(0, |job| job.progress.into()));
        vec![
            ("migration_progress", "gauge", "Progress of the newest migration, in percent.", progress),
            (
                "migration_state",
                "gauge",
                "1 for the current state of the newest migration, 0 for the other states.",
                JobState::ALL.map(in_state).to_vec(),
            ),
            (
                "migration_cleanup_pending",
                "gauge",
                "Pending cleanup steps of all migrations: thawing groups, deleting objects, removing local \
                 files.",
                unlabeled(pending_cleanups(cached)),
            ),
            (
                "migration_errors",
                "counter",
                "Migrations that ended in error while this node owned them.",
                load(&self.0.errors),
            ),
            (
                "migration_read_only_milliseconds",
                "gauge",
                "Time for which the newest migration has kept the cluster read-only.",
                unlabeled(read_only),
            ),
            (
                "backup_duration_milliseconds",
                "gauge",
                "Duration of the last migration that finished while this node owned it.",
                load(&self.0.last_duration_ms),
            ),
            (
                "dump_bytes",
                "counter",
                "Uncompressed row bytes dumped by this node.",
                load(&self.0.bytes_dumped),
            ),
            ("dump_speed_bytes_per_second", "gauge", "Dump throughput of this node.", unlabeled(dump_speed)),
            (
                "upload_bytes",
                "counter",
                "Bytes that this node sent to object stores.",
                load(&self.0.bytes_sent),
            ),
            (
                "upload_speed_bytes_per_second",
                "gauge",
                "Upload throughput of this node.",
                unlabeled(send_speed),
            ),
            ("upload_parts_in_flight", "gauge", "Upload requests in flight.", load(&self.0.in_flight)),
            ("upload_part_retries", "counter", "Upload requests that were retried.", load(&self.0.retries)),
            (
                "upload_resumes",
                "counter",
                "Multipart uploads resumed from an earlier attempt.",
                load(&self.0.resumes),
            ),
            (
                "uploads_aborted",
                "counter",
                "Multipart uploads aborted in the object store.",
                load(&self.0.aborted),
            ),
        ]
    }
}

fn pending_cleanups(cached: &JobsSnapshot) -> u64 {
    cached.jobs.values().map(|job| job.compensations.len() as u64).sum()
}

/// Returns the duration of the job's freeze. The value grows while the freeze lasts, so that an alert can
/// fire on it.
fn read_only_ms(job: &Job, now_ms: u64) -> u64 {
    let Some(freeze) = job.freeze else { return 0 };
    let end_ms = if freeze.thawed_ms > 0 { freeze.thawed_ms } else { now_ms };
    end_ms.saturating_sub(freeze.started_ms)
}
