//! The etcd adapter, based on the `etcd-client` crate. It uses etcd's default reads, which are linearizable.

use std::time::Duration;

use bytes::Bytes;
use etcd_client::{Client, ConnectOptions, Error, GetOptions, KvClient, SortOrder, SortTarget, Txn, TxnOp};

use super::{Store, StoreError};

/// The most puts in a transaction, which is etcd's default for `--max-txn-ops`.
const TXN_OPS_MAX: usize = 128;
/// The most bytes of values in a transaction. etcd rejects requests above 1.5 MiB.
const TXN_BYTES_MAX: usize = 1 << 20;

/// A connection to one member.
#[derive(Clone)]
pub struct EtcdStore(Box<KvClient>);

/// Connects to the leader, or to any reachable member if no leader is found. The leader is etcd's best case,
/// because followers forward requests to it.
pub(super) async fn open(endpoints: &[String], timeout: Duration) -> Result<EtcdStore, String> {
    let (mut follower, mut last_error) = (None, "no endpoint is given".to_owned());
    for endpoint in endpoints {
        match connect_member(endpoint, timeout).await {
            Ok((client, true)) => return Ok(EtcdStore(Box::new(client.kv_client()))),
            Ok((client, false)) => follower = Some(client),
            Err(error) => last_error = error.to_string(),
        }
    }
    follower.map(|client| EtcdStore(Box::new(client.kv_client()))).ok_or(last_error)
}

/// Connects to one member, and returns the client and whether the member is the leader.
async fn connect_member(endpoint: &str, timeout: Duration) -> Result<(Client, bool), Error> {
    let options = ConnectOptions::new().with_timeout(timeout).with_connect_timeout(timeout);
    let mut client = Client::connect([endpoint], Some(options)).await?;
    let status = client.status().await?;
    let is_leader = status.header().is_some_and(|header| header.member_id() == status.leader());
    Ok((client, is_leader))
}

/// Treats every error as indeterminate, because etcd's errors do not say whether a write was applied.
fn to_store_error(error: Error) -> StoreError {
    StoreError { is_indeterminate: true, message: error.to_string() }
}

impl Store for EtcdStore {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<(), StoreError> {
        self.0.put(key, value, None).await.map(drop).map_err(to_store_error)
    }

    async fn put_many(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let value_bytes = rows.iter().map(|(_, value)| value.len()).max().unwrap_or(0);
        for chunk in rows.chunks((TXN_BYTES_MAX / value_bytes.max(1)).clamp(1, TXN_OPS_MAX)) {
            self.txn(chunk.to_vec()).await?;
        }
        Ok(())
    }

    async fn txn(&mut self, rows: Vec<(Bytes, Bytes)>) -> Result<(), StoreError> {
        let puts: Vec<_> = rows.into_iter().map(|(key, value)| TxnOp::put(key, value, None)).collect();
        self.0.txn(Txn::new().and_then(puts)).await.map(drop).map_err(to_store_error)
    }

    async fn get(&mut self, key: Bytes) -> Result<Option<Bytes>, StoreError> {
        let mut response = self.0.get(key, None).await.map_err(to_store_error)?;
        Ok(response.take_kvs().pop().map(|found| found.into_key_value().1.into()))
    }

    async fn append(&mut self, _: Bytes, _: Bytes) -> Result<(), StoreError> {
        Err(StoreError { is_indeterminate: false, message: "etcd does not support append".to_owned() })
    }

    async fn scan(
        &mut self,
        start: Bytes,
        end: Bytes,
        rows: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, StoreError> {
        let limit = i64::try_from(rows).unwrap_or(i64::MAX);
        let options =
            GetOptions::new().with_range(end).with_limit(limit).with_sort(SortTarget::Key, SortOrder::Ascend);
        let mut response = self.0.get(start, Some(options)).await.map_err(to_store_error)?;
        let rows = response.take_kvs().into_iter().map(|found| found.into_key_value());
        Ok(rows.map(|(key, value)| (key.into(), value.into())).collect())
    }
}
