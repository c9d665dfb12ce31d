//! The `dump-consistency` invariant: a dump is a linearizable point-in-time cut of the history.
//!
//! A dump records each shard's write counter and each row's version, and every reply carries a version from
//! the same counter. An acknowledged write is therefore *included* in the dump if its version is at most the
//! dump's counter. Any operation, read or write, with a higher version is *excluded*. The checks are:
//!
//! - No excluded operation returned before an included write was called.
//! - No excluded operation returned before the dump was requested, and no included write was called after the
//!   dump finished.
//! - Each key has the value left by its last included write, unless an unknown write may have changed it. A
//!   Redis write counts as unknown here, because its reply has no version.
//!
//! The keys of transactions across shards are left to [`crate::txn`], which treats a dump as one read.
//! Reserved keys hold the queues of Redis clients, which the simulator checks after a restore.
//!
//! Limits: sessions are not checked, and dumps are not compared with each other. To check which of several
//! unknown writes came last, add the dump's rows to the history with [`as_reads`] and run the history
//! checkers.

use std::collections::BTreeMap;

use crate::history::{Action, ByteString, Expected, OpOutcome, OpReply, Operation, Violation};

/// The key of the lock workloads, which check it themselves and record no history.
pub const LOCK_KEY: &str = "contended-lock";
/// The key of the HTTP watcher, whose writes are not in the history.
pub const WATCHED_COUNTER_KEY: &str = "watched-counter";

/// The contents of a dump, read back from the object store.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DumpContents {
    /// The id of the cloud migration that wrote the dump.
    pub migration: u64,
    /// The time at which the migration was requested: a lower bound for the cut.
    pub requested_ns: u64,
    /// The time at which the migration was seen to be done: an upper bound for the cut.
    pub done_ns: u64,
    /// The number of shards in the cluster.
    pub shards: u32,
    /// Each shard's write counter at the cut.
    pub counters: BTreeMap<u32, u64>,
    /// The version and value of each key.
    pub rows: BTreeMap<ByteString, (u64, ByteString)>,
}

impl DumpContents {
    /// Adds a row read from the dump.
    ///
    /// # Errors
    /// Returns a message if the dump already contains `key`.
    pub fn add_row(&mut self, key: ByteString, version: u64, value: ByteString) -> Result<(), String> {
        match self.rows.insert(key.clone(), (version, value)) {
            Some(_) => Err(format!("{key} is in the dump twice")),
            None => Ok(()),
        }
    }

    /// Records the write counter that a dump file states for its shard.
    ///
    /// # Errors
    /// Returns a message if another file stated a different counter for the same shard.
    pub fn add_counter(&mut self, shard: u32, counter: u64) -> Result<(), String> {
        match *self.counters.entry(shard).or_insert(counter) {
            existing if existing == counter => Ok(()),
            existing => {
                Err(format!("shard {shard} has write counter {counter} here but {existing} in another file"))
            }
        }
    }
}

/// Checks a dump against the client operations and returns all violations.
pub fn check(dump: &DumpContents, history: &[Operation]) -> Vec<Violation> {
    let sides = CutSides::new(dump, history);
    let mut problems = Vec::new();
    problems.extend(missing_shard(dump));
    problems.extend(sides.check_real_time_order());
    problems.extend(sides.check_cut_time(dump));
    problems.extend(check_rows(dump, history));
    let to_violation = |message: String| Violation {
        at_ns: dump.done_ns,
        check: "dump-consistency".to_owned(),
        message: format!("the dump of migration {}: {message}", dump.migration),
        key: None,
    };
    problems.into_iter().map(to_violation).collect()
}

