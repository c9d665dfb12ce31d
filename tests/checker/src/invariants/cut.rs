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
//! go into the history as reads ([`reads`]), and the checkers of histories judge that.

use std::collections::BTreeMap;

use crate::history::{Action, Answer, Expected, Operation, Outcome, Text, Violation};

/// A dump, as it was read back.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Dump {
    /// Which migration made it.
    pub migration: u64,
    /// When it was asked for: the cut is later.
    pub asked_ns: u64,
    /// When it was known to be done: the cut is earlier.
    pub done_ns: u64,
    /// How many shards the cluster has.
    pub shards: u32,
    /// How many writes each shard had seen.
    pub counters: BTreeMap<u32, u64>,
    /// The rows: the number of the write that left each, and its value.
    pub rows: BTreeMap<Text, (u64, Text)>,
}

impl Dump {
    /// Adds a row that was read. An error, in words: the key is there already.
    pub fn add_row(&mut self, key: Text, version: u64, value: Text) -> Result<(), String> {
        match self.rows.insert(key.clone(), (version, value)) {
            Some(_) => Err(format!("{key} is in the dump twice")),
            None => Ok(()),
        }
    }

    /// Adds what a file says of its shard. An error, in words: another one says otherwise.
    pub fn add_counter(&mut self, shard: u32, counter: u64) -> Result<(), String> {
        match *self.counters.entry(shard).or_insert(counter) {
            said if said == counter => Ok(()),
            said => Err(format!("its shard has {counter} writes here and {said} in another file")),
        }
    }
}

/// Everything that is wrong with a dump.
pub fn check(dump: &Dump, history: &[Operation]) -> Vec<Violation> {
    let sides = Sides::of(dump, history);
    let mut found = Vec::new();
    found.extend(missing_shard(dump));
    found.extend(sides.crossed());
    found.extend(sides.untimely(dump));
    found.extend(rows(dump, history));
    let by = |what: String| Violation {
        at_ns: dump.done_ns,
        by: "I11".to_owned(),
        what: format!("the dump of migration {}: {what}", dump.migration),
        key: None,
    };
    found.into_iter().map(by).collect()
}

