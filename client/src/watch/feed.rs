//! A watch's state in one shard: which changes it has received, and how far it has listed the keys.
//!
//! A list interleaves the pages of a scan with the change feed, like DBLog (A. Andreakis and I.
//! Papapanagiotou, "DBLog: A Watermark Based Change-Data-Capture Framework", 2020), with the shard's write
//! counter as the watermark:
//!
//! 1. The watch gets a position, which turns the feed on. A page that was read earlier could contain a key
//!    whose expiry is never recorded.
//! 2. It reads a page, which shows a range of keys at one version of the shard.
//! 3. It polls until its position reaches that version, and then repeats step 2.
//!
//! An event is dropped if the list shows its effect: if its key is in the latest page and its version is not
//! above the page's, or if its key is beyond that page, since later pages are read after the event was
//! received. Only the latest page has to be remembered, and the position keeps up with the feed's retention
//! however long the list takes.

use flotilla_proto::kv_v1::feed::{Event, ShardChanges};
use flotilla_types::Bytes;

#[derive(Debug, Default)]
pub(super) struct Feed {
    /// The last version that was received, or `None` until the shard has reported its current version.
    pub position: Option<u64>,
    /// The version that a pending sync has to reach.
    pub sync_version: u64,
    /// The latest page of the list. `None` if the watch has not listed this shard.
    page: Option<Page>,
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
        Self { position, sync_version: 0, page: Some(page) }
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

    /// Records that the page of [`Feed::page_to_read`] was read at `version`.
    pub fn on_page(&mut self, version: u64, next: Option<NextPage>) {
        let start = self.page_to_read().expect("a page was requested").key.clone();
        self.page = Some(Page { start, next, version });
    }

    /// Advances the position past `changes`, and returns the events that the consumer has to see.
    pub fn on_changes(&mut self, changes: ShardChanges) -> Vec<Event> {
        let mut position = self.position.unwrap_or(changes.through);
        let mut events = changes.events;
        events.retain(|event| {
            let is_new = event.version > position;
            position = position.max(event.version);
            is_new && !self.is_shown_by_list(event)
        });
        self.position = Some(position.max(changes.through));
        events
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
