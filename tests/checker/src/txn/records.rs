//! The history lines of transactions and watchers.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::describe;
use crate::history::ByteString;

/// The most steps of a transaction that a violation shows.
const STEPS_SHOWN_MAX: usize = 12;

/// One list of steps that a request may have applied atomically.
///
/// A request is recorded as one line for each of its branches, or for each run of its closure. These lines
/// share their client, call time and position, and at most one of them may commit. The requests of a Redis
/// pipeline share their client and call time, and must take effect in the order of their positions.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Transaction {
    /// The client's id.
    pub client: u64,
    /// How the steps were requested.
    pub kind: TxnKind,
    /// The steps, in order. A comparison that must hold for them to run is recorded as a read. Reads whose
    /// result the client never learned are omitted.
    pub steps: Vec<Step>,
    /// The call time, taken before anything is sent.
    pub called_ns: u64,
    /// The number of earlier requests in its pipeline.
    #[serde(default)]
    pub position: usize,
    /// The return time. `None` for [`TxnOutcome::Unknown`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returned_ns: Option<u64>,
    /// The result, as seen by the client.
    pub outcome: TxnOutcome,
}

/// How the steps of a [`Transaction`] were requested.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TxnKind {
    /// An operation on one key, or one key of a scan.
    Plain,
    /// The branch of a one-shot transaction that runs if all comparisons hold.
    Then,
    /// The other branch.
    Else,
    /// One run of a closure.
    Closure,
    /// A dump.
    Dump,
    /// A scan whose first page held its whole range, or a count that found no key.
    Scan,
}

/// The result of a [`Transaction`].
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TxnOutcome {
    /// The steps were acknowledged.
    Committed,
    /// The steps had no effect and never will.
    Aborted {
        /// A short description of the cause.
        reason: String,
    },
    /// The steps may take effect once, at any time after the call, or never.
    Unknown {
        /// A short description of the error.
        reason: String,
    },
}

/// One read or write of a [`Transaction`].
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Step {
    /// The key.
    pub key: ByteString,
    /// What was read or written.
    pub access: Access,
    /// The version of the value that was read, or of the write, if the reply has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
}

/// The effect of a [`Step`].
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    /// The key had this value, or was absent.
    Read(Option<ByteString>),
    /// Appends a token.
    Append(ByteString),
    /// Replaces the value by a token.
    Put(ByteString),
    /// Deletes a key that exists.
    Delete,
}

impl Transaction {
    /// Returns the return time, or the call time if there is none.
    pub fn end_ns(&self) -> u64 {
        self.returned_ns.unwrap_or(self.called_ns)
    }
}

impl fmt::Display for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "client {} {:?}:", self.client, self.kind)?;
        for Step { key, access, .. } in self.steps.iter().take(STEPS_SHOWN_MAX) {
            match access {
                Access::Read(value) => write!(f, " read {key} {},", describe::optional_value(value.as_ref())),
                Access::Append(token) => write!(f, " append {key} {token:?},"),
                Access::Put(token) => write!(f, " put {key} {token:?},"),
                Access::Delete => write!(f, " delete {key},"),
            }?;
        }
        if self.steps.len() > STEPS_SHOWN_MAX {
            write!(f, " {} more steps,", self.steps.len() - STEPS_SHOWN_MAX)?;
        }
        match &self.outcome {
            TxnOutcome::Committed => write!(f, " committed"),
            TxnOutcome::Aborted { reason } => write!(f, " aborted ({reason})"),
            TxnOutcome::Unknown { reason } => write!(f, " outcome unknown ({reason})"),
        }?;
        let until = self.returned_ns.map_or_else(|| "?".to_owned(), describe::time);
        write!(f, "  [{} .. {until}]", describe::time(self.called_ns))
    }
}

/// Something that a watcher did or received.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct WatchRecord {
    /// The watcher's id. It keeps its id when it resumes from a cursor, and gets a new one when it starts
    /// over.
    pub watcher: u64,
    /// The time of the record.
    pub at_ns: u64,
    /// What happened.
    pub item: Watched,
}

/// The content of a [`WatchRecord`].
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Watched {
    /// The watch was established. This is a watcher's first record.
    Opened {
        /// The time at which it was requested.
        called_ns: u64,
        /// The prefix of the keys that it covers.
        prefix: ByteString,
        /// Whether it lists the existing keys first, and again after their events were trimmed.
        lists: bool,
        /// The number of shards in the cluster.
        shards: u32,
        /// How long the cluster is certain to retain events.
        retention_ns: u64,
    },
    /// An event.
    Changed {
        /// The key.
        key: ByteString,
        /// The event's version.
        version: u64,
        /// Its position in the shard's feed, which is later if a transaction reserved the version. It is 0
        /// for a watcher of the gateway, whose events do not have it.
        position: u64,
        /// The change.
        change: Change,
        /// Whether the shard's next event belongs to the same transaction, if the cluster tells that.
        more: Option<bool>,
    },
    /// A key of a list.
    Listed {
        /// The key.
        key: ByteString,
        /// Its version.
        version: u64,
        /// Its value.
        value: ByteString,
    },
    /// A list is complete.
    ListDone,
    /// The events of a shard were trimmed, so its keys are about to be listed again.
    Reset {
        /// The shard.
        shard: u32,
    },
    /// The watch's cursor.
    Cursor {
        /// Each shard, and the last version that the cursor covers there.
        positions: Vec<(u32, u64)>,
    },
    /// The watch was opened again from the serialized form of its last cursor.
    Resumed,
    /// A sync has completed.
    Synced {
        /// The time at which it was requested.
        called_ns: u64,
    },
    /// The watch has ended, because events after its cursor were trimmed.
    Compacted,
    /// The result of a scan after the writers had stopped and the watcher had caught up.
    FinalState {
        /// The version of each key.
        versions: BTreeMap<ByteString, u64>,
    },
}

/// The change in an event.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// The key has this value now.
    Put(ByteString),
    /// A client deleted the key.
    Delete,
    /// The key's TTL passed.
    Expired,
}
