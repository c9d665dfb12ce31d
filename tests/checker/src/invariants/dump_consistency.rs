//! I11: a dump is one linearizable cut of the history.
//!
//! A dump says of every shard how many writes it holds, and of every row which of them wrote it. A write's answer says the
//! same number. So each acknowledged write stands on one side of the cut, and so does each read of something that is not
//! in the dump. The cut is linearizable if time agrees: nothing that is missing was over before something that is in it was
//! called. And it is the cut that was asked for if all that was acknowledged before is in, and nothing that was called after
//! the migration was known to be done.
//!
//! The rows themselves: each key has what its last write before the cut left, or what a write of unknown outcome made of it.
//! Two dumps of one moment are not compared here, nor sessions, nor which of several unknown writes came last: the dump's rows
//! go into the history as reads ([`as_reads`]), and the checkers of histories judge that.

use std::collections::BTreeMap;

use crate::history::{Action, ByteString, Expected, OpOutcome, OpReply, Operation, Violation};

/// A dump, as it was read back.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DumpContents {
    /// Which migration made it.
    pub migration: u64,
    /// When it was asked for: the cut is later.
    pub requested_ns: u64,
    /// When it was known to be done: the cut is earlier.
    pub done_ns: u64,
    /// How many shards the cluster has.
    pub shards: u32,
    /// How many writes each shard had seen.
    pub counters: BTreeMap<u32, u64>,
    /// The rows: the number of the write that left each, and its value.
    pub rows: BTreeMap<ByteString, (u64, ByteString)>,
}

impl DumpContents {
    /// Adds a row that was read. An error, in words: the key is there already.
    pub fn add_row(&mut self, key: ByteString, version: u64, value: ByteString) -> Result<(), String> {
        match self.rows.insert(key.clone(), (version, value)) {
            Some(_) => Err(format!("{key} is in the dump twice")),
            None => Ok(()),
        }
    }

    /// Adds what a file says of its shard. An error, in words: another one says otherwise.
    pub fn add_counter(&mut self, shard: u32, counter: u64) -> Result<(), String> {
        match *self.counters.entry(shard).or_insert(counter) {
            existing if existing == counter => Ok(()),
            existing => Err(format!("its shard has {counter} writes here and {existing} in another file")),
        }
    }
}

/// Everything that is wrong with a dump.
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

/// The dump's rows as reads of the keys of a history, at some moment between request and end.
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
                config: None,
                gid: None,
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
    Some(format!("shard {missing} is not in it"))
}

/// Whether an operation counted as a write of its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CountsAsWrite {
    No,
    Yes,
    /// It left no row, and there may have been none before it.
    Maybe,
}

/// What an operation of known outcome says of its key's shard: how many writes it had seen, and whether it was one.
fn version_of(operation: &Operation) -> Option<(u64, CountsAsWrite)> {
    let OpOutcome::Ok(reply) = &operation.outcome else { return None };
    let counted = match &operation.action {
        Action::Put { .. } | Action::Append { .. } => CountsAsWrite::Yes,
        Action::Swap { expected: Expected::Absent, new: None } => CountsAsWrite::No,
        Action::Swap { expected: Expected::Version(_), new: None } if reply.done => CountsAsWrite::Maybe,
        Action::Delete | Action::Swap { .. } if reply.done => CountsAsWrite::Yes,
        Action::Get | Action::Delete | Action::Swap { .. } => CountsAsWrite::No,
    };
    Some((reply.version?, counted))
}

/// The acknowledged operations that certainly stand on one side.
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

    /// Something that is missing was over before something that is in was called.
    fn check_real_time_order(&self) -> Option<String> {
        let last = self.included.iter().max_by_key(|operation| operation.called_ns)?;
        let first = self.excluded.iter().min_by_key(|operation| returned_ns(operation))?;
        (returned_ns(first) < last.called_ns).then(|| {
            format!(
                "{} is in it, and {}, which was over before that was called, is not",
                describe_op(last),
                describe_op(first)
            )
        })
    }

    /// Something stands on a side on which it cannot stand.
    fn check_cut_time(&self, dump: &DumpContents) -> Option<String> {
        let early = self.excluded.iter().find(|operation| returned_ns(operation) < dump.requested_ns);
        let late = self.included.iter().find(|operation| operation.called_ns > dump.done_ns);
        let early = early
            .map(|operation| format!("{}, over before it was begun, is not in it", describe_op(operation)));
        early.or_else(|| {
            late.map(|operation| format!("{}, called after its end, is in it", describe_op(operation)))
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

/// What is wrong with the rows, key by key.
fn check_rows(dump: &DumpContents, history: &[Operation]) -> Vec<String> {
    let keys = crate::keys::group_by_key(history);
    let mut problems: Vec<String> = Vec::new();
    for (key, (version, _)) in &dump.rows {
        if *version > counter(dump, key) {
            problems
                .push(format!("{key} has version {version}, its shard only {} writes", counter(dump, key)));
        }
        if !keys.contains_key(key) {
            problems.push(format!("{key} is in it, and nobody has ever written it"));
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
    let unknown = operations.iter().any(|operation| {
        matches!(operation.outcome, OpOutcome::Unknown { .. }) && !matches!(operation.action, Action::Get)
    });
    let row = dump.rows.get(key);
    let since = last.map_or(0, |(version, _)| version);
    match (last, row) {
        // Whatever it is, somebody whose answer got lost may have left it.
        (_, Some((version, _))) if *version > since => {
            (!unknown).then(|| format!("{key} has version {version}, which nobody has written"))
        }
        (_, None) if unknown => None,
        (None, None) => None,
        (None, Some(_)) => Some(format!("{key} is in it, and nobody has written it by then")),
        (Some((_, write)), None) => {
            leaves_row(write).then(|| format!("{key} is missing after {}", describe_op(write)))
        }
        (Some((_, write)), Some((version, value))) => (*version < since || !may_have_written(write, value))
            .then(|| {
                format!("{key} is {value:?} of version {version}, not what {} left", describe_op(write))
            }),
    }
}

/// Whether a write leaves a row.
fn leaves_row(write: &Operation) -> bool {
    !matches!(write.action, Action::Delete | Action::Swap { new: None, .. })
}

/// Whether a write may have left this value.
fn may_have_written(write: &Operation, value: &ByteString) -> bool {
    match &write.action {
        Action::Put { value: written } => written == value,
        Action::Append { value: suffix } => value.0.ends_with(&suffix.0),
        Action::Swap { new: Some(written), .. } => written == value,
        Action::Get | Action::Delete | Action::Swap { new: None, .. } => false,
    }
}

#[cfg(test)]
mod tests;
