//! The JSON encoding of keys and values.

use flotilla_checker::byte_string::ByteString;

#[test]
fn any_bytes_round_trip_through_json() {
    for bytes in [&b"plain"[..], b"", b"\0", b"\0ab", b"\xff\xfe", "\u{e9}\n\"".as_bytes()] {
        let text = ByteString::from(bytes.to_vec());
        let json = serde_json::to_string(&text).expect("serializes");
        assert_eq!(serde_json::from_str::<ByteString>(&json).expect("deserializes"), text, "{json}");
    }
    assert!(serde_json::from_str::<ByteString>("\"\\u0000abc\"").is_err());
}
