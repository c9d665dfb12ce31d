//! [`Overlay`]: the private view of the keys on which commands run.
//!
//! An overlay holds the keys that have been loaded from the store, and the writes that have not been
//! committed. It does no I/O. A command that needs a key which is not loaded stops with [`Stop::Missing`].
//! The executor then loads the key, and runs all commands again from the start.
//!
//! The overlay records what the commands have *observed* of each loaded key: its version, or only whether it
//! exists. [`Overlay::into_txn`] returns a transaction that applies the writes if all observations still
//! hold. The commands would then have had the same replies and effects at the moment of the commit, which is
//! their serialization point. A key that was only written is not compared.

use std::collections::{HashMap, HashSet};

use bytes::{Bytes, BytesMut};
use flotilla_client::{Op, Reply};
use flotilla_gateway::{Error, Reason};
use flotilla_proto::kv_v1::op::{Delete, Kind};
use flotilla_proto::kv_v1::txn::Condition;
use flotilla_proto::kv_v1::{Compare, Txn};
use flotilla_server::auth::Caller;
use flotilla_types::limits::{TXN_BYTES_MAX, TXN_OPS_MAX};

use super::command::{Handler, Request};
use super::error;
use super::expiry::{self, Expiry};
use super::value::Value;

/// The total size of the values that an overlay may load.
const LOADED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// A value up to this size is kept even if only its metadata was needed, because a later command may need it.
const SMALL_VALUE_BYTES_MAX: usize = 4 * 1024;

/// Why a command or a script ended without a result.
#[derive(Debug)]
pub(super) enum Stop {
    /// It failed with this error reply. Its earlier writes are committed, and its reads are validated.
    Reply(Value),
    /// It needs a key that is not loaded, or more memory, and will run again.
    Missing,
    /// It exceeded a limit or was killed, and nothing of it is committed. This error reply is sent without
    /// validation, so it must not depend on any value.
    Abort(Value),
}

impl From<Value> for Stop {
    fn from(reply: Value) -> Self {
        Self::Reply(reply)
    }
}

/// How much of a key a command needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Need {
    /// Its existence and [`Metadata`].
    Metadata,
    Value,
}

/// What is known of an existing key besides its value.
#[derive(Clone, Copy)]
pub(super) struct Metadata {
    /// The length of the value in bytes.
    pub length: usize,
    pub expiry: Option<Expiry>,
}

struct Loaded {
    /// `None` if the key does not exist.
    metadata: Option<Metadata>,
    /// `None` also if the value was not needed.
    value: Option<Bytes>,
    version: u64,
    /// Keys with the same number were read atomically.
    read: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Observed {
    Existence,
    Version,
}

/// The net effect of all writes to a key.
enum Write {
    Put(Bytes, Option<Expiry>),
    /// A new expiry for the stored value, which has been observed to exist.
    Expire(Option<Expiry>),
    Delete,
}

impl Write {
    fn value_bytes(&self) -> usize {
        if let Self::Put(value, _) = self { value.len() } else { 0 }
    }
}

/// The keys as a sequence of commands sees them. Every method that returns a [`Stop`] fails with
/// [`Stop::Missing`] if it needs a key that is not loaded, or with [`Stop::Abort`] beyond a limit.
#[derive(Default)]
pub(super) struct Overlay {
    caller: Option<Caller>,
    now_ms: u64,
    loaded: HashMap<Bytes, Loaded>,
    loaded_bytes: usize,
    reads: usize,
    missing: HashMap<Bytes, Need>,
    observed: HashMap<Bytes, Observed>,
    writes: HashMap<Bytes, Write>,
    written_bytes: usize,
    exceeded: Option<Error>,
}

/// The methods for commands.
impl Overlay {
    /// Returns the Unix time in milliseconds. It is constant, also across reruns after [`Stop::Missing`].
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Checks that the current caller may run `request`.
    ///
    /// # Errors
    /// Returns the error reply if not.
    pub fn check(&self, request: &Request) -> Result<(), Value> {
        request.check(self.caller.as_ref().ok_or_else(|| Value::error("NOAUTH Authentication required."))?)
    }

    /// Runs a [`Handler::Data`] command with the current caller's permissions. An error reply is a result, so
    /// this never returns [`Stop::Reply`].
    pub fn call(&mut self, request: &Request) -> Result<Value, Stop> {
        let Handler::Data(handler) = request.command.handler else {
            return Ok(Value::error("ERR This Redis command is not allowed from script"));
        };
        match self.check(request).map_err(Stop::Reply).and_then(|()| handler(self, &request.args)) {
            Err(Stop::Reply(reply)) => Ok(reply),
            result => result,
        }
    }

