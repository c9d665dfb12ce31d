//! [`Overlay`]: the private view of the keys on which commands run.
//!
//! An overlay holds the keys that have been loaded from the store, and the writes that have not been
//! committed. It does no I/O. If a command needs a key that is not loaded, the overlay notes the key and
//! *guesses* that it does not exist, so that the run goes on and finds further keys. The executor then loads
//! them all, and runs the commands again unless every guess was right.
//!
//! A [`Hint`] supplies a better guess, and so does [`Readahead`] if the runs find keys too slowly.
//!
//! The overlay records what the commands have *observed* of each loaded key: its version, or only whether it
//! exists. [`Overlay::to_txn`] returns a transaction that applies the writes if all observations still
//! hold. The commands would then have had the same replies and effects at the moment of the commit, which is
//! their serialization point. A key that was only written is not compared.
//!
//! Commands pass the *names* of keys. The overlay maps each to the *key* under which the store holds it in
//! the selected database.

pub(crate) mod access;
mod collection;
mod commit;
mod consumption;
pub(crate) mod effects;
pub(crate) mod entries;
pub(crate) mod expiry;
pub(crate) mod forecast;
pub(crate) mod glob;
mod hints;
pub(crate) mod limits;
mod listing;
mod lookups;
pub(crate) mod page_cache;
mod pages;
mod readahead;
#[cfg(test)]
mod tests;
pub(crate) mod unconfirmed;
pub(crate) mod working_memory;

use std::collections::{HashMap, HashSet};
use std::mem::{replace, take};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flotilla_client::Reply;
use flotilla_env::Rng;
use flotilla_gateway::{Error, Reason};
pub(crate) use flotilla_proto::kv_v1::ValueType as Type;
use flotilla_server::auth::{Caller, Permission};
use flotilla_types::keys::{database_key, split_database};

use self::access::check_key;
use self::collection::Root;
pub(crate) use self::collection::{Collection, Transfer};
pub(crate) use self::commit::txn;
use self::consumption::Consumption;
use self::effects::{Effects, Receivers};
use self::expiry::Expiry;
use self::forecast::Forecast;
use self::hints::Guesses;
pub(crate) use self::hints::Hint;
use self::limits::{LARGE_TIME_MAX, Limits, exceeded_memory};
pub(crate) use self::listing::Listing;
pub(crate) use self::lookups::Lookups;
use self::page_cache::PageCache;
use self::pages::PageSet;
use self::readahead::Readahead;
use self::unconfirmed::{Source, is_queue};
use self::working_memory::{INLINE_STEPS_MAX, Meter};
use crate::resp::error;
use crate::resp::value::Value;

/// The time that a request gets for each key and page that it uses, which is many times what it needs.
const TIME_PER_ROW: Duration = Duration::from_micros(200);
/// A value up to this size is kept even if only its metadata was needed, because a later command may need it.
const SMALL_VALUE_BYTES_MAX: usize = 4 * 1024;
/// The memory of its pages beyond which a run needs a blocking thread.
pub(crate) const INLINE_PAGE_BYTES_MAX: usize = 512 * 1024;

/// Why a command or a script ended without a result.
#[derive(Debug)]
pub(crate) enum Stop {
    /// It failed with this error reply. Its earlier writes are committed, and its reads are validated.
    Reply(Value),
    /// It cannot go on without keys or pages that are not loaded, or without more memory, and will run again.
    Missing,
    /// It was ended with this error reply, for example by `SCRIPT KILL`. The writes of its batch are
    /// discarded, and its reads are validated.
    Abort(Value),
    /// Like [`Self::Abort`], at a limit that no other run would raise. The operator gets this message too.
    AtLimit(String),
    /// Like [`Self::Abort`], at a limit that the batches of a run share. The batch may stay within the limit
    /// if it runs first, or as a large request.
    Exceeded(Error),
}

impl From<Value> for Stop {
    fn from(reply: Value) -> Self {
        Self::Reply(reply)
    }
}

/// How much of a key a command needs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Need {
    /// Its existence and [`Metadata`].
    Metadata,
    Value,
    /// The key is that of a page, which should have this stamp if one is known.
    Page(Option<u64>),
}

/// What is known of an existing key besides its value.
#[derive(Clone, Copy)]
pub(crate) struct Metadata {
    pub kind: Type,
    /// The length of a string in bytes.
    pub length: usize,
    pub expiry: Option<Expiry>,
}

