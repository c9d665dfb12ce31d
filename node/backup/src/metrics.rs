//! This process's migration counters, for the metrics and for the status of its worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_cloud_migration::{Job, JobState};
use flotilla_proto::migration_v1::GetWorkerStatusResponse;
use parking_lot::Mutex;
use tokio::time::Instant;

/// This node's migration counters. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct MigrationMetrics(Arc<MigrationCounters>);

/// The values that the methods of [`MigrationMetrics`] describe and update.
#[derive(Debug, Default)]
#[expect(missing_docs, reason = "the method that updates a field describes it")]
pub struct MigrationCounters {
    pub bytes_dumped: AtomicU64,
    pub bytes_sent: AtomicU64,
    pub in_flight: AtomicU64,
    pub retries: AtomicU64,
    pub resumes: AtomicU64,
    pub aborted: AtomicU64,
    pub errors: AtomicU64,
    pub last_duration_ms: AtomicU64,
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
    /// Returns the counters, for a scrape.
    pub fn counters(&self) -> &MigrationCounters {
        &self.0
    }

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
            let dump_speed = speed(dumped, before.dumped);
            let send_speed = speed(sent, before.sent);
            *sample = Some(ThroughputSample { dump_speed, send_speed, ..fresh });
        }
        sample.map_or((0, 0), |sample| (sample.dump_speed, sample.send_speed))
    }
}
