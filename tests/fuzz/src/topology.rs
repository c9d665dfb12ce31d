//! Fuzzes the file in which a node caches the topology, with corrupt files and arbitrary controller
//! responses.

use bytes::Bytes;
use flotilla_node::{decode_topology as decode, encode_topology as encode};
use flotilla_proto::ctrl_v1::WatchConfigResponse;
use flotilla_types::Wire;

/// Decodes `data` as a topology file, then as a controller response. A valid response must survive a round
/// trip through the file format, and a flipped bit in that file must be detected.
pub fn run(data: &[u8]) {
    let data = Bytes::copy_from_slice(data);
    let _ = decode(data.clone());
    let Ok(message) = WatchConfigResponse::decode_from(data.clone()) else { return };
    let mut file = encode(&message);
    let topology = decode(file.clone().into()).expect("a freshly written file is valid");
    assert_eq!(*topology.config, message.config.unwrap_or_default(), "the config changed in a round trip");
    assert_eq!(
        *topology.registry,
        message.registry.unwrap_or_default(),
        "the registry changed in a round trip"
    );
    let offset = data.len() % file.len();
    file[offset] ^= 1;
    assert!(decode(file.into()).is_none(), "a flipped bit at byte {offset} was not detected");
}
