//! The history format: everything that happened in a run, as JSON Lines.
//!
//! The simulator and the chaos harness write histories; the checkers and the report read them.
//!
//! ```text
//!   {"line":"run", ...}        first line: what was run, and the command that reproduces it
//!   {"line":"op", ...}         a client operation, written when it completes or times out
//!   {"line":"txn", ...}        a transaction on the keys that the transaction checkers cover
//!   {"line":"watch", ...}      an event or another step of a watcher of those keys
//!   {"line":"fault", ...}      an injected fault, with its duration and target nodes
//!   {"line":"view", ...}       one node's status report on its replicas (GetStatus)
//!   {"line":"event", ...}      a notable event: an election, a step of a move, a snapshot
//!   {"line":"violation", ...}  a violation found by an invariant or a checker
//!   {"line":"end", ...}        last line: counters
//! ```
//!
//! All timestamps are nanoseconds since the start of the run, on the recorder's single monotonic clock.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use crate::byte_string::ByteString;
use crate::txn::{Transaction, WatchRecord};

/// One line of a history.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "line", rename_all = "snake_case")]
pub enum HistoryLine {
    /// The run's metadata.
    Run(RunInfo),
    /// A client operation.
    Op(Operation),
    /// A transaction on keys with [`crate::txn::KEY_PREFIX`].
    Txn(Transaction),
    /// A step of a watcher of those keys.
    Watch(WatchRecord),
    /// An injected fault.
    Fault(Fault),
    /// A node's status report.
    View(NodeView),
    /// A notable event.
    Event(Event),
    /// A failed check.
    Violation(Violation),
    /// The run's end time and counters.
    End(RunEnd),
}

/// The metadata of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RunInfo {
    /// The harness: `sim` or `chaos`.
    pub kind: String,
    /// The seed, if the run was generated from one.
    pub seed: Option<u64>,
    /// The command line that reproduces the run.
    pub command: String,
    /// The Flotilla version, followed by the name of the enabled mutant, if any.
    pub version: String,
    /// The run's parameters, given or drawn from the seed: nodes, groups, shards, latencies and so on.
    #[serde(default)]
    pub params: BTreeMap<String, String>,
}

/// One operation of one client on one key.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Operation {
    /// The client's id. A client runs one operation at a time, or one transaction within a shard whose
    /// operations share their timestamps. It issues no further operation after one with an unknown outcome.
    pub client: u64,
    /// The key that is read or written.
    pub key: ByteString,
    /// The request.
    pub action: Action,
    /// The call time, taken before anything is sent.
    pub called_ns: u64,
    /// The return time. `None` for [`OpOutcome::Unknown`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returned_ns: Option<u64>,
    /// The result, as seen by the client.
    pub outcome: OpOutcome,
}

/// The request of an [`Operation`].
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Action {
    /// Reads the value.
    Get,
    /// Sets the value.
    Put {
        /// The new value.
        value: ByteString,
    },
    /// Appends to the value. An absent key counts as empty.
    Append {
        /// The suffix: a token that no other append of the run uses.
        value: ByteString,
    },
    /// Deletes the key.
    Delete,
    /// Adds to the integer in the key. An absent key counts as 0.
    Increment {
        /// The number to add.
        delta: i64,
    },
    /// Gives an existing key a new TTL and a new version, and keeps its value.
    Expire {
        /// The TTL, which outlasts the run, or 0 for none. See [`crate::expiry`] for shorter ones.
        ttl_ms: u64,
    },
    /// Compare-and-swap: writes `new` if the key matches `expected`.
    Swap {
        /// The condition.
        expected: Expected,
        /// The new value. `None` deletes the key.
        new: Option<ByteString>,
    },
}

/// The condition of a swap.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Expected {
    /// The key does not exist.
    Absent,
    /// The key has this value.
    Value(ByteString),
    /// The key has this version.
    Version(u64),
}

/// The result of an [`Operation`].
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OpOutcome {
    /// The operation was acknowledged with this reply.
    Ok(OpReply),
    /// The operation had no effect and never will.
    Fail {
        /// A short description of the error.
        reason: String,
    },
    /// The outcome is unknown. The operation may take effect once, at any time after its call, or never.
    Unknown {
        /// A short description of the error.
        reason: String,
    },
}

/// The reply to an acknowledged operation.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct OpReply {
    /// The value that a get read or an increment wrote. `None` for an absent key and for other actions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<ByteString>,
    /// For a delete or an expire, whether the key existed. For a swap, whether the condition held. Otherwise
    /// true.
    pub done: bool,
    /// The key's version after the operation. For an absent key, the shard's write counter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// The latest config in which the replying group owned the shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<u64>,
    /// The group that replied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gid: Option<u64>,
    /// The length of the value after an append, if the API reports it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub length: Option<u64>,
    /// The Unix time in milliseconds at which the value of a get expires, or 0 if it never does. `None` if
    /// the API does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at_ms: Option<u64>,
}

/// A fault that was injected.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Fault {
    /// The time of injection.
    pub at_ns: u64,
    /// The time at which it was healed. `None` if it was instantaneous or lasted until the end of the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_ns: Option<u64>,
    /// The fault class, such as `kill`, `pause`, `partition`, `power_loss` or `slow_disk`.
    pub kind: String,
    /// The affected nodes.
    pub nodes: Vec<u64>,
    /// Human-readable details, such as the affected links or the added delay.
    pub detail: String,
    /// Evidence that the fault took effect (dropped packets, a dead process, failed writes). Empty if there
    /// is none.
    pub evidence: String,
}

