//! Reads the messages of a request's body, whether it is gRPC or JSON.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use flotilla_gateway::{Error, Reason};
use flotilla_server::quota::{ClientQuota, MemoryPermit};
use futures::{StreamExt, stream};
use http_body::Body as _;
use http_body_util::{BodyExt, StreamBody};
use parking_lot::Mutex;
use serde::de::IgnoredAny;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::{Code, Status};

use super::methods::Messages;
use super::{Format, PREFIX_BYTES};
use crate::error::{self, refused};
use crate::json;

/// The limit on one JSON message of a stream. It is parsed again whenever more of it arrives.
const STREAMED_JSON_BYTES_MAX: usize = 32 * 1024;
/// The size from which JSON waits for memory. The listener does that for gRPC.
const COUNTED_BYTES_MIN: usize = 128 * 1024;
/// For how long the rest of a refused request is discarded.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// Passes `body` to `call`, and then reads what that has dropped. HTTP/2 resets a request that is answered
/// before its end, and curl reports the reset instead of the response.
pub(super) async fn discarding_the_rest<F: Future>(body: Body, call: impl FnOnce(Body) -> F) -> F::Output {
    let shared = Arc::new(Mutex::new(body));
    let lent = shared.clone();
    let frames = stream::poll_fn(move |cx| Pin::new(&mut *lent.lock()).poll_frame(cx));
    let output = call(Body::new(StreamBody::new(frames))).await;
    if let Some(mut rest) = Arc::into_inner(shared).map(Mutex::into_inner) {
        let _ = timeout(DISCARD_TIMEOUT, async { while let Some(Ok(_)) = rest.frame().await {} }).await;
    }
    output
}

/// Decodes a request. Unknown fields are ignored, because newer clients send some to every etcd.
pub(super) fn decode<M: prost::Message + Default>(request: Bytes) -> Result<M, Status> {
    M::decode(request)
        .map_err(|error| refused(Code::InvalidArgument, format!("the request is malformed: {error}")))
}

/// The unread messages of one request. It holds the memory permit of the latest, until it is dropped.
pub(super) struct Requests {
    body: Body,
    format: Format,
    quota: ClientQuota,
    /// The limit on a message in its protobuf encoding. JSON may have twice as much.
    bytes_max: usize,
    buffer: BytesMut,
    memory: Option<MemoryPermit>,
}

impl Requests {
    pub fn new(body: Body, format: Format, quota: ClientQuota, bytes_max: usize) -> Self {
        Self { body, format, quota, bytes_max, buffer: BytesMut::new(), memory: None }
    }

    /// Returns the message of a method that takes one.
    pub async fn only(&mut self) -> Result<Bytes, Status> {
        let Format::Json { method, .. } = self.format.clone() else {
            let missing = || refused(Code::InvalidArgument, "the request has no message: send exactly one");
            return self.next_grpc().await?.ok_or_else(missing);
        };
        let bytes_max = 2 * self.bytes_max;
        loop {
            let rest = self.body.size_hint();
            let bytes = self.buffer.len().saturating_add(usize::try_from(rest.lower()).unwrap_or(usize::MAX));
            if bytes > bytes_max {
                return Err(too_large());
            }
            if bytes >= COUNTED_BYTES_MIN && self.memory.is_none() {
                self.acquire_memory(if rest.exact().is_some() { bytes } else { bytes_max }).await?;
            }
            if !self.read().await? {
                return json::decode(method.input().full_name(), &self.buffer);
            }
        }
    }

    /// Returns the messages of a method that takes any number.
    pub fn into_stream(self) -> Messages<Bytes> {
        let next = |mut requests: Self| async move {
            let message = match requests.format.clone() {
                Format::Grpc => requests.next_grpc().await?,
                Format::Json { method, .. } => requests.next_json(method.input().full_name()).await?,
            };
            // A watcher keeps its keys, and they must not keep the buffer.
            Ok(message.map(|message| (Bytes::copy_from_slice(&message), requests)))
        };
        stream::try_unfold(self, next).fuse().boxed()
    }

    async fn acquire_memory(&mut self, bytes: usize) -> Result<(), Status> {
        if !self.quota.wait_for_memory(bytes).await {
            let message = format!("the node has no memory for a request of {bytes} bytes: retry");
            return Err(error::of_gateway(Error::new(Reason::Overloaded, message)));
        }
        self.memory = self.quota.acquire_memory(bytes);
        Ok(())
    }

    /// Adds the body's next frame to the buffer, or returns false at its end.
    async fn read(&mut self) -> Result<bool, Status> {
        let Some(frame) = self.body.frame().await.transpose()? else {
            // An HTTP/1.1 connection times out as long as the body of its request exists.
            self.body = Body::empty();
            return Ok(false);
        };
        self.buffer.extend_from_slice(&frame.into_data().unwrap_or_default());
        Ok(true)
    }

    async fn next_grpc(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some(&[is_compressed, length @ ..]) = self.buffer.first_chunk::<PREFIX_BYTES>() {
                let length = u32::from_be_bytes(length) as usize;
                // The listener has already inflated gzip.
                if is_compressed != 0 {
                    return Err(refused(
                        Code::Unimplemented,
                        "the request's compression is unknown: use gzip",
                    ));
                }
                if length > self.bytes_max {
                    let message =
                        format!("grpc: received message larger than max ({length} vs. {})", self.bytes_max);
                    return Err(refused(Code::ResourceExhausted, message));
                }
                if self.buffer.len() >= PREFIX_BYTES + length {
                    self.buffer.advance(PREFIX_BYTES);
                    return Ok(Some(self.buffer.split_to(length).freeze()));
                }
            }
            if !self.read().await? {
                return self.at_end();
            }
        }
    }

    async fn next_json(&mut self, name: &str) -> Result<Option<Bytes>, Status> {
        loop {
            // The parser calls a number that lacks its next digit invalid, and not incomplete.
            let may_lack_digit = self.buffer.last().is_some_and(|byte| b"+-.eE".contains(byte));
            let mut values = serde_json::Deserializer::from_slice(&self.buffer).into_iter::<IgnoredAny>();
            match (values.next(), values.byte_offset()) {
                (Some(Ok(_)), end) => return json::decode(name, &self.buffer.split_to(end)).map(Some),
                (Some(Err(error)), _) if !error.is_eof() && !may_lack_digit => {
                    return Err(json::malformed(&error));
                }
                (Some(Err(_)), _) if self.buffer.len() > STREAMED_JSON_BYTES_MAX => return Err(too_large()),
                (Some(Err(_)), _) => {}
                (None, _) => self.buffer.clear(),
            }
            if !self.read().await? {
                return self.at_end();
            }
        }
    }

    fn at_end(&self) -> Result<Option<Bytes>, Status> {
        match self.buffer.is_empty() {
            true => Ok(None),
            false => Err(refused(Code::InvalidArgument, "the request ends within a message")),
        }
    }
}

fn too_large() -> Status {
    refused(Code::InvalidArgument, "etcdserver: request is too large")
}
