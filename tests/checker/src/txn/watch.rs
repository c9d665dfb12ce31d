//! The `watch` checker: compares what each watcher received with the transactions and with other watchers.
//!
//! The checker first collects every version of a key that an event, a list, a read or the reply to a write
//! reveals. All sources must agree on what happened at a version. Each put must be the last write of a
//! transaction that did not abort, and no write may have two versions. Then it replays each watcher:
//!
//! - The positions of a shard's events ascend and lie after the cursor, so there are no duplicates. The
//!   versions of a key ascend too.
//! - Every known change between two cursors was delivered, so there are no gaps.
//! - At a sync, every write that was called after the watch began and acknowledged before the sync has been
//!   delivered. This needs no versions.
//! - Each event follows from the previous one of its key: an append extends the value, only an existing key
//!   is removed, and only a key with a short TTL expires.
//! - Once a shard's event has ended a transaction, no further write of that transaction follows in the shard.
//!   An event that announces another one is followed by it.
//! - Events are not trimmed while the watcher is within the retention time.
//! - In the end, the keys that the watcher knows have the versions that a scan finds.
//!
//! Redis requests that commit together leave one event for a key. In a history with pipelines, an event may
//! therefore deliver several appends, and watchers must follow only lists.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use flotilla_types::shard_of_key;

use super::index::{TxnIndex, quote, tokens};
use super::records::{Change, TxnOutcome, WatchRecord, Watched};
use super::{Findings, LEASE_PREFIX, has_prefix};
use crate::describe;
use crate::history::ByteString;

/// The state of the keys according to one watcher's records.
#[derive(Clone, Debug, Default)]
pub struct WatchView {
    lists: bool,
    shards: u32,
    /// The last version of each key, and its value unless it was removed.
    keys: BTreeMap<ByteString, (u64, Option<ByteString>)>,
}

impl WatchView {
    /// Applies the watcher's next record.
    pub fn apply(&mut self, item: &Watched) {
        match item {
            Watched::Opened { lists, shards, .. } => {
                *self = Self { lists: *lists, shards: *shards, keys: BTreeMap::new() };
            }
            Watched::Listed { key, version, value }
            | Watched::Changed { key, version, change: Change::Put(value), .. } => {
                self.keys.insert(key.clone(), (*version, Some(value.clone())));
            }
            Watched::Changed { key, version, .. } => {
                self.keys.insert(key.clone(), (*version, None));
            }
            Watched::Reset { shard } => self.keys.retain(|key, _| shard_of(key, self.shards) != *shard),
            _ => {}
        }
    }

    /// Describes a key whose state differs from `versions`, which holds the version of every existing key. A
    /// watcher that does not list knows only the keys that have changed.
    pub fn difference(&self, versions: &BTreeMap<ByteString, u64>) -> Option<String> {
        self.keys.keys().chain(versions.keys().filter(|_| self.lists)).find_map(|key| {
            let seen = self.keys.get(key).and_then(|(version, value)| value.as_ref().map(|_| version));
            let text =
                |version: Option<&u64>| version.map_or("absent".to_owned(), |at| format!("at version {at}"));
            let actual = versions.get(key);
            (seen != actual)
                .then(|| format!("{key} is {}, but the watcher has it {}", text(actual), text(seen)))
        })
    }
}

fn shard_of(key: &ByteString, shards: u32) -> u32 {
    shard_of_key(key.bytes(), shards.max(1)).get()
}

pub(super) fn check(index: &TxnIndex<'_>, records: &[&WatchRecord], findings: &mut Findings) {
    let shards = records.iter().find_map(|record| match record.item {
        Watched::Opened { shards, .. } => Some(shards),
        _ => None,
    });
    let Some(shards) = shards else { return };
    let known = KnownChanges::collect(index, records, shards, findings);
    known.check_writers(index, findings);
    let mut acknowledged: Vec<(u64, usize)> = (index.committed())
        .filter(|(_, entry)| entry.txn.outcome == TxnOutcome::Committed)
        .map(|(txn, entry)| (entry.txn.end_ns(), txn))
        .collect();
    acknowledged.sort_unstable();

    let mut watchers = BTreeMap::<u64, Vec<&WatchRecord>>::new();
    let mut keys = BTreeSet::new();
    for record in records {
        watchers.entry(record.watcher).or_default().push(record);
        if let Watched::Changed { key, .. } = &record.item {
            keys.insert(key);
        }
        coverage(&record.item).iter().for_each(|name| findings.count(name));
    }
    findings.verdict.keys = keys.len();
    for (watcher, records) in watchers {
        let mut replay =
            Replay { index, known: &known, acknowledged: &acknowledged, state: WatcherState::default() };
        // A watcher's records after its first violation would only repeat it.
        let violation = records.iter().find_map(|record| Some((record.at_ns, replay.step(record).err()?)));
        if let Some((at_ns, message)) = violation {
            let kind = if replay.state.view.lists { "list and watch" } else { "watch" };
            findings.violation(
                at_ns,
                format!("watcher {watcher} ({kind} of {}): {message}", replay.state.prefix),
            );
        }
    }
}

