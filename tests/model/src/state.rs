//! A state of the whole model: every group's log applied, and what the network remembers.

use std::collections::BTreeSet;

use super::data::{CLIENTS, ShardData};
use super::oracle::Oracle;
use super::schedule::{Gid, Schedule, UNASSIGNED};
use super::shard::{Cursor, Shard, ShardPhase};

/// A GetShardsData that was sent at some time: (shard, to, asked of, config, cursor).
pub type PullRequest = (usize, Gid, Gid, u8, Cursor);

/// One group: a deterministic machine behind its log.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Group {
    /// The latest config adopted.
    pub config: u8,
    /// Its shards.
    pub shards: Vec<Shard>,
}

/// Everything.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct MoveState {
    /// The groups by gid.
    pub groups: Vec<Group>,
    /// Earlier states of shards that are copied away: what lagging replicas may still answer from, and what
    /// answers still under way were read from. By shard; (group, state).
    pub stale_sources: Vec<Vec<(Gid, Shard)>>,
    /// For each shard the configs (as bits) at which a Seal was sent; it may arrive at any later time.
    pub seals_sent: Vec<u8>,
    /// Requests sent, where a mutation makes old ones matter.
    pub requests: BTreeSet<PullRequest>,
    /// How many answers each client has heard.
    pub replies_received: [u8; CLIENTS],
    /// What the clients were promised, by shard.
    pub oracles: Vec<Oracle>,
    /// Whether the mortal group has died.
    pub group_failed: bool,
}

impl MoveState {
    /// Everybody at config 1; its owner serves filled shards.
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

    /// `shard` at group `gid`.
    pub fn shard(&self, gid: Gid, shard: usize) -> &Shard {
        &self.groups[usize::from(gid)].shards[shard]
    }

    /// `shard` at group `gid`, to change it.
    pub fn shard_mut(&mut self, gid: Gid, shard: usize) -> &mut Shard {
        &mut self.groups[usize::from(gid)].shards[shard]
    }

    /// The groups' ids.
    pub fn gids(&self) -> impl Iterator<Item = Gid> + use<> {
        0..self.groups.len() as Gid
    }

    /// Every (group, shard number, shard).
    pub fn all_shards(&self) -> impl Iterator<Item = (Gid, usize, &Shard)> {
        self.gids().flat_map(move |gid| {
            let shards = self.groups[usize::from(gid)].shards.iter();
            shards.enumerate().map(move |(shard_id, shard)| (gid, shard_id, shard))
        })
    }

    /// The groups that serve `shard` now.
    pub fn serving_groups(&self, shard: usize) -> impl Iterator<Item = Gid> + '_ {
        self.gids().filter(move |gid| self.shard(*gid, shard).is_serving())
    }

    /// A number that every step raises: the state graph has no cycle, so whatever can still happen does
    /// happen in the end, and a state without steps is where every fair run ends.
    pub fn progress(&self) -> u32 {
        let shards = self.all_shards().map(|(_, _, shard)| shard_progress(shard)).sum::<u32>();
        let groups = self.groups.iter().map(|group| u32::from(group.config)).sum::<u32>();
        let replies_received = self.replies_received.iter().map(|n| u32::from(*n)).sum::<u32>();
        let oracles = self.oracles.iter().map(Oracle::progress).sum::<u32>();
        shards + groups + replies_received + oracles + u32::from(self.group_failed)
    }
}

/// Grows along the life of a shard: config by config, within a config phase by phase.
fn shard_progress(shard: &Shard) -> u32 {
    let cursor = match shard.cursor {
        Cursor::Base(index) => u32::from(index),
        Cursor::Delta(counter) => 10 + u32::from(counter),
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
