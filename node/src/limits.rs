//! The process's limits on memory and open files, and the budgets that follow from them.
//!
//! The caches and queues add up to half of a small limit and about a quarter of a large one. The rest is for
//! requests and replies in flight, the allocator and the page cache, which a container's limit includes.

use std::collections::BTreeMap;

use flotilla_types::limits::MESSAGE_BYTES_MAX;

use crate::options::NodeSettings;

const MIB: usize = 1024 * 1024;
/// The lowest memory limit that a node can keep to.
pub const MEMORY_LIMIT_BYTES_MIN: usize = 256 * MIB;
/// The memory limit that is assumed if none is set or detected, as in the simulator.
const MEMORY_LIMIT_BYTES_UNKNOWN: usize = 4096 * MIB;
/// The part of the memory limit that each replica needs. Its Raft instance and its database take up to half
/// of this, outside the budgets.
const MEMORY_BYTES_PER_REPLICA: usize = 4 * MIB;
/// The open files that a node needs without any replica. Its listeners may take 11/16 of the limit.
const OPEN_FILES_BASE: u64 = 256;
/// The open files that each replica adds: RocksDB's minimum, and the files of a snapshot transfer.
const OPEN_FILES_PER_REPLICA: u64 = 24;

/// The memory budgets of a node's caches and queues.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Budgets {
    /// The limit from which the budgets are derived.
    pub memory_limit_bytes: usize,
    /// The block cache.
    pub block_cache_bytes: usize,
    /// The memtables and write caches of all replicas.
    pub write_buffer_bytes: usize,
    /// The memtables of the Raft log.
    pub log_buffer_bytes: usize,
    /// The Raft log's write queue.
    pub log_queue_bytes: usize,
    /// The entry caches of all replicas.
    pub entry_cache_bytes: usize,
    /// The proposal queue of one group. It always fits the largest proposal. All groups together may queue
    /// twice as much.
    pub proposal_queue_bytes: usize,
    /// The unsent replies at which large reads wait. It exceeds the share of one connection.
    pub reply_bytes: usize,
    /// The open polls of watchers, without their replies. Each counts as at least 16 KiB.
    pub poll_bytes: usize,
    /// One chunk of an incoming shard.
    pub chunk_bytes: usize,
    /// The number of small dump files that a restore reads at a time. A large file counts twice.
    pub restore_files: usize,
}

impl Budgets {
    /// Derives the budgets from `settings.memory_limit_bytes`.
    pub fn new(settings: &NodeSettings) -> Self {
        let limit = match settings.memory_limit_bytes {
            0 => MEMORY_LIMIT_BYTES_UNKNOWN,
            limit => limit,
        };
        Self {
            memory_limit_bytes: limit,
            block_cache_bytes: match settings.block_cache_bytes {
                0 => (limit.saturating_sub(1024 * MIB) / 4).max(limit / 16),
                bytes => bytes,
            },
            write_buffer_bytes: (limit / 8).min(512 * MIB),
            log_buffer_bytes: (limit / 8).min(192 * MIB),
            log_queue_bytes: (limit / 16).min(256 * MIB),
            entry_cache_bytes: (limit / 16).min(1024 * MIB),
            proposal_queue_bytes: (limit / 32).clamp(MESSAGE_BYTES_MAX, 64 * MIB),
            reply_bytes: (limit / 8).clamp(48 * MIB, 128 * MIB),
            poll_bytes: (limit / 8).min(256 * MIB),
            chunk_bytes: settings.chunk_bytes.min(limit / 256),
            restore_files: (limit / (128 * MIB)).clamp(2, 6),
        }
    }

    /// Logs a warning if `replicas` is the first number of replicas that the memory limit is too low for.
    /// The replica is opened nevertheless, because its group may need it for a quorum.
    pub fn warn_if_outgrown(&self, replicas: usize) {
        let replicas_max = self.memory_limit_bytes / MEMORY_BYTES_PER_REPLICA;
        if replicas == replicas_max + 1 {
            tracing::warn!(
                "this node hosts more than the {replicas_max} replicas that its memory limit of {} MiB suits, \
                 and may exceed that limit under load: raise --memory-limit-bytes to at least {} MiB for each \
                 replica, or add nodes",
                self.memory_limit_bytes / MIB,
                MEMORY_BYTES_PER_REPLICA / MIB
            );
        }
    }
}

/// Returns the limits and budgets by name, for the log and `GetStatus`.
pub fn by_name(settings: &NodeSettings) -> BTreeMap<String, u64> {
    let budgets = Budgets::new(settings);
    let memory = [
        ("memory-limit-bytes", budgets.memory_limit_bytes),
        ("block-cache-bytes", budgets.block_cache_bytes),
        ("write-buffer-bytes", budgets.write_buffer_bytes),
        ("log-buffer-bytes", budgets.log_buffer_bytes),
        ("log-queue-bytes", budgets.log_queue_bytes),
        ("entry-cache-bytes", budgets.entry_cache_bytes),
        ("proposal-queue-bytes", budgets.proposal_queue_bytes),
        ("reply-bytes", budgets.reply_bytes),
        ("poll-bytes", budgets.poll_bytes),
        ("chunk-bytes", budgets.chunk_bytes),
        ("restore-files", budgets.restore_files),
    ];
    let memory = memory.into_iter().map(|(name, value)| (name, value as u64));
    let files = settings.open_files_limit.map(|limit| ("open-files-limit", limit));
    memory.chain(files).map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Returns the number of files that all RocksDB databases together may keep open.
pub fn database_open_files(limit: Option<u64>) -> u32 {
    limit.and_then(|limit| u32::try_from(limit / 4).ok()).unwrap_or(u32::MAX)
}

/// A limit on open files that is too low for a node's replicas.
#[derive(Debug, thiserror::Error)]
#[error(
    "the limit on open files is {limit}, but a node with {replicas} replica(s) needs at least {needed}: raise \
     the hard limit (ulimit -n, or LimitNOFILE= in systemd), preferably to 65536, and restart the node"
)]
pub struct OpenFilesError {
    limit: u64,
    replicas: usize,
    needed: u64,
}

/// Checks that `limit` allows a node to host `replicas`.
///
/// # Errors
/// Returns the number of open files that they need, if that exceeds the limit.
pub fn check_open_files(limit: Option<u64>, replicas: usize) -> Result<(), OpenFilesError> {
    let needed = OPEN_FILES_BASE + OPEN_FILES_PER_REPLICA * replicas as u64;
    match limit {
        Some(limit) if limit < needed => Err(OpenFilesError { limit, replicas, needed }),
        _ => Ok(()),
    }
}