    /// Asks for all of `keys` at once, which saves a rerun for each. It observes nothing.
    pub fn prefetch<'k>(
        &mut self,
        keys: impl IntoIterator<Item = &'k Bytes>,
        need: Need,
    ) -> Result<(), Stop> {
        let mut result = Ok(());
        for key in keys {
            let is_written = matches!(self.writes.get(key), Some(Write::Put(..) | Write::Delete));
            if !is_written && !self.is_loaded(key, need) {
                result = Err(self.ask_for(key, need));
                if self.exceeded.is_some() {
                    break;
                }
            }
        }
        result
    }

    pub fn exists(&mut self, key: &Bytes) -> Result<bool, Stop> {
        match self.writes.get(key) {
            Some(write) => Ok(!matches!(write, Write::Delete)),
            None => Ok(self.observe(key, Need::Metadata, Observed::Existence)?.metadata.is_some()),
        }
    }

    pub fn metadata(&mut self, key: &Bytes) -> Result<Option<Metadata>, Stop> {
        let new_expiry = match self.writes.get(key) {
            Some(Write::Put(value, expiry)) => {
                return Ok(Some(Metadata { length: value.len(), expiry: *expiry }));
            }
            Some(Write::Delete) => return Ok(None),
            Some(Write::Expire(expiry)) => Some(*expiry),
            None => None,
        };
        let stored = self.observe(key, Need::Metadata, Observed::Version)?.metadata;
        Ok(stored.map(|stored| Metadata { expiry: new_expiry.unwrap_or(stored.expiry), ..stored }))
    }

    /// Returns the expiry of `key`, or `None` if it has none or does not exist.
    pub fn expiry(&mut self, key: &Bytes) -> Result<Option<Expiry>, Stop> {
        Ok(self.metadata(key)?.and_then(|metadata| metadata.expiry))
    }

    pub fn get(&mut self, key: &Bytes) -> Result<Option<Bytes>, Stop> {
        match self.writes.get(key) {
            Some(Write::Put(value, _)) => Ok(Some(value.clone())),
            Some(Write::Delete) => Ok(None),
            Some(Write::Expire(_)) | None => {
                Ok(self.observe(key, Need::Value, Observed::Version)?.value.clone())
            }
        }
    }

    /// Sets `key`, or deletes it if `expiry` has passed.
    pub fn put(&mut self, key: &Bytes, value: Bytes, expiry: Option<Expiry>) -> Result<(), Stop> {
        let has_passed = expiry.is_some_and(Expiry::has_passed);
        self.write(key, if has_passed { Write::Delete } else { Write::Put(value, expiry) })
    }

    /// Changes the value of `key` and keeps its expiry. A missing key counts as empty. Returns the new
    /// length. Only the first of several changes copies the value.
    pub fn update(&mut self, key: &Bytes, change: impl FnOnce(&mut BytesMut)) -> Result<usize, Stop> {
        let value = self.get(key)?.unwrap_or_default();
        let expiry = self.expiry(key)?;
        self.forget_write(key);
        let mut value = BytesMut::from(value);
        change(&mut value);
        let length = value.len();
        self.put(key, value.freeze(), expiry).map(|()| length)
    }

    /// Deletes `key`, and returns whether it existed.
    pub fn delete(&mut self, key: &Bytes) -> Result<bool, Stop> {
        let exists = self.exists(key)?;
        if exists {
            self.write(key, Write::Delete)?;
        }
        Ok(exists)
    }

    /// Replaces the expiry of `key`, or deletes the key if `expiry` has passed. Returns whether it
    /// existed.
    pub fn expire(&mut self, key: &Bytes, expiry: Option<Expiry>) -> Result<bool, Stop> {
        if expiry.is_some_and(Expiry::has_passed) {
            return self.delete(key);
        }
        let exists = self.exists(key)?;
        if let Some(Write::Put(_, old)) = self.writes.get_mut(key) {
            *old = expiry;
        } else if exists {
            self.write(key, Write::Expire(expiry))?;
        }
        Ok(exists)
    }

    fn is_loaded(&self, key: &Bytes, need: Need) -> bool {
        let has_value = |loaded: &Loaded| loaded.value.is_some() || loaded.metadata.is_none();
        self.loaded.get(key).is_some_and(|loaded| need == Need::Metadata || has_value(loaded))
    }

    fn observe(&mut self, key: &Bytes, need: Need, observed: Observed) -> Result<&Loaded, Stop> {
        if !self.is_loaded(key, need) {
            return Err(self.ask_for(key, need));
        }
        let entry = self.observed.entry(key.clone()).or_insert(observed);
        *entry = observed.max(*entry);
        self.loaded.get(key).ok_or(Stop::Missing)
    }

    fn ask_for(&mut self, key: &Bytes, need: Need) -> Stop {
        let entry = self.missing.entry(key.clone()).or_insert(need);
        *entry = need.max(*entry);
        if self.missing.len() > TXN_OPS_MAX { self.exceed(too_many_keys("reads")) } else { Stop::Missing }
    }

