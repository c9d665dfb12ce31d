//! Proves which node a registration or a heartbeat is from, even if another node has relayed it.

use flotilla_env::tls::Tls;
use flotilla_proto::ctrl_v1::{NodeHeartbeat, Register};
use flotilla_server::auth::Caller;
use prost::Message;
use tonic::Status;

/// A message in which a node speaks for itself.
pub trait Signed: Message + Default + PartialEq {
    /// Keeps the signature of one kind of message from being used for another.
    const PURPOSE: &'static str;

    /// Returns the node that the message claims to be from.
    fn sender(&self) -> u64;

    /// Returns the signed copy, which is empty without TLS.
    fn signed_copy(&self, tls: Option<&Tls>) -> Vec<Vec<u8>> {
        tls.and_then(|tls| tls.sign(Self::PURPOSE, &self.encode_to_vec())).unwrap_or_default()
    }

    /// Checks that the message is from its sender: by the connection's certificate, or else by `copy`.
    ///
    /// # Errors
    /// Fails if the caller is another node, or a relayed message has no recent signature.
    fn check_sender(&self, caller: &Caller, tls: Option<&Tls>, copy: &[Vec<u8>]) -> Result<(), Status> {
        let node = self.sender();
        caller.check_node(node)?;
        let Some(tls) = tls.filter(|_| caller.is_relayed()) else { return Ok(()) };
        match tls.verify_signed(node, Self::PURPOSE, copy).map(Self::decode) {
            Some(Ok(signed)) if signed == *self => Ok(()),
            // After a denial, a registering node would exit.
            _ => Err(Status::unavailable(format!(
                "the relayed request has no signature of node {node} from the last minute; check the clocks"
            ))),
        }
    }
}

impl Signed for Register {
    const PURPOSE: &'static str = "register";

    fn sender(&self) -> u64 {
        self.node
    }
}

impl Signed for NodeHeartbeat {
    const PURPOSE: &'static str = "heartbeat";

    fn sender(&self) -> u64 {
        self.node
    }
}
