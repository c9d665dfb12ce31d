//! The state of the move model: the groups, the network and the oracles.

use std::collections::BTreeSet;

use super::data::{CLIENTS, ShardData};
use super::oracle::Oracle;
use super::schedule::{Gid, Schedule, UNASSIGNED};
use super::shard::{Cursor, Shard, ShardPhase};

/// A `GetShardsData` request: (shard, target, source, config, cursor).
pub type PullRequest = (usize, Gid, Gid, u8, Cursor);

/// The applied state of one group.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Group {
    /// The newest config that the group has adopted.
    pub config: u8,
    /// The group's state for each shard, including absent ones.
    pub shards: Vec<Shard>,
}

/// A state of the whole model.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct MoveState {
    /// The groups by gid.
    pub groups: Vec<Group>,
    /// For each shard, earlier states of its sources, as (group, state). Reading a chunk from one of them
    /// models a lagging replica or a delayed response.
    pub stale_sources: Vec<Vec<(Gid, Shard)>>,
    /// For each shard, a bit set of the configs for which a `Seal` was sent. It may arrive at any later time.
    pub seals_sent: Vec<u8>,
    /// All pull requests sent so far. Empty unless the mutation makes old requests relevant.
    pub requests: BTreeSet<PullRequest>,
    /// The number of replies that each client has received.
    pub replies_received: [u8; CLIENTS],
    /// The expected state of each shard.
    pub oracles: Vec<Oracle>,
    /// Whether the schedule's `failing_group` has failed.
    pub group_failed: bool,
}

impl MoveState {
    /// Returns the initial state: all groups are at config 1, and each assigned shard is served with a row
    /// for every key.
    pub fn initial(schedule: &Schedule) -> Self {
        let shards = schedule.owner_chains.len();
        let group = Group { config: 1, shards: vec![Shard::absent(); shards] };
        let mut state = Self {
            groups: vec![group; schedule.groups],
            stale_sources: vec![Vec::new(); shards],
            seals_sent: vec![0; shards],
            requests: BTreeSet::new(),
            replies_received: [0; CLIENTS],
            oracles: vec![Oracle::default(); shards],
            group_failed: false,
        };
        for shard in 0..shards {
            let owner = schedule.owner(shard, 1);
            if owner != UNASSIGNED {
                let first = state.shard_mut(owner, shard);
                first.phase = ShardPhase::Serving;
                first.data = ShardData::filled();
                state.oracles[shard] = Oracle::new(ShardData::filled());
                state.oracles[shard].record_owner(owner, 1);
            }
        }
        state
    }

    /// Returns the state of `shard` in group `gid`.
    pub fn shard(&self, gid: Gid, shard: usize) -> &Shard {
        &self.groups[usize::from(gid)].shards[shard]
    }

    /// Returns the state of `shard` in group `gid`, mutably.
    pub fn shard_mut(&mut self, gid: Gid, shard: usize) -> &mut Shard {
        &mut self.groups[usize::from(gid)].shards[shard]
    }

    /// Returns the ids of all groups.
    pub fn gids(&self) -> impl Iterator<Item = Gid> + use<> {
        0..self.groups.len() as Gid
    }

    /// Returns every shard of every group, as (group, shard index, state).
    pub fn all_shards(&self) -> impl Iterator<Item = (Gid, usize, &Shard)> {
        self.gids().flat_map(move |gid| {
            let shards = self.groups[usize::from(gid)].shards.iter();
            shards.enumerate().map(move |(shard_id, shard)| (gid, shard_id, shard))
        })
    }

    /// Returns the groups that currently serve `shard`.
    pub fn serving_groups(&self, shard: usize) -> impl Iterator<Item = Gid> + '_ {
        self.gids().filter(move |gid| self.shard(*gid, shard).is_serving())
    }

    /// Returns a measure that every step increases. This proves that the state graph is acyclic, so every
    /// fair execution ends in a state in which no retried step is enabled.
    pub fn progress(&self) -> u32 {
        let shards = self.all_shards().map(|(_, _, shard)| shard_progress(shard)).sum::<u32>();
        let groups = self.groups.iter().map(|group| u32::from(group.config)).sum::<u32>();
        let replies_received = self.replies_received.iter().map(|n| u32::from(*n)).sum::<u32>();
        let oracles = self.oracles.iter().map(Oracle::progress).sum::<u32>();
        shards + groups + replies_received + oracles + u32::from(self.group_failed)
    }
}

/// Returns a measure that increases with the shard's config and, within a config, with its phase.
fn shard_progress(shard: &Shard) -> u32 {
    let cursor = match shard.cursor {
        Cursor::Base(index) => u32::from(index),
        Cursor::Delta(change_seq) => 10 + u32::from(change_seq),
    };
    let phase = match shard.phase {
        ShardPhase::Pulling { .. } => 1 + cursor,
        ShardPhase::BePulling { sealed } => 1 + u32::from(sealed),
        ShardPhase::Absent => 70,
        ShardPhase::Serving => 80,
    };
    let floor = u32::from(shard.data.floor);
    u32::from(shard.config) * 100 + phase + floor + 2 * shard.installed.count_ones()
        - shard.pending_source_gc.count_ones()
}