/// Returns the coverage counters that a record increments.
fn coverage(item: &Watched) -> &'static [&'static str] {
    match item {
        Watched::Changed { position: 0, .. } => &["watch_events", "watch_events_of_gateway"],
        Watched::Changed { change: Change::Expired, .. } => &["watch_events", "watch_expired"],
        Watched::Changed { more: Some(true), .. } => &["watch_events", "watch_events_inside_txns"],
        Watched::Changed { .. } => &["watch_events"],
        Watched::Resumed => &["watch_resumes"],
        Watched::Compacted => &["watch_compacted"],
        Watched::Reset { .. } => &["watch_resets"],
        Watched::Synced { .. } => &["watch_syncs"],
        Watched::FinalState { .. } => &["watch_final_states"],
        Watched::Opened { .. } | Watched::Listed { .. } | Watched::ListDone | Watched::Cursor { .. } => &[],
    }
}

/// What happened at one version of a shard.
struct KnownChange<'a> {
    key: &'a ByteString,
    /// `None` if the only source is the reply to an append.
    change: Option<Change>,
    /// The time of the source.
    at_ns: u64,
    /// The position of its event, if a source reveals it.
    position: Option<u64>,
}

/// The changes that the history reveals.
struct KnownChanges<'a> {
    /// The changes by shard and version.
    changes: BTreeMap<(u32, u64), KnownChange<'a>>,
    /// The shard, the latest position that its event can have, and the version of each change.
    due: BTreeSet<(u32, u64, u64)>,
}

impl<'a> KnownChanges<'a> {
    fn collect(
        index: &TxnIndex<'a>,
        records: &[&'a WatchRecord],
        shards: u32,
        findings: &mut Findings,
    ) -> Self {
        let mut known = BTreeMap::<(u32, u64), KnownChange<'a>>::new();
        let mut add = |key: &'a ByteString, version: u64, change: Option<Change>, at_ns: u64| {
            let new = || KnownChange { key, change: change.clone(), at_ns, position: None };
            let old = known.entry((shard_of(key, shards), version)).or_insert_with(new);
            if old.key != key || (old.change.is_some() && change.is_some() && old.change != change) {
                let first = describe_change(old.change.as_ref());
                let second = describe_change(change.as_ref());
                let message =
                    format!("version {version} was seen as {first} of {} and as {second} of {key}", old.key);
                findings.violation(at_ns, message);
            } else if old.change.is_none() {
                old.change = change;
            }
        };
        let put = |value: Vec<u8>| if value.is_empty() { Change::Delete } else { Change::Put(value.into()) };
        let mut positions = Vec::new();
        for (_, entry) in index.committed() {
            for (&key, effect) in &entry.effects {
                if let Some(version) = effect.version_before {
                    add(key, version, effect.before.map(|value| put(value.to_vec())), entry.txn.end_ns());
                }
                if let Some(version) = effect.version_after {
                    add(key, version, effect.after().map(put), entry.txn.end_ns());
                }
            }
        }
        for WatchRecord { item, at_ns, .. } in records.iter().copied() {
            match item {
                Watched::Changed { key, version, position, change, .. } => {
                    add(key, *version, Some(change.clone()), *at_ns);
                    positions
                        .extend((*position != 0).then(|| ((shard_of(key, shards), *version), *position)));
                }
                Watched::Listed { key, version, value } => {
                    add(key, *version, Some(Change::Put(value.clone())), *at_ns)
                }
                _ => {}
            }
        }
        for (id, position) in positions {
            let change = known.get_mut(&id).expect("every event has been added");
            if position < id.1 || *change.position.get_or_insert(position) != position {
                let message = format!("version {} of {} has the wrong position {position}", id.1, change.key);
                findings.violation(change.at_ns, message);
            }
        }
        Self::new(known, shards)
    }

