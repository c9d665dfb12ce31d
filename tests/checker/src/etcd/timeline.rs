//! The state and the events at each revision, as the reference watcher has seen them.

use std::collections::BTreeMap;

use flotilla_etcd_messages::mvcc::Event;

use super::model::{self, State};
use super::{Excuses, KeyspaceHistory, Outcome, revision_of};

pub(super) struct Timeline<'a> {
    pub history: &'a KeyspaceHistory,
    pub excuses: Excuses,
    pub states: BTreeMap<i64, State>,
    /// The events of each revision, each with its previous value.
    pub events: BTreeMap<i64, Vec<Event>>,
    /// When a client first saw each revision or a later one.
    seen: BTreeMap<i64, u64>,
}

impl<'a> Timeline<'a> {
    pub fn new(history: &'a KeyspaceHistory, excuses: Excuses) -> Result<Self, String> {
        let mut states = BTreeMap::<i64, State>::new();
        let mut events = BTreeMap::new();
        for listing in &history.listings {
            let state = listing.kvs.iter().map(|kv| (kv.key.clone(), kv.clone())).collect();
            states.insert(revision_of(&listing.header), state);
        }
        let reference = history.streams.iter().filter(|stream| stream.is_reference);
        for (_, response) in reference.flat_map(|stream| &stream.responses) {
            for changes in response.events.chunk_by(|a, b| model::revision(a) == model::revision(b)) {
                let revision = model::revision(&changes[0]);
                let before = states.get(&(revision - 1));
                let mut state =
                    before.ok_or(format!("the events before revision {revision} are missing"))?.clone();
                events.insert(revision, changes.iter().map(|it| model::apply(&mut state, it)).collect());
                if states.insert(revision, state).is_some() {
                    return Err(format!("revision {revision} was sent twice, or in parts"));
                }
            }
        }
        Ok(Self { history, excuses, states, events, seen: first_sightings(history) })
    }

    /// Returns the state at `revision`, or `None` if the reference watcher has an excuse for missing it.
    pub fn state(&self, revision: i64) -> Result<Option<&State>, String> {
        self.look_up(&self.states, revision)
    }

    /// Like [`Timeline::state`], for the events of `revision`.
    pub fn events(&self, revision: i64) -> Result<Option<&Vec<Event>>, String> {
        self.look_up(&self.events, revision)
    }

    fn look_up<'m, T>(&self, map: &'m BTreeMap<i64, T>, revision: i64) -> Result<Option<&'m T>, String> {
        let is_excused = self.excuses.any() && revision <= self.last_revision();
        match map.get(&revision) {
            None if !is_excused => Err(format!("revision {revision} is not in the history")),
            found => Ok(found),
        }
    }

    pub fn last_revision(&self) -> i64 {
        self.states.last_key_value().map_or(0, |(revision, _)| *revision)
    }

    /// Returns when a client first saw `revision` or a later one, or `u64::MAX` if none did.
    pub fn seen_ns(&self, revision: i64) -> u64 {
        self.seen.range(revision..).next().map_or(u64::MAX, |(_, at_ns)| *at_ns)
    }

    /// Returns whether a compaction beyond `revision` may have taken effect by `at_ns`.
    pub fn may_be_compacted(&self, revision: i64, at_ns: u64) -> bool {
        let mut possible = self.history.compactions.iter().filter(|call| call.outcome != Outcome::Refused);
        self.excuses.any() || possible.any(|call| call.request > revision && call.called_ns <= at_ns)
    }

    /// Returns whether a compaction beyond `revision` was acknowledged before `at_ns`.
    pub fn is_compacted(&self, revision: i64, at_ns: u64) -> bool {
        let mut done = self.history.compactions.iter().filter(|call| call.outcome == Outcome::Ok(()));
        done.any(|call| call.request > revision && call.returned_ns < at_ns)
    }
}

fn first_sightings(history: &KeyspaceHistory) -> BTreeMap<i64, u64> {
    let mut sightings = Vec::new();
    for call in &history.txns {
        if let Outcome::Ok(reply) = &call.outcome {
            sightings.push((revision_of(&reply.header), call.returned_ns));
        }
    }
    for (at_ns, response) in history.streams.iter().flat_map(|stream| &stream.responses) {
        let last_event = response.events.last().map_or(0, model::revision);
        sightings.push((revision_of(&response.header).max(last_event), *at_ns));
    }
    sightings.sort_unstable();
    let mut seen = BTreeMap::new();
    let mut earliest_ns = u64::MAX;
    for (revision, at_ns) in sightings.into_iter().rev() {
        earliest_ns = earliest_ns.min(at_ns);
        seen.insert(revision, earliest_ns);
    }
    seen
}
