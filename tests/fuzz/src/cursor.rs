//! Fuzzes the decoders of scan and watch cursors. Cursors come back from clients, so they are untrusted.

use flotilla_client::WatchCursor;
use flotilla_proto::cursor::ScanCursor;

/// Decodes `data` as each kind of cursor and checks that it re-encodes to the same bytes.
pub fn run(data: &[u8]) {
    if let Ok(cursor) = ScanCursor::decode(data) {
        let encoded = cursor.encode().expect("a decoded cursor is within the size limit");
        assert_eq!(encoded, data, "the cursor re-encodes to different bytes");
    }
    if let Some(cursor) = str::from_utf8(data).ok().and_then(|text| text.parse::<WatchCursor>().ok()) {
        assert_eq!(cursor.to_string().as_bytes(), data, "the cursor re-encodes to different text");
    }
    // A fuzzer would rarely guess the checksum, but an attacker can compute it.
    for bytes in [data, &[data, &crc32c::crc32c(data).to_be_bytes()].concat()] {
        let Ok(cursor) = WatchCursor::from_bytes(bytes) else { continue };
        assert_eq!(cursor.to_bytes(), bytes, "the cursor re-encodes to different bytes");
        assert!(!cursor.positions().is_empty());
        assert_eq!(cursor.to_string().parse::<WatchCursor>().ok(), Some(cursor));
    }
}
