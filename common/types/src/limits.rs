//! The size limits that clients and nodes enforce.

/// The maximum key length.
pub const KEY_BYTES_MAX: usize = 4 * 1024;
/// The maximum value length. It also bounds the result of an append.
pub const VALUE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The maximum number of commands in one gRPC message.
pub const MESSAGE_COMMANDS_MAX: usize = 1024;
/// The number of keys that a transaction can both compare and write.
pub const TXN_KEYS_MAX: usize = 16 * 1024;
/// The maximum number of comparisons and operations in a transaction, counting both branches.
pub const TXN_OPS_MAX: usize = 2 * TXN_KEYS_MAX;
/// The maximum total size of the keys and values in a transaction, and also of the values that it returns.
pub const TXN_BYTES_MAX: usize = 9 * 1024 * 1024;
/// The maximum size of a command in a Raft log, and of a step of a transaction between nodes. It fits the
/// largest transaction with the results of one branch, or the results of both branches.
pub const COMMAND_BYTES_MAX: usize = 2 * TXN_BYTES_MAX + 4 * 1024 * 1024;
/// The same for a [large](TxnLimits::LARGE) transaction, with its encoding and its results.
pub const LARGE_COMMAND_BYTES_MAX: usize = TxnLimits::LARGE.bytes + 64 * TxnLimits::LARGE.ops();
/// The maximum number of rows in one page of a scan.
pub const SCAN_ROWS_MAX: usize = 10_000;
/// The size at which a page of a scan ends. The last row may exceed it.
pub const SCAN_BYTES_MAX: usize = 1024 * 1024;
/// The default size of a chunk of a shard move. A single larger row still forms a chunk.
pub const CHUNK_BYTES: usize = 1024 * 1024;
/// The maximum size of a gRPC message. It fits the largest transaction or row, once encoded.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum number of shards of a scan on a command stream, which may have thousands in flight.
pub const STREAMED_SCAN_SHARDS_MAX: usize = 256;
/// The maximum total length of the prefix, the bounds and the cursor of a scan on a command stream.
pub const STREAMED_SCAN_RANGE_BYTES_MAX: usize = KEY_BYTES_MAX;
/// The maximum number of shards in a cluster: one per slot.
pub const SHARDS_MAX: u32 = 16_384;
/// The maximum number of replicas in a group.
pub const REPLICAS_MAX: usize = 9;
/// The maximum number of shard groups in a cluster.
pub const GROUPS_MAX: usize = 1024;
/// The maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 1024;

/// The longest that a request waits for the reservations of other users who may not write its keys.
pub const OTHER_USER_WAIT_MAX: std::time::Duration = std::time::Duration::from_millis(500);

/// The limits of one transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TxnLimits {
    /// The number of keys that it can both compare and write.
    pub keys: usize,
    /// The total size of its keys and values. The values that it returns are limited to [`TXN_BYTES_MAX`].
    pub bytes: usize,
}

impl TxnLimits {
    /// The limits of the public APIs, and of every transaction before cluster version 2.
    pub const PUBLIC: Self = Self { keys: TXN_KEYS_MAX, bytes: TXN_BYTES_MAX };
    /// The limits of a *large* transaction, which only nodes may send, from cluster version 2 on.
    pub const LARGE: Self = Self { keys: 512 * 1024, bytes: 256 * 1024 * 1024 };

    /// Returns the limits of a node with `memory_limit_bytes` at `cluster_version`. A node holds about ten
    /// copies of a transaction at once, and each operation takes hundreds of bytes in each decoded copy.
    pub fn of_node(memory_limit_bytes: usize, cluster_version: u32) -> Self {
        let most = if cluster_version >= crate::cluster_version::SECOND { Self::LARGE } else { Self::PUBLIC };
        Self {
            keys: (memory_limit_bytes / (10 * 1024)).clamp(TXN_KEYS_MAX, most.keys),
            bytes: (memory_limit_bytes / 25).clamp(TXN_BYTES_MAX, most.bytes),
        }
    }

    /// Returns the maximum number of comparisons and operations, counting both branches.
    pub const fn ops(self) -> usize {
        2 * self.keys
    }
}
