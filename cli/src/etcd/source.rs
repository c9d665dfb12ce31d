//! [`Source`]: reads the keys, the revision and the leases of any etcd API.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use flotilla_etcd_messages::keyspace::Lease;
use flotilla_etcd_messages::mvcc::KeyValue;
use flotilla_etcd_messages::rpc::{
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest,
    RangeResponse, ResponseHeader, StatusRequest, StatusResponse,
};
use futures::future::try_join_all;
use prost::Message;
use tonic::Code;

use super::connection::Connector;
use crate::exit;

/// As a key, the first possible one. As the end of a range, no end.
pub const UNBOUNDED: Bytes = Bytes::from_static(b"\0");
const RANGE: &str = "/etcdserverpb.KV/Range";
/// The size that a page should have. etcd limits only the number of keys, which is adapted to this.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_KEYS_MAX: i64 = 1000;
const CONCURRENT_LEASES_MAX: usize = 64;

/// One etcd, or one keyspace of a Flotilla cluster. Clones share their first connection.
#[derive(Clone)]
pub struct Source {
    /// The way to the source.
    pub connector: Connector,
    /// The id in the source's response headers.
    pub cluster_id: u64,
}

/// All keys of a range, at one revision.
pub struct Page {
    /// The range's first key.
    pub start: Bytes,
    /// The key after the range, or [`UNBOUNDED`].
    pub end: Bytes,
    /// The source's revision when it read the page.
    pub revision: i64,
    /// The keys in order.
    pub kvs: Vec<KeyValue>,
}

/// Reads consecutive pages, each at the revision that is then current. No compaction can make that fail.
pub struct Pager {
    source: Source,
    /// The next request, or `None` after the last page.
    next: Option<RangeRequest>,
}

impl Source {
    /// Tries each endpoint once. Later calls are retried for `retry_time`.
    pub async fn connect(mut connector: Connector, retry_time: Duration) -> Result<Self> {
        let cluster_id = count(&mut connector, Bytes::new()).await?.header.unwrap_or_default().cluster_id;
        connector.retry_time = retry_time;
        Ok(Self { connector, cluster_id })
    }

    /// Returns the revision in `header`, if it comes from the same store as the first response.
    pub fn revision_of(&self, header: Option<ResponseHeader>) -> Result<i64> {
        match header {
            Some(header) if header.cluster_id == self.cluster_id => Ok(header.revision),
            _ => Err(exit::failure(format!(
                "the source at {} has another cluster id than at the start; check that all addresses in FROM \
                 belong to one etcd, and that it was not replaced",
                self.connector.address()
            ))),
        }
    }

    /// Returns the current revision, by a linearizable read.
    pub async fn revision(&mut self) -> Result<i64> {
        let response = count(&mut self.connector, Bytes::new()).await?;
        self.revision_of(response.header)
    }

    /// Returns the current revision and the number of keys.
    pub async fn count(&mut self) -> Result<(i64, u64)> {
        let response = count(&mut self.connector, UNBOUNDED).await?;
        Ok((self.revision_of(response.header)?, response.count.unsigned_abs()))
    }

    /// Returns the source's size and quota. They are 0 if it does not tell them to this user.
    pub async fn status(&mut self) -> Result<StatusResponse> {
        let path = "/etcdserverpb.Maintenance/Status";
        self.connector.retry(async |it| Ok(it.call(path, StatusRequest {}).await.unwrap_or_default())).await
    }

    /// Returns the ids of all leases.
    pub async fn lease_ids(&mut self) -> Result<BTreeSet<i64>> {
        let path = "/etcdserverpb.Lease/LeaseLeases";
        let LeaseLeasesResponse { header, leases } = self
            .connector
            .retry(async |connection| {
                // A member lists its own leases, so a linearizable read must first bring it up to date.
                connection.call::<_, RangeResponse>(RANGE, count_request(Bytes::new())).await?;
                connection.call(path, LeaseLeasesRequest {}).await
            })
            .await?;
        self.revision_of(header)?;
        Ok(leases.into_iter().map(|lease| lease.id).collect())
    }

