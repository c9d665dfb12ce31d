//! A watch's state in one shard: which changes it has received, and how far it has listed the keys.
//!
//! A list interleaves the pages of a scan with the change feed, like DBLog (A. Andreakis and I.
//! Papapanagiotou, "DBLog: A Watermark Based Change-Data-Capture Framework", 2020), with the shard's write
//! counter as the watermark:
//!
//! 1. The watch gets a position, which turns the feed on. A page that was read earlier could contain a key
//!    whose expiry is never recorded.
//! 2. It reads a page, which shows a range of keys at one version of the shard. Shards whose lists have
//!    reached the same key share a page.
//! 3. It polls until its position reaches that version, and then repeats step 2.
//!
//! An event is dropped if the list shows its effect: if its key is in the latest page and its version is not
//! above the page's, or if its key is beyond that page, since later pages are read after the event was
//! received. Only the latest page has to be remembered, and the position keeps up with the feed's retention
//! however long the list takes.
//!
//! A response may end inside a transaction. Its events are held back until the rest has been received, so
//! that the consumer gets them together. Of a larger transaction than [`HELD_BYTES_MAX`], only the latest
//! event is held back, because the rest may have no event in the watched range.

use flotilla_proto::kv_v1::feed::{Event, ShardChanges};
use flotilla_types::Bytes;

/// The size of the events of one shard that may wait for the rest of their transaction.
const HELD_BYTES_MAX: usize = 1024 * 1024;

#[derive(Debug, Default)]
pub(super) struct Feed {
    /// The last version that was received, or `None` until the shard has reported its current version.
    pub position: Option<u64>,
    /// The version that a pending sync has to reach.
    pub sync_version: u64,
    /// The latest page of the list. `None` if the watch has not listed this shard.
    page: Option<Page>,
    /// The events of a transaction that goes on after `position`.
    held: Vec<Event>,
}

/// An event for the consumer.
pub(super) struct Change {
    pub event: Event,
    /// Whether the shard's next change belongs to the same transaction.
    pub more: bool,
}

#[derive(Debug)]
struct Page {
    /// The lower bound of the page's keys.
    start: Bytes,
    /// Where the next page starts, or `None` if this is the last.
    next: Option<NextPage>,
    /// The shard's write counter when the page was read.
    version: u64,
}

/// The start of a page. The default is the start of the range.
#[derive(Clone, Debug, Default)]
pub(super) struct NextPage {
    /// The cursor of the scan request.
    pub cursor: Bytes,
    /// The key that the cursor encodes.
    pub key: Bytes,
}

impl Feed {
    /// Returns the state of a shard that is watched from `position`, without a list.
    pub fn at(position: u64) -> Self {
        Self { position: Some(position), ..Self::default() }
    }

    /// Returns the state of a shard whose list has not begun.
    pub fn unlisted(position: Option<u64>) -> Self {
        let page = Page { start: Bytes::new(), next: Some(NextPage::default()), version: 0 };
        Self { position, page: Some(page), ..Self::default() }
    }

    /// Returns the page to read next, unless the list is complete or a poll has to come first.
    pub fn page_to_read(&self) -> Option<&NextPage> {
        self.caught_up_page()?.next.as_ref()
    }

    /// Returns whether there is a position, and no page is ahead of it or still to be read.
    pub fn is_listed(&self) -> bool {
        self.position.is_some()
            && (self.page.is_none() || self.caught_up_page().is_some_and(|page| page.next.is_none()))
    }

    /// Returns whether a list or a sync waits for versions that the shard already has.
    pub fn is_behind(&self) -> bool {
        let needed = self.sync_version.max(self.page.as_ref().map_or(0, |page| page.version));
        self.position.is_some_and(|position| position < needed)
    }

    /// Returns whether a poll must not wait for a new event.
    pub fn needs_short_poll(&self) -> bool {
        self.position.is_none() || self.is_behind() || !self.held.is_empty()
    }

