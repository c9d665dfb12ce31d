//! Sends and serves unary calls with type-erased messages, so that tonic's code for them is compiled once.
//!
//! tonic's framing, compression and error handling are generic over the request and response types, and would
//! be compiled again for every method, in every crate that uses it. `build.rs` therefore makes the generated
//! stubs call this module. That costs a few small allocations per call. Streams keep their types.

use std::any::Any;

use bytes::Bytes;
use prost::Message;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::codegen::{Body as HttpBody, BoxFuture, StdError, http};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

use crate::codec;
use crate::schema::RpcMessage;

/// The size of the two buffers that tonic allocates for each call. They grow to fit the message, and a
/// decoded value keeps its buffer, so tonic's 8 KiB would mostly be waste.
const BUFFER_BYTES: usize = 512;

/// A decoded message.
pub(crate) struct Incoming(Box<dyn Any + Send + Sync>);

/// A function that encodes a message.
pub(crate) struct Outgoing(Box<dyn FnOnce(&mut EncodeBuf<'_>) + Send + Sync>);

fn outgoing(message: impl Message + 'static) -> Outgoing {
    Outgoing(Box::new(move |buffer| codec::encode(message, buffer)))
}

fn downcast<M: 'static>(message: Incoming) -> M {
    *message.0.downcast().expect("the codec was created for this type")
}

/// A codec that encodes any message and decodes messages of one type.
#[derive(Clone, Copy)]
pub(crate) struct ErasedCodec {
    decode: fn(&mut DecodeBuf<'_>) -> Result<Incoming, Status>,
}

impl ErasedCodec {
    fn new<M: RpcMessage>() -> Self {
        Self { decode: |buffer| Ok(Incoming(Box::new(codec::decode::<M>(buffer)?))) }
    }

    /// Returns the codec that decodes the requests of `method`.
    pub fn for_method<M: RpcMessage>(_method: &impl UnaryService<M>) -> Self {
        Self::new::<M>()
    }
}

impl Codec for ErasedCodec {
    type Encode = Outgoing;
    type Decode = Incoming;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for ErasedCodec {
    type Item = Outgoing;
    type Error = Status;

    fn encode(&mut self, Outgoing(encode): Outgoing, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        encode(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BUFFER_BYTES)
    }
}

impl Decoder for ErasedCodec {
    type Item = Incoming;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Incoming>, Status> {
        (self.decode)(buffer).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, BUFFER_BYTES)
    }
}

type Reply = BoxFuture<Response<Outgoing>, Status>;

/// A server's method. It must be served with the codec from [`ErasedCodec::for_method`].
pub(crate) struct ErasedMethod(Box<dyn FnMut(Request<Incoming>) -> Reply + Send>);

impl ErasedMethod {
    pub fn new<M: 'static, S>(mut method: S) -> Self
    where
        S: UnaryService<M, Response: Message, Future: Send> + Send + 'static,
    {
        Self(Box::new(move |request| {
            let reply = method.call(request.map(downcast));
            Box::pin(async move { Ok(reply.await?.map(outgoing)) })
        }))
    }
}

impl UnaryService<Incoming> for ErasedMethod {
    type Response = Outgoing;
    type Future = Reply;

    fn call(&mut self, request: Request<Incoming>) -> Reply {
        self.0(request)
    }
}

/// Calls the unary method at `path`.
pub(crate) async fn call<S, M: RpcMessage>(
    client: &mut tonic::client::Grpc<S>,
    request: Request<impl Message + 'static>,
    path: http::uri::PathAndQuery,
) -> Result<Response<M>, Status>
where
    S: GrpcService<Body, ResponseBody: HttpBody<Data = Bytes, Error: Into<StdError>> + Send + 'static>,
{
    let response = client.unary(request.map(outgoing), path, ErasedCodec::new::<M>()).await?;
    Ok(response.map(downcast))
}