struct Loaded {
    /// `None` if the key does not exist.
    metadata: Option<Metadata>,
    /// `None` also if the value was not needed.
    value: Option<Bytes>,
    /// The decoded value of a collection, unless it is corrupt.
    root: Option<Root>,
    version: u64,
    /// Keys with the same number were read atomically.
    read: usize,
    source: Source,
}

/// The guess for a key that is not loaded.
static ABSENT: Loaded =
    Loaded { metadata: None, value: None, root: None, version: 0, read: 0, source: Source::LinearizableRead };

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Observed {
    Existence,
    /// The version and the expiry time, which a keep-alive changes alone.
    Version,
}

#[derive(Clone)]
enum Content {
    String(Bytes),
    Collection(Root),
}

/// The net effect of all writes to a key.
enum Write {
    Put(Content, Option<Expiry>),
    /// A new expiry for the stored value, which has been observed to exist.
    Expire(Option<Expiry>),
    Delete,
    /// A deletion after a put. Even if the key did not exist before, `WATCH` must see it as changed.
    PutAndDelete,
}

impl Write {
    /// Returns the number of pages that it writes, and the size of those and of its value.
    fn size(&self) -> (usize, usize) {
        match self {
            Self::Put(Content::String(value), _) => (0, value.len()),
            Self::Put(Content::Collection(root), _) => root.pending(),
            _ => (0, 0),
        }
    }
}

/// The keys as a sequence of commands sees them. Every method that returns a [`Stop`] fails with
/// [`Stop::Exceeded`] beyond a limit, or with [`Stop::Missing`] if it needs a key and may not guess.
#[derive(Default)]
pub(crate) struct Overlay {
    pub receivers: Receivers,
    pub limits: Limits,
    pub meter: Meter,
    pub listing: Listing,
    /// The keys that the current batch has written, in the order of their first writes.
    pub batch_writes: Vec<Bytes>,
    caller: Option<Caller>,
    database: u8,
    effects: Effects,
    /// Determines the random numbers of all batches.
    seed: u64,
    /// Those of the current batch.
    random: Option<Rng>,
    /// The number of batches that this run has begun.
    batches: u64,
    pages: PageSet,
    now_ms: u64,
    may_guess: bool,
    /// Whether the commands of this run have read a key that is not loaded.
    has_guessed: bool,
    /// Whether they have read a key that was loaded alive, but whose deadline is not after `now_ms`.
    has_read_due_key: bool,
    loaded: HashMap<Bytes, Loaded>,
    loaded_bytes: usize,
    reads: usize,
    missing: HashMap<Bytes, Need>,
    guesses: Guesses,
    readahead: Readahead,
    forecast: Option<Forecast>,
    /// Whether a run has begun, has used no readahead, has not seen the time too early, and no load has
    /// contradicted its guesses.
    is_run_valid: bool,
    observed: HashMap<Bytes, (Need, Observed)>,
    /// A copy of `observed` from when a transaction confirmed all its keys at once. The next load clears it.
    /// A run that writes nothing and observes no more than this needs no further transaction.
    validated: HashMap<Bytes, (Need, Observed)>,
    /// The size of the observed keys. A script makes up its keys, so its request does not bound them.
    observed_bytes: usize,
    writes: HashMap<Bytes, Write>,
    /// The size of the written keys and values.
    written_bytes: usize,
    written_pages: usize,
    /// The collections that were empty at some time during the current command.
    emptied: HashSet<Bytes>,
    /// The keys that the current batch has written, with their writes before that batch.
    undo: HashMap<Bytes, Option<Write>>,
    /// Whether the current batch has read a TTL that an earlier one has set, and that counts from the commit.
    has_batch_read_pending_ttl: bool,
    /// Whether the current batch has called [`Overlay::observe_time`].
    has_batch_observed_time: bool,
    /// Whether any batch of this run has.
    has_observed_time: bool,
    /// Whether this run or an earlier one has. TTLs then count from `now_ms`, and not from their load.
    uses_node_clock: bool,
    /// Whether this run has called [`Overlay::observe_ttl`].
    has_observed_ttl: bool,
    /// Whether it has written a key on which clients can block, even if it has deleted that again.
    has_written_queue: bool,
    consumption: Consumption,
}

/// The methods for commands.
impl Overlay {
    /// Returns the Unix time in milliseconds. It is constant during a run.
    pub fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Like [`Self::now_ms`], for a time that the caller gets to see. It is later than the previous write of
    /// every existing key whose value the batch reads or writes, and than the load of every key it reads.
    pub fn observe_time(&mut self) -> u64 {
        // The run may already have seen a TTL that counts from another time.
        if !self.uses_node_clock && self.has_key_expiring_within(Duration::MAX) {
            self.is_run_valid = false;
        }
        self.uses_node_clock = true;
        self.has_observed_time = true;
        self.has_batch_observed_time = true;
        self.now_ms
    }

