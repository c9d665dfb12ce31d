//! Takes over a shard's change feed at the target of a move.
//!
//! The delta phase sends the events in order, and skips those that the source has discarded in the meantime.
//! The target keeps only the latest run of consecutive versions. The final chunk carries the feed's state,
//! whose retained events are a suffix of that run.

use std::mem::take;
use std::ops::Range;

use super::{delete_events, put_event};
use crate::api::Chunk;
use crate::api::feed::{Event, FeedState};
use crate::state::Phase;
use crate::write_batch::ShardWriteBatch;

/// Checks that the events of `chunk` are consecutive, and lie between its two cursors.
pub(crate) fn check_moved_events(chunk: &Chunk) -> Result<(), &'static str> {
    let start = chunk.cursor.as_ref().map_or(0, |cursor| cursor.event);
    let end = chunk.last.as_ref().map(|last| last.counter).or(chunk.next.as_ref().map(|next| next.event));
    let versions = || chunk.events.iter().map(|event| event.version);
    let is_valid = (chunk.last.is_some() || end.is_none_or(|end| end >= start))
        && versions().all(|version| version > start && Some(version) <= end)
        && versions().zip(versions().skip(1)).all(|(version, next)| next - 1 == version);
    if is_valid { Ok(()) } else { Err("its events are not consecutive or not between its cursors") }
}

impl ShardWriteBatch<'_, '_> {
    /// Stores the events of a chunk that has passed [`check_moved_events`].
    pub(crate) fn install_events(&mut self, events: &[Event]) {
        let (Some(first), Some(last)) = (events.first(), events.last()) else { return };
        let start = self.keep_copied_events_ending_at(first.version - 1);
        let prefix = self.prefix();
        events.iter().for_each(|event| put_event(self.rows, prefix, event));
        if let Some(Phase::Pulling(pulling)) = &mut self.state.phase {
            pulling.events_after = start;
            pulling.events_through = last.version;
        }
    }

    /// Adopts the feed of the final chunk. `counter` is the write counter with which the shard will serve.
    pub(crate) fn install_feed(&mut self, feed: Option<FeedState>, counter: u64) {
        let Some(feed) = feed else { return self.discard_feed() };
        let deleted = self.keep_copied_events_ending_at(counter);
        // The bounds change nothing for a correct source. They ensure that no retained event is missing.
        let compacted = feed.compacted.clamp(deleted, counter);
        let mark = feed.mark.clamp(compacted, counter);
        let archive = feed.archive.filter(|archive| (deleted..=counter).contains(&archive.archived));
        self.state.feed = Some(Box::new(FeedState { deleted, compacted, mark, archive, ..feed }));
    }

    // Deletes the copied events unless the last of them has version `end`. Returns the position after which
    // the shard has every event up to `end`.
    fn keep_copied_events_ending_at(&mut self, end: u64) -> u64 {
        let copied = self.take_copied_events();
        let prefix = self.prefix();
        if copied.end == end {
            return copied.start;
        }
        delete_events(self.rows, prefix, copied);
        end
    }

    /// Returns the positions before and after the events that an incoming move has copied, and forgets them.
    pub(crate) fn take_copied_events(&mut self) -> Range<u64> {
        match &mut self.state.phase {
            Some(Phase::Pulling(pulling)) => {
                take(&mut pulling.events_after)..take(&mut pulling.events_through)
            }
            _ => 0..0,
        }
    }
}
