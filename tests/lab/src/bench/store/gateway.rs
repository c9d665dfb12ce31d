//! The adapter for Flotilla's gateway, based on the generated stub of `flotilla.v1.Kv` alone.

use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::v1;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use futures::StreamExt;
use tonic::{Status, Streaming};

use super::{EventCounts, Store, StoreError, Watched};

/// One connection to the gateway of one node.
#[derive(Clone)]
pub struct GatewayStore {
    kv: KvClient<GrpcService>,
    timeout: Duration,
}

/// Opens connection number `index`. The connections are spread over the endpoints, as by a load balancer.
pub(super) async fn open(
    endpoints: &[String],
    index: usize,
    timeout: Duration,
    env: &Environment,
) -> Result<GatewayStore, String> {
    let endpoint = endpoints.iter().cycle().nth(index).ok_or("there are no endpoints")?;
    let service =
        env.network.connect(endpoint, ConnectionClass::Client).map_err(|error| error.to_string())?;
    let mut store =
        GatewayStore { kv: KvClient::new(service).max_decoding_message_size(MESSAGE_BYTES_MAX), timeout };
    // The connection opens on first use. The gateway answers this empty range by itself, for any user.
    let bound = Bytes::from_static(b"a");
    store.scan(bound.clone(), bound, 1).await.map_err(|error| error.message)?;
    Ok(store)
}

fn to_store_error(status: Status) -> StoreError {
    let is_indeterminate =
        status.metadata().get("flotilla-outcome").is_none_or(|outcome| outcome != "not-applied");
    StoreError { is_indeterminate, message: format!("{:?}: {}", status.code(), status.message()) }
}

impl GatewayStore {
    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(self.timeout);
        request
    }

    pub(super) async fn lock_and_unlock(&mut self, key: Bytes, holder: i64) -> Result<(), StoreError> {
        let holder = holder.to_string();
        let request =
            self.request(v1::LockRequest { key: key.clone(), holder, ttl_ms: 30_000, wait_ms: 10_000 });
        let token = self.kv.lock(request).await.map_err(to_store_error)?.into_inner().token;
        let request = self.request(v1::UnlockRequest { key, token });
        self.kv.unlock(request).await.map(drop).map_err(to_store_error)
    }

    pub(super) async fn put_with_ttl(
        &mut self,
        key: Bytes,
        value: Bytes,
        ttl: Duration,
    ) -> Result<(), StoreError> {
        let ttl_ms = ttl.as_millis() as u64;
        let request = self.request(v1::PutRequest { key, value, ttl_ms, ..Default::default() });
        self.kv.put(request).await.map(drop).map_err(to_store_error)
    }

    pub(super) async fn get_all(&mut self, keys: Vec<Bytes>) -> Result<Vec<Bytes>, StoreError> {
        let get = |key| v1::Operation {
            request: Some(v1::operation::Request::Get(v1::GetRequest { key, stale: false })),
        };
        let request = self
            .request(v1::TxnRequest { then_ops: keys.into_iter().map(get).collect(), ..Default::default() });
        let results = self.kv.txn(request).await.map_err(to_store_error)?.into_inner().results;
        let value = |result: v1::OperationResult| match result.response? {
            v1::operation_result::Response::Get(found) => Some(found.value),
            _ => None,
        };
        Ok(results.into_iter().filter_map(value).collect())
    }

    pub(super) async fn count(&mut self, prefix: Bytes, _end: Bytes) -> Result<u64, StoreError> {
        let request = self.request(v1::CountRequest { prefix });
        Ok(self.kv.count(request).await.map_err(to_store_error)?.into_inner().count)
    }

    pub(super) async fn delete_prefix(&mut self, prefix: Bytes, _end: Bytes) -> Result<u64, StoreError> {
        let request = self.request(v1::DeletePrefixRequest { prefix });
        Ok(self.kv.delete_prefix(request).await.map_err(to_store_error)?.into_inner().deleted)
    }

    pub(super) async fn watch(&mut self, keys: Watched) -> Result<EventCounts, StoreError> {
        let request = match keys {
            Watched::Key(key) => v1::WatchRequest { key, ..Default::default() },
            Watched::Prefix(prefix, _) => v1::WatchRequest { prefix, ..Default::default() },
        };
        let mut responses = self.kv.watch(request).await.map_err(to_store_error)?.into_inner();
        next_events(&mut responses).await?;
        Ok(responses.map(|response| Ok(response.map_err(to_store_error)?.events.len())).boxed())
    }

    pub(super) async fn list_and_watch(&mut self, prefix: Bytes, _end: Bytes) -> Result<usize, StoreError> {
        let request = v1::WatchRequest { prefix, list: true, ..Default::default() };
        let mut responses = self.kv.watch(request).await.map_err(to_store_error)?.into_inner();
        let mut listed = 0;
        loop {
            for event in next_events(&mut responses).await? {
                match event.kind() {
                    v1::event::Kind::Listed => listed += 1,
                    v1::event::Kind::ListDone => return Ok(listed),
                    _ => {}
                }
            }
        }
    }
}

async fn next_events(responses: &mut Streaming<v1::WatchResponse>) -> Result<Vec<v1::Event>, StoreError> {
    let response = responses.message().await.map_err(to_store_error)?;
    Ok(response.ok_or_else(|| StoreError::unexpected("the watch has ended"))?.events)
}

impl Store for GatewayStore {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), StoreError> {
        let request = self.request(v1::PutRequest { key, value, ..Default::default() });
        self.kv.put(request).await.map(drop).map_err(to_store_error)
    }

    async fn txn(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let put = |(key, value)| v1::Operation {
            request: Some(v1::operation::Request::Put(v1::PutRequest { key, value, ..Default::default() })),
        };
        let request = self
            .request(v1::TxnRequest { then_ops: rows.into_iter().map(put).collect(), ..Default::default() });
        self.kv.txn(request).await.map(drop).map_err(to_store_error)
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, StoreError> {
        let request = self.request(v1::GetRequest { key, stale: false });
        let response = self.kv.get(request).await.map_err(to_store_error)?.into_inner();
        Ok(response.found.then_some(response.value))
    }

    async fn append(&mut self, key: Bytes, suffix: Bytes) -> Result<(), StoreError> {
        let request = self.request(v1::AppendRequest { key, value: suffix, ..Default::default() });
        self.kv.append(request).await.map(drop).map_err(to_store_error)
    }

    async fn scan(
        &mut self,
        start: Bytes,
        end: Bytes,
        rows: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let request = self.request(v1::ScanRequest { start, end, limit: rows as u64, ..Default::default() });
        let mut pages = self.kv.scan(request).await.map_err(to_store_error)?.into_inner();
        let mut found = Vec::with_capacity(rows);
        while let Some(page) = pages.message().await.map_err(to_store_error)? {
            found.extend(page.entries.into_iter().map(|entry| (entry.key, entry.value)));
        }
        Ok(found)
    }
}
