//! The reference state that a serving group is compared with: the same shard on one server that never moves
//! it.

use super::data::{CLIENTS, ShardData};
use super::schedule::{Gid, Op};

/// The highest supported config number, plus one.
const CONFIGS_MAX: usize = 8;

/// The expected state of one shard. A write counts as acknowledged as soon as it is applied, because its
/// reply may have reached the client.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
pub struct Oracle {
    /// The rows, write counter and time that readers must observe.
    pub data: ShardData,
    /// A bit set of the tokens of the applied writes.
    applied: u16,
    /// Whether a write was applied twice, or after a later one of the same client.
    pub applied_twice: bool,
    /// A bit set of the configs whose move was aborted.
    pub aborted: u8,
    /// For each config, a bit set of the groups that have served the shard under that config number.
    owners: [u8; CONFIGS_MAX],
}

impl Oracle {
    /// Returns an oracle that starts with `data`.
    pub fn new(data: ShardData) -> Self {
        Self { data, ..Self::default() }
    }

    /// Records that a group applied `op`, which may be a failed compare, and replied with `version`.
    pub fn record_write(&mut self, op: Op, client: usize, seq: u8, version: u8) {
        let later = (seq..=3).any(|later| self.is_applied(client, later));
        self.applied_twice |= later;
        self.applied |= 1 << token(client, seq);
        self.data.counter = self.data.counter.max(version);
        let counter = std::mem::replace(&mut self.data.counter, version);
        self.data.write(op, token(client, seq));
        self.data.counter = counter;
    }

    /// Returns whether the client's write `seq` has been applied, so that a reply may be in flight.
    pub fn is_applied(&self, client: usize, seq: u8) -> bool {
        self.applied & 1 << token(client, seq) != 0
    }

    /// Records that `gid` served the shard under config `num`.
    pub fn record_owner(&mut self, gid: Gid, num: u8) {
        self.owners[usize::from(num)] |= 1 << gid;
    }

    /// Returns whether two groups have served the shard under the same config number.
    pub fn has_multiple_owners(&self) -> bool {
        self.owners.iter().any(|groups| groups.count_ones() > 1)
    }

    /// Returns a measure that increases with every write and tick.
    pub fn progress(&self) -> u32 {
        self.applied.count_ones() + u32::from(self.data.time)
    }
}

/// Returns the token that identifies a write: 1 to 3 for client 0, and 5 to 7 for client 1.
pub fn token(client: usize, seq: u8) -> u8 {
    assert!(client < CLIENTS && (1..=3).contains(&seq), "client or sequence number is out of range");
    client as u8 * 4 + seq
}
