//! The gRPC metadata with which a client asks a node to relay a call to another node.

/// The request metadata that holds the advertised client address of the node that the call is for.
pub const RELAY_TO_METADATA: &str = "flotilla-relay-to";

/// The response metadata that says what the relaying node did: [`RELAYED`], [`UNREACHABLE`] or [`BROKEN`].
pub const RELAY_METADATA: &str = "flotilla-relay";

/// The response is the target's.
pub const RELAYED: &str = "relayed";
/// The call was not sent to the target.
pub const UNREACHABLE: &str = "unreachable";
/// The target did not respond, but may have executed the call.
pub const BROKEN: &str = "broken";
