//! One machine: a clock, a disk, and one life of a node after the other.

use std::sync::Arc;

use flotilla_env::Environment;
use flotilla_env::process::Process;
use flotilla_node::{Node, NodeError};
use flotilla_proto::kv_v1::ReplicaStatus;
use flotilla_types::GroupId;
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::clock::SimClock;
use crate::host_disk::HostDisk;

/// One machine. Its state is behind a lock that is never held across an await.
pub struct Host {
    /// Its wall clock, which goes on while no node runs.
    pub clock: Arc<SimClock>,
    /// Its disk, which stays when a node ends.
    pub disk: HostDisk,
    /// What all its lives' tasks belong to, so that they can be paused.
    pub process: Process,
    /// What it does now.
    pub state: Mutex<HostState>,
}

/// What a machine does now.
pub struct HostState {
    /// How many lives it has begun.
    pub incarnation: u64,
    /// How many starts have failed in a row.
    pub start_failures: u32,
    /// How many looks in a row have found a stopped replica.
    pub unhealthy_polls: u32,
    /// The present one.
    pub status: NodeStatus,
}

/// Whether a machine runs.
pub enum NodeStatus {
    /// Nothing runs.
    Down,
    /// The node ends politely.
    Stopping(NodeIncarnation),
    /// The node is starting.
    Starting(NodeIncarnation),
    /// The node runs.
    Up(Box<Node>, NodeIncarnation),
}

/// What ends with a life.
#[derive(Clone)]
pub struct NodeIncarnation {
    /// Cancelled when it is over.
    pub token: CancellationToken,
    /// The node's environment.
    pub env: Environment,
}

impl Host {
    /// A machine on which nothing has run yet.
    pub fn new(clock: Arc<SimClock>, disk: HostDisk) -> Self {
        let state = Mutex::new(HostState {
            incarnation: 0,
            start_failures: 0,
            unhealthy_polls: 0,
            status: NodeStatus::Down,
        });
        Self { clock, disk, process: Process::simulated(), state }
    }

    /// Whether a node runs or starts here.
    pub fn is_running(&self) -> bool {
        !matches!(self.state.lock().status, NodeStatus::Down)
    }

    /// How many lives it has begun.
    pub fn incarnation(&self) -> u64 {
        self.state.lock().incarnation
    }

    /// What the running node says, if there is one.
    pub fn with_node<T>(&self, f: impl FnOnce(&Node) -> T) -> Option<T> {
        match &self.state.lock().status {
            NodeStatus::Up(node, _) => Some(f(node)),
            _ => None,
        }
    }

    /// Why replicas of the running node have stopped; empty: none has. With `check_data`, also which ones cannot read their rows.
    pub fn problems(&self, check_data: bool) -> String {
        let problem = |node: &Node, replica: ReplicaStatus| match replica.last_error.is_empty() {
            false => Some(replica.last_error),
            true if check_data && node.digest(GroupId(replica.gid)).is_none() => {
                Some(format!("group {} is corrupt: its rows cannot be read", replica.gid))
            }
            true => None,
        };
        let problems = |node: &Node| {
            let replicas = node.status().replicas.into_iter();
            replicas.filter_map(|replica| problem(node, replica)).collect::<Vec<_>>().join("; ")
        };
        self.with_node(problems).unwrap_or_default()
    }

    /// For how many looks in a row, this one included, a replica of the running node has been found unwell.
    pub fn poll_unhealthy(&self, check_data: bool) -> u32 {
        let is_unhealthy = !self.problems(check_data).is_empty();
        let mut state = self.state.lock();
        state.unhealthy_polls = if is_unhealthy { state.unhealthy_polls + 1 } else { 0 };
        state.unhealthy_polls
    }

    /// Why the node gave up, if it did.
    pub fn exit_result(&self) -> Option<Result<(), NodeError>> {
        self.with_node(|node| node.stopped().now_or_never()).flatten()
    }
}
