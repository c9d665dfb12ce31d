//! The state of the transaction model.

use std::cmp::Reverse;

use flotilla_shardkv::api::txn::Verdict;
use flotilla_shardkv::coordinator::Coordinator;

use super::reads::Reader;
use super::request::{Key, Lock, Locks, ShardSet};
use super::{ATTEMPTS, SHARD_KEYS, SHARDS};

/// What a client can observe of a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Value {
    /// One decimal digit for each request that has written it.
    pub digits: u16,
    /// Whether it expires when its shard's time advances.
    pub has_ttl: bool,
}

/// The values of one shard's keys.
pub type Values = [Option<Value>; SHARD_KEYS];

/// A data row.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Row {
    /// The value.
    pub value: Value,
    /// The version of its last write.
    pub version: u8,
}

/// Names an intent in a message.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct IntentRef {
    /// The attempt that prepared the intent.
    pub attempt: usize,
    /// The participant.
    pub shard: usize,
    /// The prepare number.
    pub number: u8,
}

/// A prepared part of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Intent {
    /// Its name.
    pub id: IntentRef,
    /// The locks that it holds.
    pub locks: Locks,
    /// The shard's [`Shard::is_late`] when it applied `Prepare`.
    pub is_late: bool,
    /// The write counter before `Prepare`. The versions that it has reserved follow.
    pub counter: u8,
}

/// The primary's record of a committed attempt.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Decision {
    /// The branch.
    pub verdict: Verdict,
    /// The prepare number that each participant voted with.
    pub numbers: [Option<u8>; SHARDS],
}

/// Whether a group serves its copy of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Phase {
    /// The group serves it, possibly while another group pulls it.
    #[default]
    Serving,
    /// The group was the source of a move, and has stopped serving.
    Sealed,
    /// The group is the target of a move, and has not installed the final chunk.
    Pulling,
}

/// One group's copy of a shard.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Shard {
    /// The group.
    pub group: u8,
    /// Whether the group serves it.
    pub phase: Phase,
    /// Whether the group is frozen.
    pub is_frozen: bool,
    /// Whether the replicated time has passed the expiry time of the rows with a TTL.
    pub is_late: bool,
    /// The data rows, including expired ones that have not been removed.
    pub rows: [Option<Row>; SHARD_KEYS],
    /// The write counter.
    pub counter: u8,
    /// The greatest version of each key that was deleted or removed. `shardkv` keeps an upper bound of this,
    /// which only fails more comparisons.
    pub removed: [u8; SHARD_KEYS],
    /// The last prepare number.
    pub prepares: u8,
    /// The transaction epoch.
    pub epoch: u8,
    /// The open intents, in ascending order of their numbers.
    pub intents: Vec<Intent>,
    /// The decision of each attempt.
    pub decisions: [Option<Decision>; ATTEMPTS],
    /// The stored reply of each request.
    pub sessions: [Option<Verdict>; ATTEMPTS],
}

impl Shard {
    /// Returns the values of the keys that have not expired at the time `is_late`.
    pub(super) fn values_at(&self, is_late: bool) -> Values {
        self.rows.map(|row| row.map(|row| row.value).filter(|value| !(value.has_ttl && is_late)))
    }

    pub(super) fn values(&self) -> Values {
        self.values_at(self.is_late)
    }

    pub(super) fn exclusive_lock(&self, index: usize) -> Option<&Intent> {
        self.intents.iter().find(|intent| intent.locks[index] == Lock::Exclusive)
    }

    pub(super) fn intent_of(&self, attempt: usize) -> Option<Intent> {
        self.intents.iter().copied().find(|intent| intent.id.attempt == attempt)
    }

    pub(super) fn has_intent(&self, id: IntentRef) -> bool {
        self.intents.iter().any(|intent| intent.id == id)
    }
}

/// How far an attempt has come.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum Stage {
    /// The client has not sent it.
    #[default]
    NotBegun,
    /// The coordinator collects votes.
    Preparing,
    /// The commit is proposed, and may be applied at any time.
    Proposed,
    /// The commit was applied, or never will be.
    Decided,
}

/// A participant's answer to `Prepare`.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct PrepareVote {
    /// The prepare number.
    pub number: u8,
    /// The values of the keys that the request uses.
    pub values: Values,
}

/// An attempt: its coordinator's memory, and its `Prepare` and forget messages in the network.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Attempt {
    /// How far it has come.
    pub stage: Stage,
    /// The primary's epoch when it began.
    pub epoch: u8,
    /// The coordinator, until it ends or vanishes.
    pub coordinator: Option<Coordinator>,
    /// The shards that its commit evaluates, including the primary.
    pub inline: ShardSet,
    /// The shards of each group when it began, in the order in which it locks them. `inline` is among them
    /// only if there are lock queues.
    pub parts: [Option<ShardSet>; SHARDS],
    /// The shards to which `Prepare` was sent, and `inline` once the coordinator's ticket has passed.
    pub reached: ShardSet,
    /// The shards in which it has ever had an intent.
    pub was_prepared: [bool; SHARDS],
    /// The votes, until it is decided.
    pub votes: [Option<PrepareVote>; SHARDS],
    /// Whether the command that deletes its decision is in the network.
    pub is_forgetting: bool,
}

impl Attempt {
    /// Returns whether its coordinator is still trying to commit it.
    pub(super) fn is_running(&self) -> bool {
        self.coordinator.is_some() && self.stage < Stage::Decided
    }