    pub fn database(&self) -> u8 {
        self.database
    }

    /// Selects the database of the batch's further commands.
    pub fn select(&mut self, database: u8) {
        self.database = database;
    }

    /// Runs `action` with `database` selected, and then selects the current one again.
    pub fn in_database<T>(&mut self, database: u8, action: impl FnOnce(&mut Self) -> T) -> T {
        let current = replace(&mut self.database, database);
        let result = action(self);
        self.database = current;
        result
    }

    pub fn stored_key(&self, name: &Bytes) -> Bytes {
        database_key(self.database, name)
    }

    /// Returns the version with which a key was loaded, unless it did not exist or this run has written it.
    pub fn loaded_version(&self, name: &Bytes) -> Option<u64> {
        let key = self.stored_key(name);
        let loaded = self.loaded.get(&key).filter(|_| !self.writes.contains_key(&key))?;
        loaded.metadata.map(|_| loaded.version)
    }

    /// Returns the effects of the current batch.
    pub fn effects(&mut self) -> &mut Effects {
        &mut self.effects
    }

    /// Returns the caller of the current batch.
    pub fn authenticated_caller(&self) -> Result<&Caller, Value> {
        self.caller.as_ref().ok_or_else(|| Value::error("NOAUTH Authentication required."))
    }

    /// Checks that the caller may read a key that the command does not declare.
    pub fn check_read(&self, name: &Bytes) -> Result<(), Value> {
        check_key(self.authenticated_caller()?, Permission::Read, self.database, name)
    }

    /// Checks that the caller may write a key of `database`.
    pub fn check_write(&self, database: u8, name: &Bytes) -> Result<(), Value> {
        check_key(self.authenticated_caller()?, Permission::Write, database, name)
    }

    /// Fails if replies may not take `bytes` of memory.
    pub fn check_reply_size(&mut self, bytes: usize) -> Result<(), Stop> {
        if bytes > self.limits.reply_bytes {
            return Err(Stop::Exceeded(exceeded_memory("would return", self.limits.reply_bytes, "bytes")));
        }
        Ok(())
    }

    /// Returns by how much the progress of the request extends its time limits. Only new keys and pages
    /// count, so a loop that repeats itself earns nothing.
    pub fn earned_time(&self) -> Duration {
        let read = self.observed.len().max(self.loaded.len()) + self.pages.held_count();
        let rows = u32::try_from(read + self.writes.len() + self.written_pages).unwrap_or(u32::MAX);
        (TIME_PER_ROW * rows).min(LARGE_TIME_MAX)
    }

