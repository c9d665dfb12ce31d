//! Measures how much one client's expensive requests, or the expiry of many keys, slow down another client.
//!
//! One closed-loop writer runs alone, and then beside the [`Disturbance`]. It has its own connections, and
//! its key is in another group than the large value.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Client, ClientError, ClientOptions, Ops};
use flotilla_env::Credentials;
use flotilla_proto::kv_v1::op::Kind;
use flotilla_proto::kv_v1::{Op, Put};
use flotilla_types::limits::TXN_OPS_MAX;
use flotilla_types::shard_of_key;
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use tokio::time::{Instant, sleep_until};

use crate::error::BenchError;

const VALUE_BYTES: usize = 7_000_000;
const CONCURRENT_GETS: usize = 1000;
/// The number of expiring keys that one transaction writes, and the number of such transactions in flight.
const KEYS_PER_BATCH: u32 = 1000;
const CONCURRENT_BATCHES: usize = 4;
/// The least time between the last write of an expiring key and the expiry.
const SETTLE_TIME: Duration = Duration::from_secs(10);
const OPERATION_TIMEOUT: Duration = Duration::from_secs(60);

/// The work that runs beside the measured writer.
#[derive(Clone, Copy, Debug)]
pub enum Disturbance {
    /// One transaction after another of 1024 one-byte appends to a value of 7 MB.
    Appends,
    /// A thousand concurrent readers of a value of 7 MB.
    Gets,
    /// Keys in all shards expire at the same moment.
    Expiry {
        /// The number of keys.
        keys: u32,
        /// When they expire, counted from when the first is written.
        after: Duration,
    },
}

/// The latency of the measured writer's puts, in milliseconds.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct PutLatency {
    /// The median.
    pub p50_ms: f64,
    /// The 99th percentile.
    pub p99_ms: f64,
    /// The maximum.
    pub max_ms: f64,
}

/// The result of [`measure_interference`].
#[derive(Clone, Copy, Debug, Serialize)]
pub struct InterferenceReport {
    /// The writer's latency alone.
    pub alone: PutLatency,
    /// Its latency beside the disturbance.
    pub disturbed: PutLatency,
    /// By how much the terms of all groups grew during the disturbance. Leader transfers count too.
    pub elections: u64,
    /// The transactions or gets that completed, or the keys that were removed, during the disturbance.
    pub work_done: u64,
}

/// Measures a writer for `duration` alone, and for `duration` beside `disturbance`.
///
/// # Errors
/// Fails if the cluster is unreachable or has only one group, if a write fails, or if the expiring keys
/// cannot be written in time.
pub async fn measure_interference(
    endpoints: &[String],
    credentials: &Credentials,
    disturbance: Disturbance,
    duration: Duration,
) -> Result<InterferenceReport, BenchError> {
    let (writer, other) = (connect(endpoints, credentials).await?, connect(endpoints, credentials).await?);
    // The key is short, so that a transaction is small on the wire.
    let (config, large) = (writer.config(), "bench-big");
    let owner = |key: &str| config.owner(shard_of_key(key.as_bytes(), writer.registry().shards));
    let mut keys = (0..100_000).map(|number| format!("bench-interference-{number}"));
    let key = keys.find(|key| owner(key) != owner(large));
    let key = key.ok_or_else(|| BenchError::InvalidPlan("the cluster needs two groups".to_owned()))?;
    let alone = measure_puts(&writer, &key, Instant::now() + duration).await?;
    match disturbance {
        Disturbance::Expiry { keys, after } => sleep_until(write_expiring(&other, keys, after).await?).await,
        _ => drop(other.put(large, vec![7; VALUE_BYTES]).await.map_err(failed)?),
    }
    let (terms_before, keys_before) = terms_and_keys(&writer).await;
    let (end, done) = (Instant::now() + duration, std::cell::Cell::new(0));
    let repeat = async |_| {
        while Instant::now() < end {
            let succeeded = match disturbance {
                Disturbance::Appends => {
                    let appends = (0..TXN_OPS_MAX).fold(Ops::new(), |ops, _| ops.append(large, "x"));
                    // The value eventually reaches the size limit, and must then start again.
                    let is_appended = other.txn(appends).await.is_ok();
                    is_appended || other.put(large, vec![7; VALUE_BYTES]).await.is_ok()
                }
                Disturbance::Gets => other.get(large).await.is_ok(),
                Disturbance::Expiry { .. } => return,
            };
            done.set(done.get() + u64::from(succeeded));
        }
    };
    let clients = if matches!(disturbance, Disturbance::Gets) { CONCURRENT_GETS } else { 1 };
    // The writer gets its own task, so that it does not wait for the other client's work in this process.
    let measured = writer.clone();
    let puts = tokio::spawn(async move { measure_puts(&measured, &key, end).await });
    let _ = tokio::time::timeout_at(end, join_all((0..clients).map(&repeat))).await;
    let disturbed = puts.await.expect("the writer does not panic")?;
    let (terms, keys) = terms_and_keys(&writer).await;
    let work_done = done.get() + keys_before.saturating_sub(keys);
    Ok(InterferenceReport { alone, disturbed, elections: terms.saturating_sub(terms_before), work_done })
}