    /// Returns the position after the changes that [`Feed::on_changes`] has returned.
    pub fn released(&self) -> Option<u64> {
        self.held.first().map(|event| event.version - 1).or(self.position)
    }

    /// Returns the size of the events that are held back.
    pub fn held_bytes(&self) -> usize {
        self.held.iter().map(Event::size).sum()
    }

    /// Records that the page of [`Feed::page_to_read`] was read at `version`.
    pub fn on_page(&mut self, version: u64, next: Option<NextPage>) {
        let start = self.page_to_read().expect("a page was requested").key.clone();
        self.page = Some(Page { start, next, version });
    }

    /// Advances the position past `changes`, and returns those that the consumer has to see now.
    pub fn on_changes(&mut self, changes: ShardChanges) -> Vec<Change> {
        let mut position = self.position.unwrap_or(changes.through);
        let mut events = changes.events;
        events.retain(|event| {
            let is_new = event.version > position;
            position = position.max(event.version);
            is_new && !self.is_shown_by_list(event)
        });
        let position = position.max(changes.through);
        self.position = Some(position);
        self.held.append(&mut events);
        let mut count = self.held.partition_point(|event| last_position(event) <= position);
        if self.held[count..].iter().map(Event::size).sum::<usize>() > HELD_BYTES_MAX {
            count = self.held.len() - 1;
        }
        let kept = self.held.split_off(count);
        let mut released = std::mem::replace(&mut self.held, kept).into_iter();
        let mut changes = Vec::with_capacity(count);
        while let Some(event) = released.next() {
            let next = released.as_slice().first().or(self.held.first());
            let more = next.is_some_and(|next| next.version <= last_position(&event));
            changes.push(Change { event, more });
        }
        changes
    }

    fn caught_up_page(&self) -> Option<&Page> {
        self.page.as_ref().filter(|page| self.position >= Some(page.version))
    }

    fn is_shown_by_list(&self, event: &Event) -> bool {
        self.page.as_ref().is_some_and(|page| {
            let is_in_later_page = page.next.as_ref().is_some_and(|next| event.key >= next.key);
            is_in_later_page || (event.key >= page.start && event.version <= page.version)
        })
    }
}

/// Returns the position of the last event of the transaction that made `event`.
pub(super) fn last_position(event: &Event) -> u64 {
    event.version.saturating_add(event.distance_to_last)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Gives `feed` a response with the events at `versions` of a transaction that ends at `last`.
    fn receive(feed: &mut Feed, versions: &[u64], last: u64, through: u64, bytes: usize) -> Vec<(u64, bool)> {
        let event = |&version: &u64| Event {
            value: vec![0; bytes].into(),
            version,
            distance_to_last: last - version,
            ..Event::default()
        };
        let events = versions.iter().map(event).collect();
        let changes = feed.on_changes(ShardChanges { events, through, ..ShardChanges::default() });
        changes.iter().map(|change| (change.event.version, change.more)).collect()
    }

    #[test]
    fn transaction_is_released_whole_also_if_its_last_events_are_out_of_range() {
        let mut feed = Feed::at(0);
        assert_eq!(receive(&mut feed, &[1, 2], 2, 2, 1), [(1, true), (2, false)]);
        assert_eq!(receive(&mut feed, &[4, 5], 9, 5, 1), []);
        assert_eq!(receive(&mut feed, &[6], 9, 7, 1), []);
        assert_eq!((feed.released(), feed.needs_short_poll()), (Some(3), true));
        assert_eq!(receive(&mut feed, &[], 9, 9, 1), [(4, true), (5, true), (6, false)]);
        assert_eq!((feed.released(), feed.needs_short_poll()), (Some(9), false));
    }

    #[test]
    fn large_transaction_is_released_in_marked_parts() {
        let mut feed = Feed::at(0);
        assert_eq!(receive(&mut feed, &[1, 2, 3], 9, 3, HELD_BYTES_MAX), [(1, true), (2, true)]);
        assert_eq!(feed.released(), Some(2));
        assert_eq!(receive(&mut feed, &[], 9, 9, 0), [(3, false)]);
    }
}