/// Converts the dump into one get per key of `history`, each spanning the time from the migration's request
/// to its end. The gets use consecutive client ids starting at `first_client`.
pub fn as_reads(dump: &DumpContents, history: &[Operation], first_client: u64) -> Vec<Operation> {
    let mut keys: Vec<&ByteString> = history.iter().map(|operation| &operation.key).collect();
    keys.sort();
    keys.dedup();
    let read = |(client, key): (u64, &ByteString)| {
        let row = dump.rows.get(key);
        let version = row.map_or_else(|| counter(dump, key), |(version, _)| *version);
        let value = row.map(|(_, value)| value.clone());
        Operation {
            client,
            key: key.clone(),
            action: Action::Get,
            called_ns: dump.requested_ns,
            returned_ns: Some(dump.done_ns),
            outcome: OpOutcome::Ok(OpReply {
                value,
                done: true,
                version: Some(version),
                ..OpReply::default()
            }),
        }
    };
    (first_client..).zip(keys).map(read).collect()
}

fn shard_of(dump: &DumpContents, key: &ByteString) -> u32 {
    flotilla_types::slot::shard_of_key(&key.0, dump.shards).get()
}

fn counter(dump: &DumpContents, key: &ByteString) -> u64 {
    dump.counters.get(&shard_of(dump, key)).copied().unwrap_or(0)
}

fn missing_shard(dump: &DumpContents) -> Option<String> {
    let missing = (0..dump.shards).find(|shard| !dump.counters.contains_key(shard))?;
    Some(format!("shard {missing} is not in the dump"))
}

/// Whether an operation incremented its shard's write counter.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CountsAsWrite {
    No,
    Yes,
    /// A conditional delete by version, for which the key may already have been absent.
    Maybe,
}

/// Returns the version in an operation's reply, and whether the operation was a write. Returns `None` if
/// there is no reply or no version.
fn version_of(operation: &Operation) -> Option<(u64, CountsAsWrite)> {
    let OpOutcome::Ok(reply) = &operation.outcome else { return None };
    let counted = match &operation.action {
        Action::Put { .. } | Action::Append { .. } | Action::Increment { .. } => CountsAsWrite::Yes,
        Action::Swap { expected: Expected::Absent, new: None } => CountsAsWrite::No,
        Action::Swap { expected: Expected::Version(_), new: None } if reply.done => CountsAsWrite::Maybe,
        Action::Delete | Action::Swap { .. } | Action::Expire { .. } if reply.done => CountsAsWrite::Yes,
        Action::Get | Action::Delete | Action::Swap { .. } | Action::Expire { .. } => CountsAsWrite::No,
    };
    Some((reply.version?, counted))
}

/// The acknowledged operations that are known to be before (`included`) or after (`excluded`) the cut.
struct CutSides<'a> {
    included: Vec<&'a Operation>,
    excluded: Vec<&'a Operation>,
}

impl<'a> CutSides<'a> {
    fn new(dump: &DumpContents, history: &'a [Operation]) -> Self {
        let mut sides = Self { included: Vec::new(), excluded: Vec::new() };
        for operation in history {
            match version_of(operation) {
                Some((version, _)) if version > counter(dump, &operation.key) => {
                    sides.excluded.push(operation)
                }
                Some((_, CountsAsWrite::Yes)) => sides.included.push(operation),
                _ => {}
            }
        }
        sides
    }

    /// Reports an excluded operation that returned before an included write was called.
    fn check_real_time_order(&self) -> Option<String> {
        let last = self.included.iter().max_by_key(|operation| operation.called_ns)?;
        let first = self.excluded.iter().min_by_key(|operation| returned_ns(operation))?;
        (returned_ns(first) < last.called_ns).then(|| {
            format!(
                "{} is in the dump, but {}, which returned before it was called, is not",
                describe_op(last),
                describe_op(first)
            )
        })
    }

    /// Reports an operation that places the cut before the migration's request or after its end.
    fn check_cut_time(&self, dump: &DumpContents) -> Option<String> {
        let early = self.excluded.iter().find(|operation| returned_ns(operation) < dump.requested_ns);
        let late = self.included.iter().find(|operation| operation.called_ns > dump.done_ns);
        let early = early.map(|operation| {
            format!(
                "{} returned before the dump was requested but is not in the dump",
                describe_op(operation)
            )
        });
        early.or_else(|| {
            late.map(|operation| {
                format!("{} was called after the dump finished but is in the dump", describe_op(operation))
            })
        })
    }
}

