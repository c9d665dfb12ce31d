//! The replicated state of one shard in one group.

use super::data::{CLIENTS, KEYS, ShardData};
use super::schedule::Gid;

/// The position of a move's next chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Cursor {
    /// In the base phase, the index of the next chunk.
    Base(u8),
    /// In the delta phase, the sequence number of the last change-log entry that was copied.
    Delta(u8),
}

/// The phase of a shard in one group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum ShardPhase {
    /// The group does not have the shard.
    Absent,
    /// The group is the target of a move and does not serve the shard yet.
    Pulling {
        /// The source of the move.
        from: Gid,
    },
    /// The group serves the shard. The real `GCing` phase is `Serving` with a non-empty `pending_source_gc`.
    Serving,
    /// The group is the source of a move, and serves the shard until it is sealed (closed to clients for the
    /// cutover).
    BePulling {
        /// Whether the source has stopped serving so that the final changes can be copied.
        sealed: bool,
    },
}

/// The state of one shard in one group.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Shard {
    /// The last config that this shard has processed. It may lag behind the group's config.
    pub config: u8,
    /// The shard's phase.
    pub phase: ShardPhase,
    /// The position of the next chunk to request. `Base(0)` when the shard is not pulling.
    pub cursor: Cursor,
    /// The shard's contents.
    pub data: ShardData,
    /// The change log: the sequence number of the last change to each key, then to each session row. 0 means
    /// unchanged.
    pub change_log: [u8; KEYS + CLIENTS],
    /// The sequence number of the newest change-log entry. It starts at 0 for each move.
    pub last_change_seq: u8,
    /// A bit set of the configs whose move to this group has completed.
    pub installed: u8,
    /// A bit set of the configs whose source has not yet confirmed that it deleted its copy.
    pub pending_source_gc: u8,
    /// The redirect hint: the target of the last outgoing move, or the source of a dropped incoming move.
    pub next_owner: Option<Gid>,
}

impl Shard {
    /// Returns an absent shard at config 1.
    pub fn absent() -> Self {
        Self {
            config: 1,
            phase: ShardPhase::Absent,
            cursor: Cursor::Base(0),
            data: ShardData::default(),
            change_log: [0; KEYS + CLIENTS],
            last_change_seq: 0,
            installed: 0,
            pending_source_gc: 0,
            next_owner: None,
        }
    }

    /// Returns whether the group serves reads and writes for the shard.
    pub fn is_serving(&self) -> bool {
        matches!(self.phase, ShardPhase::Serving | ShardPhase::BePulling { sealed: false })
    }

    /// Returns whether the group is the source of a move of this shard.
    pub fn is_source(&self) -> bool {
        matches!(self.phase, ShardPhase::BePulling { .. })
    }

    /// Returns whether this source is done with the move at config `num`: it has deleted the shard or reached
    /// a later config.
    pub fn is_past(&self, num: u8) -> bool {
        self.config > num || self.config == num && self.phase == ShardPhase::Absent
    }

    /// Clears the change log at the end of a move.
    pub fn clear_change_log(&mut self) {
        self.change_log = Default::default();
        self.last_change_seq = 0;
    }

    /// Returns a copy without the fields that cannot affect a `GetShardsData` response.
    pub fn transfer_state(&self) -> Self {
        Self { installed: 0, pending_source_gc: 0, next_owner: None, ..*self }
    }
}

/// Returns the bit that represents config `num` in a bit set.
pub fn config_bit(num: u8) -> u8 {
    1 << num
}
