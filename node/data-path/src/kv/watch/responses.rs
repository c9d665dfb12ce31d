//! The queue of responses between the task of one poll and its gRPC stream.
//!
//! Sending never waits. A poll ends instead if its client does not read, or once it has sent as much as a
//! client has to buffer for a consumer that has stopped.

use flotilla_proto::kv_v1::ChangesResponse;
use flotilla_proto::kv_v1::feed::ShardChanges;
use flotilla_server::quota::{ClientQuota, MemoryPermit};
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// The total size of a poll's responses before its last one.
const FOLLOW_BYTES_MAX: usize = 64 * 1024;
/// What a smaller response counts as.
const RESPONSE_BYTES_MIN: usize = 1024;
/// The number of responses that may wait for the stream, including the last one.
const QUEUED_MAX: usize = 4;

/// The sending side of a poll's stream.
pub(super) struct Responses {
    /// The items are boxed, because a channel allocates space for 32 of them.
    sender: mpsc::Sender<Box<(ChangesResponse, Option<MemoryPermit>)>>,
    quota: ClientQuota,
    bytes_left: usize,
}

impl Responses {
    /// Returns both sides of a stream whose queued responses count against `quota`.
    pub fn channel(quota: ClientQuota) -> (Self, BoxStream<'static, ChangesResponse>) {
        let (sender, receiver) = mpsc::channel(QUEUED_MAX);
        let responses = Self { sender, quota, bytes_left: FOLLOW_BYTES_MAX };
        (responses, ReceiverStream::new(receiver).map(|queued| queued.0).boxed())
    }

    /// Waits until the stream has been dropped.
    pub fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        let sender = self.sender.clone();
        async move { sender.closed().await }
    }

    /// Sends a response after which the poll goes on.
    ///
    /// # Errors
    /// Returns `shards` if they have to be the last response.
    pub fn try_send(&mut self, shards: Vec<ShardChanges>) -> Result<(), Vec<ShardChanges>> {
        let response = ChangesResponse { refusal: None, shards, more: true };
        let bytes = response.encoded_len().max(RESPONSE_BYTES_MIN);
        if bytes > self.bytes_left || self.sender.capacity() <= 1 {
            return Err(response.shards);
        }
        self.bytes_left -= bytes;
        self.enqueue(response);
        Ok(())
    }

    /// Sends the last response and ends the stream.
    pub fn finish(self, response: ChangesResponse) {
        self.enqueue(response);
    }

    fn enqueue(&self, response: ChangesResponse) {
        let memory_permit = self.quota.acquire_memory(response.encoded_len());
        // There is space, so this fails only if the poll was cancelled.
        let _ = self.sender.try_send(Box::new((response, memory_permit)));
    }
}

#[cfg(test)]
mod tests {
    use flotilla_proto::kv_v1::feed::Event;

    use super::*;

    fn changes(value_bytes: usize) -> Vec<ShardChanges> {
        let events = vec![Event { value: vec![0u8; value_bytes].into(), ..Event::default() }];
        vec![ShardChanges { events, ..ShardChanges::default() }]
    }

    #[tokio::test]
    async fn poll_goes_on_for_a_bounded_number_and_size_of_responses() {
        for (value_bytes, expected) in [(1, 64), (30_000, 2), (FOLLOW_BYTES_MAX, 0)] {
            let (mut responses, mut stream) = Responses::channel(ClientQuota::standalone());
            for _ in 0..expected {
                responses.try_send(changes(value_bytes)).unwrap();
                assert!(stream.next().await.unwrap().more);
            }
            assert_eq!(responses.try_send(changes(value_bytes)), Err(changes(value_bytes)));
        }
    }

    #[tokio::test]
    async fn poll_ends_without_losing_a_response_if_its_client_does_not_read() {
        let (mut responses, stream) = Responses::channel(ClientQuota::standalone());
        while responses.try_send(changes(1)).is_ok() {}
        responses.finish(ChangesResponse::default());
        let more: Vec<bool> = stream.map(|response| response.more).collect().await;
        assert_eq!(more, [true, true, true, false]);
    }
}
