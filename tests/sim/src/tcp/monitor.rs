//! Checks the main simulation's invariants on every poll of a node, and adds the views to the history.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_checker::history::{Event, HistoryLine, NodeView};
use flotilla_checker::invariants::Invariants;
use flotilla_node::Node;
use flotilla_workload::{HistorySink as _, MemorySink};
use parking_lot::Mutex;

use super::{SharedState, elapsed_ns};
use crate::observe::{self, Digests};

/// The interval between polls of a node.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The invariant checker shared by all nodes.
pub(super) struct Monitor {
    shared: Arc<SharedState>,
    history: Arc<MemorySink>,
    invariants: Mutex<Invariants>,
}

impl Monitor {
    pub(super) fn new(shared: Arc<SharedState>, history: Arc<MemorySink>) -> Self {
        Self { shared, history, invariants: Mutex::default() }
    }

    /// Records a node's restart, after which its volatile state may be older than in the previous poll.
    pub(super) fn restarted(&self, id: u64) {
        self.invariants.lock().on_restart(id);
        let at_ns = elapsed_ns();
        let name = "restarted".to_owned();
        self.history.put(HistoryLine::Event(Event {
            at_ns,
            name,
            node: Some(id),
            gid: None,
            shard: None,
            detail: String::new(),
        }));
    }

    /// Polls a node and checks the invariants.
    pub(super) fn poll(&self, id: u64, node: &Node) {
        let view = NodeView {
            at_ns: elapsed_ns(),
            node: id,
            replicas: Some(observe::replica_views(node, Digests::Compute)),
        };
        self.shared.polls.fetch_add(1, Ordering::SeqCst);
        self.shared.violations.lock().extend(self.invariants.lock().observe(&view));
        self.history.put(HistoryLine::View(view));
    }
}