/// One node's report on the status of its replicas at one point in time.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct NodeView {
    /// The time of the status request. The response arrived before this node's next line.
    pub at_ns: u64,
    /// The node id.
    pub node: u64,
    /// The node's replicas. `None` if it did not respond (down, paused or partitioned).
    pub replicas: Option<Vec<ReplicaView>>,
}

/// The status of one replica, as reported by its node.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct ReplicaView {
    /// The group id. 0 is the controller.
    pub gid: u64,
    /// The group's incarnation.
    pub incarnation: u64,
    /// The member id.
    pub member: u64,
    /// `leader`, `follower`, `candidate`, `learner`, `starting` or `stopped`.
    pub role: String,
    /// Whether the replica reports that it is in contact with a quorum.
    #[serde(default)]
    pub has_quorum: bool,
    /// Changes when the node reopens the replica after a failure, which resets it to its durable state.
    #[serde(default)]
    pub open_id: u64,
    /// The current Raft term.
    pub term: u64,
    /// The last applied index.
    pub applied: u64,
    /// The commit index known to this replica.
    pub committed: u64,
    /// The index of the latest snapshot.
    pub snapshot: u64,
    /// The member ids of the voters.
    pub voters: Vec<u64>,
    /// A digest of the replica's rows at `applied`, if one was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub digest: Option<u64>,
    /// Whether the node could not read the shard group's state, as on a stalled disk. The config, the shards
    /// and the freezes then say nothing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_state_unknown: bool,
    /// The latest config that the replica has applied. For the controller, the newest config.
    pub config: u64,
    /// The shards that the replica holds, in any phase.
    pub shards: Vec<ShardView>,
    /// The number of received shards whose copy at the source has yet to be deleted.
    pub pending_source_gcs: u64,
    /// The active freezes. The group is read-only while there is one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub freezes: Vec<FreezeView>,
    /// The cloud migration jobs that the replica stores. Empty except for the controller.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<JobView>,
    /// The error that stopped the replica. Empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub problem: String,
}

/// An active freeze.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct FreezeView {
    /// The freeze id.
    pub freeze: u64,
    /// The id of the cloud migration that requested the freeze.
    pub migration: u64,
    /// The sum of the shards' write counters.
    pub writes: u64,
    /// Whether the same replica reports this freeze id as thawed, so that it would refuse to start it.
    #[serde(default)]
    pub thawed: bool,
}

/// A cloud migration job, as stored by a controller replica.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct JobView {
    /// The job id.
    pub id: u64,
    /// `init`, `setup`, `dump`, `upload`, `done`, `error` or `cancelled`.
    pub state: String,
    /// Increases with every update of the job. Unrelated to the registry's revision.
    pub revision: u64,
    /// The id of the job's freeze. 0 before the first freeze.
    pub freeze: u64,
    /// Whether the job may still be keeping a group read-only.
    pub frozen: bool,
    /// The number of compensations (cleanup steps) that remain.
    pub pending_cleanups: u64,
    /// The epoch of the job's owner.
    pub epoch: u64,
    /// The error code. Empty unless the job failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub code: String,
}

impl JobView {
    /// Returns whether the job is in a terminal state.
    pub fn is_terminal(&self) -> bool {
        matches!(&self.state[..], "done" | "error" | "cancelled")
    }
}

/// One shard of a replica.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default, Serialize, Deserialize)]
pub struct ShardView {
    /// The shard number.
    pub shard: u32,
    /// `serving`, `pulling`, `be_pulling`, `sealed` or `gcing`.
    pub phase: String,
    /// The latest config that the group has processed for this shard.
    pub config: u64,
    /// The shard's write counter.
    pub version: u64,
    /// The number of keys.
    pub keys: u64,
    /// The total size of the keys and values.
    pub bytes: u64,
    /// The number of prepared transactions that hold locks in the shard.
    #[serde(default)]
    pub intents: u64,
    /// The number of committed transactions with this primary shard that a participant has yet to confirm.
    #[serde(default)]
    pub decisions: u64,
}

/// A notable event, drawn as an annotation in the report.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Event {
    /// The time of the event.
    pub at_ns: u64,
    /// The event type, such as `elected`, `snapshot_installed`, `sealed`, `moved` or `restarted`.
    pub name: String,
    /// The node concerned, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<u64>,
    /// The group concerned, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gid: Option<u64>,
    /// The shard concerned, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shard: Option<u32>,
    /// Human-readable details.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
}

/// A failed check.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Violation {
    /// The time at which the violation was observed. 0 if it concerns the whole run.
    pub at_ns: u64,
    /// The name of the check: one of [`crate::CHECKER_NAMES`], an invariant such as `single-owner`, or a
    /// check of the harness such as `panic`, `liveness` or `min-throughput`.
    pub check: String,
    /// A human-readable explanation.
    pub message: String,
    /// The key concerned, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<ByteString>,
}

/// The end of a run.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RunEnd {
    /// The end time.
    pub at_ns: u64,
    /// The time at which all faults were healed and the liveness checks began. `None` if the run had no such
    /// phase.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub healed_ns: Option<u64>,
    /// Counters by name: elections, installed snapshots, dropped messages and so on.
    #[serde(default)]
    pub counts: BTreeMap<String, u64>,
}
