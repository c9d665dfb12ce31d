//! The adapter for Flotilla's gateway, based on the generated stub of `flotilla.v1.Kv` alone.

use std::time::Duration;

use bytes::Bytes;
use flotilla_env::Environment;
use flotilla_env::net::{ConnectionClass, GrpcService};
use flotilla_proto::v1;
use flotilla_proto::v1::kv_client::KvClient;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use tonic::Status;

use super::{Store, StoreError};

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

    pub(super) async fn with_lock(
        &mut self,
        key: Bytes,
        holder: i64,
        work: impl Future<Output = ()>,
    ) -> Result<(), StoreError> {
        let holder = holder.to_string();
        let request =
            self.request(v1::LockRequest { key: key.clone(), holder, ttl_ms: 30_000, wait_ms: 10_000 });
        let token = self.kv.lock(request).await.map_err(to_store_error)?.into_inner().token;
        work.await;
        let request = self.request(v1::UnlockRequest { key, token });
        self.kv.unlock(request).await.map(drop).map_err(to_store_error)
    }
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
