//! A small key-value state machine for this crate's unit and integration tests.
//!
//! It is public, and not behind a feature, so that tests and the server share one build of this crate.
//! Nothing in the server refers to it, so the linker drops it.

use bytes::Bytes;
use flotilla_types::state_machine::Sideloaded;
use flotilla_types::{EngineError, IndexedWriteBatch, PerformanceHints, Reader, StateMachine, Wire};

/// A write command of [`TestKv`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Command {
    /// The operation: one of this module's constants, such as [`PUT`].
    #[prost(uint32, tag = "1")]
    pub op: u32,
    /// The key to write, or the key prefix for [`FILL`].
    #[prost(bytes = "bytes", tag = "2")]
    pub key: Bytes,
    /// The value to write. [`FILL`] uses only its length.
    #[prost(bytes = "bytes", tag = "3")]
    pub value: Bytes,
    /// Ignored by apply. Tests nest it deeply to build a command that encodes but exceeds the decoder's
    /// recursion limit.
    #[prost(message, optional, boxed, tag = "4")]
    pub inner: Option<Box<Command>>,
}

/// Stores a value.
pub const PUT: u32 = 0;
/// Appends to a value.
pub const APPEND: u32 = 1;
/// Returns an engine error from apply, like a corrupt disk.
pub const FAIL: u32 = 3;
/// Marks every key under `dead/` as garbage.
pub const MARK_GARBAGE: u32 = 4;

/// Writes `value.len()` key-value pairs under the prefix `key`, each with [`FILL_VALUE_BYTES`] incompressible
/// bytes.
pub const FILL: u32 = 5;
/// A [`FILL`] whose key-value pairs are sideloaded as an SST.
pub const FILL_SIDELOADED: u32 = 6;
/// The size of each value that [`FILL`] writes.
pub const FILL_VALUE_BYTES: usize = 1000;

/// Builds a command with no `inner` command.
pub fn command(op: u32, key: &str, value: impl Into<Bytes>) -> Command {
    Command { op, key: Bytes::copy_from_slice(key.as_bytes()), value: value.into(), inner: None }
}

/// Returns `len` pseudo-random bytes, determined by `seed`.
pub fn incompressible_bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()[3]
    };
    (0..len).map(|_| next()).collect()
}

/// The response to a [`Command`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Response {
    /// The number of commands applied so far, including this one.
    #[prost(uint64, tag = "1")]
    pub applied: u64,
    /// The length of the value after the command.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

/// A read query of [`TestKv`].
#[derive(Clone, Debug)]
pub enum Query {
    /// Returns the value of a key.
    Get(&'static str),
    /// Counts the keys with this prefix.
    Count(&'static str),
    /// Returns a corruption error.
    Fail,
}

/// The response to a [`Query`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QueryResponse {
    /// The result of [`Query::Get`]. `None` if the key does not exist.
    Value(Option<Bytes>),
    /// The result of [`Query::Count`].
    Count(usize),
}

/// The test state machine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestKv {
    applied: u64,
    gc_epoch: u64,
}

const STATE_KEY: &[u8] = b"\x01state";

impl TestKv {
    /// Returns the number of commands applied.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    fn save(&self, writes: &mut IndexedWriteBatch<'_>) {
        writes.put(STATE_KEY, [self.applied, self.gc_epoch].map(u64::to_be_bytes).concat());
    }
}

fn fill_pairs(command: &Command) -> Vec<(Bytes, Bytes)> {
    let pair = |n: usize| {
        let key = [&storage_key(&command.key)[..], format!("/{n:06}").as_bytes()].concat();
        (key.into(), incompressible_bytes(n as u64, FILL_VALUE_BYTES).into())
    };
    (0..command.value.len()).map(pair).collect()
}

fn storage_key(key: &[u8]) -> Vec<u8> {
    [b"k", key].concat()
}

impl PerformanceHints<Command, Query> for TestKv {
    fn may_linger(command: &Command) -> bool {
        command.key == "may-linger"
    }

    fn split_sideloaded(&self, command: &Command, bytes_min: usize) -> Option<Sideloaded<Command>> {
        let is_large = command.op == FILL && command.value.len() * FILL_VALUE_BYTES >= bytes_min;
        let stripped = Command { op: FILL_SIDELOADED, ..command.clone() };
        is_large.then(|| Sideloaded { command: stripped, pairs: fill_pairs(command) })
    }

    fn is_sideloaded(command: &Command) -> bool {
        command.op == FILL_SIDELOADED
    }
}

impl StateMachine for TestKv {
    type Options = ();
    type Command = Command;
    type Response = Response;
    type Query = Query;
    type QueryResult = QueryResponse;
    type Action = ();
    type Outcome = ();

    fn open(_: &(), reader: &dyn Reader) -> Result<Self, EngineError> {
        let Some(state) = reader.get(STATE_KEY)? else { return Ok(Self::default()) };
        let number = |at: usize| u64::from_be_bytes(state[at..at + 8].try_into().expect("eight bytes"));
        Ok(Self { applied: number(0), gc_epoch: number(8) })
    }

    fn apply(
        &mut self,
        writes: &mut IndexedWriteBatch<'_>,
        command: Command,
    ) -> Result<Response, EngineError> {
        self.applied += 1;
        let key = storage_key(&command.key);
        let mut value = command.value.clone();
        match command.op {
            PUT => writes.put(key, value.clone()),
            APPEND => {
                let before = writes.get(&key)?.unwrap_or_default();
                value = [before, value].concat().into();
                writes.put(key, value.clone());
            }
            MARK_GARBAGE => self.gc_epoch += 1,
            FILL => fill_pairs(&command).into_iter().for_each(|(key, value)| writes.put(key, value)),
            FILL_SIDELOADED => writes.accept_sideloaded(key)?,
            _ => return Err(EngineError::corrupt("told to fail")),
        }
        self.save(writes);
        Ok(Response { applied: self.applied, bytes: value.len() as u64 })
    }

    fn query(&self, reader: &dyn Reader, query: Query) -> Result<QueryResponse, EngineError> {
        Ok(match query {
            Query::Get(key) => QueryResponse::Value(reader.get(&storage_key(key.as_bytes()))?),
            Query::Count(prefix) => {
                let start = storage_key(prefix.as_bytes());
                QueryResponse::Count(reader.scan(&start, &flotilla_types::engine::prefix_end(&start)).count())
            }
            Query::Fail => return Err(EngineError::corrupt("told to fail")),
        })
    }

    fn actions(&self) -> Vec<()> {
        Vec::new()
    }

    fn resolve(&self, (): &(), (): ()) -> Option<Command> {
        None
    }

    fn gc_epoch(&self) -> u64 {
        self.gc_epoch
    }

    fn garbage(&self, _: &dyn Reader) -> Result<Vec<(Bytes, Bytes)>, EngineError> {
        let dead = (Bytes::from_static(b"kdead/"), Bytes::from_static(b"kdead0"));
        Ok(if self.gc_epoch > 0 { vec![dead] } else { Vec::new() })
    }
}

/// Returns whether `command` decodes to itself after encoding.
pub fn round_trips(command: &Command) -> bool {
    Command::decode_from(command.to_bytes()).is_ok_and(|decoded| decoded == *command)
}
