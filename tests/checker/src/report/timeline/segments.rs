//! Run-length encodes a sampled value into segments.

use serde::Serialize;

use crate::report::time::ms;

/// The segment budget that a set of tracks shares.
const CHART_SEGMENTS_MAX: usize = 12_000;
/// The maximum number of segments per track. More would be narrower than a pixel.
const TRACK_SEGMENTS_MAX: usize = 1_500;

/// Limits the number of segments per track. The shortest segments are dropped first.
pub(super) struct SegmentLimit {
    per_track: usize,
    /// The number of segments dropped so far.
    pub omitted: usize,
}

impl SegmentLimit {
    pub(super) fn new(tracks: usize) -> Self {
        Self { per_track: (CHART_SEGMENTS_MAX / tracks.max(1)).clamp(20, TRACK_SEGMENTS_MAX), omitted: 0 }
    }
}

/// A start time and an end time in milliseconds, and the value in between.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub(super) struct Segment<T>(pub f64, pub f64, pub T);

/// A builder of segments.
pub(super) struct Segments<T> {
    done: Vec<(u64, u64, T)>,
    open: Option<(u64, T)>,
}

impl<T> Default for Segments<T> {
    fn default() -> Self {
        Self { done: Vec::new(), open: None }
    }
}

impl<T: PartialEq> Segments<T> {
    /// Sets the value from time `at` on. `None` leaves a gap.
    pub(super) fn set(&mut self, at: u64, value: Option<T>) {
        if self.open.as_ref().map(|(_, open)| open) == value.as_ref() {
            return;
        }
        if let Some((from, old)) = self.open.take().filter(|(from, _)| *from < at) {
            self.done.push((from, at, old));
        }
        self.open = value.map(|value| (at, value));
    }

    /// Closes the last segment at time `end`, and returns the segments that fit within `limit`.
    pub(super) fn finish(mut self, end: u64, limit: &mut SegmentLimit) -> Vec<Segment<T>> {
        self.set(end, None);
        let mut shortest = 0;
        let total = self.done.len();
        if total > limit.per_track {
            let mut lengths: Vec<u64> = self.done.iter().map(|(from, to, _)| to - from).collect();
            lengths.sort_unstable();
            shortest = lengths[total - limit.per_track];
        }
        let long = self.done.into_iter().filter(|(from, to, _)| to - from >= shortest);
        let kept: Vec<_> =
            long.take(limit.per_track).map(|(from, to, value)| Segment(ms(from), ms(to), value)).collect();
        limit.omitted += total - kept.len();
        kept
    }
}
