//! The Flotilla adapter, based on `flotilla-client`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_client::{Client, ClientError, ClientOptions, LANES_MAX, Ops, ScanOptions, ScanRange};
use flotilla_env::Credentials;
use flotilla_types::shard_of_key;

use super::{Store, StoreError, run_concurrently};

/// The maximum number of rows in one transaction of the initial load.
const LOAD_ROWS_MAX: usize = 1024;

/// A Flotilla client. It counts as one connection of a plan, although it connects to every node.
#[derive(Clone)]
pub struct FlotillaStore(Client);

/// Connects with one lane per benchmark client, so that all of them can write concurrently.
pub(super) async fn open(
    endpoints: &[String],
    credentials: &Credentials,
    clients: usize,
    timeout: Duration,
) -> Result<FlotillaStore, String> {
    let lanes = clients.clamp(1, LANES_MAX);
    let options = ClientOptions::new(endpoints.iter().cloned())
        .timeout(timeout)
        .lanes(lanes)
        // Prefilling and the final read-back run 64 operations at a time, regardless of the client count.
        .max_in_flight(lanes.max(64));
    let environment = credentials.environment();
    let connecting = Client::connect_with(options, &environment);
    connecting.await.map(FlotillaStore).map_err(|error| error.to_string())
}

fn to_store_error(error: ClientError) -> StoreError {
    StoreError { is_indeterminate: error.is_indeterminate(), message: error.to_string() }
}

impl Store for FlotillaStore {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), StoreError> {
        self.0.put(key, value).await.map(drop).map_err(to_store_error)
    }

    /// Sends the keys of each shard in transactions.
    async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let shards = self.0.registry().shards;
        let mut by_shard = BTreeMap::<_, Vec<_>>::new();
        for (key, value) in rows {
            by_shard.entry(shard_of_key(&key, shards)).or_default().push((key, value));
        }
        let mut requests = Vec::new();
        for chunk in by_shard.values().flat_map(|rows| rows.chunks(LOAD_ROWS_MAX)) {
            let mut store = self.clone();
            let rows = chunk.to_vec();
            requests.push(async move { store.txn(rows).await });
        }
        run_concurrently(requests).await
    }

    async fn txn(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let puts = rows.into_iter().fold(Ops::new(), |ops, (key, value)| ops.put(key, value));
        Box::pin(self.0.txn(puts)).await.map(drop).map_err(to_store_error)
    }

    fn group_of(&self, key: &[u8]) -> Option<u64> {
        let shard = shard_of_key(key, self.0.registry().shards);
        self.0.config().shards.get(shard.get() as usize).copied()
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, StoreError> {
        self.0.get(key).await.map(|found| found.map(|found| found.value)).map_err(to_store_error)
    }

    async fn append(&mut self, key: Bytes, suffix: Bytes) -> Result<(), StoreError> {
        self.0.append(key, suffix).await.map(drop).map_err(to_store_error)
    }

    async fn scan(
        &mut self,
        start: Bytes,
        end: Bytes,
        rows: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let options = ScanOptions { page: rows, limit: Some(rows), ..ScanOptions::default() };
        let mut scan = self.0.scan(ScanRange::Range { start, end }, options);
        let mut found = Vec::with_capacity(rows);
        while let Some(page) = scan.next_page().await.map_err(to_store_error)? {
            found.extend(page.into_iter().map(|(key, value)| (key, value.value)));
        }
        Ok(found)
    }
}
