//! Finds a cause for each revision that no acknowledged write has made.
//!
//! A deletion may fit several unknown writes and a lease's end, each of which happens at most once. The
//! causes are therefore assigned by a bipartite matching.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_etcd_messages::mvcc::Event;

use super::timeline::Timeline;
use super::{Counts, Outcome, count, may_have_ended, model};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// The end of the lease with this id.
    LeaseEnd(i64),
    /// The transaction with this index.
    UnknownWrite(usize),
}

pub(super) fn check(
    timeline: &Timeline,
    is_acknowledged: impl Fn(i64) -> bool,
    counts: &mut Counts,
) -> Result<(), String> {
    let mut candidates = BTreeMap::new();
    let mut assigned = BTreeMap::new();
    for (revision, events) in timeline.events.iter().filter(|(revision, _)| !is_acknowledged(**revision)) {
        candidates.insert(*revision, possible_causes(timeline, *revision, events));
        if !assign(*revision, &candidates, &mut assigned, &mut BTreeSet::new()) {
            let lease = events[0].prev_kv.as_ref().and_then(|kv| timeline.history.leases.get(&kv.lease));
            return Err(format!(
                "revision {revision}, first seen at {} ns, has no cause: {events:?}; lease {lease:?}",
                timeline.seen_ns(*revision)
            ));
        }
    }
    for cause in assigned.keys() {
        match cause {
            Cause::LeaseEnd(_) => count(counts, "etcd_lease_ends"),
            Cause::UnknownWrite(_) => count(counts, "etcd_unknown_writes"),
        }
    }
    Ok(())
}

fn possible_causes(timeline: &Timeline, revision: i64, events: &[Event]) -> Vec<Cause> {
    let history = timeline.history;
    let before = &timeline.states[&(revision - 1)];
    let seen_ns = timeline.seen_ns(revision);
    let mut causes = Vec::new();
    let id = events[0].prev_kv.as_ref().map_or(0, |kv| kv.lease);
    if history.leases.get(&id).is_some_and(|lease| may_have_ended(lease, seen_ns, timeline.excuses)) {
        let attached = before.values().filter(|kv| kv.lease == id);
        let deletions: Vec<Event> = attached.map(|kv| model::deletion(kv, revision)).collect();
        let mut later = timeline.events.range(revision..).flat_map(|(_, events)| events);
        if deletions == events && !later.any(|event| event.kv.as_ref().is_some_and(|kv| kv.lease == id)) {
            causes.push(Cause::LeaseEnd(id));
        }
    }
    for (index, call) in history.txns.iter().enumerate() {
        if call.outcome == Outcome::Unknown
            && call.called_ns <= seen_ns
            && model::may_cause(&call.request, &events[0])
            && model::run(before, revision, &call.request).1 == events
        {
            causes.push(Cause::UnknownWrite(index));
        }
    }
    causes
}

/// Gives `revision` a cause, moving earlier revisions to other causes if necessary (Kuhn's algorithm).
fn assign(
    revision: i64,
    candidates: &BTreeMap<i64, Vec<Cause>>,
    assigned: &mut BTreeMap<Cause, i64>,
    tried: &mut BTreeSet<Cause>,
) -> bool {
    for cause in &candidates[&revision] {
        let owner = assigned.get(cause).copied();
        if tried.insert(*cause) && owner.is_none_or(|owner| assign(owner, candidates, assigned, tried)) {
            assigned.insert(*cause, revision);
            return true;
        }
    }
    false
}