pub(crate) async fn connect(endpoints: &[String], credentials: &Credentials) -> Result<Client, BenchError> {
    let options = ClientOptions::new(endpoints.iter().cloned());
    let client = Box::pin(Client::connect_with(options, &credentials.environment())).await;
    let client = client.map_err(|error| BenchError::Connect {
        target: "flotilla",
        endpoints: endpoints.join(","),
        reason: error.to_string(),
    })?;
    Ok(client.with_timeout(OPERATION_TIMEOUT))
}

fn failed(error: ClientError) -> BenchError {
    BenchError::Fill { failed: 1, keys: 1, first_error: error.to_string() }
}

async fn measure_puts(client: &Client, key: &str, end: Instant) -> Result<PutLatency, BenchError> {
    let mut latencies = Vec::new();
    while latencies.is_empty() || Instant::now() < end {
        let started = Instant::now();
        client.put(key.to_owned(), "value").await.map_err(failed)?;
        latencies.push(started.elapsed().as_secs_f64() * 1000.0);
    }
    latencies.sort_by(f64::total_cmp);
    let at = |percent: usize| latencies[(latencies.len() * percent / 100).min(latencies.len() - 1)];
    Ok(PutLatency { p50_ms: at(50), p99_ms: at(99), max_ms: at(100) })
}

/// Writes keys that all expire `after` from now, and returns that moment.
async fn write_expiring(client: &Client, keys: u32, after: Duration) -> Result<Instant, BenchError> {
    let expiry = Instant::now() + after;
    let write = async |batch: u32| {
        let ttl = expiry.saturating_duration_since(Instant::now());
        if ttl < SETTLE_TIME {
            let message = "the keys were not written 10 s before their expiry: raise --expire-after";
            return Err(BenchError::InvalidPlan(message.to_owned()));
        }
        let put = |number| {
            let key = Bytes::from(format!("{{bench-expiry-{batch}}}{number}"));
            Op {
                kind: Some(Kind::Put(Put {
                    key,
                    value: "value".into(),
                    ttl_ms: ttl.as_millis() as u64,
                    expires_at_ms: 0,
                })),
            }
        };
        client
            .txn(Ops::from((0..KEYS_PER_BATCH).map(put).collect::<Vec<_>>()))
            .await
            .map(drop)
            .map_err(failed)
    };
    let writes = stream::iter(0..keys.div_ceil(KEYS_PER_BATCH)).map(&write);
    writes.buffer_unordered(CONCURRENT_BATCHES).try_collect::<()>().await?;
    Ok(expiry)
}

/// Returns the sum of the groups' terms, and the number of stored keys.
async fn terms_and_keys(client: &Client) -> (u64, u64) {
    let mut groups = BTreeMap::new();
    let nodes = client.status().await.nodes.into_iter().filter_map(|node| node.response.ok());
    for replica in nodes.flat_map(|node| node.replicas) {
        let keys = replica.group.iter().flat_map(|group| &group.shards).map(|shard| shard.keys).sum::<u64>();
        let newest = groups.entry(replica.gid).or_insert((0, 0, 0));
        *newest = (replica.term, replica.applied, keys).max(*newest);
    }
    groups.into_values().fold((0, 0), |(terms, all), (term, _, keys)| (terms + term, all + keys))
}
