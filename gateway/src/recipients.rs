//! Finds the node that a call to an address is for.
//!
//! A new node may take over the addresses of a dead one, whose record stays in the registry until an operator
//! removes it. The registry does not say which of the two runs. A call that named the dead one would fail
//! the check of the TLS certificate.

use std::collections::BTreeMap;

use flotilla_env::connections::{NODE_METADATA, is_from_wrong_server};
use flotilla_env::net::CallError;
use flotilla_proto::ctrl_v1::NodeRecord;
use http::{HeaderMap, Response};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::body::Body;

/// Remembers when a call to each node last failed, by node id.
#[derive(Default)]
pub(crate) struct Recipients(Mutex<BTreeMap<u64, Instant>>);

impl Recipients {
    /// Chooses among `holders`, the nodes that have registered one address, the one that has gone longest
    /// without a failure. Names it in `headers`, unless another holder may answer at its peer address.
    pub fn choose<'a>(&self, holders: &[&'a NodeRecord], headers: &mut HeaderMap) -> Option<&'a NodeRecord> {
        let failures = self.0.lock();
        // A replacement usually has the higher id.
        let chosen = holders.iter().copied().rev().min_by_key(|record| failures.get(&record.node))?;
        match holders.iter().filter(|record| record.peer_address == chosen.peer_address).count() {
            1 => headers.insert(NODE_METADATA, chosen.node.into()),
            _ => headers.remove(NODE_METADATA),
        };
        Some(chosen)
    }

    /// Records the result of a call to `node`.
    pub fn record(&self, node: u64, result: &Result<Response<Body>, CallError>) {
        if result.as_ref().ok().is_none_or(is_from_wrong_server) {
            self.0.lock().insert(node, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_goes_to_the_holder_that_works_and_names_it_only_if_no_other_can_answer() {
        let record = |node, peer: &str| NodeRecord { node, peer_address: peer.into(), ..Default::default() };
        let recipients = Recipients::default();
        let choose = |holders: &[&NodeRecord]| {
            let mut headers = HeaderMap::new();
            headers.insert(NODE_METADATA, 9_u64.into());
            let node = recipients.choose(holders, &mut headers).unwrap().node;
            (node, headers.remove(NODE_METADATA))
        };
        assert_eq!(choose(&[&record(3, "a:1"), &record(4, "a:1")]), (4, None));
        assert_eq!(choose(&[&record(3, "a:1"), &record(4, "b:1")]), (4, Some(4_u64.into())));
        recipients.record(4, &Err(CallError("refused".into())));
        assert_eq!(choose(&[&record(3, "a:1"), &record(4, "b:1")]), (3, Some(3_u64.into())));
    }
}