fn returned_ns(operation: &Operation) -> u64 {
    operation.returned_ns.unwrap_or(u64::MAX)
}

fn describe_op(operation: &Operation) -> String {
    let version = version_of(operation).map_or(0, |(version, _)| version);
    format!(
        "{:?} of {} by client {} (version {version}, {} to {} ms)",
        operation.action,
        operation.key,
        operation.client,
        operation.called_ns / 1_000_000,
        returned_ns(operation) / 1_000_000
    )
}

/// Describes each row that the history cannot explain, and each row that is missing.
fn check_rows(dump: &DumpContents, history: &[Operation]) -> Vec<String> {
    let keys = crate::keys::group_by_key(history);
    let mut problems: Vec<String> = Vec::new();
    for (key, (version, _)) in &dump.rows {
        if *version > counter(dump, key) {
            problems.push(format!(
                "{key} has version {version}, above its shard's write counter {}",
                counter(dump, key)
            ));
        }
        let has_other_checker = key.bytes().starts_with(crate::txn::KEY_PREFIX.as_bytes())
            || key.bytes() == LOCK_KEY.as_bytes()
            || key.bytes() == WATCHED_COUNTER_KEY.as_bytes()
            || flotilla_types::keys::is_reserved(key.bytes());
        if !keys.contains_key(key) && !has_other_checker {
            problems.push(format!("{key} is in the dump but was never written"));
        }
    }
    problems.extend(keys.iter().filter_map(|(key, operations)| check_row(dump, key, operations)));
    problems
}

fn check_row(dump: &DumpContents, key: &ByteString, operations: &[&Operation]) -> Option<String> {
    let included = operations.iter().filter_map(|operation| {
        let (version, writes) = version_of(operation)?;
        (writes != CountsAsWrite::No && version <= counter(dump, key)).then_some((version, *operation))
    });
    let last = included.max_by_key(|(version, _)| *version);
    let unknown = operations.iter().any(|operation| match (&operation.action, &operation.outcome) {
        (Action::Get, _) | (_, OpOutcome::Fail { .. }) => false,
        (_, OpOutcome::Unknown { .. }) => true,
        (Action::Swap { expected: Expected::Absent, new: None }, _) => false,
        (_, OpOutcome::Ok(reply)) => reply.done && reply.version.is_none(),
    });
    let row = dump.rows.get(key);
    let since = last.map_or(0, |(version, _)| version);
    match (last, row) {
        // A row newer than the last acknowledged write can only come from an unknown write.
        (_, Some((version, _))) if *version > since => {
            (!unknown).then(|| format!("{key} has version {version}, which no write produced"))
        }
        (_, None) if unknown => None,
        (None, None) => None,
        (None, Some(_)) => Some(format!("{key} is in the dump but was not written before the cut")),
        (Some((_, write)), None) => {
            key_exists_after(write).then(|| format!("{key} is missing after {}", describe_op(write)))
        }
        (Some((_, write)), Some((version, value))) => (*version < since || !may_have_written(write, value))
            .then(|| {
                format!(
                    "{key} is {value:?} at version {version}, which does not match {}",
                    describe_op(write)
                )
            }),
    }
}

/// Returns whether the key exists after `write`.
fn key_exists_after(write: &Operation) -> bool {
    !matches!(write.action, Action::Delete | Action::Swap { new: None, .. })
}

/// Returns whether `write` can have produced `value`.
fn may_have_written(write: &Operation, value: &ByteString) -> bool {
    match &write.action {
        Action::Put { value: written } => written == value,
        Action::Append { value: suffix } => value.0.ends_with(&suffix.0),
        Action::Swap { new: Some(written), .. } => written == value,
        Action::Increment { .. } => {
            crate::model::reply_of(write).is_some_and(|reply| reply.value.as_ref() == Some(value))
        }
        Action::Expire { .. } => true,
        Action::Get | Action::Delete | Action::Swap { new: None, .. } => false,
    }
}
