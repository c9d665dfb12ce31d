//! A model of one shard's change feed and of a watcher that stops and resumes (see `wiki/Testing.md`).
//!
//! It is a separate, much smaller implementation of the feeds in `shardkv` and of the watch in `client`, and
//! must be kept in sync with them by hand. The shard has two keys and applies a fixed list of commands. While
//! its feed is on, it stores one event for each version:
//!
//! ```text
//!   version   1 ... compacted | compacted + 1 ... mark | mark + 1 ... counter
//!   events    garbage         | older segment          | newer segment
//! ```
//!
//! Any command may find that the newer segment is full, which drops the older one, and any `Expire` may find
//! that the feed's lease has passed, which ends the feed. The model therefore covers all clocks and limits.
//!
//! The oracle knows nothing about versions or events. It compares the data rows before and after each
//! command, and queues the changes that the watcher must still receive.
//!
//! - [`state`]: the shard, the watcher and the oracle.
//! - `feed`: the commands, retention, garbage collection and the events' part in a move.
//! - `watcher`: polls, delivery, resumption and listing.
//! - [`steps`]: the enabled steps.
//! - [`properties`], [`mutation`]: the properties, and the deliberate bugs that must violate them.
//!
//! Not modelled: several shards (a cursor has an independent position for each), the copy of the data rows in
//! a move (see [`crate::moves`]), the wake-up of polls, `sync`, freezes, restores and forced recovery.

mod feed;
pub mod mutation;
pub mod properties;
pub mod state;
pub mod steps;
mod watcher;

pub use mutation::WatchMutation;
pub use state::WatchState;
pub use steps::WatchStep;

/// The number of keys in the shard.
pub const KEYS: usize = 2;

/// A command of the shard's log. Each one that writes uses its position in the list as the value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command {
    /// Puts this key.
    Put(u8),
    /// Puts this key. It expires when the shard's time advances, unless that has already happened.
    PutWithTtl(u8),
    /// Puts this key twice in one transaction, which skips a version.
    PutTwice(u8),
    /// Deletes this key.
    Delete(u8),
    /// Retries a put of this key that the session has recorded.
    Retry(u8),
    /// Stores an intent to put this key.
    Prepare(u8),
    /// Applies the intent.
    Finish,
}

/// The bounds and the mutation of one exploration.
#[derive(Clone, Debug, Default)]
pub struct WatchModel {
    /// The commands, in the order in which the shard applies them.
    pub commands: Vec<Command>,
    /// The keys in the watcher's range.
    pub watched: Vec<u8>,
    /// Whether the watcher lists its keys first, and again after `Compacted`.
    pub lists: bool,
    /// Whether the watcher may stop at any time and resume from its cursor.
    pub resumes: bool,
    /// Whether any command may drop the older segment.
    pub trims: bool,
    /// How often the feed may end.
    pub feed_ends: u8,
    /// Whether garbage events are deleted, at any time after they were found to be garbage. `shardkv` finds
    /// and deletes them in one command, which is one of these schedules.
    pub collects_garbage: bool,
    /// How often the shard moves to another group.
    pub moves: u8,
    /// Whether one replica may stop applying at any time, and still answer polls and send chunks. This covers
    /// a deposed leader too.
    pub has_lagging_replica: bool,
    /// The removed guard, or `None` for the correct protocol.
    pub mutation: Option<WatchMutation>,
}

impl WatchModel {
    fn has_mutation(&self, mutation: WatchMutation) -> bool {
        self.mutation == Some(mutation)
    }
}
