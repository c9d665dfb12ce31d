//! A one-shot transaction in the terms of the history, and its execution by the client library.

use std::time::Duration;

use flotilla_checker::history::{Action, Expected, OpReply};
use flotilla_client::{Client, ClientError, OpResult, Ops, Txn};

use crate::execute::{from_versioned, incremented, to_client_expected, written};

/// A key and what to do with it.
pub(crate) type KeyAction = (String, Action);

/// A transaction. Its actions must not be swaps.
#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct TxnRequest {
    pub compares: Vec<(String, Expected)>,
    pub then: Vec<KeyAction>,
    /// The else branch. It starts with a get of each compared key, which shows why it ran.
    pub otherwise: Vec<KeyAction>,
}

/// The reply to a [`TxnRequest`].
#[derive(Clone, Debug)]
pub(crate) struct TxnReply {
    pub succeeded: bool,
    /// One reply for each action of the branch that ran.
    pub replies: Vec<OpReply>,
    /// The primary shard's write counter. The gateway does not report it.
    pub counter: Option<u64>,
}

impl TxnRequest {
    /// Creates a transaction whose else branch only reads the compared keys.
    pub fn new(compares: Vec<(String, Expected)>, then: Vec<KeyAction>) -> Self {
        let otherwise = compares.iter().map(|(key, _)| (key.clone(), Action::Get)).collect();
        Self { compares, then, otherwise }
    }

    /// Returns the actions that run if the comparisons have `succeeded`, or if they have not.
    pub fn branch(&self, succeeded: bool) -> &[KeyAction] {
        if succeeded { &self.then } else { &self.otherwise }
    }

    pub fn is_read_only(&self) -> bool {
        self.then.iter().chain(&self.otherwise).all(|(_, action)| *action == Action::Get)
    }

    /// Returns the index of the first comparison that does not hold for what the else branch has read.
    pub fn failed_compare(&self, reply: &TxnReply) -> Option<usize> {
        self.compares.iter().zip(&reply.replies).position(|((_, expected), read)| match expected {
            Expected::Absent => read.value.is_some(),
            Expected::Value(value) => read.value.as_ref() != Some(value),
            Expected::Version(version) => read.value.is_none() || read.version != Some(*version),
        })
    }

    pub async fn send(&self, client: &Client) -> Result<TxnReply, ClientError> {
        let mut txn = Txn::new().then(to_ops(&self.then)).otherwise(to_ops(&self.otherwise));
        for (key, expected) in &self.compares {
            txn = txn.when(key.clone(), to_client_expected(expected));
        }
        let result = Box::pin(client.txn(txn)).await?;
        let replies = result.results.into_iter().map(to_reply).collect();
        Ok(TxnReply { succeeded: result.succeeded, replies, counter: Some(result.written.version) })
    }
}

fn to_ops(actions: &[KeyAction]) -> Ops {
    actions.iter().cloned().fold(Ops::new(), |ops, (key, action)| match action {
        Action::Get => ops.get(key),
        Action::Put { value } => ops.put(key, value.0),
        Action::Append { value } => ops.append(key, value.0),
        Action::Delete => ops.delete(key),
        Action::Increment { delta } => ops.increment(key, delta),
        Action::Expire { ttl_ms: 0 } => ops.persist(key),
        Action::Expire { ttl_ms } => ops.expire(key, Duration::from_millis(ttl_ms)),
        Action::Swap { .. } => unreachable!("a transaction has comparisons instead of swaps"),
    })
}

fn to_reply(result: OpResult) -> OpReply {
    match result {
        OpResult::Read(Some(row)) => from_versioned(row),
        // A transaction reports no version for a read of an absent key.
        OpResult::Read(None) => OpReply { done: true, ..OpReply::default() },
        OpResult::Written(write) => written(write),
        OpResult::Incremented(result) => incremented(result),
        OpResult::NoKey => OpReply::default(),
    }
}
