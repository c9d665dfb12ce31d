//! Fuzzes the JSON mapping of the etcd API.

use flotilla_etcd::json::{decode, encode};

/// Together, these requests contain every kind of field. Only append to them.
const MESSAGES: [&str; 4] = [
    "etcdserverpb.TxnRequest",
    "etcdserverpb.WatchRequest",
    "etcdserverpb.LeaseGrantRequest",
    "etcdserverpb.AuthenticateRequest",
];

/// Parses `data` as the request that its first byte selects, and checks that it survives a round trip.
pub fn run(data: &[u8]) {
    let Some((choice, json)) = data.split_first() else { return };
    let name = MESSAGES[usize::from(*choice) % MESSAGES.len()];
    let Ok(message) = decode(name, json) else { return };
    // Protobuf has a lower limit on nesting than JSON.
    let Ok(printed) = encode(name, message.clone()) else { return };
    assert_eq!(decode(name, &printed).ok(), Some(message), "the request changed in a round trip");
}