    // Only a participant delays an event, and the last shard is never one. A participant locks the key until
    // it has written the event, so that precedes the key's next version.
    fn new(changes: BTreeMap<(u32, u64), KnownChange<'a>>, shards: u32) -> Self {
        let mut next_versions = HashMap::new();
        let mut due = BTreeSet::new();
        for (&(shard, version), change) in changes.iter().rev() {
            let next = next_versions.insert(change.key, version);
            let latest = if shard + 1 == shards { Some(version) } else { next };
            due.extend(change.position.or(latest).map(|position| (shard, position, version)));
        }
        Self { changes, due }
    }

    /// Checks that each change is the effect of a transaction that may have committed, or an expiry.
    fn check_writers(&self, index: &TxnIndex<'_>, findings: &mut Findings) {
        let mut deletes_left = HashMap::<&ByteString, i64>::new();
        for entry in index.txns.iter().filter(|entry| !entry.is_aborted()) {
            for (key, _) in entry.effects.iter().filter(|(_, effect)| effect.deletes()) {
                *deletes_left.entry(key).or_default() += 1;
            }
        }
        let mut versions = HashMap::new();
        for (&(_, version), KnownChange { key, change, at_ns, .. }) in &self.changes {
            let problem = match change {
                Some(Change::Put(value)) => match last_writer(index, key, value) {
                    Ok(writer) => versions.insert((*key, writer), version).map(|earlier| {
                        format!("the same write has version {earlier}:{}", index.describe([writer]))
                    }),
                    Err(reason) => Some(reason),
                },
                Some(Change::Delete) => {
                    let left = deletes_left.entry(key).or_default();
                    *left -= 1;
                    (*left < 0).then(|| "no transaction is left that can have deleted it".to_owned())
                }
                Some(Change::Expired) if !has_prefix(key, LEASE_PREFIX) => {
                    Some("it has no short TTL".to_owned())
                }
                Some(Change::Expired) | None => None,
            };
            if let Some(problem) = problem {
                let change = describe_change(change.as_ref());
                findings.violation(*at_ns, format!("version {version} is {change} of {key}, but {problem}"));
            }
        }
    }
}

/// Returns the transaction that left `key` with `value`, or the reason why there is none.
fn last_writer(index: &TxnIndex<'_>, key: &ByteString, value: &ByteString) -> Result<usize, String> {
    let writer = index.writers_of(key, value.bytes())?.pop().ok_or("no transaction writes an empty value")?;
    match index.txns[writer].effects[key].after() {
        Some(expected) if expected != value.bytes() => {
            Err(format!("its transaction left {}:{}", quote(&expected), index.describe([writer])))
        }
        _ => Ok(writer),
    }
}

fn describe_change(change: Option<&Change>) -> String {
    match change {
        Some(Change::Put(value)) => format!("the value {}", describe::value(value)),
        Some(Change::Delete) => "a delete".to_owned(),
        Some(Change::Expired) => "the expiry".to_owned(),
        None => "an append".to_owned(),
    }
}

/// What one watcher has received so far.
#[derive(Default)]
struct WatcherState<'a> {
    view: WatchView,
    prefix: ByteString,
    retention_ns: u64,
    /// The watcher has received all that was acknowledged before this time.
    caught_up_ns: u64,
    /// Writes that were called after this time must come as events. Earlier ones may be part of a list.
    events_from_ns: u64,
    /// The position of the last cursor in each shard.
    cursor: BTreeMap<u32, u64>,
    /// The position of the first cursor in each shard, since the shard was last reset.
    start: BTreeMap<u32, u64>,
    /// The highest position of a cursor or an event in each shard.
    highest: BTreeMap<u32, u64>,
    /// The shard and version of each event.
    versions: BTreeSet<(u32, u64)>,
    /// The key and the transaction of each put.
    puts: BTreeSet<(&'a ByteString, usize)>,
    /// For each key, the number of deletes received that no acknowledged transaction accounts for yet.
    deletes: BTreeMap<&'a ByteString, i64>,
    /// The shards whose last event announced another, with the writers since the last one that did not.
    open: BTreeMap<u32, Vec<usize>>,
    /// The shard and the writer of each put up to the end of the shard's last transaction.
    ended: BTreeSet<(u32, usize)>,
}

