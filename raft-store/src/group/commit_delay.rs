//! Decides how long a leader waits for its next entry to carry the commit index to the followers.
//!
//! A request with only the commit index costs about as much as one with entries, and no client waits for it.
//! A leader with a steady stream of client writes therefore holds it back. Followers learn at once of an
//! isolated write, and of other commands, such as the controller's, on which their nodes may have to act.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The longest gap between two entries of a steady stream, and so the longest delay of a commit index.
const GAP_MAX: Duration = Duration::from_millis(100);
/// The number of consecutive entries from which another one is expected.
const ENTRIES_MIN: u32 = 4;

/// A leader's current stream of client writes. The caller supplies the time.
#[derive(Default)]
pub(crate) struct CommitDelay(Mutex<Option<WriteStream>>);

#[derive(Clone, Copy)]
struct WriteStream {
    entries: u32,
    ends_at: Instant,
}

impl CommitDelay {
    /// Records the proposal of an entry that has only client writes.
    pub fn extend(&self, now: Instant) {
        let mut stream = self.0.lock();
        let earlier = stream.filter(|stream| now < stream.ends_at).map_or(0, |stream| stream.entries);
        *stream = Some(WriteStream { entries: earlier.saturating_add(1), ends_at: now + GAP_MAX });
    }

    /// Records the proposal of an entry with any other command.
    pub fn reset(&self) {
        *self.0.lock() = None;
    }

    /// Returns until when the commit index waits for the next entry. Returns `None` to send it now.
    pub fn deadline(&self, now: Instant) -> Option<Instant> {
        let stream = (*self.0.lock())?;
        (stream.entries >= ENTRIES_MIN && now < stream.ends_at).then_some(stream.ends_at)
    }
}
