//! Measures write unavailability during leader changes.
//!
//! A few closed-loop writers per group each write increasing numbers to their own key. A gap is the time
//! between two acknowledgements of the same writer. At the end, every key is read back to verify that no
//! acknowledged write was lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_client::{Client, ClientOptions};
use flotilla_env::Credentials;
use flotilla_proto::ctrl_v1::Registry;
use flotilla_types::shard_of_key;
use tokio::task::JoinSet;

use crate::bench::error::BenchError;

/// The timeout of each write.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(20);

/// The delay after a refused or failed write. It is short compared with the gaps of interest, but keeps
/// refused writers from using all of the CPU.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// Runs closed-loop writers and tracks the longest gap between the acknowledgements of any one of them.
pub struct GapMonitor {
    client: Client,
    shared: Arc<MonitorState>,
    writers: JoinSet<Writer>,
}

struct MonitorState {
    epoch: Instant,
    /// The time of each writer's latest acknowledgement, in nanoseconds since `epoch`.
    last_ack_ns: Vec<AtomicU64>,
    /// The longest completed gap in the current window.
    longest_gap_ns: AtomicU64,
    writes: AtomicU64,
    errors: AtomicU64,
    stop: AtomicBool,
}

/// The statistics of a [`GapMonitor`].
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct WriteGapStats {
    /// The longest time that any writer went without an acknowledgement in the current window, in
    /// milliseconds.
    pub gap_ms: f64,
    /// The number of acknowledged writes since the monitor started.
    pub writes: u64,
    /// The number of failed writes since the monitor started.
    pub errors: u64,
}

struct Writer {
    index: usize,
    client: Client,
    shared: Arc<MonitorState>,
    key: String,
    /// The last number that was acknowledged.
    acked: u64,
    /// The last number that was sent.
    sent: u64,
}

impl GapMonitor {
    /// Starts `writers_per_group` writers for each group that owns shards. `run_id` must differ from that of
    /// any earlier run, so that the keys are new.
    ///
    /// # Errors
    /// Returns [`BenchError::Connect`] if the cluster is unreachable.
    pub async fn start(
        endpoints: &[String],
        credentials: &Credentials,
        writers_per_group: u32,
        run_id: u32,
        connect_timeout: Duration,
    ) -> Result<Self, BenchError> {
        let options = ClientOptions::new(endpoints.iter().cloned()).timeout(connect_timeout);
        let connected = Client::connect_with(options, &credentials.environment()).await;
        let client = connected.map_err(|error| BenchError::Connect {
            target: "flotilla",
            endpoints: endpoints.join(","),
            reason: error.to_string(),
        })?;
        let client = client.with_timeout(OPERATION_TIMEOUT);
        let keys = keys_for_groups(&client, writers_per_group, run_id);
        let shared = Arc::new(MonitorState {
            epoch: Instant::now(),
            last_ack_ns: keys.iter().map(|_| AtomicU64::new(1)).collect(),
            longest_gap_ns: AtomicU64::new(0),
            writes: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            stop: AtomicBool::new(false),
        });
        let mut writers = JoinSet::new();
        for (index, key) in keys.into_iter().enumerate() {
            let writer =
                Writer { index, client: client.clone(), shared: shared.clone(), key, acked: 0, sent: 0 };
            writers.spawn(writer.run());
        }
        Ok(Self { client, shared, writers })
    }

    /// Returns the client that the writers use.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Starts a new window. Gaps are measured from now on.
    pub fn reset_window(&self) {
        let now = self.shared.now();
        for last in &self.shared.last_ack_ns {
            last.fetch_max(now, Ordering::Relaxed);
        }
        self.shared.longest_gap_ns.store(0, Ordering::Relaxed);
    }

    /// Returns the current statistics. A gap that is still open counts with its length so far.
    pub fn stats(&self) -> WriteGapStats {
        let now = self.shared.now();
        let open =
            self.shared.last_ack_ns.iter().map(|last| now.saturating_sub(last.load(Ordering::Relaxed))).max();
        let longest = self.shared.longest_gap_ns.load(Ordering::Relaxed).max(open.unwrap_or(0));
        WriteGapStats {
            gap_ms: Duration::from_nanos(longest).as_secs_f64() * 1000.0,
            writes: self.shared.writes.load(Ordering::Relaxed),
            errors: self.shared.errors.load(Ordering::Relaxed),
        }
    }

    /// Stops the writers, reads back their keys, and returns a description of each violation.
    pub async fn finish(mut self) -> Vec<String> {
        self.shared.stop.store(true, Ordering::Relaxed);
        let mut violations = Vec::new();
        while let Some(writer) = self.writers.join_next().await {
            let violation = match writer {
                Ok(writer) => writer.verify().await,
                Err(error) => Some(format!("a writer failed: {error}")),
            };
            violations.extend(violation);
        }
        violations
    }
}

/// Returns `writers_per_group` keys for each group that currently owns shards.
fn keys_for_groups(client: &Client, writers_per_group: u32, run_id: u32) -> Vec<String> {
    let config = client.config();
    let registry: Arc<Registry> = client.registry();
    let mut found: BTreeMap<u64, Vec<String>> = config.shards.iter().map(|gid| (*gid, Vec::new())).collect();
    let per_group = writers_per_group as usize;
    for number in 0u32.. {
        let key = format!("bench-restart-{run_id:08x}-{number}");
        let owner = config.owner(shard_of_key(key.as_bytes(), registry.shards)).get();
        if let Some(keys) = found.get_mut(&owner).filter(|keys| keys.len() < per_group) {
            keys.push(key);
        }
        if found.values().all(|keys| keys.len() >= per_group) {
            break;
        }
    }
    found.into_values().flatten().collect()
}

impl MonitorState {
    fn now(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

impl Writer {
    async fn run(mut self) -> Self {
        while !self.shared.stop.load(Ordering::Relaxed) {
            self.sent += 1;
            let result = self.client.put(self.key.clone(), self.sent.to_string()).await;
            let now = self.shared.now();
            match result {
                Ok(_) => {
                    self.acked = self.sent;
                    self.shared.writes.fetch_add(1, Ordering::Relaxed);
                    let before = self.shared.last_ack_ns[self.index].swap(now, Ordering::Relaxed);
                    self.shared.longest_gap_ns.fetch_max(now.saturating_sub(before), Ordering::Relaxed);
                }
                Err(_) => {
                    self.shared.errors.fetch_add(1, Ordering::Relaxed);
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
        self
    }

    /// Checks that the key's number is between the last one acknowledged and the last one sent. Numbers above
    /// `acked` are allowed because failed writes may have been applied.
    async fn verify(self) -> Option<String> {
        let Self { client, key, acked, sent, .. } = self;
        let found = match client.get(key.clone()).await {
            Ok(found) => found,
            Err(error) => return Some(format!("{key} could not be read back: {error}")),
        };
        let number = found.and_then(|found| std::str::from_utf8(&found.value).ok()?.parse::<u64>().ok());
        let is_valid =
            (acked == 0 && number.is_none()) || number.is_some_and(|number| (acked..=sent).contains(&number));
        (!is_valid).then(|| {
            format!("{key} has the value {number:?}, but {acked} was acknowledged and {sent} was sent last")
        })
    }
}
