//! The encoding of replicated values.
//!
//! Commands and responses are protobuf messages, so fields can be added later.

use bytes::Bytes;
use prost::Message;

use crate::cluster_version::Unsupported;

/// A decoding failure, caused by corruption or by a newer format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot decode {type_name}: {detail}")]
pub struct WireError {
    /// The type that was expected.
    pub type_name: &'static str,
    /// The decoder's error message.
    pub detail: String,
}

/// A value that can be replicated. Decoding its encoding must yield an equal value.
pub trait Wire: Sized {
    /// Appends the encoding of this value to `buffer`.
    fn encode_to(&self, buffer: &mut Vec<u8>);

    /// Decodes a value from all of `bytes`. Its `Bytes` fields share the memory of the input.
    ///
    /// # Errors
    /// Returns a [`WireError`] if `bytes` is not a valid encoding.
    fn decode_from(bytes: Bytes) -> Result<Self, WireError>;

    /// Returns the encoding of this value.
    fn to_bytes(&self) -> Bytes {
        let mut buffer = Vec::new();
        self.encode_to(&mut buffer);
        buffer.into()
    }

    /// Returns the length of the encoding in bytes.
    fn bytes_len(&self) -> usize {
        self.to_bytes().len()
    }
}

impl<T: Message + Default> Wire for T {
    fn encode_to(&self, buffer: &mut Vec<u8>) {
        buffer.reserve(self.encoded_len());
        self.encode_raw(buffer);
    }

    fn decode_from(bytes: Bytes) -> Result<Self, WireError> {
        T::decode(bytes)
            .map_err(|error| WireError { type_name: std::any::type_name::<T>(), detail: error.to_string() })
    }

    fn bytes_len(&self) -> usize {
        self.encoded_len()
    }
}

/// A failure of [`decode_strict`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StrictError {
    /// The bytes are not a valid encoding.
    #[error(transparent)]
    Malformed(#[from] WireError),
    /// The bytes are from a later release.
    #[error(transparent)]
    Unsupported(#[from] Unsupported),
}

/// Decodes a value that a node has encoded, without losing any of it.
///
/// Protobuf decoding drops unknown fields, which shows as a shorter encoded length. That test does not suit
/// the messages of clients, whose encoders may write default values.
///
/// # Errors
/// Fails if `bytes` is malformed, or has fields that this build does not know.
pub fn decode_strict<T: Wire>(bytes: Bytes) -> Result<T, StrictError> {
    let len = bytes.len();
    let value = T::decode_from(bytes)?;
    if value.bytes_len() != len {
        return Err(Unsupported::UnknownFields(std::any::type_name::<T>()).into());
    }
    Ok(value)
}
