//! Fuzzes the decoders for Redis replies: those to commands that one node has forwarded to another, and those
//! of the source of `flotilla import`.

use bytes::Bytes;
use flotilla_redis::reencode_outcome;

/// Decodes `data` as each kind of reply. A forwarded one must survive a round trip.
pub fn run(data: &[u8]) {
    if let Some(encoded) = reencode_outcome(Bytes::copy_from_slice(data)) {
        assert_eq!(reencode_outcome(encoded.clone()), Some(encoded), "the replies changed in a round trip");
    }
    if let Ok(text) = str::from_utf8(data) {
        flotilla_cli::parse_source_reply(text);
    }
}
