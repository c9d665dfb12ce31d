//! The command language of the golden stories.

/// One story command, written in snake case. A command for one group needs a prefix such as `g1:`.
///
/// A write takes an optional `id=client.seq`, `id=client/lane.seq` or `id=client.seq@issued_at`. Without one,
/// it comes from a new client.
#[derive(goldenscript::Command)]
pub enum Command {
    /// Sets the number of shards (default 1). Must precede all other commands.
    Shards(u32),
    /// Creates a group. `incarnation` is the config of its `Join` (default 1). The other keys override the
    /// `KvLimits` field of the same name.
    Group {
        gid: u64,
        #[arg(key, optional)]
        incarnation: u64,
        #[arg(key)]
        session_rows_max: Option<u64>,
        #[arg(key)]
        session_window_ms: Option<u64>,
        #[arg(key)]
        delta_rounds_max: Option<u32>,
        #[arg(key)]
        seal_threshold_bytes: Option<u64>,
    },
    /// Publishes a config at the controller: its number, then the owner of each shard.
    Config(u64, Vec<u64>),
    /// Sets the clock of all leaders and clients, in milliseconds after the start time of 1,000,000.
    Time(u64),
    /// Sets whether leaders trust their clocks (`yes`), or propose writes without a timestamp (`no`).
    TrustClocks(String),
    /// Sets the maximum chunk size.
    ChunkBytes(usize),
    /// Commits the config with this number.
    Reconfigure(u64),
    Put {
        key: String,
        value: String,
        #[arg(key)]
        id: Option<String>,
        #[arg(key, optional)]
        ttl: u64,
    },
    Append {
        key: String,
        value: String,
        #[arg(key)]
        id: Option<String>,
    },
    Delete {
        key: String,
        #[arg(key)]
        id: Option<String>,
    },
    /// Compare-and-set by value. `nil` means an absent key.
    Cas {
        key: String,
        old: String,
        new: String,
        #[arg(key)]
        id: Option<String>,
    },
    /// A transaction of `put/key/value`, `append/key/value`, `delete/key` and `get/key`. `cas/key/old/suffix`
    /// is a comparison, and appends in the else branch unless `suffix` is `nil`.
    Txn {
        ops: Vec<String>,
        #[arg(key)]
        id: Option<String>,
    },
    Get(String),
    Scan {
        shard: u32,
        #[arg(key, optional)]
        from: String,
        #[arg(key, optional)]
        limit: usize,
    },
    Tick(u32),
    Expire(u32),
    /// Fetches the next chunk from the source, or with `via=lagging` from its lagging replica. The chunk
    /// becomes a numbered message, which takes effect only when it is delivered.
    Pull {
        shard: u32,
        #[arg(key)]
        via: Option<String>,
    },
    /// Commits the chunk with this message number. A message can be delivered repeatedly.
    Deliver(usize),
    /// Commits `Seal` at the source. With `phase=rows` the request claims to be in the base phase.
    Seal {
        shard: u32,
        config: u64,
        #[arg(key)]
        phase: Option<String>,
    },
    /// Commits `DeleteShards` for a shard and config at the source.
    DeleteShards(u32, u64),
    /// Commits `AckSourceGc` for a shard and config at the target.
    AckSourceGc(u32, u64),
    /// Freezes the group at a config. The default lease is 1 ms and the default migration id is 9.
    Freeze {
        freeze: u64,
        config: u64,
        #[arg(key, optional)]
        lease: u64,
        #[arg(key)]
        migration: Option<u64>,
    },
    Thaw(u64),
    RenewFreeze(u64),
    /// Commits `ExpireFreeze` for a freeze id, as proposed by a leader that had seen the given number of
    /// renewals.
    ExpireFreeze(u64, u64),
    /// Prints the group's proof of a freeze.
    FreezeProof(u64),
    /// Prints the result of the check that the leader runs before it proposes a put.
    PrecheckPut {
        key: String,
        value: String,
        #[arg(key)]
        id: Option<String>,
    },
    /// Performs the actions of all groups until none makes progress.
    Settle,
    /// Performs the group's pending actions once.
    RunActions,
    /// Prints the group's pending actions.
    Actions,
    Status,
    /// Prints the data, session and change-log rows in the group's engine, including garbage.
    Rows,
    /// Rebuilds the leader's state from its stored rows.
    Restart,
    /// Creates a lagging replica, which stays at the group's current state.
    Lag,
    /// Deletes the leader's garbage ranges.
    CollectGarbage,
}
