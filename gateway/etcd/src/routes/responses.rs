//! Writes replies and errors as gRPC or as JSON.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use flotilla_env::pausable_process::Process;
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, StatusCode};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::{Code, Status};

use super::methods::Messages;
use super::{Format, PREFIX_BYTES, Response};
use crate::json;

/// The size up to which the replies of a stream that are ready share a frame.
const BATCH_BYTES: usize = 32 * 1024;
/// The size from which a reply is encoded on a thread of its own and sent in parts. As one frame, all of it
/// would count against the connection's memory until its last byte was written.
const LARGE_BYTES: usize = 2 << 20;
const PART_BYTES: usize = 256 * 1024;
/// How long a client may take to read one part.
const PART_TIMEOUT: Duration = Duration::from_secs(10);

/// A response message of any type.
pub(super) type Reply = Box<dyn Encode>;

/// The part of [`prost::Message`] that a trait object can have.
pub(super) trait Encode: Send {
    fn bytes(&self) -> usize;
    fn append_to(&self, buffer: &mut Vec<u8>);
}

impl<M: prost::Message> Encode for M {
    fn bytes(&self) -> usize {
        self.encoded_len()
    }

    fn append_to(&self, buffer: &mut Vec<u8>) {
        self.encode_raw(buffer);
    }
}

pub(super) fn reply(message: impl prost::Message + 'static) -> Reply {
    Box::new(message)
}

/// Returns a response whose body is `text`.
pub(super) fn page(status: StatusCode, content_type: &'static str, text: impl Into<Bytes>) -> Response {
    let mut response = with_type(content_type, Body::new(Full::new(text.into())));
    *response.status_mut() = status;
    response
}

pub(super) fn json_page(status: StatusCode, value: &serde_json::Value) -> Response {
    page(status, "application/json", value.to_string())
}

pub(super) fn json_error(status: &Status) -> Response {
    json_page(json::http_status(status.code()), &json::error(status))
}

