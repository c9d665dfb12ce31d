//! The gRPC metadata with which a client or a node asks a node to relay a call to another node.

/// The request metadata that holds the advertised address of the node that the call is for: its client
/// address on a client port, and its peer address on a peer port.
pub const RELAY_TO_METADATA: &str = "flotilla-relay-to";

/// The response metadata that says what the relaying node did: [`RELAYED`], [`UNREACHABLE`] or [`BROKEN`].
pub const RELAY_METADATA: &str = "flotilla-relay";

/// The response metadata that is present, with [`UNREACHABLE`], if the target's host has refused the
/// connection.
pub const REFUSED_METADATA: &str = "flotilla-relay-refused";

/// The metadata that pads a node's probe, and its response, to more than one packet.
pub const PADDING_METADATA: &str = "flotilla-padding";

/// The response is the target's.
pub const RELAYED: &str = "relayed";
/// The call was not sent to the target.
pub const UNREACHABLE: &str = "unreachable";
/// The target did not respond, but may have executed the call.
pub const BROKEN: &str = "broken";

/// Returns whether the RPC at `path` is never relayed. Raft deals with broken links itself, and the other
/// calls establish which process runs at an address, for which a relay's word is not enough.
pub fn is_direct_only(path: &str) -> bool {
    path.starts_with("/flotilla.raft.")
        || matches!(
            path,
            "/flotilla.bootstrap.v1.BootstrapService/Identify"
                | "/flotilla.bootstrap.v1.BootstrapService/AcceptPlan"
        )
}
