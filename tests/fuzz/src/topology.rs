//! The file in which a node remembers the cluster: with what rot makes of it, and with whatever a controller may have said.

use bytes::Bytes;
use flotilla_node::{decode_topology as decode, encode_topology as encode};
use flotilla_proto::ctrl_v1::WatchConfigResponse;
use flotilla_types::Wire;

/// The same bytes as a whole file, and as the message that a file is to hold.
pub fn run(data: &[u8]) {
    let data = Bytes::copy_from_slice(data);
    let _ = decode(data.clone());
    let Ok(message) = WatchConfigResponse::decode_from(data.clone()) else { return };
    let mut file = encode(&message);
    let topology = decode(file.clone().into()).expect("what was just written is whole");
    assert_eq!(
        *topology.config,
        message.config.unwrap_or_default(),
        "a configuration reads as it was written"
    );
    assert_eq!(
        *topology.registry,
        message.registry.unwrap_or_default(),
        "a directory reads as it was written"
    );
    let offset = data.len() % file.len();
    file[offset] ^= 1;
    assert!(decode(file.into()).is_none(), "a wrong bit at byte {offset} is not noticed");
}
