//! Checks what the clients of one etcd keyspace have seen. It shares no code with `shardkv/etcd`.
//!
//! Revisions order the writes, so no search is needed. A *reference watcher* follows all keys, and its events
//! give the state at every revision. That history must explain everything else:
//!
//! - A reply is what a model computes from the state at its revision, and a write has the model's events.
//! - No reply has an older revision than one that any client had seen before the call.
//! - Every revision has a cause of its own: an acknowledged write, a write with an unknown outcome, or the
//!   end of a lease. A refused write is no cause, and neither is a write that has been applied before.
//! - A lease's end deletes all its keys, and no others. Unless it was revoked, that is at least its TTL after
//!   the start of the last acknowledged renewal.
//! - A watcher gets the events of its range once, in order and in whole revisions, and before any progress
//!   notification that covers them.
//! - A client gets a lock only if its key is the oldest of the lock's keys.
//! - A revision is reported as compacted only after a compaction, and cannot be read after one.
//! - A restored keyspace has a revision above the history, and one of its states unless the history has gaps.
//!
//! Not checked: sorted and serializable ranges, fragments, elections, and the quota.

mod causes;
pub mod model;
mod timeline;
mod watch;

use std::collections::BTreeMap;

use bytes::Bytes;
use flotilla_etcd_messages::rpc::request_op::Request;
use flotilla_etcd_messages::rpc::{
    RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchResponse,
};

use self::model::State;
use self::timeline::Timeline;

/// The prefix of the keys of the one lock that the clients take.
pub const LOCK_PREFIX: &str = "lock/";
/// How much earlier than its TTL a lease may end, because even correct clocks differ.
const CLOCK_ERROR_NS: u64 = 100_000_000;

/// How often each situation was checked, by name.
pub type Counts = BTreeMap<&'static str, u64>;

/// A request and its outcome.
#[derive(Clone, Debug)]
pub struct Call<Q, R> {
    /// When the request was sent.
    pub called_ns: u64,
    /// When the client had the outcome.
    pub returned_ns: u64,
    /// The request.
    pub request: Q,
    /// The outcome.
    pub outcome: Outcome<R>,
}

/// How a call has ended.
#[derive(Clone, PartialEq, Debug)]
pub enum Outcome<R> {
    /// With this reply.
    Ok(R),
    /// With etcd's error for a compacted revision.
    Compacted,
    /// With another error that says that nothing was applied.
    Refused,
    /// The request may take effect once, at any time after its call.
    Unknown,
}

/// A lease whose grant was acknowledged.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    /// The start of the last acknowledged grant or renewal, plus the TTL.
    pub deadline_ns: u64,
    /// When its revocation was requested.
    pub revoked_ns: Option<u64>,
    /// When a client was first told that it does not exist.
    pub missed_ns: Option<u64>,
}

/// One call of `Watch`.
#[derive(Clone, Debug, Default)]
pub struct WatchStream {
    /// Whether it belongs to the reference watcher.
    pub is_reference: bool,
    /// Its watchers, each with an id.
    pub watchers: Vec<WatchCreateRequest>,
    /// The responses with their arrival times.
    pub responses: Vec<(u64, WatchResponse)>,
}

/// Everything that the clients of one keyspace have seen.
#[derive(Clone, Debug, Default)]
pub struct KeyspaceHistory {
    /// The transactions. A put, a deletion or a range is a transaction of one operation.
    pub txns: Vec<Call<TxnRequest, TxnResponse>>,
    /// The compactions, with their revisions.
    pub compactions: Vec<Call<i64, ()>>,
    /// The leases, by id.
    pub leases: BTreeMap<i64, Lease>,
    /// The key and the revision of each reply of `Lock`. Its writes are in `txns`, as unknown ones.
    pub locks: Vec<(Bytes, i64)>,
    /// The watch streams, oldest first.
    pub streams: Vec<WatchStream>,
    /// The lists of all keys from which the reference watcher has started.
    pub listings: Vec<RangeResponse>,
    /// The lists of all keys in restored copies, each with a time before its backup was taken.
    pub restored: Vec<(u64, RangeResponse)>,
}

/// The faults that suspend some of the checks.
#[derive(Clone, Copy, Debug, Default)]
pub struct Excuses {
    /// Clocks may have jumped, so leases may end early, and history may be compacted because of its age.
    pub faulty_clocks: bool,
    /// A recovery has reported that recent writes may be lost. Those may then have been applied again.
    pub lost_writes: bool,
}

impl Excuses {
    fn any(self) -> bool {
        self.faulty_clocks || self.lost_writes
    }
}

/// Returns the revision in a response's header, or 0 if it has none.
pub fn revision_of(header: &Option<ResponseHeader>) -> i64 {
    header.as_ref().map_or(0, |header| header.revision)
}

