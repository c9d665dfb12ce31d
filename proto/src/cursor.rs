//! The opaque cursor that a scan returns for its next page.
//!
//! A cursor is neither replicated nor stored, and applications must not interpret it. The Rust client does,
//! to merge a list with a watch. It is a version byte followed by bincode.

use bincode::Options;
use serde::{Deserialize, Serialize};

/// The format version, which is the first byte of every cursor.
const VERSION: u8 = 2;
/// The maximum size of a cursor: the longest key plus encoding overhead.
const CURSOR_BYTES_MAX: u64 = flotilla_types::limits::KEY_BYTES_MAX as u64 + 64;

/// The position at which a scan continues.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScanCursor {
    /// The first key of the next page.
    pub key: Vec<u8>,
}

/// The error for an invalid scan cursor.
#[derive(Debug, thiserror::Error)]
pub enum CursorError {
    /// The cursor has another format version.
    #[error("scan cursor has version {0}, but this node supports version {VERSION}: restart the scan")]
    Version(u8),
    /// The cursor is malformed or too long.
    #[error("scan cursor is malformed or longer than {CURSOR_BYTES_MAX} bytes: restart the scan")]
    Malformed(#[source] Option<bincode::Error>),
}

fn codec() -> impl Options {
    bincode::DefaultOptions::new().with_fixint_encoding().with_limit(CURSOR_BYTES_MAX)
}

impl ScanCursor {
    /// Encodes the cursor.
    ///
    /// # Errors
    /// Returns [`CursorError::Malformed`] if the key is too long.
    pub fn encode(&self) -> Result<Vec<u8>, CursorError> {
        let body = codec().serialize(self).map_err(|error| CursorError::Malformed(Some(error)))?;
        Ok([&[VERSION], body.as_slice()].concat())
    }

    /// Decodes a cursor. The input may be untrusted, because the size limit bounds the allocation.
    ///
    /// # Errors
    /// Returns [`CursorError::Version`] for another format version, and [`CursorError::Malformed`] if `bytes`
    /// is empty, malformed or too long.
    pub fn decode(bytes: &[u8]) -> Result<Self, CursorError> {
        let (version, body) = bytes.split_first().ok_or(CursorError::Malformed(None))?;
        if *version != VERSION {
            return Err(CursorError::Version(*version));
        }
        codec().deserialize(body).map_err(|error| CursorError::Malformed(Some(error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trips_and_refuses_foreign_bytes() {
        let cursor = ScanCursor { key: vec![0, 255, 9] };
        let bytes = cursor.encode().expect("encode");
        assert_eq!(ScanCursor::decode(&bytes).expect("decode"), cursor);
        assert!(matches!(ScanCursor::decode(&[9, 9]), Err(CursorError::Version(9))));
        assert!(ScanCursor::decode(&[]).is_err() && ScanCursor::decode(&bytes[..bytes.len() - 1]).is_err());
        let huge = [&[VERSION][..], &u64::MAX.to_le_bytes()].concat();
        assert!(ScanCursor::decode(&huge).is_err());
    }
}
