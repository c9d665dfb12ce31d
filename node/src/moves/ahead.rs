//! Pieces asked for before their turn: while one is committed, the next one is on its way, unless clients are at work.
//!
//! That is safe in the base copy, where a piece may be as old as it likes (see `shardkv/src/transfer.rs`). What was asked for and is not
//! wanted after all is dropped, and asked for again by whoever drives the move then.

use std::collections::BTreeMap;

use flotilla_env::Spawner;
use flotilla_proto::kv_v1::{GetShardsDataRequest, GetShardsDataResponse};
use flotilla_types::ShardId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::reconcile::Failure;

/// The most pieces that lie ready, or are on their way: each takes up to four megabytes.
const PIECES_MAX: usize = 8;

/// Clients may have come to work since: then a long piece is worse than to ask again.
const LONGER: u64 = 4;

type Answer = Result<GetShardsDataResponse, Failure>;

/// What was asked for, by shard.
#[derive(Default)]
pub struct Ahead(Mutex<BTreeMap<u32, (GetShardsDataRequest, oneshot::Receiver<Answer>)>>);

impl Ahead {
    /// Sends `request` on its way by `asking`, unless there are enough pieces of shards that are still to come (`awaited`): one that had to
    /// make room would be asked for twice.
    pub fn ask<F>(
        &self,
        spawner: &Spawner,
        request: GetShardsDataRequest,
        awaited: impl Fn(ShardId) -> bool,
        asking: F,
    ) where
        F: Future<Output = Answer> + Send + 'static,
    {
        let mut pieces = self.0.lock();
        pieces.retain(|shard, _| awaited(ShardId(*shard)));
        if pieces.len() >= PIECES_MAX {
            return;
        }
        let (sender, answer) = oneshot::channel();
        // If nobody takes the answer, nobody wants it any more.
        spawner.spawn(async move { drop(sender.send(asking.await)) });
        pieces.insert(request.shard, (request, answer));
    }

    /// The answer to a question that was asked ahead: the same piece, unless it is far longer than is wanted now. None: it was not.
    pub async fn answer(&self, request: &GetShardsDataRequest) -> Option<Answer> {
        let (asked, answer) = self.0.lock().remove(&request.shard)?;
        let asked_bytes = asked.bytes_max;
        let same = GetShardsDataRequest { bytes_max: request.bytes_max, ..asked } == *request;
        if same && asked_bytes <= request.bytes_max.saturating_mul(LONGER) { answer.await.ok() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::kv_v1::TransferCursor;

    use super::*;

    fn piece(shard: u32, counter: u64, bytes_max: u64) -> GetShardsDataRequest {
        let cursor = Some(TransferCursor { counter, ..TransferCursor::default() });
        GetShardsDataRequest { shard, cursor, bytes_max, ..GetShardsDataRequest::default() }
    }

    fn answer(applied: u64) -> GetShardsDataResponse {
        GetShardsDataResponse {
            code: flotilla_proto::kv_v1::Code::Ok.into(),
            applied,
            ..GetShardsDataResponse::default()
        }
    }

    #[tokio::test]
    async fn only_the_piece_that_was_asked_for_is_given() {
        let (ahead, spawner) = (Ahead::default(), Spawner::default());
        let ask = |shard, counter| {
            ahead.ask(&spawner, piece(shard, counter, 100), |_| true, async move { Ok(answer(counter)) });
        };
        ask(1, 7);
        assert_eq!(ahead.answer(&piece(2, 7, 100)).await, None);
        assert_eq!(ahead.answer(&piece(1, 7, 50)).await, Some(Ok(answer(7))));
        assert_eq!(ahead.answer(&piece(1, 7, 100)).await, None, "once");
        ask(1, 7);
        assert_eq!(ahead.answer(&piece(1, 7, 24)).await, None, "far more than is wanted now");
        ask(1, 7);
        assert_eq!(ahead.answer(&piece(1, 8, 100)).await, None, "another one");
        (0..100).for_each(|shard| ask(shard, 7));
        assert!(ahead.0.lock().len() <= PIECES_MAX);
        assert_eq!(ahead.answer(&piece(0, 7, 100)).await, Some(Ok(answer(7))), "nobody made room");
        let other = async { Ok(answer(9)) };
        ahead.ask(&spawner, piece(100, 9, 100), |shard| shard == ShardId(1), other);
        assert_eq!(ahead.0.lock().keys().copied().collect::<Vec<_>>(), [1, 100], "whose move is over");
    }
}
