//! Single requests for a page, and the reads of gateways that need no merge.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use flotilla_proto::cursor::ScanCursor;
use flotilla_proto::kv_v1::{Code, CommandRequest, KeySet, ScanOutput, ScanRequest, ScanResponse};
use flotilla_types::cluster_version::THIRD;
use flotilla_types::limits::STREAMED_SCAN_SHARDS_MAX;
use flotilla_types::{Bytes, ShardId};
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use prost::Message;
use tokio::time::Instant;

use super::{CONCURRENT_READS_MAX, ScanRange, ScannedKey, to_scanned_key};
use crate::attempt::{AttemptOutcome, classify_reply};
use crate::client::Client;
use crate::context::ClientContext;
use crate::endpoint_error::{EndpointError, EndpointErrorKind};
use crate::error::ClientError;
use crate::failover::rpc_to_leader;
use crate::retry::AttemptTarget;
use crate::retry_loop::{RetryableRequest, call_with_retry};

/// The most rows of a fetch on the command stream. A longer one is usually an RPC of its own, which adds
/// little to its cost and keeps it from delaying the replies to other operations.
const STREAMED_ROWS_MAX: u32 = 256;
/// The timeout of one attempt to count the keys of a group, which may read 128 MiB from a slow disk.
const COUNT_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(8);

/// The gid of the group that served a fetch, and its response.
pub(super) type Fetched = (u64, ScanResponse);

/// A position in the order of shards, and of keys within each.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardPosition {
    /// The next shard to read.
    pub shard: u32,
    /// The next key to read in it, or empty for its start.
    pub key: Bytes,
}

/// The result of [`Client::keys_by_shard`].
#[derive(Debug)]
pub struct ShardPage {
    /// The keys, without their values. There may be none although more follow.
    pub rows: Vec<ScannedKey>,
    /// Where the next page starts. After the last requested shard, that is the start of the following one.
    pub next: ShardPosition,
}

/// Fetches one page, with retries. The request is routed like a get of its first shard.
pub(crate) async fn fetch_page(
    client: &Client,
    mut request: ScanRequest,
    deadline: Instant,
) -> Result<Fetched, ClientError> {
    if request.shards.len() > STREAMED_SCAN_SHARDS_MAX && client.config().cluster_version >= THIRD {
        request.pack_shards();
    }
    let shard = ShardId(request.shards[0]);
    let limits = client.group_limits(shard);
    let _permit = client.acquire_call_permit(&limits, deadline).await?;
    let mut options = client.call_options(shard, deadline);
    if request.validation.is_some_and(|it| it.output() == ScanOutput::Count) {
        options.attempt_timeout = COUNT_ATTEMPT_TIMEOUT;
    }
    call_with_retry(client.context(), &ScanPageCall { request, shard }, options).await
}

impl Client {
    /// Reads up to `limit` keys of `range` from the first of `shards`, starting at the key `from`, and then
    /// from the following ones. It takes one request, and so ends with the shards of one group. `shards` must
    /// not be empty.
    #[doc(hidden)]
    pub async fn keys_by_shard(
        &self,
        range: &ScanRange,
        shards: Range<u32>,
        from: &[u8],
        limit: u32,
    ) -> Result<ShardPage, ClientError> {
        let config = self.config();
        let by_shard = config.cluster_version >= THIRD;
        let owner = config.owner(ShardId(shards.start));
        let is_read = |shard: &u32| by_shard && config.owner(ShardId(*shard)) == owner;
        let end = (shards.start + 1..shards.end).find(|shard| !is_read(shard)).unwrap_or(shards.end);
        let cursor = ScanCursor { key: from.to_vec() }.encode();
        let request = ScanRequest {
            shards: (shards.start..end).collect(),
            limit,
            keys_only: true,
            cursor: cursor.map_err(|error| ClientError::Invalid(error.to_string()))?.into(),
            by_shard,
            value_bytes_max: u32::from(by_shard),
            ..range.to_request()
        };
        let (gid, page) = fetch_page(self, request, self.deadline()).await?;
        let mut next = ShardPosition { shard: page.next_shard.unwrap_or(end), key: Bytes::new() };
        if !page.cursor.is_empty() {
            let cursor = ScanCursor::decode(&page.cursor).map_err(|error| ClientError::Incompatible {
                endpoint: format!("group {gid}"),
                detail: error.to_string(),
            })?;
            next = ShardPosition { shard: page.next_shard.unwrap_or(shards.start), key: cursor.key.into() };
        }
        Ok(ShardPage { rows: page.rows.into_iter().map(|row| to_scanned_key(gid, row)).collect(), next })
    }

