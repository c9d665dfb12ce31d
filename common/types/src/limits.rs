//! The size limits that clients and nodes enforce.

/// The maximum key length.
pub const KEY_BYTES_MAX: usize = 4 * 1024;
/// The maximum value length. It also bounds the result of an append.
pub const VALUE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The maximum number of operations in an atomic batch, and of commands in one gRPC message.
pub const BATCH_OPS_MAX: usize = 1024;
/// The maximum total size of the keys and values in an atomic batch.
pub const BATCH_BYTES_MAX: usize = 8 * 1024 * 1024 + 64 * 1024;
/// The maximum number of rows in one page of a scan.
pub const SCAN_ROWS_MAX: usize = 10_000;
/// The size at which a page of a scan ends. The last row may exceed it.
pub const SCAN_BYTES_MAX: usize = 1024 * 1024;
/// The default size of a chunk of a shard move. A single larger row still forms a chunk.
pub const CHUNK_BYTES: usize = 1024 * 1024;
/// The maximum size of a gRPC message. It fits the largest batch or row with its encoding overhead.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The maximum number of shards in a cluster: one per slot.
pub const SHARDS_MAX: u32 = 16_384;
/// The maximum number of replicas in a group.
pub const REPLICAS_MAX: usize = 9;
/// The maximum number of shard groups in a cluster.
pub const GROUPS_MAX: usize = 1024;
/// The maximum number of nodes in a cluster.
pub const NODES_MAX: usize = 1024;
