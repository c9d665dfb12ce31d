//! Announces this node to the controller: until it is taken, and again when the directory names another disk or address for it. What
//! an earlier life of the node said, before its disk was replaced or it moved, may arrive after what this one says; nobody else would
//! put that right, and the groups would wait for replicas on a disk that is gone.

use std::sync::Arc;
use std::time::Duration;

use flotilla_proto::ctrl_v1::{Code, Directory, Register};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use crate::BACKOFF;
use crate::error::NodeError;
use crate::replicas::Local;
use crate::topology::Knowledge;

/// Runs until the node stops, or the controller has refused it for good.
pub async fn announce(local: Arc<Local>, fatal: watch::Sender<Option<Arc<NodeError>>>) {
    let register = Register {
        cluster: local.options.cluster.to_string(),
        node: local.options.node.get(),
        disk: local.store.identity().disk.get(),
        address: local.address.clone(),
        zone: local.options.zone.clone(),
    };
    let mut known = local.topology.watch();
    let mut failures = 0u32;
    loop {
        match local.controller.register(&register).await {
            Ok(response) if response.code() == Code::Ok => {
                info!(node = register.node, revision = response.revision, "node registered");
                let overtaken =
                    |known: &Knowledge| is_overtaken(&known.directory, &register, response.revision);
                if known.wait_for(overtaken).await.is_err() {
                    return;
                }
                warn!(node = register.node, "the directory names another disk or address for this node");
            }
            // Not created yet: the first leader is about to do it.
            Ok(response) if response.code() == Code::Refused => debug!(message = response.message, "not yet"),
            Ok(response) => {
                fatal.send_replace(Some(Arc::new(NodeError::Refused { message: response.message })));
                return;
            }
            Err(status) if status.code() == tonic::Code::FailedPrecondition => {
                let message = status.message().to_owned();
                fatal.send_replace(Some(Arc::new(NodeError::Refused { message })));
                return;
            }
            Err(status) => debug!(message = status.message(), "controller not reached"),
        }
        failures = failures.saturating_add(1);
        let wait: Duration = BACKOFF.delay_after(failures, &*local.env.random);
        sleep(wait).await;
    }
}

/// Whether a directory newer than this registration names another disk at this very address, or this disk at another address. If both
/// are others, the node has moved: then this process is the one that should be gone.
fn is_overtaken(directory: &Directory, own: &Register, revision: u64) -> bool {
    let record = directory.node(own.node);
    directory.revision > revision
        && record.is_some_and(|record| (record.address == own.address) != (record.disk == own.disk))
}

#[cfg(test)]
mod tests {
    use flotilla_proto::ctrl_v1::NodeRecord;

    use super::*;

    #[test]
    fn only_a_later_word_of_another_disk_or_address_is_answered() {
        let own = Register { node: 2, disk: 7, address: "a:1".to_owned(), ..Register::default() };
        let directory = |revision, disk, address: &str| Directory {
            revision,
            nodes: vec![NodeRecord { node: 2, disk, address: address.to_owned(), ..NodeRecord::default() }],
            ..Directory::default()
        };
        assert!(is_overtaken(&directory(6, 3, "a:1"), &own, 5));
        assert!(is_overtaken(&directory(6, 7, "b:1"), &own, 5), "nobody else has this disk");
        assert!(!is_overtaken(&directory(6, 7, "a:1"), &own, 5), "it is this one");
        assert!(!is_overtaken(&directory(5, 3, "a:1"), &own, 5), "that was before");
        assert!(!is_overtaken(&directory(6, 3, "b:1"), &own, 5), "the node has moved");
        assert!(!is_overtaken(&Directory::default(), &own, 0));
    }
}
