//! Counts the messages of a gRPC request against its connection's quota before tonic buffers them.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tonic::Status;
use tonic::body::Body;

use crate::quota::{ClientQuota, Footprint, MemoryPermit};

/// The length of the prefix of a gRPC message: a compression flag and a big-endian length.
pub(crate) const PREFIX_BYTES: usize = 5;
/// The size from which a message waits for memory.
const LARGE_BYTES: usize = 256 * 1024;
/// How often a message on a command stream waits a second for memory. Its refusal ends all commands on that
/// stream, so it waits until the node has closed the connections that have stalled.
const STREAM_WAITS_MAX: usize = 10;

/// Returns `request` with a body that acquires memory for each large message.
pub(crate) fn meter(
    request: http::Request<Body>,
    quota: ClientQuota,
    footprint: Arc<Footprint>,
) -> http::Request<Body> {
    let waits_max = match request.uri().path() {
        // The gateway acquires its own permits, which last until it has replied.
        path if path.starts_with("/flotilla.v1.Kv/") => None,
        path if path.ends_with("/CommandStream") => Some(STREAM_WAITS_MAX),
        _ => Some(1),
    };
    request.map(|body| meter_body(body, quota, footprint, waits_max))
}

/// Returns `body`, whose large messages wait up to `waits_max` seconds for memory. If that is `None`, they
/// only count towards `footprint`.
pub(crate) fn meter_body(
    body: Body,
    quota: ClientQuota,
    footprint: Arc<Footprint>,
    waits_max: Option<usize>,
) -> Body {
    let reader = Reader { body, quota, footprint, waits_max, framing: Framing::default(), permit: None };
    Body::new(StreamBody::new(stream::try_unfold(reader, Reader::next_frame)))
}

struct Reader {
    body: Body,
    quota: ClientQuota,
    footprint: Arc<Footprint>,
    /// `None` if the handler acquires the memory.
    waits_max: Option<usize>,
    framing: Framing,
    /// That of the latest message, until the handler asks for the next one.
    permit: Option<MemoryPermit>,
}

impl Reader {
    async fn next_frame(mut self) -> Result<Option<(Frame<Bytes>, Self)>, Status> {
        if self.framing.remaining == 0 {
            self.permit = None;
        }
        let Some(frame) = self.body.frame().await.transpose()? else { return Ok(None) };
        let announced = frame.data_ref().and_then(|data| self.framing.advance(data));
        // tonic refuses a longer message without buffering it.
        if let Some(bytes) = announced.filter(|bytes| *bytes <= MESSAGE_BYTES_MAX) {
            self.permit = None;
            if let Some(waits_max) = self.waits_max.filter(|_| bytes >= LARGE_BYTES) {
                // Only the start of a message is buffered while it waits.
                self.footprint.record_message(LARGE_BYTES);
                self.permit = Box::pin(acquire(&self.quota, bytes, waits_max)).await?;
            }
            self.footprint.record_message(bytes);
        }
        Ok(Some((frame, self)))
    }
}

async fn acquire(
    quota: &ClientQuota,
    bytes: usize,
    waits_max: usize,
) -> Result<Option<MemoryPermit>, Status> {
    for _ in 0..waits_max {
        if !quota.is_evicted() && quota.wait_for_memory(bytes).await {
            return Ok(quota.acquire_memory(bytes));
        }
    }
    Err(Status::resource_exhausted(format!(
        "the node has no memory for a request of {bytes} bytes: send fewer large requests at a time, read the \
         responses, and retry"
    )))
}

/// A position in a sequence of gRPC messages.
#[derive(Default)]
struct Framing {
    /// The number of bytes of the next prefix that have arrived, and the last four of them.
    prefix_bytes: usize,
    length: u32,
    /// The bytes of the current message that have not arrived.
    remaining: usize,
}

impl Framing {
    /// Passes over `data`, and returns the length of the longest message whose prefix ends in it.
    fn advance(&mut self, mut data: &[u8]) -> Option<usize> {
        let mut longest = None;
        loop {
            let skipped = self.remaining.min(data.len());
            self.remaining -= skipped;
            let Some((byte, rest)) = data[skipped..].split_first() else { return longest };
            data = rest;
            self.length = (self.length << 8) | u32::from(*byte);
            self.prefix_bytes = (self.prefix_bytes + 1) % PREFIX_BYTES;
            if self.prefix_bytes == 0 {
                self.remaining = self.length as usize;
                longest = longest.max(Some(self.remaining));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt;

    use super::*;

    #[test]
    fn lengths_are_found_wherever_the_frames_end() {
        let bytes = [0, 0, 0, 0, 2, 9, 9, 1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 9];
        for frame_bytes in 1..=PREFIX_BYTES {
            let mut framing = Framing::default();
            let lengths: Vec<_> =
                bytes.chunks(frame_bytes).filter_map(|data| framing.advance(data)).collect();
            assert_eq!(lengths, [2, 0, 256]);
            assert_eq!(framing.remaining, 255);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unfinished_messages_are_refused_beyond_the_quota() {
        let quota = ClientQuota::standalone();
        let announce_8_mib = async || {
            let prefix = Ok::<_, Status>(Frame::data(Bytes::from_static(&[0, 0, 0x80, 0, 0])));
            let body = Body::new(StreamBody::new(stream::iter([prefix]).chain(stream::pending())));
            let mut body = meter(http::Request::new(body), quota.clone(), quota.footprint()).into_body();
            let frame = body.frame().await.expect("a frame");
            frame.map(|_| body).map_err(|status| status.code())
        };
        let mut unfinished = Vec::new();
        for _ in 0..4 {
            unfinished.push(announce_8_mib().await.expect("within the quota"));
        }
        assert_eq!(announce_8_mib().await.err(), Some(tonic::Code::ResourceExhausted));
        unfinished.pop();
        assert!(announce_8_mib().await.is_ok());
    }
}
