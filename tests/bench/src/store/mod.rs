//! What is measured, seen from a client: the few calls that all targets have, through their own client libraries.

mod etcd;
mod flotilla;
mod redis;

use std::time::Duration;

use bytes::Bytes;

use crate::error::BenchError;
use crate::target::Target;

/// One operation may take no longer, everywhere: the witness remembers replaced values for longer than that.
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to what is measured; clones share it.
pub trait Store: Clone + Send + 'static {
    /// Stores a whole value.
    fn put(&mut self, key: Bytes, value: Bytes) -> impl Future<Output = Result<(), StoreError>> + Send;
    /// Reads a value, linearizably.
    fn get(&mut self, key: Bytes) -> impl Future<Output = Result<Option<Bytes>, StoreError>> + Send;
    /// Adds to the end of a value.
    fn append(&mut self, key: Bytes, suffix: Bytes) -> impl Future<Output = Result<(), StoreError>> + Send;
    /// Reads the first `rows` keys from `start` up to but without `end`, in key order.
    fn scan(
        &mut self,
        start: Bytes,
        end: Bytes,
        rows: usize,
    ) -> impl Future<Output = Result<Vec<(Bytes, Bytes)>, StoreError>> + Send;
}

/// An operation that failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoreError {
    /// Whether it may have been done nevertheless.
    pub is_indeterminate: bool,
    /// What the client library says.
    pub message: String,
}

/// A connection to any target.
#[derive(Clone)]
pub enum AnyStore {
    /// To a Flotilla cluster.
    Flotilla(flotilla::FlotillaStore),
    /// To an etcd cluster.
    Etcd(etcd::EtcdStore),
    /// To a Redis server.
    Redis(redis::RedisStore),
}

impl AnyStore {
    /// Opens one connection for so many clients; `index` says which of several it is. Opening it and each operation may take `connect_timeout`,
    /// operations `OPERATION_TIMEOUT` at most.
    pub async fn open(
        target: Target,
        endpoints: &[String],
        index: usize,
        clients: usize,
        connect_timeout: Duration,
    ) -> Result<Self, BenchError> {
        let operation_timeout = connect_timeout.min(OPERATION_TIMEOUT);
        let opening = async {
            match target {
                Target::Flotilla => {
                    flotilla::open(endpoints, clients, operation_timeout).await.map(Self::Flotilla)
                }
                Target::Etcd => etcd::open(endpoints, operation_timeout).await.map(Self::Etcd),
                Target::Redis => redis::open(endpoints, index, operation_timeout).await.map(Self::Redis),
            }
        };
        let opened = tokio::time::timeout(connect_timeout, Box::pin(opening)).await;
        let opened = opened.unwrap_or_else(|_| Err(format!("no answer within {connect_timeout:?}")));
        let endpoints = endpoints.join(",");
        opened.map_err(|reason| BenchError::Connect { target: target.name(), endpoints, reason })
    }
}

// Boxed: each caller moves its future before that begins, and would move as much as the largest of the three takes.
macro_rules! dispatch {
    ($store:expr, $inner:ident => $call:expr) => {
        match $store {
            AnyStore::Flotilla($inner) => Box::pin($call).await,
            AnyStore::Etcd($inner) => Box::pin($call).await,
            AnyStore::Redis($inner) => Box::pin($call).await,
        }
    };
}

impl Store for AnyStore {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), StoreError> {
        dispatch!(self, store => store.put(key, value))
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