    /// Returns whether its coordinator keeps sending `Prepare` to this participant.
    pub(super) fn needs_vote(&self, shard: usize) -> bool {
        self.stage == Stage::Preparing && self.votes[shard].is_none() && !self.inline.contains(shard)
    }

    pub(super) fn needs_votes(&self, shards: ShardSet) -> bool {
        shards.iter().any(|shard| self.needs_vote(shard))
    }

    pub(super) fn next_part(&self) -> Option<ShardSet> {
        self.parts.into_iter().flatten().find(|part| !part.overlaps(self.reached))
    }

    /// Returns the parts for which `Prepare` was sent.
    pub(super) fn sent_parts(&self) -> impl Iterator<Item = ShardSet> {
        self.parts.into_iter().flatten().filter(|part| *part != self.inline && part.overlaps(self.reached))
    }

    /// Returns whether its coordinator has this intent's vote, and no reply to its `Finish`.
    pub(super) fn awaits(&self, id: IntentRef) -> bool {
        let mut intents = self.coordinator.iter().flat_map(Coordinator::intents);
        intents.any(|intent| intent.shard as usize == id.shard && intent.number == u64::from(id.number))
    }
}

/// A place in a lock queue, of a `Prepare` or of a coordinator.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Ticket {
    /// The attempt.
    pub attempt: usize,
    /// The shards whose keys it claims.
    pub shards: ShardSet,
}

/// A message about an intent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Message {
    /// The participant asks the primary for the verdict.
    Inquire(IntentRef),
    /// A verdict, from the coordinator or in reply to an inquiry.
    Finish(IntentRef, Verdict),
}

/// The ideal store, the history that the properties need, and the violations that steps have observed.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct Oracle {
    /// The ideal store.
    pub store: [Values; SHARDS],
    /// The branch with which each request committed.
    pub outcomes: [Option<Verdict>; ATTEMPTS],
    /// The decision of each attempt, also after the primary has deleted it.
    pub decisions: [Option<Decision>; ATTEMPTS],
    /// The branch that each attempt has applied in each participant.
    pub applied: [[Option<Verdict>; SHARDS]; ATTEMPTS],
    /// The values of each shard when its group first gave a freeze proof.
    pub checkpoints: [Option<Values>; SHARDS],
    /// The version at which a get has missed its key, while the lock that it has passed remains.
    pub missed_at: Option<u8>,
    /// A request that can write has committed twice.
    pub committed_twice: bool,
    /// A participant has applied an attempt twice.
    pub applied_twice: bool,
    /// A reply differed from the ideal store at every moment of its call.
    pub wrong_reply: bool,
}

impl Oracle {
    pub(super) fn get(&self, key: Key) -> Option<Value> {
        self.store[key.shard][key.index]
    }
}

/// One state of the transaction model.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct TxnState {
    /// The latest copy of each shard.
    pub shards: [Shard; SHARDS],
    /// The other group's copy of the moving shard, which it pulls or has not deleted yet.
    pub other_copy: Option<Box<Shard>>,
    /// The number of steps that the moves have taken. Each takes three: seal, install and delete.
    pub move_steps: u8,
    /// The attempts.
    pub attempts: [Attempt; ATTEMPTS],
    /// The messages about intents that can still have an effect, in ascending order.
    pub messages: Vec<Message>,
    /// The number of intents that duplicates of `Prepare` have created.
    pub late_prepares: u8,
    /// The tickets of all lock queues, in arrival order.
    pub tickets: Vec<Ticket>,
    /// The read in progress.
    pub reader: Reader,
    /// The reference that rows and replies are compared with.
    pub oracle: Oracle,
}

impl TxnState {
    /// Returns the shard unless it is sealed.
    pub(super) fn served(&self, shard: usize) -> Option<&Shard> {
        Some(&self.shards[shard]).filter(|shard| shard.phase == Phase::Serving)
    }

    /// Returns the shards that the group of `shard` serves.
    pub(super) fn served_with(&self, shard: usize) -> ShardSet {
        let group = self.shards[shard].group;
        ShardSet::of((0..SHARDS).filter(|other| self.served(*other).is_some_and(|it| it.group == group)))
    }

    pub(super) fn send(&mut self, message: Message) {
        if let Err(position) = self.messages.binary_search(&message) {
            self.messages.insert(position, message);
        }
    }

    /// Returns the number of intents and decisions.
    pub(super) fn open_rows(&self) -> usize {
        self.shards.iter().map(|shard| shard.intents.len() + shard.decisions.iter().flatten().count()).sum()
    }

    /// Returns a measure that every retried step increases, in lexicographic order.
    pub(super) fn progress(&self) -> impl Ord + use<> {
        let shards = |measure: fn(&Shard) -> u8| self.shards.iter().map(measure).sum::<u8>();
        let attempts = |measure: fn(&Attempt) -> usize| self.attempts.iter().map(measure).sum::<usize>();
        (
            (self.move_steps, attempts(|attempt| attempt.stage as usize), shards(|shard| shard.prepares)),
            (Reverse(self.open_rows()), shards(|shard| shard.epoch)),
            attempts(|attempt| attempt.votes.iter().flatten().count() + usize::from(attempt.is_forgetting)),
            attempts(|attempt| usize::from(attempt.coordinator.is_some())),
            Reverse(attempts(|attempt| attempt.coordinator.iter().flat_map(Coordinator::intents).count())),
            (self.messages.len(), attempts(|attempt| attempt.reached.count()), self.tickets.len()),
        )
    }
}