    /// Returns those of the leases `ids` that still exist, with their granted TTLs.
    pub async fn leases(&mut self, ids: &[i64]) -> Result<Vec<Lease>> {
        let path = "/etcdserverpb.Lease/LeaseTimeToLive";
        let mut leases = Vec::new();
        for ids in ids.chunks(CONCURRENT_LEASES_MAX) {
            let requests = || ids.iter().map(|&id| LeaseTimeToLiveRequest { id, keys: false });
            let responses: Vec<LeaseTimeToLiveResponse> = self
                .connector
                .retry(async |it| try_join_all(requests().map(|request| it.call(path, request))).await)
                .await?;
            let found = responses.into_iter().filter(|it| it.granted_ttl > 0);
            leases.extend(found.map(|it| Lease {
                id: it.id,
                granted_ttl_seconds: it.granted_ttl,
                ..Lease::default()
            }));
        }
        Ok(leases)
    }

    /// Starts to read all keys.
    pub fn pages(&self) -> Pager {
        let first =
            RangeRequest { key: UNBOUNDED, range_end: UNBOUNDED, limit: 8, ..RangeRequest::default() };
        Pager { source: self.clone(), next: Some(first) }
    }
}

async fn count(connector: &mut Connector, range_end: Bytes) -> Result<RangeResponse> {
    connector.retry(async |it| it.call(RANGE, count_request(range_end.clone())).await).await
}

fn count_request(range_end: Bytes) -> RangeRequest {
    RangeRequest { key: UNBOUNDED, range_end, count_only: true, ..RangeRequest::default() }
}

impl Pager {
    /// Returns the next page, or `None` after the last one.
    pub async fn next(&mut self) -> Result<Option<Page>> {
        let Some(mut request) = self.next.take() else { return Ok(None) };
        let read = self.source.connector.retry(async |connection| {
            loop {
                // These values may be far larger than the last ones, so every failure lowers the limit.
                let limit = request.limit;
                let attempt = request.clone();
                request.limit = (limit / 8).max(1);
                match connection.call::<_, RangeResponse>(RANGE, attempt).await {
                    Err(status) if limit > 1 && is_too_large(status.code()) => {}
                    result => return result.map(|response| (limit, response)),
                }
            }
        });
        let (limit, response) = read.await?;
        let fitting_keys = response.kvs.len() * PAGE_BYTES / response.encoded_len().max(1);
        let limit = match response.kvs.is_empty() {
            true => limit,
            false => i64::try_from(fitting_keys).unwrap_or(limit).clamp(1, PAGE_KEYS_MAX.min(limit * 4)),
        };
        let (end, range_end) = match (response.kvs.first(), response.kvs.last()) {
            (Some(first), Some(last)) if response.more => {
                let end = Bytes::from([&last.key[..], b"\0"].concat());
                let is_unbounded = request.range_end == UNBOUNDED;
                (end, if is_unbounded { near_end(&first.key, &last.key) } else { request.range_end })
            }
            _ => (request.range_end, UNBOUNDED),
        };
        if end != UNBOUNDED {
            self.next = Some(RangeRequest { key: end.clone(), range_end, limit, ..RangeRequest::default() });
        }
        let revision = self.source.revision_of(response.header)?;
        Ok(Some(Page { start: request.key, end, revision, kvs: response.kvs }))
    }
}

fn is_too_large(code: Code) -> bool {
    matches!(code, Code::OutOfRange | Code::ResourceExhausted | Code::InvalidArgument)
}

/// Returns the end of a range that probably holds some more pages like the one from `first` to `last`.
///
/// The source counts all keys of a range, whatever its limit. Without an end, each page would cost it a scan
/// of all remaining keys.
fn near_end(first: &[u8], last: &[u8]) -> Bytes {
    let common = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let prefix = &last[..common.saturating_sub(1)];
    match prefix.iter().rposition(|byte| *byte != u8::MAX) {
        Some(index) => [&prefix[..index], &[prefix[index] + 1]].concat().into(),
        None => UNBOUNDED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_end_lies_after_the_page() {
        assert_eq!(near_end(b"pods/41000", b"pods/41999"), "pods/5");
        assert_eq!(near_end(b"a\xff\xffb1", b"a\xff\xffb2"), "b");
        assert_eq!(near_end(b"\xffab", b"\xffac"), UNBOUNDED);
        assert_eq!(near_end(b"a", b"b"), UNBOUNDED);
    }
}
