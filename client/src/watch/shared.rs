//! [`SharedWatch`]: the changes of many ranges, with one poll of each group. This is for the gateway, and may
//! change in any release.
//!
//! A poll names one range that encloses all others, and the gaps in it. Selecting other ranges restarts the
//! polls from the positions that the watch has reached, so those that stay selected miss nothing.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_proto::kv_v1::feed::SharedPoll;
use flotilla_types::{Bytes, ShardId};
use futures::future::BoxFuture;

use super::feed::{Feed, last_position};
use super::poller::{Feeds, PollOptions, Poller};
use super::requests::Response;
use super::{WatchCursor, WatchEvent, WatchOptions, to_event};
use crate::client::Client;
use crate::error::ClientError;
use crate::scan::ScanRange;

/// The maximum number of gaps in a poll, and their maximum size. The events of further gaps are fetched too.
const GAPS_MAX: usize = 256;
const GAP_BYTES_MAX: usize = 32 * 1024;

/// A version for each of some shards.
pub type Positions = BTreeMap<ShardId, u64>;

/// The keys of one watcher. Selections are ordered by their start.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Selection {
    /// The inclusive lower bound.
    pub start: Bytes,
    /// The exclusive upper bound. Empty means unbounded.
    pub end: Bytes,
    /// The shard of all keys, or `None` if they may be in any.
    pub shard: Option<ShardId>,
}

impl Selection {
    /// Returns the selection of `range`, which must be valid and not empty, in the cluster of `client`.
    pub fn new(client: &Client, range: &ScanRange) -> Self {
        let (start, end) = range.bounds();
        let shards = range.shards(client.registry().shards);
        Self { start, end, shard: shards.first().copied().filter(|_| shards.len() == 1) }
    }

    /// Returns whether the selection has no key from `end` on. An empty `end` means unbounded.
    pub fn ends_by(&self, end: &Bytes) -> bool {
        end.is_empty() || (!self.end.is_empty() && self.end <= *end)
    }
}

/// One response of a group.
#[derive(Default)]
pub struct Changes {
    /// The events by shard and position, each with the position at which its transaction ends. That is beyond
    /// `through` if the transaction is too large to be held back. `more` refers to the events of all ranges.
    pub events: Vec<(WatchEvent, u64)>,
    /// The positions after the events, in the shards that were polled.
    pub through: Positions,
}

/// A watch of a changing set of ranges. It does not follow a cutover.
pub struct SharedWatch {
    poller: Poller,
    feeds: Feeds,
    /// The highest write counter that each shard has reported. It is never inside a transaction.
    latest: Positions,
    /// The number of shards in the cluster.
    shards: u32,
}

impl SharedWatch {
    /// Returns a watch that selects nothing. It fails like one with [`WatchOptions::fail_when_unavailable`].
    pub fn new(client: &Client, keys_only: bool) -> Self {
        let wait = WatchOptions::default().progress_interval;
        let failure_time_max = Some(client.timeout().saturating_add(wait));
        let options = PollOptions { range: ScanRange::All, shared: None, keys_only, wait, failure_time_max };
        Self {
            poller: Poller::new(client.pinned().with_idle_timeout(client.timeout()), options, Vec::new()),
            feeds: Feeds::new(),
            latest: Positions::new(),
            shards: client.registry().shards,
        }
    }

