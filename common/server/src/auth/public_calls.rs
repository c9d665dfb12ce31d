//! Bounds the memory that callers without credentials can hold through the public RPC, the health check.
//!
//! One connection can keep thousands of calls open, by not finishing their requests or not reading their
//! responses, and tonic holds a buffer for each. Refusing calls above a limit would let an attacker fail the
//! real health checks, so the oldest call is cancelled instead.

use std::collections::VecDeque;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::{AbortHandle, abortable};
use http::Response;
use http_body_util::{BodyStream, StreamBody};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

/// The number of later public calls after which an unfinished one is cancelled.
pub(crate) const PUBLIC_CALLS_MAX: usize = 1024;

/// The latest public calls, oldest first. Most of them have finished.
#[derive(Default)]
pub(crate) struct PublicCalls(Mutex<VecDeque<AbortHandle>>);

impl PublicCalls {
    /// Runs a unary call, and returns a response that holds only its own few bytes.
    pub async fn run(&self, call: impl Future<Output = Response<Body>>) -> Response<Body> {
        let (call, handle) = abortable(async {
            let (head, body) = call.await.into_parts();
            let copied =
                BodyStream::new(body).map_ok(|frame| frame.map_data(|data| Bytes::copy_from_slice(&data)));
            let frames: Vec<_> = futures::StreamExt::collect(copied).await;
            Response::from_parts(head, Body::new(StreamBody::new(futures::stream::iter(frames))))
        });
        self.add(handle);
        call.await.unwrap_or_else(|_| Status::unavailable("the request was too slow: retry").into_http())
    }

    fn add(&self, call: AbortHandle) {
        let mut calls = self.0.lock();
        calls.push_back(call);
        if calls.len() > PUBLIC_CALLS_MAX {
            calls.pop_front().inspect(|oldest| oldest.abort());
        }
    }
}
