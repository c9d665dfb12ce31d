//! Compares what each watcher has received with the history.

use flotilla_etcd_messages::mvcc::Event;
use flotilla_etcd_messages::rpc::{WatchCreateRequest, WatchResponse};

use super::timeline::Timeline;
use super::{Counts, WatchStream, count, model, revision_of};

/// The watch id of a progress notification for all watchers of a stream.
const ALL_WATCHERS: i64 = -1;

pub(super) fn check(timeline: &Timeline, stream: &WatchStream, counts: &mut Counts) -> Result<(), String> {
    for watcher in &stream.watchers {
        // The first revision that the watcher has yet to get, once it has been created.
        let mut next = None;
        for (at_ns, response) in &stream.responses {
            if response.watch_id == watcher.watch_id || (response.watch_id == ALL_WATCHERS && next.is_some())
            {
                next = check_response(timeline, watcher, next, *at_ns, response, counts).map_err(|why| {
                    format!("{why}: {watcher:?} at {next:?} got {response:?} at {at_ns} ns")
                })?;
            }
        }
    }
    Ok(())
}

/// Returns the watcher's next revision after `response`, or `None` if it has ended.
fn check_response(
    timeline: &Timeline,
    watcher: &WatchCreateRequest,
    next: Option<i64>,
    at_ns: u64,
    response: &WatchResponse,
    counts: &mut Counts,
) -> Result<Option<i64>, String> {
    let revision = revision_of(&response.header);
    let start = if watcher.start_revision == 0 { revision + 1 } else { watcher.start_revision };
    if response.compact_revision != 0 {
        let next = next.unwrap_or(start);
        if response.compact_revision <= next || !timeline.may_be_compacted(next, at_ns) {
            return Err("no compaction explains the cancellation".to_owned());
        }
        count(counts, "etcd_watches_compacted");
    }
    if response.canceled {
        return Ok(None);
    }
    if response.created {
        return Ok(Some(start));
    }
    let next = next.ok_or("the watcher does not exist")?;
    let through = response.events.last().map_or(revision, model::revision);
    if through > timeline.last_revision() {
        // A delayed write has arrived after the reference watcher stopped.
        return Ok(Some(through + 1));
    }
    let mut expected = Vec::new();
    for revision in next..=through {
        let Some(events) = timeline.events(revision)? else { return Ok(Some(through + 1)) };
        let is_watched = |event: &&Event| {
            event.kv.as_ref().is_some_and(|kv| model::contains(&watcher.key, &watcher.range_end, &kv.key))
        };
        expected.extend(events.iter().filter(is_watched));
    }
    let is_equal = |(actual, expected): (&Event, &&Event)| {
        // The previous value is from the revision before.
        let may_lack = !watcher.prev_kv || timeline.may_be_compacted(model::revision(actual) - 1, at_ns);
        let previous = expected.prev_kv.as_ref().filter(|_| watcher.prev_kv);
        (actual.r#type, &actual.kv) == (expected.r#type, &expected.kv)
            && (actual.prev_kv.as_ref() == previous || (actual.prev_kv.is_none() && may_lack))
    };
    if response.events.len() != expected.len() || !response.events.iter().zip(&expected).all(is_equal) {
        return Err(format!("the events through revision {through} are {expected:?}"));
    }
    count(counts, if expected.is_empty() { "etcd_progress" } else { "etcd_watch_responses" });
    Ok(Some(next.max(through + 1)))
}
