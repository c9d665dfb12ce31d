//! The receiving side of a call: buffered unary responses and the frames of streams.

use std::sync::Arc;

use bytes::Bytes;
use flotilla_env::net::CallError;
use futures::stream;
use http::{HeaderMap, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::DropGuard;
use tonic::body::Body;

use super::call::{Connection, Direction, reset_error};

/// A frame that has been sent but not delivered.
pub(super) struct InFlightFrame {
    pub deliver_at: Instant,
    pub sent_ns: u64,
    pub frame: Frame<Bytes>,
    /// Whether more chunks of the same frame follow.
    pub is_partial: bool,
}

/// A complete unary response.
pub(super) struct BufferedResponse {
    parts: http::response::Parts,
    data: Bytes,
    trailers: Option<HeaderMap>,
}

impl BufferedResponse {
    /// Reads a whole response. Returns `None` if its body fails.
    pub async fn collect(response: Response<Body>) -> Option<Self> {
        let (parts, body) = response.into_parts();
        let collected = body.collect().await.ok()?;
        let trailers = collected.trailers().cloned();
        Some(Self { parts, data: collected.to_bytes(), trailers })
    }

    /// Returns the encoded body.
    pub fn data(&self) -> &[u8] {
        &self.data
    }

    /// Converts the buffer back into an HTTP response.
    pub fn into_response(self) -> Response<Body> {
        let data = (!self.data.is_empty()).then(|| Frame::data(self.data));
        let frames = data.into_iter().chain(self.trailers.map(Frame::trailers));
        let frames = frames.map(Ok::<_, CallError>).collect::<Vec<_>>();
        Response::from_parts(self.parts, Body::new(StreamBody::new(stream::iter(frames))))
    }
}

/// The receiving end of one direction of a stream.
pub(super) struct FrameReceiver {
    pub conn: Arc<Connection>,
    pub frames: mpsc::Receiver<InFlightFrame>,
    pub direction: Direction,
    /// Resets the call when the receiver is dropped.
    pub guard: Option<DropGuard>,
}

impl FrameReceiver {
    /// Returns a body that yields each frame at its delivery time.
    pub fn into_body(self) -> Body {
        let frames = stream::unfold(Some(self), |receiver| async move {
            let mut receiver = receiver?;
            match receiver.next().await {
                None => None,
                Some(Ok(frame)) => Some((Ok(frame), Some(receiver))),
                Some(Err(error)) => Some((Err(error), None)),
            }
        });
        Body::new(StreamBody::new(frames))
    }

    async fn next(&mut self) -> Option<Result<Frame<Bytes>, CallError>> {
        let Self { conn, frames, direction, .. } = self;
        let mut next = None;
        let delivery = async {
            next = frames.recv().await;
            if let Some(arrival) = &next {
                sleep_until(arrival.deliver_at).await;
                conn.wait_unblocked(*direction).await;
            }
        };
        let is_reset = tokio::select! {
            biased;
            () = conn.broken.cancelled() => true,
            () = delivery => false,
        };
        if is_reset {
            // A process that resumes reads what its socket has received, and only then the reset.
            next = next.or_else(|| frames.try_recv().ok());
            if !next.as_ref().is_some_and(|arrival| conn.is_buffered(*direction, arrival.deliver_at)) {
                return Some(Err(reset_error()));
            }
            conn.net.count("read_after_pause");
        }
        let arrival = next?;
        if arrival.is_partial {
            *self.conn.last_progress.lock() = Some(Instant::now());
        }
        let data = arrival.frame.data_ref().map_or(&[][..], |data| &data[..]);
        self.conn.record_arrival(self.direction, arrival.sent_ns, data);
        Some(Ok(arrival.frame))
    }
}
