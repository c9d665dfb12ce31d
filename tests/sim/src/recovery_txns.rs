//! Transactions and a watcher that run through the disaster of [`crate::recovery_workload`].
//!
//! Each transaction appends a unique token to two keys. It may be lost, wholly or in part, only if it was
//! issued before the disaster and the recovery has reported a loss in one of its shards.
//!
//! The watcher keeps a cache with `list_and_watch`. Each event must add exactly one token to the cached
//! value, so a recovery that takes events back or skips some must make the watcher list the shard again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Client, Ops, ScanRange, Watch, WatchItem, WatchOptions};
use flotilla_env::Rng;
use flotilla_proto::ctrl_v1::Recovery;
use flotilla_types::shard_of_key;
use flotilla_workload::WorkloadContext;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::run::RunError;
use crate::world::World;

/// The client numbers of the writers and of the watcher.
const WRITER_CLIENTS: [u64; 2] = [975, 976];
const WATCHER_CLIENT: u64 = 977;
const PREFIX: &str = "pair-";
const KEYS: u64 = 12;
/// How long the recovered cluster may take to bring the watcher up to date.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);

/// A transaction that was sent.
#[derive(Debug)]
struct Issued {
    keys: [String; 2],
    token: String,
    at: Instant,
    is_acked: bool,
}

/// The running writers and the watcher.
pub(crate) struct RecoveryTxns {
    world: Arc<World>,
    writers: Vec<JoinHandle<Vec<Issued>>>,
    stop_watcher: CancellationToken,
    watcher: JoinHandle<Result<Cache, RunError>>,
}

fn violation(message: impl std::fmt::Display) -> RunError {
    RunError::new("recovery", message)
}

impl RecoveryTxns {
    /// Starts the watcher and the writers on a converged cluster. The writers end when `stop` is cancelled.
    pub async fn start(
        world: &Arc<World>,
        context: &WorkloadContext,
        stop: &CancellationToken,
    ) -> Result<Self, RunError> {
        let client = Box::pin(context.connect(WATCHER_CLIENT)).await.map_err(violation)?;
        let watch = client.list_and_watch(ScanRange::Prefix(PREFIX.into()), WatchOptions::default());
        let watch = Box::pin(watch).await.map_err(violation)?;
        let stop_watcher = CancellationToken::new();
        let cache = Cache { world: world.clone(), watch, values: BTreeMap::new() };
        let watcher = tokio::spawn(cache.follow(stop_watcher.clone()));
        let mut writers = Vec::new();
        for number in WRITER_CLIENTS {
            let client = Box::pin(context.connect(number)).await.map_err(violation)?;
            writers.push(tokio::spawn(write(client, world.rng.fork("recovery txns", number), stop.clone())));
        }
        Ok(Self { world: world.clone(), writers, stop_watcher, watcher })
    }

    /// Waits for the stopped writers and for convergence. Then compares the keys with the transactions and
    /// with the watcher's cache.
    pub async fn check(
        self,
        client: &Client,
        recovery: &Recovery,
        disaster: Instant,
    ) -> Result<(), RunError> {
        let issued = futures::future::try_join_all(self.writers).await.map_err(violation)?;
        // A transaction whose client has timed out may still be running.
        crate::run::wait_for_convergence(&self.world, client).await?;
        let keys: Vec<Bytes> = (0..KEYS).map(|key| format!("{PREFIX}{key}").into()).collect();
        let rows = Box::pin(client.get_many(keys.clone())).await.map_err(violation)?;
        let values: BTreeMap<Bytes, Bytes> =
            keys.into_iter().zip(rows).filter_map(|(key, row)| Some((key, row?.value))).collect();

        let damaged: BTreeSet<u32> = recovery.losses.iter().flat_map(|losses| losses.all()).collect();
        let is_damaged =
            |key: &String| damaged.contains(&shard_of_key(key.as_bytes(), self.world.shards()).get());
        for txn in issued.iter().flatten() {
            let count = |key: &String| values.get(key.as_bytes()).map_or(0, |it| count_token(it, &txn.token));
            match txn.keys.each_ref().map(count) {
                [1, 1] => self.world.count("recovery_txns", 1),
                [0, 0] if !txn.is_acked => {}
                [0 | 1, 0 | 1] if txn.at <= disaster && txn.keys.iter().any(is_damaged) => {
                    self.world.count("recovery_txns_lost", 1);
                }
                counts => {
                    let message =
                        format!("{txn:?} was applied {counts:?} times; damaged shards: {damaged:?}");
                    return Err(violation(message));
                }
            }
        }

        self.stop_watcher.cancel();
        let cache = self.watcher.await.map_err(violation)??;
        let synced = timeout(SYNC_TIMEOUT, Box::pin(cache.sync())).await;
        match synced.map_err(|_| violation("the watcher did not catch up"))?? {
            cached if cached == values => Ok(()),
            cached => Err(violation(format!("the watcher has {cached:?}, but the cluster has {values:?}"))),
        }
    }
}

fn count_token(value: &[u8], token: &str) -> usize {
    value.split(|byte| *byte == b';').filter(|found| *found == token.as_bytes()).count()
}

async fn write(client: Client, rng: Rng, stop: CancellationToken) -> Vec<Issued> {
    let client = client.with_timeout(Duration::from_millis(rng.one_of(&[300, 3_000, 20_000])));
    let mut issued = Vec::new();
    while !stop.is_cancelled() {
        let first = rng.below(KEYS);
        let keys = [first, (first + rng.range(1, KEYS - 1)) % KEYS].map(|key| format!("{PREFIX}{key}"));
        let token = format!("{:x}", rng.next_u64());
        let at = Instant::now();
        let ops = keys.iter().fold(Ops::new(), |ops, key| ops.append(key.clone(), format!("{token};")));
        let is_acked = Box::pin(client.txn(ops)).await.is_ok();
        issued.push(Issued { keys, token, at, is_acked });
        sleep(rng.millis(10, 200)).await;
    }
    issued
}

/// The values that a watcher has seen.
struct Cache {
    world: Arc<World>,
    watch: Watch,
    values: BTreeMap<Bytes, Bytes>,
}

impl Cache {
    /// Applies the watch's items until `stop` is cancelled. The cluster may be unavailable meanwhile.
    async fn follow(mut self, stop: CancellationToken) -> Result<Self, RunError> {
        while let Some(item) = stop.run_until_cancelled(Box::pin(self.watch.next())).await {
            self.apply(item.map_err(violation)?)?;
        }
        Ok(self)
    }

    /// Returns the values once they include every acknowledged write.
    async fn sync(mut self) -> Result<BTreeMap<Bytes, Bytes>, RunError> {
        self.watch.sync().await.map_err(violation)?;
        loop {
            match self.watch.next().await.map_err(violation)? {
                WatchItem::Synced => return Ok(self.values),
                item => self.apply(item)?,
            }
        }
    }

    fn apply(&mut self, item: WatchItem) -> Result<(), RunError> {
        match item {
            WatchItem::Listed(row) => drop(self.values.insert(row.key, row.found.value)),
            WatchItem::Reset { shard } => {
                self.values.retain(|key, _| shard_of_key(key, self.world.shards()) != shard);
                self.world.count("recovery_watch_resets", 1);
            }
            WatchItem::Event(event) => {
                let old = self.values.insert(event.key.clone(), event.value.clone()).unwrap_or_default();
                let added = event.value.strip_prefix(&old[..]);
                if added.is_none_or(|added| added.split_inclusive(|byte| *byte == b';').count() != 1) {
                    return Err(violation(format!("the watcher got {event:?} after the value {old:?}")));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