    /// Returns a position in each shard of `selections` that follows every write acknowledged before the
    /// result is first polled. That fails if a shard cannot be read within the client's timeout.
    pub fn current_positions(
        &self,
        selections: &[&Selection],
    ) -> BoxFuture<'static, Result<Positions, ClientError>> {
        let shards = self.shards_of(selections).into_iter().collect();
        let client = self.poller.client().clone();
        let options = self.poller.options().clone();
        Box::pin(async move { Poller::current_positions(&client, &options, shards).await })
    }

    /// Returns whether the watch reads all changes of `selection`.
    pub fn covers(&self, selection: &Selection) -> bool {
        let PollOptions { range, shared: Some(SharedPoll { gaps }), .. } = self.poller.options() else {
            return false;
        };
        let (start, end) = range.bounds();
        let next = gaps.partition_point(|bound| *bound <= selection.start);
        let has_shards = match selection.shard {
            Some(shard) => self.feeds.contains_key(&shard),
            None => self.feeds.len() == self.shards as usize,
        };
        has_shards
            && selection.start >= start
            && next.is_multiple_of(2)
            && selection.ends_by(gaps.get(next).unwrap_or(&end))
    }

    /// Returns whether [`Self::select`] may be called. If not, it may after one of the next responses. This
    /// keeps frequent calls from cancelling every poll.
    pub fn can_select(&self) -> bool {
        self.poller.can_restart()
    }

    /// Reads the changes of `selections`, which must ascend, from now on. `current` must have a position for
    /// each of their shards that the watch does not read yet. Returns whether the polls have changed.
    pub fn select(&mut self, selections: &[&Selection], current: &Positions) -> bool {
        let shards = self.shards_of(selections);
        let (range, shared) = enclose(selections);
        let old = self.poller.options();
        if old.range == range && old.shared.as_ref() == Some(&shared) && self.feeds.keys().eq(&shards) {
            return false;
        }
        let options = PollOptions { range, shared: Some(shared), ..old.clone() };
        self.feeds.retain(|shard, _| shards.contains(shard));
        self.latest.retain(|shard, _| shards.contains(shard));
        for shard in shards {
            self.feeds.entry(shard).or_insert_with(|| Feed::at(current[&shard]));
            self.latest.entry(shard).or_insert_with(|| current[&shard]);
        }
        self.poller.restart(options, &self.feeds);
        true
    }

    /// Returns the position after the changes that were returned. It is 0 in a shard that is not read.
    pub fn cursor(&self) -> WatchCursor {
        self.cursor_at(self.feeds.iter().map(|(shard, feed)| (*shard, feed.released().unwrap_or_default())))
    }

    /// Returns a position that is at or after `current`, and from which [`Self::next`] will return every
    /// change of the ranges that are now covered. It is 0 in a shard that `current` lacks.
    pub fn start(&self, current: &Positions) -> WatchCursor {
        let latest = |shard: &ShardId| self.latest.get(shard).copied().unwrap_or_default();
        self.cursor_at(current.iter().map(|(shard, at)| (*shard, latest(shard).max(*at))))
    }

    /// Waits for the next response. The method is cancel-safe.
    ///
    /// # Errors
    /// Fails like [`Watch::next`](super::Watch::next) if any shard does. The watch must then be dropped.
    pub async fn next(&mut self) -> Result<Changes, ClientError> {
        let Response::Changes(shards) = self.poller.next(&self.feeds).await? else {
            unreachable!("a shared watch lists nothing")
        };
        let mut changes = Changes::default();
        for (shard, received) in shards {
            if let Some(refusal) = received.refusal {
                return Err(ClientError::Compacted { detail: refusal.message });
            }
            let latest = self.latest.entry(shard).or_default();
            *latest = received.latest.max(received.through).max(*latest);
            let feed = self.feeds.get_mut(&shard).expect("a response has only requested shards");
            for change in feed.on_changes(received) {
                let last = last_position(&change.event);
                changes.events.extend(to_event(shard, change).map(|event| (event, last)));
            }
            changes.through.insert(shard, feed.released().expect("the shard has responded"));
        }
        Ok(changes)
    }

    /// Returns the shards whose unavailability has caused the error of [`Self::next`], if that is its cause.
    pub fn unavailable_shards(&self) -> BTreeSet<ShardId> {
        self.poller.unavailable_shards().iter().copied().collect()
    }

    fn shards_of(&self, selections: &[&Selection]) -> BTreeSet<ShardId> {
        let shards: Option<_> = selections.iter().map(|selection| selection.shard).collect();
        shards.unwrap_or_else(|| (0..self.shards).map(ShardId).collect())
    }

    fn cursor_at(&self, positions: impl Iterator<Item = (ShardId, u64)>) -> WatchCursor {
        let shards: Vec<_> = (0..self.shards).map(ShardId).collect();
        let mut cursor = WatchCursor::new(&self.poller.client().registry(), &shards);
        positions.for_each(|(shard, at)| cursor.set(shard, at));
        cursor
    }
}

/// Returns the smallest range that contains `selections`, which must ascend, and its gaps. Of too many gaps,
/// those whose bounds have the shortest common prefix are kept, because they are likely to hold most keys.
fn enclose(selections: &[&Selection]) -> (ScanRange, SharedPoll) {
    let Some(first) = selections.first() else { return (ScanRange::All, SharedPoll::default()) };
    let mut end = &first.end;
    let mut gaps = Vec::new();
    for selection in selections {
        if !end.is_empty() && selection.start > *end {
            gaps.push([end, &selection.start]);
        }
        if !selection.ends_by(end) {
            end = &selection.end;
        }
    }
    gaps.sort_by_cached_key(|[from, to]| from.iter().zip(to.iter()).take_while(|(a, b)| a == b).count());
    gaps.truncate(GAPS_MAX);
    let mut bytes = 0;
    gaps.retain(|[from, to]| {
        bytes += from.len() + to.len();
        bytes <= GAP_BYTES_MAX
    });
    gaps.sort_unstable();
    let range = ScanRange::Range { start: first.start.clone(), end: end.clone() };
    (range, SharedPoll { gaps: gaps.into_iter().flatten().cloned().collect() })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enclosed(ranges: impl IntoIterator<Item = (String, String)>) -> (ScanRange, SharedPoll) {
        let select =
            |(start, end): (String, String)| Selection { start: start.into(), end: end.into(), shard: None };
        let selections: BTreeSet<_> = ranges.into_iter().map(select).collect();
        enclose(&selections.iter().collect::<Vec<_>>())
    }

    #[test]
    fn gaps_lie_between_nested_adjacent_and_unbounded_ranges() {
        let ranges = [("b", "f"), ("c", "d"), ("f", "g"), ("k", "l"), ("p", ""), ("x", "y")];
        let (range, shared) = enclosed(ranges.map(|(start, end)| (start.to_owned(), end.to_owned())));
        assert_eq!(range, ScanRange::Range { start: "b".into(), end: Bytes::new() });
        assert_eq!(shared.gaps, ["g", "k", "l", "p"]);
    }

    #[test]
    fn too_many_or_too_long_gaps_are_closed_between_similar_keys() {
        for padding in [0, 1000] {
            let key = |n: usize| format!("{}/{n:04}{}", ["agents", "workers"][n % 2], "-".repeat(padding));
            let (_, shared) = enclosed((0..2000).map(|n| (key(n), key(n) + "0")));
            assert!(shared.gaps.len() <= 2 * GAPS_MAX && shared.gaps.is_sorted());
            assert!(shared.gaps.iter().map(Bytes::len).sum::<usize>() <= GAP_BYTES_MAX);
            assert!(shared.skips(b"busy/1") && !(0..2000).any(|n| shared.skips(key(n).as_bytes())));
        }
    }
}