struct Replay<'r, 'a> {
    index: &'r TxnIndex<'a>,
    known: &'r KnownChanges<'a>,
    /// The acknowledged transactions by their return time.
    acknowledged: &'r [(u64, usize)],
    state: WatcherState<'a>,
}

impl<'a> Replay<'_, 'a> {
    fn step(&mut self, record: &'a WatchRecord) -> Result<(), String> {
        let state = &mut self.state;
        match &record.item {
            Watched::Opened { called_ns, prefix, lists, retention_ns, .. } => {
                state.prefix = prefix.clone();
                state.retention_ns = *retention_ns;
                state.caught_up_ns = *called_ns;
                state.events_from_ns = if *lists { u64::MAX } else { record.at_ns };
            }
            Watched::Changed { key, version, position, change, more } => {
                self.check_event(key, *version, *position, change)?;
                more.map_or(Ok(()), |more| self.check_whole(key, change, more))?;
            }
            Watched::Listed { key, .. } if state.view.keys.contains_key(key) || !state.covers(key) => {
                return Err(format!("{key} was listed although it was known already or is out of range"));
            }
            Watched::Listed { .. } | Watched::Resumed => {}
            Watched::ListDone => state.events_from_ns = record.at_ns,
            Watched::Reset { shard } => {
                state.check_retention_passed(record.at_ns)?;
                state.cursor.remove(shard);
                state.start.remove(shard);
                state.open.remove(shard);
                state.events_from_ns = u64::MAX;
            }
            Watched::Compacted => state.check_retention_passed(record.at_ns)?,
            Watched::Cursor { positions } => {
                positions.iter().try_for_each(|(shard, position)| self.check_cursor(*shard, *position))?;
            }
            Watched::Synced { called_ns } => self.check_synced(*called_ns)?,
            Watched::FinalState { versions } => {
                if let Some(shard) = state.open.keys().next() {
                    return Err(format!("in the end, shard {shard} has not sent the rest of a transaction"));
                }
                state.view.difference(versions).map_or(Ok(()), |text| Err(format!("in the end, {text}")))?;
            }
        }
        self.state.view.apply(&record.item);
        Ok(())
    }

    fn check_event(
        &mut self,
        key: &'a ByteString,
        version: u64,
        position: u64,
        change: &Change,
    ) -> Result<(), String> {
        let state = &mut self.state;
        let index = self.index;
        let problem = |text: String| {
            Err(format!("{} of {key} at version {version} {text}", describe_change(Some(change))))
        };
        if !state.covers(key) {
            return problem("is out of range".to_owned());
        }
        let shard = shard_of(key, state.view.shards);
        let previous = state.view.keys.get(key);
        // Another watcher may have revealed a position that this one does not know.
        let position =
            Some(position).filter(|it| *it != 0).or(self.known.changes[&(shard, version)].position);
        let in_shard =
            position.and_then(|at| state.highest.insert(shard, at).filter(|highest| *highest >= at));
        let of_key = previous.map(|(highest, _)| *highest).filter(|highest| *highest >= version);
        if let Some(highest) = in_shard.or(of_key) {
            return problem(format!("is a duplicate or out of order, as it follows version {highest}"));
        }
        state.versions.insert((shard, version));
        let Change::Put(value) = change else {
            *state.deletes.entry(key).or_default() += i64::from(*change == Change::Delete);
            return match previous {
                Some((removed, None)) => problem(format!("follows the key's removal at version {removed}")),
                _ => Ok(()),
            };
        };
        // `KnownChanges::check_writers` reports a value without a writer.
        let writer = tokens(value.bytes()).next_back().and_then(|token| index.writer(key, token));
        let Some(writer) = writer else { return Ok(()) };
        state.puts.insert((key, writer));
        let may_merge = !index.pipelines.is_empty();
        if may_merge {
            state
                .puts
                .extend(tokens(value.bytes()).filter_map(|token| Some((key, index.writer(key, token)?))));
        }
        let effect = &index.txns[writer].effects[key];
        let Some((_, old)) = previous.filter(|_| !effect.replaces) else { return Ok(()) };
        let old = old.as_ref().map_or(&[][..], ByteString::bytes);
        let kept = value.bytes().strip_suffix(&effect.written[..]);
        match kept.is_some_and(|kept| kept == old || (may_merge && kept.starts_with(old))) {
            true => Ok(()),
            false => problem(format!(
                "does not follow from {}, so an event is missing:{}",
                quote(old),
                index.describe([writer])
            )),
        }
    }

    fn check_whole(&mut self, key: &ByteString, change: &Change, more: bool) -> Result<(), String> {
        let state = &mut self.state;
        let shard = shard_of(key, state.view.shards);
        let writer = match change {
            Change::Put(value) => last_writer(self.index, key, value).ok(),
            Change::Delete | Change::Expired => None,
        };
        if let Some(writer) = writer.filter(|writer| state.ended.contains(&(shard, *writer))) {
            let txn = self.index.describe([writer]);
            return Err(format!(
                "the put of {key} came after the end of its transaction in shard {shard}:{txn}"
            ));
        }
        state.open.entry(shard).or_default().extend(writer);
        if !more {
            state.ended.extend(state.open.remove(&shard).into_iter().flatten().map(|writer| (shard, writer)));
        }
        Ok(())
    }

    fn check_cursor(&mut self, shard: u32, position: u64) -> Result<(), String> {
        let state = &mut self.state;
        if let Some(highest) = state.highest.insert(shard, position).filter(|highest| *highest > position) {
            return Err(format!(
                "the cursor of shard {shard} is at version {position}, behind version {highest}"
            ));
        }
        let start = *state.start.entry(shard).or_insert(position);
        let Some(from) = state.cursor.insert(shard, position).filter(|from| *from < position) else {
            return Ok(());
        };
        let changes = &self.known.changes;
        let due = self.known.due.range((shard, from + 1, 0)..=(shard, position, u64::MAX));
        let missing =
            due.map(|&(_, _, version)| (version, &changes[&(shard, version)])).find(|(version, known)| {
                known.position.unwrap_or(*version) > start
                    && state.covers(known.key)
                    && !state.versions.contains(&(shard, *version))
            });
        match missing {
            None => Ok(()),
            Some((version, KnownChange { key, change, .. })) => Err(format!(
                "the cursor of shard {shard} went from version {from} to {position}, but {} of {key} at \
                 version {version} was not delivered",
                describe_change(change.as_ref())
            )),
        }
    }

    /// Checks the transactions that were acknowledged between the previous sync and this one.
    fn check_synced(&mut self, called_ns: u64) -> Result<(), String> {
        let state = &mut self.state;
        let from_ns = std::mem::replace(&mut state.caught_up_ns, called_ns);
        let first = self.acknowledged.partition_point(|(returned_ns, _)| *returned_ns < from_ns);
        for &(_, txn) in
            self.acknowledged[first..].iter().take_while(|(returned_ns, _)| *returned_ns < called_ns)
        {
            let entry = &self.index.txns[txn];
            for (&key, effect) in &entry.effects {
                if !effect.writes || !state.covers(key) || entry.txn.called_ns < state.events_from_ns {
                    continue;
                }
                let deletes = state.deletes.entry(key).or_default();
                *deletes -= i64::from(effect.deletes());
                if *deletes < 0 || !(effect.deletes() || state.puts.contains(&(key, txn))) {
                    let time = describe::time(called_ns);
                    let txn = self.index.describe([txn]);
                    return Err(format!("the sync at {time} completed without this write to {key}:{txn}"));
                }
            }
        }
        Ok(())
    }
}

impl WatcherState<'_> {
    fn covers(&self, key: &ByteString) -> bool {
        key.bytes().starts_with(self.prefix.bytes())
    }

    fn check_retention_passed(&self, at_ns: u64) -> Result<(), String> {
        if at_ns.saturating_sub(self.caught_up_ns) >= self.retention_ns {
            return Ok(());
        }
        let caught_up = describe::time(self.caught_up_ns);
        let retention = describe::time(self.retention_ns);
        Err(format!(
            "its events were trimmed, but it had caught up at {caught_up} and retention is {retention}"
        ))
    }
}
