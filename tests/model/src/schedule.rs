//! The bounds of one exploration: each shard's owner per config, each client's writes, and the allowed
//! faults.

use super::data::{LATER_TIME, START_TIME};

/// A group id. Unlike real gids, the model's start at 0.
pub type Gid = u8;

/// The owner of a shard before the first Join.
pub const UNASSIGNED: Gid = u8::MAX;
/// The first owner in most schedules.
pub const S: Gid = 0;
/// The second owner.
pub const T: Gid = 1;
/// The third owner.
pub const U: Gid = 2;

/// The kind of a client write.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum OpKind {
    /// Appends the write's token.
    Append,
    /// Replaces the value with the write's token. The row expires when replicated time advances.
    PutWithTtl,
    /// Deletes the key.
    Delete,
    /// Appends only if the key is absent. This models a compare that may fail, in which case retries must
    /// fail too.
    AppendIfAbsent,
}

/// One write of a client.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Op {
    /// The shard's index.
    pub shard: usize,
    /// The key within the shard.
    pub key: usize,
    /// The operation.
    pub kind: OpKind,
    /// The client's clock when it first sent the write. Retries carry the same value.
    pub issued_at: u8,
}

/// The period in which a group may fail, relative to the move of shard 0 at the given config.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FailurePoint {
    /// At any time after the target has installed the final chunk. Used for the source.
    AfterInstall(u8),
    /// Until the base phase ends. Used for the target. Later a `Seal` may be in flight, and a shard that is
    /// sealed (no longer served by the source) for a dead target stays unavailable.
    InBasePhase(u8),
}

/// The bounds of one exploration.
#[derive(Clone, Debug)]
pub struct Schedule {
    /// The number of groups.
    pub groups: usize,
    /// For each shard, its owner at config 1, 2 and so on.
    pub owner_chains: Vec<Vec<Gid>>,
    /// For each client, its writes in order. A client retries each write until it gets a reply, then sends
    /// the next.
    pub scripts: Vec<Vec<Op>>,
    /// Whether replicated time advances. It does so once per shard, at any step or together with the seal.
    pub time_advances: bool,
    /// Whether an unsealed source may abort a move that a later config rolls back.
    pub allow_abort: bool,
    /// A group that may fail permanently, and the period in which it may.
    pub failing_group: Option<(Gid, FailurePoint)>,
    /// A group that is down from the start.
    pub dead_group: Option<Gid>,
}

impl Schedule {
    /// Returns a schedule with one shard that has this sequence of owners, and no clients.
    pub fn chain(owners: &[Gid]) -> Self {
        Self::chains(&[owners])
    }

    /// Returns a schedule with one shard per sequence of owners. The sequences must have equal lengths.
    pub fn chains(chains: &[&[Gid]]) -> Self {
        let groups =
            1 + chains.iter().flat_map(|c| c.iter()).filter(|g| **g != UNASSIGNED).max().map_or(0, |g| *g);
        Self {
            groups: usize::from(groups),
            owner_chains: chains.iter().map(|c| c.to_vec()).collect(),
            scripts: Vec::new(),
            time_advances: false,
            allow_abort: false,
            failing_group: None,
            dead_group: None,
        }
    }

    /// Adds a client with these writes.
    pub fn with_client(mut self, ops: &[Op]) -> Self {
        self.scripts.push(ops.to_vec());
        self
    }

    /// Lets replicated time advance.
    pub fn with_time_advancing(mut self) -> Self {
        self.time_advances = true;
        self
    }

    /// Lets sources abort moves that a later config rolls back.
    pub fn with_aborts(mut self) -> Self {
        self.allow_abort = true;
        self
    }

    /// Makes `gid` dead from the start.
    pub fn with_dead_group(mut self, gid: Gid) -> Self {
        self.dead_group = Some(gid);
        self
    }

    /// Lets `gid` fail once the target of the move at config `num` has installed the final chunk.
    pub fn fails_after_install(mut self, gid: Gid, num: u8) -> Self {
        assert_ne!(self.owner(0, num), gid, "the failing group must not be the move's target");
        self.failing_group = Some((gid, FailurePoint::AfterInstall(num)));
        self
    }

    /// Lets `gid`, the target of the move at config `num`, fail before the base phase ends.
    pub fn fails_in_base_phase(mut self, gid: Gid, num: u8) -> Self {
        assert_eq!(self.owner(0, num), gid, "the failing group must be the move's target");
        self.failing_group = Some((gid, FailurePoint::InBasePhase(num)));
        self
    }

    /// Adds one more group that is dead from the start.
    pub fn with_extra_dead_group(mut self) -> Self {
        self.dead_group = Some(self.groups as Gid);
        self.groups += 1;
        self
    }

    /// Returns the highest config number.
    pub fn last_config(&self) -> u8 {
        self.owner_chains[0].len() as u8
    }

    /// Returns the config that rolls back the move of `shard` at `num`, that is, the next change of owner if
    /// it returns the shard to the source.
    pub fn rollback_config(&self, shard: usize, num: u8) -> Option<u8> {
        let from = self.owner(shard, num - 1);
        let to = self.owner(shard, num);
        let end = (num..=self.last_config()).find(|n| self.owner(shard, *n) != to)?;
        (self.owner(shard, end) == from).then_some(end)
    }

    /// Returns the owner of `shard` at config `num`.
    pub fn owner(&self, shard: usize, num: u8) -> Gid {
        self.owner_chains[shard][usize::from(num) - 1]
    }

    /// Returns the configs at which `shard` moves from one group to another.
    pub fn moves(&self, shard: usize) -> impl Iterator<Item = u8> + '_ {
        (2..=self.last_config()).filter(move |n| {
            let from = self.owner(shard, n - 1);
            let to = self.owner(shard, *n);
            from != to && from != UNASSIGNED
        })
    }
}

/// Returns an append to `key` of shard 0.
pub fn append(key: usize) -> Op {
    Op { shard: 0, key, kind: OpKind::Append, issued_at: START_TIME }
}

/// Returns a delete of `key` of shard 0.
pub fn delete(key: usize) -> Op {
    Op { kind: OpKind::Delete, ..append(key) }
}

/// Returns an append to `key` of shard 0 that fails if the key exists.
pub fn append_if_absent(key: usize) -> Op {
    Op { kind: OpKind::AppendIfAbsent, ..append(key) }
}

/// Returns a put with a TTL to `key` of shard 0.
pub fn put_with_ttl(key: usize) -> Op {
    Op { kind: OpKind::PutWithTtl, ..append(key) }
}

impl Op {
    /// Returns the same write, addressed to `shard`.
    pub fn at_shard(self, shard: usize) -> Self {
        Self { shard, ..self }
    }

    /// Returns the same write, issued at [`LATER_TIME`]. It stays above the session floor, and raises the
    /// floor to [`START_TIME`] when it is applied.
    pub fn issued_late(self) -> Self {
        Self { issued_at: LATER_TIME, ..self }
    }
}
