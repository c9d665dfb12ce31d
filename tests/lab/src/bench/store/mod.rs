//! The [`Store`] trait, and its implementation for each target.

mod etcd;
mod flotilla;
mod gateway;
mod redis;

use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Credentials;
use futures::stream::{self, BoxStream, StreamExt};

pub use self::etcd::EtcdStore;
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
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{message}")]
pub struct StoreError {
    /// Whether the operation may have been applied despite the error.
    pub is_indeterminate: bool,
    /// The client library's error message.
    pub message: String,
}

impl StoreError {
    fn unexpected(message: &str) -> Self {
        Self { is_indeterminate: true, message: message.to_owned() }
    }
}

/// The keys of a watch.
pub enum Watched {
    /// One key.
    Key(Bytes),
    /// A prefix, and the first key after it.
    Prefix(Bytes, Bytes),
}

/// The number of events in each response of a watch.
pub type EventCounts = BoxStream<'static, Result<usize, StoreError>>;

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
        credentials: &Credentials,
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
}

macro_rules! dispatch_grpc {
    ($store:expr, $inner:ident => $call:expr) => {
        match $store {
            AnyStore::Gateway($inner) => Box::pin($call).await,
            AnyStore::Etcd($inner) => Box::pin($call).await,
            _ => Err(StoreError::unexpected("only the gateway and etcd are measured with this operation")),
        }
    };
}

/// The operations that are measured only in plain gRPC. `end` is the first key after `prefix`.
impl AnyStore {
    /// Waits for the lock `key`, and releases it.
    pub async fn lock_and_unlock(&mut self, key: Bytes, holder: i64) -> Result<(), StoreError> {
        dispatch_grpc!(self, store => store.lock_and_unlock(key, holder))
    }

    /// Sets a key that expires. In etcd it gets a lease of its own.
    pub async fn put_with_ttl(&mut self, key: Bytes, value: Bytes, ttl: Duration) -> Result<(), StoreError> {
        dispatch_grpc!(self, store => store.put_with_ttl(key, value, ttl))
    }

    /// Reads `keys` in one transaction. The value of a missing key is empty or omitted.
    pub async fn get_all(&mut self, keys: Vec<Bytes>) -> Result<Vec<Bytes>, StoreError> {
        dispatch_grpc!(self, store => store.get_all(keys))
    }

    /// Returns the number of keys with `prefix`.
    pub async fn count(&mut self, prefix: Bytes, end: Bytes) -> Result<u64, StoreError> {
        dispatch_grpc!(self, store => store.count(prefix, end))
    }

    /// Deletes the keys with `prefix`, and returns their number.
    pub async fn delete_prefix(&mut self, prefix: Bytes, end: Bytes) -> Result<u64, StoreError> {
        dispatch_grpc!(self, store => store.delete_prefix(prefix, end))
    }

    /// Returns when the watch is established.
    pub async fn watch(&mut self, keys: Watched) -> Result<EventCounts, StoreError> {
        dispatch_grpc!(self, store => store.watch(keys))
    }

    /// Lists the keys with `prefix`, establishes a watch of their changes, and returns their number.
    pub async fn list_and_watch(&mut self, prefix: Bytes, end: Bytes) -> Result<usize, StoreError> {
        dispatch_grpc!(self, store => store.list_and_watch(prefix, end))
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