    /// Runs a `command` that looks up `read_names`. An error reply is a result, so this never returns
    /// [`Stop::Reply`].
    pub fn call<'k>(
        &mut self,
        read_names: impl Iterator<Item = &'k Bytes>,
        command: impl FnOnce(&mut Self) -> Result<Value, Stop>,
    ) -> Result<Value, Stop> {
        if self.meter.inline_steps().is_some() && self.page_bytes() > INLINE_PAGE_BYTES_MAX {
            self.meter.charge_steps(INLINE_STEPS_MAX);
            return Err(Stop::Missing);
        }
        self.meter.begin_command();
        let missing_pages = self.pages.missing_count();
        let lookups = self.lookups_of(read_names);
        let result = command(self);
        if result.is_ok() {
            self.effects.lookups.get_or_insert_default().add(lookups);
        }
        match result {
            Ok(reply) | Err(Stop::Reply(reply)) => self.delete_emptied().map(|()| reply),
            // The run will be repeated. It goes on with a guessed reply for as long as that finds more pages.
            Err(Stop::Missing) if self.may_guess && self.pages.missing_count() > missing_pages => {
                Ok(Value::Null)
            }
            Err(stop) => Err(stop),
        }
    }

    /// Adds keys to the next load, because they are likely to be needed. It observes nothing.
    pub fn prefetch<'k>(&mut self, names: impl IntoIterator<Item = &'k Bytes>, need: Need) {
        let database = self.database;
        self.prefetch_stored(names.into_iter().map(|name| database_key(database, name)), need);
    }

    /// Like [`Self::prefetch`], for the keys of the store.
    pub fn prefetch_stored(&mut self, keys: impl IntoIterator<Item = Bytes>, need: Need) {
        for key in keys {
            if self.missing.len() < self.limits.txn.keys
                && !self.writes.contains_key(&key)
                && !self.is_loaded(&key, need)
            {
                self.ask_for(&key, need);
            }
        }
    }

    /// Fails if a command that reads all `names` must exceed the limit. It observes nothing: the error needs
    /// no load.
    pub fn check_read_limit(&mut self, names: &[Bytes]) -> Result<(), Stop> {
        let stored = names.iter().filter(|name| !self.writes.contains_key(&self.stored_key(name)));
        let keys_max = self.limits.txn.keys;
        if names.len() > keys_max && stored.collect::<HashSet<_>>().len() > keys_max {
            return Err(Stop::Exceeded(self.limits.exceeded("reads", keys_max, "keys")));
        }
        Ok(())
    }

    pub fn exists(&mut self, name: &Bytes) -> Result<bool, Stop> {
        let key = &self.stored_key(name);
        match self.writes.get(key) {
            Some(write) => Ok(!matches!(write, Write::Delete | Write::PutAndDelete)),
            None => Ok(self.observe(key, Need::Metadata, Observed::Existence)?.metadata.is_some()),
        }
    }

    pub fn metadata(&mut self, name: &Bytes) -> Result<Option<Metadata>, Stop> {
        let key = &self.stored_key(name);
        let write = self.writes.get(key);
        if let Some(Write::Put(_, Some(expiry)) | Write::Expire(Some(expiry))) = write {
            self.has_batch_read_pending_ttl |= expiry.relative_ms().is_some() && !self.undo.contains_key(key);
        }
        let new_expiry = match write {
            Some(Write::Put(content, expiry)) => {
                let (kind, length) = match content {
                    Content::String(value) => (Type::String, value.len()),
                    Content::Collection(root) => (root.kind, 0),
                };
                return Ok(Some(Metadata { kind, length, expiry: *expiry }));
            }
            Some(Write::Delete | Write::PutAndDelete) => return Ok(None),
            Some(Write::Expire(expiry)) => Some(*expiry),
            None => None,
        };
        let stored = self.observe(key, Need::Metadata, Observed::Version)?.metadata;
        self.guesses.record_expiry_read(key);
        let Some(mut stored) = stored else { return Ok(None) };
        if self.uses_node_clock {
            stored.expiry = stored.expiry.map(|expiry| expiry.counted_from(self.now_ms));
        }
        Ok(Some(Metadata { expiry: new_expiry.unwrap_or(stored.expiry), ..stored }))
    }

    /// Returns the expiry of `name`, or `None` if it has none or does not exist.
    pub fn expiry(&mut self, name: &Bytes) -> Result<Option<Expiry>, Stop> {
        Ok(self.metadata(name)?.and_then(|metadata| metadata.expiry))
    }

    /// Makes the TTLs that this batch has given to the stored `keys` count from the time of the run, not from
    /// the commit. A batch that has read the TTL of an earlier one must not decide when that ends. It stops
    /// as at a shared limit, and so runs again after the commit.
    pub fn make_expiries_absolute(&mut self, keys: &[Bytes]) -> Result<(), Stop> {
        if self.has_batch_read_pending_ttl {
            return Err(Stop::Exceeded(Error::new(Reason::Overloaded, "a TTL is not committed yet: retry")));
        }
        for key in keys {
            if let Some(Write::Put(_, Some(expiry)) | Write::Expire(Some(expiry))) = self.writes.get_mut(key)
            {
                expiry.make_absolute();
            }
        }
        Ok(())
    }

    /// Returns the type of a collection, or `None` for a string or a missing key.
    pub fn type_of(&mut self, name: &Bytes) -> Result<Option<Type>, Stop> {
        Ok(self.metadata(name)?.map(|metadata| metadata.kind).filter(|kind| *kind != Type::String))
    }

    /// Returns the length of a string, which is 0 if it is missing. Fails with `WRONGTYPE` for a collection.
    pub fn length(&mut self, name: &Bytes) -> Result<usize, Stop> {
        match self.metadata(name)? {
            Some(metadata) if metadata.kind != Type::String => Err(error::wrong_type().into()),
            metadata => Ok(metadata.map_or(0, |metadata| metadata.length)),
        }
    }

    /// Returns a string. Fails with `WRONGTYPE` for a collection.
    pub fn get(&mut self, name: &Bytes) -> Result<Option<Bytes>, Stop> {
        let key = &self.stored_key(name);
        match self.writes.get(key) {
            Some(Write::Put(Content::String(value), _)) => Ok(Some(value.clone())),
            Some(Write::Put(Content::Collection(_), _)) => Err(error::wrong_type().into()),
            Some(Write::Delete | Write::PutAndDelete) => Ok(None),
            Some(Write::Expire(_)) | None => {
                let loaded = self.observe(key, Need::Value, Observed::Version)?;
                if loaded.metadata.is_some_and(|metadata| metadata.kind != Type::String) {
                    return Err(error::wrong_type().into());
                }
                Ok(loaded.value.clone())
            }
        }
    }

    /// Like [`Self::get`], but a collection counts as missing.
    pub fn get_if_string(&mut self, name: &Bytes) -> Result<Option<Bytes>, Stop> {
        match self.get(name) {
            Err(Stop::Reply(_)) => Ok(None),
            result => result,
        }
    }

    /// Sets `name`, or deletes it if `expiry` has passed.
    pub fn put(&mut self, name: &Bytes, value: Bytes, expiry: Option<Expiry>) -> Result<(), Stop> {
        let key = &self.stored_key(name);
        let has_passed = expiry.is_some_and(Expiry::has_passed);
        self.write(key, if has_passed { Write::Delete } else { Write::Put(Content::String(value), expiry) })
    }

    /// Changes the value of `name` and keeps its expiry. A missing key counts as empty. Returns the new
    /// length. Only the first of several changes copies the value.
    pub fn update(&mut self, name: &Bytes, change: impl FnOnce(&mut BytesMut)) -> Result<usize, Stop> {
        let value = self.get(name)?.unwrap_or_default();
        let expiry = self.expiry(name)?;
        self.forget_write(&self.stored_key(name));
        let mut value = BytesMut::from(value);
        change(&mut value);
        let length = value.len();
        self.put(name, value.freeze(), expiry).map(|()| length)
    }

    /// Deletes `name`, and returns whether it existed.
    pub fn delete(&mut self, name: &Bytes) -> Result<bool, Stop> {
        let exists = self.exists(name)?;
        if exists {
            self.write(&self.stored_key(name), Write::Delete)?;
        }
        Ok(exists)
    }

    /// Replaces the expiry of `name`, or deletes the key if `expiry` has passed. Returns whether it
    /// existed.
    pub fn expire(&mut self, name: &Bytes, expiry: Option<Expiry>) -> Result<bool, Stop> {
        if expiry.is_some_and(Expiry::has_passed) {
            return self.delete(name);
        }
        let exists = self.exists(name)?;
        let key = &self.stored_key(name);
        if let Some(Write::Put(value, _)) = self.writes.get(key) {
            let write = Write::Put(value.clone(), expiry);
            self.write(key, write)?;
        } else if exists {
            self.write(key, Write::Expire(expiry))?;
        }
        Ok(exists)
    }

    fn is_loaded(&self, key: &Bytes, need: Need) -> bool {
        let has_value = |loaded: &Loaded| loaded.value.is_some() || loaded.metadata.is_none();
        self.loaded.get(key).is_some_and(|loaded| need == Need::Metadata || has_value(loaded))
    }

    fn is_observed_to_exist(&self, key: &Bytes) -> bool {
        self.observed.contains_key(key)
            && self.loaded.get(key).is_some_and(|loaded| loaded.metadata.is_some())
    }

    fn observe(&mut self, key: &Bytes, need: Need, observed: Observed) -> Result<&Loaded, Stop> {
        if !self.observed.contains_key(key) {
            let limits = self.limits.txn;
            if self.observed.len() >= limits.keys {
                return Err(Stop::Exceeded(self.limits.exceeded("reads", limits.keys, "keys")));
            }
            self.observed_bytes += key.len();
            if self.observed_bytes > limits.bytes {
                return Err(Stop::Exceeded(self.limits.exceeded("reads", limits.bytes, "bytes of keys")));
            }
            if !self.loaded.contains_key(key) {
                self.guesses.add(key);
            }
        }
        if !self.is_loaded(key, need) {
            self.ask_for(key, need);
            if !self.may_guess {
                return Err(Stop::Missing);
            }
            self.has_guessed = true;
        }
        let entry = self.observed.entry(key.clone()).or_insert((need, observed));
        *entry = (need.max(entry.0), observed.max(entry.1));
        if let Some(guess) = self.guesses.get(key) {
            return Ok(guess);
        }
        if !self.loaded.contains_key(key) && self.readahead.take_guess() {
            self.is_run_valid = false;
            return Ok(self.most_similar(key).unwrap_or(&ABSENT));
        }
        let loaded = self.loaded.get(key).unwrap_or(&ABSENT);
        let expiry = loaded.metadata.and_then(|metadata| metadata.expiry);
        self.has_read_due_key |= expiry.is_some_and(|expiry| expiry.is_due_at(self.now_ms));
        Ok(loaded)
    }

    fn most_similar(&self, key: &Bytes) -> Option<&Loaded> {
        let example = self.readahead.example_for(key)?;
        // A write also loads keys that its caller may not read. Even a discarded run could reveal such a
        // value by the time that it takes.
        let readable = self.caller.as_ref()?.readable_prefixes(split_database(example)?.0).ok()?;
        self.loaded.get(example).filter(|_| readable.iter().any(|prefix| example.starts_with(prefix)))
    }

    fn ask_for(&mut self, key: &Bytes, need: Need) {
        let entry = self.missing.entry(key.clone()).or_insert(need);
        *entry = need.max(*entry);
    }

    fn write(&mut self, key: &Bytes, write: Write) -> Result<(), Stop> {
        let write = match (self.writes.get(key), write) {
            (Some(Write::Put(..) | Write::PutAndDelete), Write::Delete) => Write::PutAndDelete,
            (_, write) => write,
        };
        self.has_written_queue |=
            matches!(&write, Write::Put(Content::Collection(root), _) if is_queue(root.kind));
        self.forget_write(key);
        let (pages, bytes) = write.size();
        self.written_pages += pages;
        self.written_bytes += key.len() + bytes;
        self.writes.insert(key.clone(), write);
        let limits = self.limits.txn;
        if self.writes.len() > limits.keys {
            return Err(Stop::Exceeded(self.limits.exceeded("writes", limits.keys, "keys")));
        }
        let is_too_large = self.written_bytes > limits.bytes;
        if self.writes.len() + self.written_pages > limits.keys || (is_too_large && pages > 0) {
            let what = format!("keys and pages of collections, or writes more than {} bytes", limits.bytes);
            return Err(Stop::Exceeded(self.limits.exceeded("changes", limits.keys, &what)));
        }
        if is_too_large {
            let error = self.limits.exceeded("writes", limits.bytes, "bytes of keys and values");
            return Err(Stop::Exceeded(error));
        }
        Ok(())
    }

    fn forget_write(&mut self, key: &Bytes) {
        let earlier = self.writes.remove(key);
        if let Some((pages, bytes)) = earlier.as_ref().map(Write::size) {
            self.written_pages -= pages;
            self.written_bytes -= key.len() + bytes;
        }
        self.undo.entry(key.clone()).or_insert_with(|| {
            self.batch_writes.push(key.clone());
            earlier
        });
    }
}

