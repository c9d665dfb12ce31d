//! Requests the next chunk of the base phase while the current one is being committed.
//!
//! This is safe because a chunk of the base phase may be arbitrarily old: the delta phase resends every row
//! that changed during the move (see `shardkv/src/transfer.rs`). A prefetched chunk that is not needed is
//! dropped.

use std::collections::BTreeMap;

use flotilla_env::Spawner;
use flotilla_proto::kv_v1::{GetShardsDataRequest, GetShardsDataResponse};
use flotilla_types::ShardId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::replica::reconciler::ActionError;

/// The maximum number of chunks of one group that are prefetched or in flight. Each takes up to 4 MiB.
const CHUNKS_MAX: usize = 8;

type FetchResult = Result<GetShardsDataResponse, ActionError>;

/// The prefetched chunks of one group, at most one per shard.
#[derive(Default)]
pub struct Prefetcher(Mutex<BTreeMap<u32, (GetShardsDataRequest, oneshot::Receiver<FetchResult>)>>);

impl Prefetcher {
    /// Spawns `fetch`, which sends `request`, unless `CHUNKS_MAX` chunks are prefetched already.
    ///
    /// First drops the chunks of shards for which `is_pulling` is false.
    pub fn start<F>(
        &self,
        spawner: &Spawner,
        request: GetShardsDataRequest,
        is_pulling: impl Fn(ShardId) -> bool,
        fetch: F,
    ) where
        F: Future<Output = FetchResult> + Send + 'static,
    {
        let mut chunks = self.0.lock();
        chunks.retain(|shard, _| is_pulling(ShardId(*shard)));
        if chunks.len() >= CHUNKS_MAX {
            return;
        }
        let (sender, receiver) = oneshot::channel();
        // A closed channel means that the chunk is no longer needed.
        spawner.spawn(async move { drop(sender.send(fetch.await)) });
        chunks.insert(request.shard, (request, receiver));
    }

    /// Returns the prefetched response to `request`, if there is one. The chunk size need not match.
    pub async fn take(&self, request: &GetShardsDataRequest) -> Option<FetchResult> {
        let (prefetched, receiver) = self.0.lock().remove(&request.shard)?;
        let matches = GetShardsDataRequest { bytes_max: request.bytes_max, ..prefetched } == *request;
        if matches { receiver.await.ok() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::kv_v1::TransferCursor;

    use super::*;

    fn request(shard: u32, counter: u64, bytes_max: u64) -> GetShardsDataRequest {
        let cursor = Some(TransferCursor { counter, ..TransferCursor::default() });
        GetShardsDataRequest { shard, cursor, bytes_max, ..GetShardsDataRequest::default() }
    }

    fn response(applied: u64) -> GetShardsDataResponse {
        GetShardsDataResponse { applied, ..GetShardsDataResponse::default() }
    }

    #[tokio::test]
    async fn only_the_requested_chunk_is_returned() {
        let prefetcher = Prefetcher::default();
        let spawner = Spawner::default();
        let prefetch = |shard, counter| {
            prefetcher.start(&spawner, request(shard, counter, 100), |_| true, async move {
                Ok(response(counter))
            });
        };
        prefetch(1, 7);
        assert_eq!(prefetcher.take(&request(2, 7, 100)).await, None);
        assert_eq!(prefetcher.take(&request(1, 7, 50)).await, Some(Ok(response(7))));
        assert_eq!(prefetcher.take(&request(1, 7, 100)).await, None, "a chunk is returned only once");
        prefetch(1, 7);
        assert_eq!(prefetcher.take(&request(1, 8, 100)).await, None, "the cursor differs");
        (0..100).for_each(|shard| prefetch(shard, 7));
        assert!(prefetcher.0.lock().len() <= CHUNKS_MAX);
        assert_eq!(prefetcher.take(&request(0, 7, 100)).await, Some(Ok(response(7))), "nothing was evicted");
        let other = async { Ok(response(9)) };
        prefetcher.start(&spawner, request(100, 9, 100), |shard| shard == ShardId(1), other);
        assert_eq!(
            prefetcher.0.lock().keys().copied().collect::<Vec<_>>(),
            [1, 100],
            "finished moves are dropped"
        );
    }
}
