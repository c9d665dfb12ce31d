//! Looks at the nodes on the wire: the invariants of the ordinary simulation judge every look, and the record keeps it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_checker::history::{Event, Line, View};
use flotilla_checker::invariants::Invariants;
use flotilla_node::Node;
use flotilla_workload::{Memory, Sink as _};
use parking_lot::Mutex;

use super::{Stage, elapsed_ns};
use crate::observe;

/// Between two looks at a node.
pub(super) const INTERVAL: Duration = Duration::from_millis(200);

/// Whoever looks.
pub(super) struct Watch {
    stage: Arc<Stage>,
    record: Arc<Memory>,
    invariants: Mutex<Invariants>,
}

impl Watch {
    /// Has not looked yet.
    pub(super) fn new(stage: Arc<Stage>, record: Arc<Memory>) -> Self {
        Self { stage, record, invariants: Mutex::default() }
    }

    /// A node begins a life: what it keeps in memory only may be older than before.
    pub(super) fn restarted(&self, id: u64) {
        self.invariants.lock().restarted(id);
        let at_ns = elapsed_ns();
        let name = "restarted".to_owned();
        self.record.put(Line::Event(Event {
            at_ns,
            name,
            node: Some(id),
            gid: None,
            shard: None,
            detail: String::new(),
        }));
    }

    /// Looks at a node.
    pub(super) fn look(&self, id: u64, node: &Node) {
        let view = View { at_ns: elapsed_ns(), node: id, replicas: Some(observe::replicas(node, true)) };
        self.stage.looks.fetch_add(1, Ordering::SeqCst);
        self.stage.violations.lock().extend(self.invariants.lock().see(&view));
        self.record.put(Line::View(view));
    }
}