/// The methods for the executor.
impl Overlay {
    /// Returns an empty overlay at the Unix time `now_ms`.
    pub fn new(now_ms: u64) -> Self {
        Self { now_ms, may_guess: true, ..Self::default() }
    }

    /// Like [`Self::new`], with the node's `cache` and a `seed` for the random choices of commands.
    pub fn with_cache(now_ms: u64, cache: Arc<PageCache>, seed: u64, limits: Limits) -> Self {
        Self { pages: PageSet::new(cache), seed, limits, ..Self::new(now_ms) }
    }

    /// Returns an empty overlay for another attempt.
    pub fn cleared(&self) -> Self {
        Self { pages: self.pages.for_retry(), seed: self.seed, limits: self.limits, ..Self::new(self.now_ms) }
    }

    /// Returns an empty overlay on which a run stops at the first key that is not loaded.
    pub fn without_guesses(&self) -> Self {
        let forecast = self.forecast.as_ref().map(|forecast| Forecast::new(forecast.horizon()));
        Self { may_guess: false, forecast, uses_node_clock: self.uses_node_clock, ..self.cleared() }
    }

    /// Returns an empty overlay whose first load has the keys that this one has observed.
    pub fn for_retry(&self, forecast: Option<Forecast>) -> Self {
        let missing = self.observed.iter().map(|(key, (need, _))| (key.clone(), *need)).collect();
        let listing = self.listing.for_retry();
        Self { listing, missing, forecast, uses_node_clock: self.has_observed_time, ..self.cleared() }
    }

