//! The Redis adapter, based on the `redis` crate, which pipelines concurrent operations on one connection.

use std::time::Duration;

use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, Cmd, FromRedisValue, RedisError};

use super::{Store, StoreError};

/// A connection to the server.
#[derive(Clone)]
pub struct RedisStore(MultiplexedConnection);

/// Connects to the endpoint that `index` selects, round-robin.
pub(super) async fn open(
    endpoints: &[String],
    index: usize,
    timeout: Duration,
) -> Result<RedisStore, String> {
    let endpoint = endpoints.get(index % endpoints.len().max(1)).ok_or("no endpoint is given")?;
    let client = Client::open(format!("redis://{endpoint}/")).map_err(|error| error.to_string())?;
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(timeout))
        .set_response_timeout(Some(timeout));
    let connecting = Box::pin(client.get_multiplexed_async_connection_with_config(&config));
    connecting.await.map(RedisStore).map_err(|error| error.to_string())
}

/// An error reply from the server means that the command was not applied. Any other error is indeterminate.
fn to_store_error(error: RedisError) -> StoreError {
    StoreError { is_indeterminate: error.code().is_none(), message: error.to_string() }
}

impl RedisStore {
    async fn query<T: FromRedisValue>(&mut self, command: Cmd) -> Result<T, StoreError> {
        command.query_async(&mut self.0).await.map_err(to_store_error)
    }
}

impl Store for RedisStore {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), StoreError> {
        let mut set = redis::cmd("SET");
        set.arg(&key[..]).arg(&value[..]);
        self.query(set).await
    }

    async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let mut set = redis::cmd("MSET");
        for (key, value) in &rows {
            set.arg(&key[..]).arg(&value[..]);
        }
        self.query(set).await
    }

    async fn txn(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        // MSET is atomic.
        self.put_many(rows).await
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, StoreError> {
        let mut get = redis::cmd("GET");
        get.arg(&key[..]);
        self.query::<Option<Vec<u8>>>(get).await.map(|found| found.map(Bytes::from))
    }

    async fn append(&mut self, key: Bytes, suffix: Bytes) -> Result<(), StoreError> {
        let mut append = redis::cmd("APPEND");
        append.arg(&key[..]).arg(&suffix[..]);
        self.query(append).await
    }

    async fn scan(&mut self, _: Bytes, _: Bytes, _: usize) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        Err(StoreError {
            is_indeterminate: false,
            message: "redis does not support ordered scans".to_owned(),
        })
    }
}