/// The dump's rows as reads of the keys of a history, at some moment between request and end.
pub fn reads(dump: &Dump, history: &[Operation], first_client: u64) -> Vec<Operation> {
    let mut keys: Vec<&Text> = history.iter().map(|operation| &operation.key).collect();
    keys.sort();
    keys.dedup();
    let read = |(client, key): (u64, &Text)| {
        let row = dump.rows.get(key);
        let version = row.map_or_else(|| counter(dump, key), |(version, _)| *version);
        let value = row.map(|(_, value)| value.clone());
        Operation {
            client,
            key: key.clone(),
            action: Action::Get,
            called_ns: dump.asked_ns,
            returned_ns: Some(dump.done_ns),
            outcome: Outcome::Ok(Answer {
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

fn shard_of(dump: &Dump, key: &Text) -> u32 {
    flotilla_types::slot::shard_of_key(&key.0, dump.shards).get()
}

fn counter(dump: &Dump, key: &Text) -> u64 {
    dump.counters.get(&shard_of(dump, key)).copied().unwrap_or(0)
}

fn missing_shard(dump: &Dump) -> Option<String> {
    let missing = (0..dump.shards).find(|shard| !dump.counters.contains_key(shard))?;
    Some(format!("shard {missing} is not in it"))
}

/// Whether an operation counted as a write of its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Counted {
    No,
    Yes,
    /// It left no row, and there may have been none before it.
    Perhaps,
}

/// What an operation of known outcome says of its key's shard: how many writes it had seen, and whether it was one.
fn number(operation: &Operation) -> Option<(u64, Counted)> {
    let Outcome::Ok(answer) = &operation.outcome else { return None };
    let counted = match &operation.action {
        Action::Put { .. } | Action::Append { .. } => Counted::Yes,
        Action::Swap { expected: Expected::Absent, new: None } => Counted::No,
        Action::Swap { expected: Expected::Version(_), new: None } if answer.done => Counted::Perhaps,
        Action::Delete | Action::Swap { .. } if answer.done => Counted::Yes,
        Action::Get | Action::Delete | Action::Swap { .. } => Counted::No,
    };
    Some((answer.version?, counted))
}

/// The acknowledged operations that certainly stand on one side.
struct Sides<'a> {
    inside: Vec<&'a Operation>,
    outside: Vec<&'a Operation>,
}

impl<'a> Sides<'a> {
    fn of(dump: &Dump, history: &'a [Operation]) -> Self {
        let mut sides = Self { inside: Vec::new(), outside: Vec::new() };
        for operation in history {
            match number(operation) {
                Some((version, _)) if version > counter(dump, &operation.key) => {
                    sides.outside.push(operation)
                }
                Some((_, Counted::Yes)) => sides.inside.push(operation),
                _ => {}
            }
        }
        sides
    }

    /// Something that is missing was over before something that is in was called.
    fn crossed(&self) -> Option<String> {
        let last = self.inside.iter().max_by_key(|operation| operation.called_ns)?;
        let first = self.outside.iter().min_by_key(|operation| returned(operation))?;
        (returned(first) < last.called_ns).then(|| {
            format!(
                "{} is in it, and {}, which was over before that was called, is not",
                words(last),
                words(first)
            )
        })
    }

    /// Something stands on a side on which it cannot stand.
    fn untimely(&self, dump: &Dump) -> Option<String> {
        let early = self.outside.iter().find(|operation| returned(operation) < dump.asked_ns);
        let late = self.inside.iter().find(|operation| operation.called_ns > dump.done_ns);
        let early =
            early.map(|operation| format!("{}, over before it was begun, is not in it", words(operation)));
        early
            .or_else(|| late.map(|operation| format!("{}, called after its end, is in it", words(operation))))
    }
}

fn returned(operation: &Operation) -> u64 {
    operation.returned_ns.unwrap_or(u64::MAX)
}

fn words(operation: &Operation) -> String {
    let version = number(operation).map_or(0, |(version, _)| version);
    format!(
        "{:?} of {} by client {} (version {version}, {} to {} ms)",
        operation.action,
        operation.key,
        operation.client,
        operation.called_ns / 1_000_000,
        returned(operation) / 1_000_000
    )
}

/// What is wrong with the rows, key by key.
fn rows(dump: &Dump, history: &[Operation]) -> Vec<String> {
    let keys = crate::keys::by_key(history);
    let mut found: Vec<String> = Vec::new();
    for (key, (version, _)) in &dump.rows {
        if *version > counter(dump, key) {
            found.push(format!("{key} has version {version}, its shard only {} writes", counter(dump, key)));
        }
        if !keys.contains_key(key) {
            found.push(format!("{key} is in it, and nobody has ever written it"));
        }
    }
    found.extend(keys.iter().filter_map(|(key, operations)| row(dump, key, operations)));
    found
}

fn row(dump: &Dump, key: &Text, operations: &[&Operation]) -> Option<String> {
    let inside = operations.iter().filter_map(|operation| {
        let (version, writes) = number(operation)?;
        (writes != Counted::No && version <= counter(dump, key)).then_some((version, *operation))
    });
    let last = inside.max_by_key(|(version, _)| *version);
    let unknown = operations.iter().any(|operation| {
        matches!(operation.outcome, Outcome::Unknown { .. }) && !matches!(operation.action, Action::Get)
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
        (Some((_, write)), None) => leaves(write).then(|| format!("{key} is missing after {}", words(write))),
        (Some((_, write)), Some((version, value))) => (*version < since || !left(write, value))
            .then(|| format!("{key} is {value:?} of version {version}, not what {} left", words(write))),
    }
}

/// Whether a write leaves a row.
fn leaves(write: &Operation) -> bool {
    !matches!(write.action, Action::Delete | Action::Swap { new: None, .. })
}

/// Whether a write may have left this value.
fn left(write: &Operation, value: &Text) -> bool {
    match &write.action {
        Action::Put { value: written } => written == value,
        Action::Append { value: suffix } => value.0.ends_with(&suffix.0),
        Action::Swap { new: Some(written), .. } => written == value,
        Action::Get | Action::Delete | Action::Swap { new: None, .. } => false,
    }
}

#[cfg(test)]
mod tests;
