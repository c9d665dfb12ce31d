//! The type configuration for openraft. No openraft type is part of this crate's public API.

use std::any::Any;
use std::fmt;

use bytes::Bytes;
use flotilla_types::MemberId;
use openraft::alias;

use crate::ids::Peer;
use crate::runtime::ProcessRuntime;
use crate::state::state_machine::RaftStateMachineImpl;

/// openraft's async runtime: tokio with a deterministic RNG.
///
/// A task's random numbers (election timeouts) derive from the seed of the scope in which it was spawned. Any
/// call that makes openraft spawn a task must therefore run inside `Runtime::scope`, with a seed from the
/// `Environment`.
pub(crate) type Runtime = openraft::rt::deterministic_rng::DeterministicRng<ProcessRuntime>;

openraft::declare_raft_types!(
    /// openraft's type parameters.
    pub(crate) TypeConfig:
        D = Commands,
        R = Responses,
        NodeId = MemberId,
        Node = Peer,
        // At most one leader per term, as in the Raft paper. openraft's default allows several, ordered by
        // id.
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, MemberId>,
        AsyncRuntime = Runtime,
);

pub(crate) type C = TypeConfig;
pub(crate) type Raft = openraft::Raft<C, RaftStateMachineImpl>;
pub(crate) type LogId = alias::LogIdOf<C>;
pub(crate) type Vote = alias::VoteOf<C>;
pub(crate) type Entry = alias::EntryOf<C>;
pub(crate) type Payload = openraft::EntryPayload<Commands, Membership>;
pub(crate) type Membership = openraft::Membership<MemberId, Peer>;
pub(crate) type StoredMembership = alias::StoredMembershipOf<C>;
pub(crate) type SnapshotMeta = alias::SnapshotMetaOf<C>;

/// The payload of a normal log entry. It is encoded once and shared by the log, replication and apply.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Commands {
    /// An encoded `CommandBatch`.
    pub batch: Bytes,
    /// The sideloaded key-value pairs of the last command, built by [`crate::DataEngine::build_sst`]. Empty
    /// if the entry has no SST.
    pub sst: Bytes,
}

impl Commands {
    /// Returns the payload size in bytes.
    pub fn len(&self) -> usize {
        self.batch.len() + self.sst.len()
    }

    /// Returns whether the log [sideloads](crate::log::sideload) the batch, in the place of an SST.
    pub fn is_large(&self) -> bool {
        self.sst.is_empty() && self.batch.len() >= crate::log::sideload::LARGE_BATCH_BYTES_MIN
    }
}

impl fmt::Debug for Commands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes of commands", self.len())
    }
}

impl fmt::Display for Commands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying an entry: the state machine's `Vec<Response>`. It is type-erased so that openraft
/// needs no type parameter for the state machine. Responses never leave the process.
#[derive(Default)]
pub(crate) struct Responses(Option<Box<dyn Any + Send + Sync>>);

impl Responses {
    pub fn new<R: Send + Sync + 'static>(responses: Vec<R>) -> Self {
        Self(Some(Box::new(responses)))
    }

    pub fn take<R: Send + Sync + 'static>(self) -> Option<Vec<R>> {
        self.0?.downcast::<Vec<R>>().ok().map(|responses| *responses)
    }
}

impl fmt::Debug for Responses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "responses" } else { "no responses" })
    }
}