fn with_type(content_type: &'static str, body: Body) -> Response {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

impl Format {
    /// Returns the response with the one `reply` of a call.
    pub(super) async fn unary(self, reply: Reply) -> Result<Response, Status> {
        let bytes = reply.bytes();
        if bytes >= LARGE_BYTES {
            return Box::pin(self.in_parts(reply, bytes)).await;
        }
        let data = self.frame(self.encode(&*reply, bytes)?);
        Ok(match self {
            Self::Grpc => self.response(stream::iter([Ok(Frame::data(data)), self.end(&Status::ok(""))])),
            Self::Json { .. } => page(StatusCode::OK, "application/json", data),
        })
    }

    /// Sends a large reply. It holds the memory permit of its read, so it lives until all of it is sent, or
    /// the client has stopped reading.
    async fn in_parts(self, reply: Reply, bytes: usize) -> Result<Response, Status> {
        let format = self.clone();
        let encoding = Process::current().spawn_blocking(move || (format.encode(&*reply, bytes), reply));
        let (encoded, reply) =
            encoding.await.map_err(|_| Status::unavailable("the node is shutting down"))?;
        let encoded = encoded?;
        let parts = encoded.len().div_ceil(PART_BYTES);
        let (sender, mut receiver) = mpsc::channel(1);
        let format = self.clone();
        Process::current().spawn(async move {
            let _reply = reply;
            for part in encoded.chunks(PART_BYTES) {
                if sender.send_timeout(format.frame(part.to_vec()), PART_TIMEOUT).await.is_err() {
                    return;
                }
            }
        });
        let data = stream::poll_fn(move |cx| {
            let abandoned = || Status::unavailable("the client has stopped reading a large response");
            receiver.poll_recv(cx).map(|part| Some(part.map(Frame::data).ok_or_else(abandoned)))
        });
        let end = matches!(self, Self::Grpc).then(|| self.end(&Status::ok("")));
        Ok(self.response(data.take(parts).chain(stream::iter(end))))
    }

    /// Returns the response that has `replies`, until one is an error or `ending` resolves.
    pub(super) fn stream(self, replies: Messages<Reply>, ending: BoxFuture<'static, Status>) -> Response {
        let batches = Batches { format: self.clone(), replies, ending, status: None };
        self.response(stream::unfold(Some(batches), |batches| async move {
            let mut batches = batches?;
            Some(match poll_fn(|cx| batches.poll_next(cx)).await {
                Ok(data) => (Ok(Frame::data(data)), Some(batches)),
                Err(status) => (batches.format.end(&status), None),
            })
        }))
    }

    fn response(
        &self,
        frames: impl Stream<Item = Result<Frame<Bytes>, Status>> + Send + 'static,
    ) -> Response {
        let content_type = if matches!(self, Self::Grpc) { "application/grpc" } else { "application/json" };
        with_type(content_type, Body::new(StreamBody::new(frames)))
    }

    /// Returns `reply`, whose protobuf encoding has `bytes`, as one message.
    fn encode(&self, reply: &dyn Encode, bytes: usize) -> Result<Vec<u8>, Status> {
        let mut buffer = Vec::with_capacity(PREFIX_BYTES + bytes);
        let Self::Json { method, .. } = self else {
            let length = u32::try_from(bytes).map_err(|_| Status::internal("the response exceeds 4 GiB"))?;
            buffer.push(0);
            buffer.extend(length.to_be_bytes());
            reply.append_to(&mut buffer);
            return Ok(buffer);
        };
        reply.append_to(&mut buffer);
        let text = json::encode(method.output().full_name(), buffer.into())?;
        Ok(if method.is_server_streaming() { [b"{\"result\":", &text[..], b"}\n"].concat() } else { text })
    }

    fn frame(&self, data: Vec<u8>) -> Bytes {
        match self {
            Self::Json { counted_by: Some(quota), .. } => quota.track(data.into()),
            _ => data.into(),
        }
    }

    /// Returns the last frame of a response that ends with `status`.
    fn end(&self, status: &Status) -> Result<Frame<Bytes>, Status> {
        match self {
            Self::Grpc => {
                let mut trailers = HeaderMap::new();
                status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
            }
            Self::Json { .. } if status.code() == Code::Ok => Ok(Frame::data(Bytes::new())),
            Self::Json { .. } => Ok(Frame::data(format!("{}\n", json::stream_error(status)).into())),
        }
    }
}

/// Turns the replies of a stream into frames.
struct Batches {
    format: Format,
    replies: Messages<Reply>,
    ending: BoxFuture<'static, Status>,
    /// How the stream has ended, once it has.
    status: Option<Status>,
}

impl Batches {
    /// Returns the next frame, or the status at the end. `ending` comes first, so that a caller who has lost
    /// access gets nothing more.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<Bytes, Status>> {
        if self.status.is_none()
            && let Poll::Ready(status) = self.ending.poll_unpin(cx)
        {
            self.status = Some(status);
        }
        // Clients of the JSON API parse each chunk as one message.
        let bytes_max = if matches!(self.format, Format::Grpc) { BATCH_BYTES } else { 1 };
        let mut batch = Vec::new();
        while self.status.is_none() && batch.len() < bytes_max {
            let Poll::Ready(reply) = self.replies.poll_next_unpin(cx) else { break };
            let reply = reply.unwrap_or_else(|| Err(Status::ok("")));
            match reply.and_then(|reply| self.format.encode(&*reply, reply.bytes())) {
                Ok(message) if batch.is_empty() => batch = message,
                Ok(message) => batch.extend(message),
                Err(status) => self.status = Some(status),
            }
        }
        match batch.is_empty() {
            true => self.status.take().map_or(Poll::Pending, |status| Poll::Ready(Err(status))),
            false => Poll::Ready(Ok(self.format.frame(batch))),
        }
    }
}