    /// Reads the state of the set of keys with `prefixes` in each of `shards`, with one request to each
    /// group. Both must ascend. It needs an admin.
    #[doc(hidden)]
    pub fn key_sets(
        &self,
        mut shards: Vec<ShardId>,
        prefixes: Vec<Bytes>,
    ) -> BoxFuture<'_, Result<BTreeMap<ShardId, KeySet>, ClientError>> {
        Box::pin(async move {
            let deadline = self.deadline();
            let mut key_sets = BTreeMap::new();
            // Each response covers at least the first shard of its request.
            while !shards.is_empty() && !prefixes.is_empty() {
                let mut reads = Vec::new();
                for part in self.context().topology.split_by_owner(&shards).into_values() {
                    let part = part.into_iter().map(ShardId::get).collect();
                    let request = ScanRequest {
                        shards: part,
                        key_set_prefixes: prefixes.clone(),
                        ..ScanRange::All.to_request()
                    };
                    reads.push(fetch_page(self, request, deadline));
                }
                let pages: Vec<Fetched> =
                    stream::iter(reads).buffer_unordered(CONCURRENT_READS_MAX).try_collect().await?;
                for (_, page) in pages {
                    key_sets.extend(page.key_sets.into_iter().map(|set| (ShardId(set.shard), set)));
                }
                shards.retain(|shard| !key_sets.contains_key(shard));
            }
            Ok(key_sets)
        })
    }
}

/// The request for one page of one source.
struct ScanPageCall {
    /// The source's first shard, by which the call is routed.
    shard: ShardId,
    request: ScanRequest,
}

impl RetryableRequest for ScanPageCall {
    type Response = Fetched;

    fn describe(&self) -> String {
        format!("the scan of shard {}", self.shard)
    }

    async fn attempt(&self, context: &ClientContext, target: &AttemptTarget) -> AttemptOutcome<Fetched> {
        match self.send(context, target).await {
            Err(failure) => AttemptOutcome::Failed(failure),
            Ok(mut response) => match response.refusal.take().map(classify_reply) {
                None => AttemptOutcome::Done((target.gid, response)),
                Some(refusal) => refusal.cast_refusal(),
            },
        }
    }
}

impl ScanPageCall {
    async fn send(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> Result<ScanResponse, EndpointError> {
        let request = &self.request;
        let is_short = (1..=STREAMED_ROWS_MAX).contains(&request.limit);
        let is_for_stream = match context.is_embedded {
            // The limit on values that a gateway's stream has is that of gets, so a scan must name its own.
            true if request.value_bytes_max == 0 => false,
            // That stream is for large replies, and most scans end with a first page that is small.
            true => is_short || request.keys_only || request.cursor.is_empty(),
            false => is_short,
        };
        if is_for_stream && self.request.fits_command_stream() {
            return self.send_on_stream(context, target).await;
        }
        let mut client = context.connections.kv(&target.address)?;
        let timeout_ms = target.server_timeout_ms(Instant::now());
        let request = ScanRequest { gid: target.gid, timeout_ms, ..self.request.clone() };
        rpc_to_leader(context, target, client.scan(context.connections.streaming_request(request))).await
    }

    async fn send_on_stream(
        &self,
        context: &ClientContext,
        target: &AttemptTarget,
    ) -> Result<ScanResponse, EndpointError> {
        let gid = target.gid;
        let command = |now| {
            let scan = ScanRequest { gid, timeout_ms: target.server_timeout_ms(now), ..self.request.clone() };
            CommandRequest { gid, scan: Some(Box::new(scan)), ..CommandRequest::default() }
        };
        let reply = context.send_command(target, command).await?;
        if reply.code() != Code::Ok {
            return Ok(ScanResponse { refusal: Some(reply), ..ScanResponse::default() });
        }
        reply.value.and_then(|page| ScanResponse::decode(page).ok()).ok_or_else(|| {
            EndpointError::sent(&target.address, EndpointErrorKind::Broken, "the reply has no valid page")
        })
    }
}
