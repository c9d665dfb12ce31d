//! Fuzzes the scan cursor decoder. Cursors come back from clients, so they are untrusted.

use flotilla_proto::cursor::ScanCursor;

/// Decodes `data` as a cursor and checks that it re-encodes to the same bytes.
pub fn run(data: &[u8]) {
    let Ok(cursor) = ScanCursor::decode(data) else { return };
    let encoded = cursor.encode().expect("a decoded cursor is within the size limit");
    assert_eq!(encoded, data, "the cursor re-encodes to different bytes");
}