    pub fn forecast(&self) -> Option<&Forecast> {
        self.forecast.as_ref()
    }

    /// Calls [`Forecast::apply`] for each of `replies`, if there is a forecast.
    pub fn apply_forecast<'r>(&mut self, replies: impl Iterator<Item = &'r mut Reply>, now_ms: u64) {
        if let Some(forecast) = &mut self.forecast {
            replies.for_each(|reply| forecast.apply(reply, now_ms, self.uses_node_clock));
        }
    }

    pub fn has_observed_time(&self) -> bool {
        self.has_observed_time
    }

    /// Returns whether the latest run has seen both a key alive and a time at which that key is due.
    pub fn has_seen_overdue_key(&self) -> bool {
        self.has_observed_time && self.has_read_due_key
    }

    pub fn loaded_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.loaded.keys()
    }

    /// Returns the observed keys with their loaded versions, which are 0 for those that do not exist.
    pub fn observed_versions(&self) -> impl Iterator<Item = (Bytes, u64)> {
        let version = |loaded: &Loaded| loaded.metadata.map_or(0, |_| loaded.version);
        self.observed.keys().filter_map(move |key| Some((key.clone(), version(self.loaded.get(key)?))))
    }

    pub fn written_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.writes.keys()
    }

    pub fn may_guess(&self) -> bool {
        self.may_guess
    }

    /// Discards the writes and observations of the previous run. The time advances to `now_ms`, but with a
    /// forecast, all runs have its time.
    pub fn begin_run(&mut self, now_ms: u64) {
        self.now_ms = self.forecast.as_mut().map_or(now_ms, |forecast| forecast.time_ms(now_ms));
        self.batches = 0;
        self.has_guessed = false;
        self.has_read_due_key = false;
        self.has_observed_time = false;
        self.has_observed_ttl = false;
        self.has_written_queue = false;
        // Wrong guesses can lead each run to other keys.
        if self.loaded.len() > self.limits.txn.keys {
            self.loaded.retain(|key, _| self.observed.contains_key(key));
        }
        let existing = self.loaded.iter().filter(|(_, loaded)| loaded.metadata.is_some());
        self.readahead.begin_run(existing.map(|(key, _)| key));
        self.is_run_valid = true;
        self.listing.is_observed = false;
        self.observed.clear();
        self.guesses.clear();
        self.observed_bytes = 0;
        self.discard_writes();
    }

    /// Begins an inline run, and calls `run`. Returns `None` if that exceeds its budget. The next run then
    /// has the same allowance of memory and of guesses.
    pub fn run_inline<T>(&mut self, now_ms: u64, run: impl FnOnce(&mut Self) -> T) -> Option<T> {
        let before = (self.meter.clone(), self.readahead.clone());
        self.meter.begin_inline();
        self.begin_run(now_ms);
        let result = run(self);
        if self.meter.end_inline() {
            (self.meter, self.readahead) = before;
            return None;
        }
        Some(result)
    }

    /// Begins a batch, whose commands have the permissions of `caller`.
    pub fn begin_batch(&mut self, caller: &Caller) {
        self.caller = Some(caller.clone());
        self.effects = Effects::default();
        self.batches += 1;
        self.random = Some(Rng::new(self.seed).fork("batch", self.batches));
        self.emptied.clear();
        self.consumption.by_batch = false;
        self.undo.clear();
        self.batch_writes.clear();
        self.has_batch_read_pending_ttl = false;
        self.has_batch_observed_time = false;
    }

    /// Ends a batch whose commands have all run.
    pub fn end_batch(&mut self) -> Result<(), Stop> {
        self.reject_time_before_load();
        self.effects.has_written = !self.undo.is_empty();
        self.consumption.has_other_writer |= !self.consumption.by_batch && !self.undo.is_empty();
        // Without a comparison, the batch could overwrite a value that was written at a later time.
        if self.has_batch_observed_time {
            // No command sees whether these keys have expired.
            let has_guessed = self.has_guessed;
            let has_read_due_key = self.has_read_due_key;
            let written: Vec<_> = self.undo.keys().cloned().collect();
            self.make_expiries_absolute(&written)?;
            for key in &written {
                self.observe(key, Need::Metadata, Observed::Version)?;
            }
            self.has_guessed = has_guessed;
            self.has_read_due_key = has_read_due_key;
        }
        Ok(())
    }

    /// Makes the run invalid if a key that it has read could expire between the observed time and its load.
    fn reject_time_before_load(&mut self) {
        if self.has_batch_observed_time && self.has_guessed && self.forecast.is_none() {
            self.is_run_valid = false;
        }
    }

    /// Discards the writes of the current batch, and keeps its observations. This must end the run.
    pub fn abort_batch(&mut self) {
        self.reject_time_before_load();
        for (key, earlier) in take(&mut self.undo) {
            match earlier {
                Some(write) => self.writes.insert(key, write),
                None => self.writes.remove(&key),
            };
        }
    }

    /// Discards the writes of all batches, and keeps their observations.
    pub fn discard_writes(&mut self) {
        self.writes.clear();
        self.consumption = Consumption::default();
        self.written_bytes = 0;
        self.written_pages = 0;
    }

    pub fn has_written(&self, key: &Bytes) -> bool {
        self.writes.contains_key(key)
    }

    /// Returns whether what is loaded comes from more than one atomic read.
    pub fn has_several_reads(&self) -> bool {
        self.reads > 1
    }

    pub fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// Returns whether an observed key had at most `time` to live when it was loaded.
    pub fn has_key_expiring_within(&self, time: Duration) -> bool {
        let mut expiries = self.observed.keys().filter_map(|key| self.loaded.get(key)?.metadata?.expiry);
        expiries.any(|expiry| expiry.passes_within(time))
    }

    /// Returns whether the latest run has not observed a key that is loaded.
    pub fn has_unused_keys(&self) -> bool {
        self.loaded.keys().any(|key| !self.observed.contains_key(key))
    }

    pub fn has_missing_keys(&self) -> bool {
        !self.missing.is_empty() || self.has_missing_pages() || !self.listing.missing.is_empty()
    }

    /// Returns the size of what is loaded and of the missing pages, or an error if that exceeds the limit.
    pub fn check_load_limit(&self) -> Result<usize, Error> {
        let bytes = self.loaded_bytes.saturating_add(self.pages.bytes());
        if bytes > self.limits.loaded_bytes {
            let what = "bytes of values and pages of collections";
            return Err(exceeded_memory("reads", self.limits.loaded_bytes, what));
        }
        Ok(bytes)
    }

    /// Returns the keys that must be loaded next.
    pub fn take_missing_keys(&mut self) -> Vec<(Bytes, Need)> {
        self.missing.drain().chain(self.pages.take_missing()).collect()
    }

    /// Returns whether the guesses of the latest run were right, once its missing keys have been loaded.
    pub fn is_run_valid(&self) -> bool {
        self.is_run_valid
    }

    /// Calls [`Self::load_from`] for a linearizable read.
    #[cfg(test)]
    pub fn load(&mut self, gets: impl IntoIterator<Item = ((Bytes, Need), Reply)>) -> Result<usize, Error> {
        self.load_from(Source::LinearizableRead, gets)
    }

    /// Adds the results of one read, which is atomic if it is linearizable. Returns the size of the values
    /// that it keeps.
    pub fn load_from(
        &mut self,
        source: Source,
        gets: impl IntoIterator<Item = ((Bytes, Need), Reply)>,
    ) -> Result<usize, Error> {
        let before = self.check_load_limit()?;
        self.reads += 1;
        let gets: Vec<_> = gets.into_iter().collect();
        let is_kept = |need: Need, value: &Bytes| match need {
            Need::Metadata => value.len() <= SMALL_VALUE_BYTES_MAX,
            Need::Value => true,
            Need::Page(_) => false,
        };
        // The values are slices of one message, so one that is kept would keep the others in memory too.
        let keeps_all =
            gets.iter().all(|((_, need), reply)| reply.value.iter().all(|value| is_kept(*need, value)));
        for ((key, need), reply) in gets {
            if let Need::Page(stamp) = need {
                self.pages.load(key, stamp, reply.value.as_deref());
                self.check_load_limit()?;
                continue;
            }
            self.validated.clear();
            let kind = reply.value_type();
            let expiry = Expiry::stored(reply.expires_at_ms, reply.ttl_ms);
            let metadata = reply.value.as_ref().map(|value| Metadata { kind, length: value.len(), expiry });
            let value = reply.value.filter(|value| is_kept(need, value));
            let value = if keeps_all { value } else { value.as_deref().map(Bytes::copy_from_slice) };
            self.loaded_bytes += value.as_ref().map_or(0, Bytes::len);
            let root =
                value.as_ref().filter(|_| kind != Type::String).and_then(|row| Root::decode(kind, row));
            let loaded = Loaded { metadata, value, root, version: reply.version, read: self.reads, source };
            self.is_run_valid &= match self.loaded.get(&key) {
                Some(earlier) => earlier.is_confirmed_by(&loaded),
                None => self.check_guess(&key, &loaded),
            };
            let earlier = self.loaded.insert(key, loaded);
            self.loaded_bytes -= earlier.and_then(|it| it.value).map_or(0, |value| value.len());
            if self.may_guess && metadata.is_some() {
                self.readahead.record_hit();
            }
        }
        Ok(self.check_load_limit()?.saturating_sub(before))
    }

    /// Records that the comparisons of [`Self::to_txn`] have held, with no key missing.
    pub fn mark_validated(&mut self) {
        self.validated.clone_from(&self.observed);
    }
}
