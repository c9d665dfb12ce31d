//! The callers and watchers of the rows in gRPC, in the etcd API and in the Rust client.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::task::JoinSet;

use super::audience::Audience;
use super::data::{self, LOADED, PREFIX, PREFIX_END};
use super::meter::{self, Caller, Sample};
use super::rows::{Call, Row, Work};
use super::servers::System;
use crate::bench::store::{AnyStore, Store, Watched};
use crate::bench::target::Target;

/// The TTL of keys and leases, which outlasts a round.
const TTL: Duration = Duration::from_secs(3600);
const WATCHERS_PER_CONNECTION: usize = 100;
const LOAD_BATCH_KEYS: usize = 100;
const LOAD_BATCH_BYTES: usize = 1_000_000;
const LOAD_BATCHES_IN_FLIGHT: usize = 8;

/// Writes all keys of `row`.
pub async fn load(system: &System<'_>, row: &Row) -> Result<()> {
    let store = system.open(row.grpc_target(), 0, 1).await?;
    let batch = LOAD_BATCH_KEYS.min(LOAD_BATCH_BYTES / row.value_bytes);
    let write = |first: usize| {
        let mut store = store.clone();
        let indexes = first..row.keys.min(first + batch);
        async move { store.txn(indexes.map(|index| data::entry(row, index, LOADED)).collect()).await }
    };
    let writes = stream::iter((0..row.keys).step_by(batch)).map(write);
    Ok(writes.buffer_unordered(LOAD_BATCHES_IN_FLIGHT).try_collect().await?)
}

/// Fails unless the system has exactly `expected` keys.
pub async fn check_count(store: &mut AnyStore, expected: usize) -> Result<()> {
    let count = store.count(PREFIX, PREFIX_END).await?;
    ensure!(count == expected as u64, "there are {count} keys instead of {expected}");
    Ok(())
}

pub async fn measure(system: &System<'_>, row: &Row, call: Call) -> Result<Sample> {
    let target = if matches!(row.work, Work::Rust(_)) { Target::Flotilla } else { row.grpc_target() };
    let connections = 0..row.connections.min(row.clients);
    let stores = try_join_all(connections.map(|index| system.open(target, index, row.clients))).await?;
    let audience = Audience::new(row.listeners);
    let _watchers = start_watchers(system, row, &audience).await?;
    let generation = data::new_generation();
    let mut callers = Vec::new();
    for (number, mut store) in stores.iter().cycle().take(row.clients).cloned().enumerate() {
        let holder = if matches!(call, Call::Lock(_)) { store.new_holder(TTL).await? } else { 0 };
        let audience = audience.clone();
        callers.push(KvCaller {
            store,
            row: *row,
            call,
            number,
            revision: 0,
            generation,
            holder,
            audience,
            written: None,
        });
    }
    meter::measure(system, callers, &audience).await
}

fn watched(row: &Row) -> Watched {
    if row.watches_key { Watched::Key(data::key(0)) } else { Watched::Prefix(PREFIX, PREFIX_END) }
}

/// Returns when all watches are established. They end when the result is dropped.
async fn start_watchers(system: &System<'_>, row: &Row, audience: &Audience) -> Result<JoinSet<()>> {
    let mut watchers = JoinSet::new();
    for (index, first) in (0..row.listeners).step_by(WATCHERS_PER_CONNECTION).enumerate() {
        let store = system.open(row.grpc_target(), index, 1).await?;
        let watches = (first..row.listeners.min(first + WATCHERS_PER_CONNECTION)).map(|_| {
            let mut store = store.clone();
            async move { store.watch(watched(row)).await }
        });
        for events in try_join_all(watches).await? {
            watchers.spawn(audience.clone().listen(events.err_into()));
        }
    }
    Ok(watchers)
}

struct KvCaller {
    store: AnyStore,
    row: Row,
    call: Call,
    number: usize,
    /// The revision of this caller's last [`Call::Update`].
    revision: i64,
    /// The generation of the values that this round writes.
    generation: usize,
    holder: i64,
    audience: Audience,
    /// The number of the last key that this caller has written.
    written: Option<usize>,
}

impl KvCaller {
    fn entry_to_write(&mut self, index: usize) -> (Bytes, Bytes) {
        self.written = Some(index);
        data::entry(&self.row, index, self.generation)
    }

    /// A lone writer waits for the watchers, so its latency is the time until the last one has the change.
    async fn put(&mut self, index: usize) -> Result<()> {
        let (key, value) = self.entry_to_write(index);
        self.audience.expect_write();
        self.store.put(key, value).await?;
        if self.row.clients == 1 { self.audience.wait().await } else { Ok(()) }
    }

    async fn check_get(&mut self, index: usize, generation: usize) -> Result<()> {
        let (key, value) = data::entry(&self.row, index, generation);
        ensure!(self.store.get(key).await? == Some(value), "key {index} is missing or has a wrong value");
        Ok(())
    }

    async fn check_scan(&mut self, count: usize) -> Result<()> {
        let range = data::random_range(&self.row, count);
        let found = self.store.scan(data::key(range.start), data::key(range.end), count).await?;
        let last = data::entry(&self.row, range.end - 1, LOADED);
        ensure!(found.len() == count && found.last() == Some(&last), "a scan has returned wrong keys");
        Ok(())
    }
}

impl Caller for KvCaller {
    async fn call(&mut self, _: Instant) -> Result<u32> {
        let row = self.row;
        let index = rand::random_range(0..row.keys);
        match self.call {
            Call::Put => self.put(index).await?,
            Call::PutWithTtl => {
                let (key, value) = self.entry_to_write(index);
                self.store.put_with_ttl(key, value, TTL).await?;
            }
            Call::Get => self.check_get(index, LOADED).await?,
            Call::TxnOfPuts(count) => {
                let entries =
                    data::random_range(&row, count).map(|index| self.entry_to_write(index)).collect();
                self.store.txn(entries).await?;
            }
            Call::TxnOfGets(count) => {
                let range = data::random_range(&row, count);
                let found = self.store.get_all(range.clone().map(data::key).collect()).await?;
                let expected = range.map(|index| data::value(&row, index, LOADED));
                ensure!(found.into_iter().eq(expected), "a transaction has read wrong values");
            }
            Call::Update => {
                let (key, value) = self.entry_to_write(self.number);
                let AnyStore::Etcd(store) = &mut self.store else { bail!("only the etcd API has revisions") };
                self.revision = store.update(key, value, self.revision).await?;
            }
            Call::Scan(count) => self.check_scan(count).await?,
            Call::Count => check_count(&mut self.store, row.keys).await?,
            Call::Lock(locks) => {
                let key = format!("lock:{}", rand::random_range(0..locks));
                self.store.lock_and_unlock(key.into(), self.holder).await?;
            }
            Call::StartWatch => drop(self.store.watch(watched(&row)).await?),
            Call::List => {
                let listed = self.store.list_and_watch(PREFIX, PREFIX_END).await?;
                ensure!(listed == row.keys, "a watch has listed {listed} keys instead of {}", row.keys);
            }
            Call::Idle => tokio::time::sleep(Duration::from_secs(1)).await,
        }
        Ok(1)
    }

    async fn verify(&mut self) -> Result<()> {
        if self.call == Call::Idle {
            // This shows that the watches were alive.
            self.put(0).await?;
        }
        match self.written {
            Some(index) => self.check_get(index, self.generation).await,
            None => Ok(()),
        }
    }
}
