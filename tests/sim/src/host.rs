//! A simulated host: a clock, a disk and successive incarnations of one node.

use std::path::PathBuf;
use std::sync::Arc;

use flotilla_env::pausable_process::Process;
use flotilla_env::{Environment, Rng};
use flotilla_node::{Node, NodeError};
use flotilla_proto::kv_v1::ReplicaStatus;
use flotilla_types::GroupId;
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::clock::SimClock;
use crate::disk::SimDisk;

/// How a node crashes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Crash {
    /// The process is killed. Its connections are reset, and unsynced writes survive in the page cache.
    Kill,
    /// The host loses power. Its connections hang, and unsynced writes may be lost or torn.
    PowerCut,
}

impl Crash {
    /// Returns either kind with equal probability.
    pub fn random(rng: &Rng) -> Self {
        if rng.permille(500) { Self::Kill } else { Self::PowerCut }
    }
}

/// A simulated host. Its lock is never held across an await.
pub struct Host {
    /// The wall clock, which keeps running while the node is down.
    pub clock: Arc<SimClock>,
    /// The disk, which survives restarts.
    pub disk: SimDisk,
    /// The node's data directory.
    pub dir: PathBuf,
    /// The owner of the node's tasks, through which they are paused.
    pub process: Process,
    /// The state of the node.
    pub state: Mutex<HostState>,
}

/// The state of a host's node.
#[derive(Default)]
pub struct HostState {
    /// The number of times the node has been started.
    pub incarnation: u64,
    /// The number of consecutive failed starts.
    pub start_failures: u32,
    /// The number of consecutive polls that found a failed replica.
    pub unhealthy_polls: u32,
    /// The status of the current incarnation.
    pub status: NodeStatus,
}

/// The lifecycle state of a node.
#[derive(Default)]
pub enum NodeStatus {
    /// The node is not running.
    #[default]
    Down,
    /// The node is shutting down gracefully.
    Stopping(NodeIncarnation),
    /// The node is starting.
    Starting(NodeIncarnation),
    /// The node is running.
    Up(Box<Node>, NodeIncarnation),
}

/// The resources of one node incarnation.
#[derive(Clone)]
pub struct NodeIncarnation {
    /// Cancelled when the incarnation ends.
    pub token: CancellationToken,
    /// The node's environment.
    pub env: Environment,
}

impl Host {
    /// Creates a host whose node has not been started.
    pub fn new(clock: Arc<SimClock>, disk: SimDisk, dir: PathBuf) -> Self {
        Self { clock, disk, dir, process: Process::simulated(), state: Mutex::default() }
    }

    /// Returns whether the node is starting, running or stopping.
    pub fn is_running(&self) -> bool {
        !matches!(self.state.lock().status, NodeStatus::Down)
    }

    /// Returns the number of times the node has been started.
    pub fn incarnation(&self) -> u64 {
        self.state.lock().incarnation
    }

    /// Calls `f` with the node, or returns `None` if the node is not up.
    pub fn with_node<T>(&self, f: impl FnOnce(&Node) -> T) -> Option<T> {
        match &self.state.lock().status {
            NodeStatus::Up(node, _) => Some(f(node)),
            _ => None,
        }
    }

    /// Returns the errors of the node's stopped replicas, or an empty string if there are none. With
    /// `check_data`, also reports unreadable data, and injected corruption that the scrub has found.
    pub fn problems(&self, check_data: bool) -> String {
        let problem = |node: &Node, replica: ReplicaStatus| match replica.last_error.is_empty() {
            false => Some(replica.last_error),
            true if check_data && node.digest(GroupId(replica.gid)).is_none() => {
                Some(format!("group {} is corrupt: its data cannot be read", replica.gid))
            }
            true => None,
        };
        let problems = |node: &Node| {
            let status = node.status();
            // On any other disk, a finding of the scrub is a bug, which a new disk would hide.
            let scrub = status.disk_status.and_then(|disk| disk.scrub).filter(|_| self.disk.was_corrupted());
            let corruption = scrub.filter(|scrub| check_data && scrub.corrupt).map(|scrub| scrub.error);
            let replicas = status.replicas.into_iter().filter_map(|replica| problem(node, replica));
            replicas.chain(corruption).collect::<Vec<_>>().join("; ")
        };
        self.with_node(problems).unwrap_or_default()
    }

    /// Returns whether injected corruption may still stop a replica, or make the operator replace the disk.
    pub fn has_corruption(&self) -> bool {
        self.disk.has_corrupt_file() || (self.disk.was_corrupted() && !self.problems(true).is_empty())
    }

    /// Checks the node's replicas and returns how many consecutive polls, including this one, found a
    /// problem.
    pub fn poll_unhealthy(&self, check_data: bool) -> u32 {
        let is_unhealthy = !self.problems(check_data).is_empty();
        let mut state = self.state.lock();
        state.unhealthy_polls = if is_unhealthy { state.unhealthy_polls + 1 } else { 0 };
        state.unhealthy_polls
    }

    /// Returns the node's exit result if it has stopped by itself.
    pub fn exit_result(&self) -> Option<Result<(), NodeError>> {
        self.with_node(|node| node.stopped().now_or_never()).flatten()
    }
}
