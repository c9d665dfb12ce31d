//! What clients see while leaders change or a freeze is on: writers in a loop, a few for each group, each noting the longest time between two of its
//! acknowledgements. In the end every key is read back: what was acknowledged must be there.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_client::{Client, ClientOptions};
use flotilla_env::Environment;
use flotilla_proto::ctrl_v1::Registry;
use flotilla_types::shard_of_key;
use tokio::task::JoinSet;

use crate::error::BenchError;

/// One write may take so long.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(20);

/// After a write that was refused or failed. Short against any gap that is worth counting, and long enough that writers do not
/// take all of the machine while they are refused.
const RETRY_DELAY: Duration = Duration::from_millis(1);

/// Writers in a loop.
pub struct GapMonitor {
    client: Client,
    shared: Arc<MonitorState>,
    writers: JoinSet<Writer>,
}

struct MonitorState {
    epoch: Instant,
    /// When each writer was last acknowledged, in nanoseconds since the epoch.
    last_ack_ns: Vec<AtomicU64>,
    /// The longest gap of the present window.
    longest_gap_ns: AtomicU64,
    writes: AtomicU64,
    errors: AtomicU64,
    stop: AtomicBool,
}

/// What was seen in a stretch of time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct WriteGapStats {
    /// The longest time that any writer went without an acknowledgement, in milliseconds.
    pub gap_ms: f64,
    /// Writes acknowledged since the beginning.
    pub writes: u64,
    /// Writes that failed since the beginning.
    pub errors: u64,
}

struct Writer {
    index: usize,
    client: Client,
    shared: Arc<MonitorState>,
    key: String,
    /// The last number that was acknowledged, and the last that was sent.
    acked: u64,
    sent: u64,
}

impl GapMonitor {
    /// Starts `writers_per_group` writers for every group of the cluster. `run`: any number no earlier run has used.
    pub async fn start(
        endpoints: &[String],
        writers_per_group: u32,
        run_id: u32,
        connect_timeout: Duration,
    ) -> Result<Self, BenchError> {
        let options = ClientOptions::new(endpoints.iter().cloned()).timeout(connect_timeout);
        let connected = Box::pin(Client::connect_with(options, &Environment::real())).await;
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

    /// The cluster, as the writers' client knows it.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// A stretch of time begins: gaps count from here.
    pub fn reset_window(&self) {
        let now = self.shared.now();
        for last in &self.shared.last_ack_ns {
            last.fetch_max(now, Ordering::Relaxed);
        }
        self.shared.longest_gap_ns.store(0, Ordering::Relaxed);
    }

    /// The longest gap since then; one that has not ended counts as far as it has come.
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

    /// Waits until every writer was acknowledged once more; false: not within this time. How it is asked for makes it exact to a
    /// millisecond.
    pub async fn wait_all_acknowledged(&self, timeout: Duration) -> bool {
        let from = self.shared.now();
        let deadline = Instant::now() + timeout;
        while self.shared.last_ack_ns.iter().any(|last| last.load(Ordering::Relaxed) <= from) {
            if Instant::now() >= deadline {
                return false;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        true
    }

    /// Stops writing and reads every key: what is wrong, in words.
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

/// So many keys for each group that owns shards now.
fn keys_for_groups(client: &Client, writers_per_group: u32, run_id: u32) -> Vec<String> {
    let (config, registry): (_, Arc<Registry>) = (client.config(), client.registry());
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

    /// A write of unknown outcome may be there or not; what was acknowledged must not be behind it.
    async fn verify(self) -> Option<String> {
        let Self { client, key, acked, sent, .. } = self;
        let found = match client.get(key.clone()).await {
            Ok(found) => found,
            Err(error) => return Some(format!("{key} could not be read back: {error}")),
        };
        let number = found.and_then(|found| std::str::from_utf8(&found.value).ok()?.parse::<u64>().ok());
        let is_valid =
            (acked == 0 && number.is_none()) || number.is_some_and(|number| (acked..=sent).contains(&number));
        (!is_valid).then(|| format!("{key} holds {number:?}; {acked} was acknowledged, {sent} sent last"))
    }
}
