//! A protobuf codec for tonic that reserves the buffer before it encodes a message, and refuses a request
//! with unknown or too many fields.
//!
//! tonic's own encoder grows the buffer on demand. A small field after megabytes of rows, such as a checksum,
//! then doubles the buffer and copies all the rows.
//!
//! An empty element of a repeated field takes two bytes on the wire and a whole struct in memory, so a
//! request within the size limit could decode to gigabytes before any handler counts its elements.

use std::any::TypeId;
use std::marker::PhantomData;

use bytes::{Buf, Bytes};
use flotilla_types::limits::TxnLimits;
use prost::Message;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::kv_v1::{LargeCommandRequest, TxnStepsRequest, TxnStepsResponse};
use crate::schema::{self, RpcMessage};
use crate::v1::ErrorReason;

/// The maximum number of fields in a request, at any depth. The largest transaction has five for each of its
/// 32,768 operations, and may share its message with small ones.
const REQUEST_FIELDS_MAX: usize = 256 * 1024;
/// The same for the requests of `TxnService`, which carry large transactions and which only nodes may send.
const LARGE_REQUEST_FIELDS_MAX: usize = 8 * TxnLimits::LARGE.ops();
/// The size up to which such a request is encoded and decoded on an async worker thread.
const INLINE_BYTES_MAX: usize = 1024 * 1024;

/// A codec that encodes `T` and decodes `U`. It also serves as its own [`Encoder`] and [`Decoder`].
pub(crate) struct ReservingCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for ReservingCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T: Message + 'static, U: RpcMessage> Codec for ReservingCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self::default()
    }

    fn decoder(&mut self) -> Self {
        Self::default()
    }
}

impl<T, U: RpcMessage> Decoder for ReservingCodec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode(buffer).map(Some)
    }
}

/// Returns whether a message of type `M` may carry a large transaction. Only nodes exchange those.
fn may_be_large<M: 'static>() -> bool {
    [TypeId::of::<LargeCommandRequest>(), TypeId::of::<TxnStepsRequest>(), TypeId::of::<TxnStepsResponse>()]
        .contains(&TypeId::of::<M>())
}

/// Runs `work` on a message of type `M` and `bytes`. A node may have only one worker thread, whose heartbeats
/// a large transaction must not delay. This repeats `blocking_if`, because this crate may not depend on
/// `flotilla-resources`.
fn leave_worker_if_large<M: 'static, T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    let has_threads =
        || Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
    if bytes > INLINE_BYTES_MAX && may_be_large::<M>() && has_threads() {
        block_in_place(work)
    } else {
        work()
    }
}

/// Decodes a message, and refuses a request that has unknown or too many fields.
pub(crate) fn decode<U: RpcMessage>(buffer: &mut impl Buf) -> Result<U, Status> {
    let encoded = buffer.copy_to_bytes(buffer.remaining());
    leave_worker_if_large::<U, _>(encoded.len(), || decode_checked(encoded))
}

fn decode_checked<U: RpcMessage>(encoded: Bytes) -> Result<U, Status> {
    let fields_max = if may_be_large::<U>() { LARGE_REQUEST_FIELDS_MAX } else { REQUEST_FIELDS_MAX };
    // A field takes two steps: its tag, and its value or length.
    let steps = if U::SCHEMA.is_some() { 2 * fields_max + 1 } else { usize::MAX };
    let mut limited = StepLimit { buffer: encoded.clone(), steps };
    let message = U::decode(&mut limited);
    if limited.steps == 0 {
        return Err(refusal(format!(
            "the request has more than the limit of {fields_max} fields: send several requests"
        )));
    }
    let mut message = message.map_err(|error| Status::internal(error.to_string()))?;
    if let Some(schema) = U::SCHEMA
        && let Err(unknown) = schema::check(schema, &encoded)
        && schema::empty_unknown_elements(&mut message, schema, &encoded).is_none()
    {
        return Err(refusal(format!(
            "this node does not know {unknown}: leave it out of the request, or upgrade the cluster"
        )));
    }
    Ok(message)
}

/// Returns the status of a request that no handler has seen.
fn refusal(message: String) -> Status {
    crate::not_applied(ErrorReason::InvalidArgument, Status::invalid_argument(message))
}

/// A buffer that can be advanced only `steps` times. After that it shows an invalid varint in place of its
/// contents, which makes prost stop at the next tag. prost has no such limit of its own.
struct StepLimit<B> {
    buffer: B,
    steps: usize,
}

impl<B: Buf> Buf for StepLimit<B> {
    fn remaining(&self) -> usize {
        self.buffer.remaining()
    }

    fn chunk(&self) -> &[u8] {
        const INVALID: &[u8] = &[0xff; 4096];
        if self.steps == 0 { &INVALID[..self.remaining().min(INVALID.len())] } else { self.buffer.chunk() }
    }

    fn advance(&mut self, count: usize) {
        self.steps = self.steps.saturating_sub(1);
        self.buffer.advance(count);
    }

    fn copy_to_bytes(&mut self, len: usize) -> Bytes {
        self.buffer.copy_to_bytes(len)
    }
}

impl<T: Message + 'static, U> Encoder for ReservingCodec<T, U> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, message: T, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        encode(message, buffer);
        Ok(())
    }
}

/// Reserves space for a message and encodes it.
pub(crate) fn encode<T: Message + 'static>(message: T, buffer: &mut EncodeBuf<'_>) {
    let bytes = message.encoded_len();
    leave_worker_if_large::<T, _>(bytes, move || {
        buffer.reserve(bytes);
        message.encode_raw(buffer);
    });
}