    fn write(&mut self, key: &Bytes, write: Write) -> Result<(), Stop> {
        self.forget_write(key);
        self.written_bytes += write.value_bytes();
        self.writes.insert(key.clone(), write);
        if self.writes.len() > TXN_OPS_MAX {
            return Err(self.exceed(too_many_keys("writes")));
        }
        if self.written_bytes > TXN_BYTES_MAX {
            return Err(self.exceed(too_many_bytes("writes", TXN_BYTES_MAX)));
        }
        Ok(())
    }

    fn forget_write(&mut self, key: &Bytes) {
        self.written_bytes -= self.writes.remove(key).map_or(0, |write| write.value_bytes());
    }

    fn exceed(&mut self, error: Error) -> Stop {
        Stop::Abort(error::reply(self.exceeded.insert(error).clone()))
    }
}

/// The methods for the executor.
impl Overlay {
    /// Returns an empty overlay at the Unix time `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        Self { now_ms, ..Self::default() }
    }

    /// Sets the user whose permissions the next commands have.
    pub fn set_caller(&mut self, caller: &Caller) {
        self.caller = Some(caller.clone());
    }

    /// Returns the error if a command has exceeded a limit of the overlay.
    pub fn check_limits(&self) -> Result<(), Error> {
        self.exceeded.clone().map_or(Ok(()), Err)
    }

    pub fn has_missing_keys(&self) -> bool {
        !self.missing.is_empty()
    }

    /// Discards the writes and observations, and returns the keys to load before the next run.
    pub fn restart(&mut self) -> Vec<(Bytes, Need)> {
        self.writes.clear();
        self.observed.clear();
        self.written_bytes = 0;
        self.missing.drain().collect()
    }

    /// Adds the results of gets that were executed atomically. Returns the size of the values that it keeps.
    pub fn load(&mut self, gets: impl IntoIterator<Item = ((Bytes, Need), Reply)>) -> Result<usize, Error> {
        let before = self.loaded_bytes;
        self.reads += 1;
        for ((key, need), reply) in gets {
            let expiry = Expiry::stored(reply.expires_at_ms, reply.ttl_ms);
            let metadata = reply.value.as_ref().map(|value| Metadata { length: value.len(), expiry });
            let value =
                reply.value.filter(|value| need == Need::Value || value.len() <= SMALL_VALUE_BYTES_MAX);
            self.loaded_bytes += value.as_ref().map_or(0, Bytes::len);
            self.loaded.insert(key, Loaded { metadata, value, version: reply.version, read: self.reads });
        }
        if self.loaded.len() > TXN_OPS_MAX {
            return Err(too_many_keys("reads"));
        }
        if self.loaded_bytes > LOADED_BYTES_MAX {
            return Err(too_many_bytes("reads", LOADED_BYTES_MAX));
        }
        Ok(self.loaded_bytes - before)
    }

    /// Returns the transaction that commits the run if `watches` hold too. Returns `None` if none is needed,
    /// because nothing was written and all observations come from one atomic read.
    pub fn into_txn(self, watches: &[Compare]) -> Option<Txn> {
        let observed =
            || self.observed.iter().filter_map(|(key, how)| Some((key, *how, self.loaded.get(key)?)));
        let first_read = observed().next().map(|(.., loaded)| loaded.read);
        let is_one_read = observed().all(|(.., loaded)| Some(loaded.read) == first_read);
        if self.writes.is_empty() && watches.is_empty() && is_one_read {
            return None;
        }
        // A key that has not changed since `WATCH` has not changed since it was loaded either.
        let watched: HashSet<&Bytes> = watches.iter().map(|watch| &watch.key).collect();
        let compares = observed().filter(|(key, ..)| !watched.contains(*key)).map(|(key, how, loaded)| {
            let condition = match (how, loaded.metadata.is_some()) {
                (Observed::Version, true) => Condition::Version(loaded.version),
                (_, exists) => Condition::Exists(exists),
            };
            Compare { key: key.clone(), condition: Some(condition) }
        });
        let compares = compares.chain(watches.iter().cloned()).collect();
        let ops = self.writes.into_iter().map(|(key, write)| match write {
            Write::Put(value, expiry) => expiry::put(key, value, expiry),
            Write::Expire(expiry) => expiry::expire(key, expiry),
            Write::Delete => Kind::Delete(Delete { key }),
        });
        Some(Txn {
            compares,
            then_ops: ops.map(|kind| Op { kind: Some(kind) }).collect(),
            else_ops: Vec::new(),
        })
    }
}

fn too_many_keys(verb: &str) -> Error {
    Error::new(Reason::TooLarge, format!("the request {verb} more than {TXN_OPS_MAX} keys: split it"))
}

fn too_many_bytes(verb: &str, bytes_max: usize) -> Error {
    Error::new(
        Reason::TooLarge,
        format!("the request {verb} more than {bytes_max} bytes of values: split it"),
    )
}