/// Checks `history`, whose reference watcher must have reached the revision of every reply.
///
/// # Errors
/// Describes the first violation.
pub fn check(history: &KeyspaceHistory, excuses: Excuses) -> Result<Counts, String> {
    let timeline = Timeline::new(history, excuses)?;
    let mut counts = Counts::new();
    let mut written = BTreeMap::new();
    for call in &history.txns {
        let revision = check_txn(&timeline, call, &mut counts).map_err(|why| format!("{why}: {call:?}"))?;
        if let Some(revision) = revision
            && let Some(other) = written.insert(revision, call)
        {
            return Err(format!("revision {revision} was issued twice: {other:?} and {call:?}"));
        }
    }
    if !excuses.lost_writes {
        causes::check(&timeline, |revision| written.contains_key(&revision), &mut counts)?;
    }
    for (id, lease) in &history.leases {
        if lease.missed_ns.is_some_and(|at_ns| !may_have_ended(lease, at_ns, excuses)) {
            return Err(format!("lease {id} has ended early: {lease:?}"));
        }
    }
    for stream in &history.streams {
        watch::check(&timeline, stream, &mut counts)?;
    }
    for (key, revision) in &history.locks {
        let Some(state) = timeline.state(*revision)? else { continue };
        let contenders = state.values().filter(|kv| kv.key.starts_with(LOCK_PREFIX.as_bytes()));
        let holder = contenders.min_by_key(|kv| kv.create_revision).map(|kv| &kv.key);
        if holder != Some(key) {
            return Err(format!("{key:?} got the lock at revision {revision}, but its holder is {holder:?}"));
        }
        count(&mut counts, "etcd_locks");
    }
    for (not_before_ns, listing) in &history.restored {
        if check_restored(&timeline, *not_before_ns, listing)? {
            count(&mut counts, "etcd_restores");
        }
    }
    Ok(counts)
}

fn count(counts: &mut Counts, name: &'static str) {
    *counts.entry(name).or_default() += 1;
}

fn may_have_ended(lease: &Lease, at_ns: u64, excuses: Excuses) -> bool {
    excuses.any()
        || lease.revoked_ns.is_some_and(|revoked_ns| revoked_ns <= at_ns)
        || lease.deadline_ns <= at_ns.saturating_add(CLOCK_ERROR_NS)
}

/// Checks one call, and returns the revision that it has written, if it is known to have written one.
fn check_txn(
    timeline: &Timeline,
    call: &Call<TxnRequest, TxnResponse>,
    counts: &mut Counts,
) -> Result<Option<i64>, String> {
    let old_revision = match &call.request.success[..] {
        [RequestOp { request: Some(Request::RequestRange(range)) }] if range.revision > 0 => {
            Some(range.revision)
        }
        _ => None,
    };
    let reply = match &call.outcome {
        Outcome::Ok(reply) => reply,
        Outcome::Compacted
            if old_revision.is_some_and(|it| timeline.may_be_compacted(it, call.returned_ns)) =>
        {
            count(counts, "etcd_ranges_compacted");
            return Ok(None);
        }
        Outcome::Compacted => return Err("no compaction explains the error".to_owned()),
        Outcome::Refused | Outcome::Unknown => return Ok(None),
    };
    let revision = revision_of(&reply.header);
    let writes = model::has_written(reply);
    let before = revision - i64::from(writes);
    if timeline.seen_ns(before + 1) < call.called_ns {
        return Err(format!("revision {} or a later one was seen before the call", before + 1));
    }
    if old_revision.is_some_and(|it| timeline.is_compacted(it, call.called_ns)) {
        return Err("a compacted revision was read".to_owned());
    }
    if let Some(state) = timeline.state(old_revision.unwrap_or(before))? {
        let (expected, events) = model::run(state, revision, &call.request);
        if model::without_headers(reply) != expected {
            return Err(format!("the reply should be {expected:?}"));
        }
        let actual = if writes { timeline.events(revision)? } else { None };
        if actual.is_some_and(|actual| *actual != events) {
            return Err(format!("revision {revision} has the events {actual:?} instead of {events:?}"));
        }
        let name = match (writes, old_revision) {
            (true, _) => "etcd_writes",
            (false, Some(_)) => "etcd_old_ranges",
            (false, None) => "etcd_reads",
        };
        count(counts, name);
    }
    Ok(writes.then_some(revision))
}

/// Returns whether the keys were checked too, which needs a history without gaps.
fn check_restored(timeline: &Timeline, not_before_ns: u64, listing: &RangeResponse) -> Result<bool, String> {
    let revision = revision_of(&listing.header);
    if timeline.seen_ns(revision) != u64::MAX {
        return Err(format!("a restored keyspace is at revision {revision}, which was issued before"));
    }
    if timeline.history.listings.len() != 1 {
        return Ok(false);
    }
    // Leases may have ended since the restore.
    let is_match = |state: &State| {
        let is_kept = |kv| listing.kvs.contains(kv);
        listing.kvs.iter().all(|kv| state.get(&kv.key) == Some(kv))
            && state.values().all(|kv| kv.lease != 0 || is_kept(kv))
    };
    let mut recent = timeline.states.iter().filter(|(it, _)| timeline.seen_ns(**it + 1) >= not_before_ns);
    if !recent.any(|(_, state)| is_match(state)) {
        return Err(format!("a restored keyspace has no state from the time of its backup: {listing:?}"));
    }
    Ok(true)
}
