//! The [`Store`] trait, and its implementation for each target.

mod etcd;
mod flotilla;
mod gateway;
mod redis;

use std::time::Duration;

use bytes::Bytes;
use futures::stream::{self, StreamExt};

use crate::bench::error::BenchError;
use crate::bench::target::Target;

/// The upper limit on any operation's timeout.
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of requests that one [`Store::put_many`] keeps in flight.
const BULK_REQUESTS_MAX: usize = 16;

/// A connection to a system under test. Clones share the connection.
pub trait Store: Clone + Send + 'static {
    /// Sets the value of `key`.
    fn put(&mut self, key: Bytes, value: Bytes) -> impl Future<Output = Result<(), StoreError>> + Send;
    /// Sets many keys, in bulk but not atomically. After an error, any of them may be set.
    fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> impl Future<Output = Result<(), StoreError>> + Send {
        let put = |(key, value)| {
            let mut store = self.clone();
            async move { store.put(key, value).await }
        };
        run_concurrently(rows.into_iter().map(put).collect())
    }
    /// Sets a few distinct keys atomically.
    fn txn(&mut self, rows: Vec<(Bytes, Bytes)>) -> impl Future<Output = Result<(), StoreError>> + Send;
    /// Returns the replica group that stores `key`, if the target has groups and its client knows them.
    fn group_of(&self, _key: &[u8]) -> Option<u64> {
        None
    }
    /// Reads the value of `key` linearizably.
    fn get(&mut self, key: Bytes) -> impl Future<Output = Result<Option<Bytes>, StoreError>> + Send;
    /// Appends `suffix` to the value of `key`.
    fn append(&mut self, key: Bytes, suffix: Bytes) -> impl Future<Output = Result<(), StoreError>> + Send;
    /// Reads up to `rows` keys from `start` (inclusive) to `end` (exclusive), in key order.
    fn scan(
        &mut self,
        start: Bytes,
        end: Bytes,
        rows: usize,
    ) -> impl Future<Output = Result<Vec<(Bytes, Bytes)>, StoreError>> + Send;
}

/// Runs `requests`, [`BULK_REQUESTS_MAX`] at a time, until one fails.
async fn run_concurrently<F: Future<Output = Result<(), StoreError>>>(
    requests: Vec<F>,
) -> Result<(), StoreError> {
    let mut results = stream::iter(requests).buffer_unordered(BULK_REQUESTS_MAX);
    while let Some(result) = results.next().await {
        result?;
    }
    Ok(())
}

/// The error of a failed operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreError {
    /// Whether the operation may have been applied despite the error.
    pub is_indeterminate: bool,
    /// The client library's error message.
    pub message: String,
}

/// A connection to any target.
#[derive(Clone)]
pub enum AnyStore {
    /// A connection to a Flotilla cluster.
    Flotilla(flotilla::FlotillaStore),
    /// A connection to the gateway of a Flotilla node.
    Gateway(gateway::GatewayStore),
    /// A connection to an etcd cluster.
    Etcd(etcd::EtcdStore),
    /// A connection to a Redis server.
    Redis(redis::RedisStore),
}

impl AnyStore {
    /// Opens connection number `index`, which `clients` clients will share. `connect_timeout` is also the
    /// timeout of each operation, capped at 10 s.
    ///
    /// # Errors
    /// Returns [`BenchError::Connect`] if connecting fails or times out.
    pub async fn open(
        target: Target,
        endpoints: &[String],
        credentials: &flotilla_env::Credentials,
        index: usize,
        clients: usize,
        connect_timeout: Duration,
    ) -> Result<Self, BenchError> {
        let operation_timeout = connect_timeout.min(OPERATION_TIMEOUT);
        let opening = async {
            match target {
                Target::Flotilla => flotilla::open(endpoints, credentials, clients, operation_timeout)
                    .await
                    .map(Self::Flotilla),
                Target::Gateway => {
                    let env = credentials.environment();
                    gateway::open(endpoints, index, operation_timeout, &env).await.map(Self::Gateway)
                }
                Target::Etcd => etcd::open(endpoints, operation_timeout).await.map(Self::Etcd),
                Target::Redis => redis::open(endpoints, index, operation_timeout).await.map(Self::Redis),
            }
        };
        let opened = tokio::time::timeout(connect_timeout, Box::pin(opening)).await;
        let opened = opened.unwrap_or_else(|_| Err(format!("no response within {connect_timeout:?}")));
        let endpoints = endpoints.join(",");
        opened.map_err(|reason| BenchError::Connect { target: target.name(), endpoints, reason })
    }

    /// Returns the id of a new contender for locks. In etcd that is a lease, which lasts for `time`.
    pub async fn new_holder(&mut self, time: Duration) -> Result<i64, StoreError> {
        if let Self::Etcd(store) = self { store.grant_lease(time).await } else { Ok(rand::random()) }
    }

    /// Waits for the lock `key`, runs `work`, and releases the lock.
    pub async fn with_lock(
        &mut self,
        key: Bytes,
        holder: i64,
        work: impl Future<Output = ()>,
    ) -> Result<(), StoreError> {
        match self {
            Self::Flotilla(store) => store.with_lock(key, work).await,
            Self::Gateway(store) => store.with_lock(key, holder, work).await,
            Self::Etcd(store) => store.with_lock(key, holder, work).await,
            Self::Redis(_) => unreachable!("`bench locks` refuses this target"),
        }
    }
}

// The futures are boxed to keep the combined future small. Unboxed, it would be as large as the largest of
// them, and every call would copy that many bytes when it moves the future.
macro_rules! dispatch {
    ($store:expr, $inner:ident => $call:expr) => {
        match $store {
            AnyStore::Flotilla($inner) => Box::pin($call).await,
            AnyStore::Gateway($inner) => Box::pin($call).await,
            AnyStore::Etcd($inner) => Box::pin($call).await,
            AnyStore::Redis($inner) => Box::pin($call).await,
        }
    };
}

impl Store for AnyStore {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), StoreError> {
        dispatch!(self, store => store.put(key, value))
    }

    async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        dispatch!(self, store => store.put_many(rows))
    }

    async fn txn(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        dispatch!(self, store => store.txn(rows))
    }

    fn group_of(&self, key: &[u8]) -> Option<u64> {
        if let Self::Flotilla(store) = self { store.group_of(key) } else { None }
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, StoreError> {
        dispatch!(self, store => store.get(key))
    }

    async fn append(&mut self, key: Bytes, suffix: Bytes) -> Result<(), StoreError> {
        dispatch!(self, store => store.append(key, suffix))
    }

    async fn scan(
        &mut self,
        start: Bytes,
        end: Bytes,
        rows: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        dispatch!(self, store => store.scan(start, end, rows))
    }
}
