//! The process's limits on memory and open files, and the sizes that follow from them.

use std::collections::BTreeMap;

use flotilla_resources::memory::{LIMIT_BYTES_DEFAULT, MemoryBudget, Share};
use flotilla_types::limits::COMMAND_BYTES_MAX;

use crate::options::NodeSettings;

const MIB: usize = 1024 * 1024;
/// The part of the memory limit that each replica needs. Its Raft instance and its database take up to half
/// of this, outside the shares of the budget.
const MEMORY_BYTES_PER_REPLICA: usize = 4 * MIB;
/// The open files that a node needs without any replica. Its listeners may take 73% of the limit.
const OPEN_FILES_BASE: u64 = 256;
/// The open files that each replica adds: RocksDB's minimum, and the files of a snapshot transfer.
const OPEN_FILES_PER_REPLICA: u64 = 24;

/// Returns the budget for `settings`, which follows the memory pressure of `process`.
pub fn memory_budget(settings: &NodeSettings, process: &MemoryBudget) -> MemoryBudget {
    process.resized(memory_limit_bytes(settings), Some(settings.block_cache_bytes).filter(|bytes| *bytes > 0))
}

fn memory_limit_bytes(settings: &NodeSettings) -> usize {
    match settings.memory_limit_bytes {
        0 => LIMIT_BYTES_DEFAULT,
        limit => limit,
    }
}

/// Returns the size of one group's proposal queue. It always fits the largest proposal. Beyond that it is
/// half of [`Share::Proposals`], so that one stalled group cannot use up that share.
pub fn proposal_queue_bytes(settings: &NodeSettings) -> usize {
    (MemoryBudget::new(memory_limit_bytes(settings)).bytes(Share::Proposals) / 2).max(COMMAND_BYTES_MAX)
}

/// Returns the size of one chunk of an incoming shard.
pub fn chunk_bytes(settings: &NodeSettings) -> usize {
    settings.chunk_bytes.min(memory_limit_bytes(settings) / 256)
}

/// Returns the number of small dump files that a restore reads at a time. A large file counts twice.
pub fn restore_files(settings: &NodeSettings) -> usize {
    (memory_limit_bytes(settings) / (128 * MIB)).clamp(2, 6)
}

/// Logs a warning if `replicas` is the first number of replicas that the memory limit is too low for. The
/// replica is opened nevertheless, because its group may need it for a quorum.
pub fn warn_if_outgrown(budget: &MemoryBudget, replicas: usize) {
    let replicas_max = budget.limit_bytes() / MEMORY_BYTES_PER_REPLICA;
    if replicas == replicas_max + 1 {
        tracing::warn!(
            "this node hosts more than the {replicas_max} replicas that its memory limit of {} MiB suits, \
             and may exceed that limit under load: raise --memory-limit-bytes to at least {} MiB for each \
             replica, or add nodes",
            budget.limit_bytes() / MIB,
            MEMORY_BYTES_PER_REPLICA / MIB
        );
    }
}

/// Returns the limits and the shares of the memory budget by name, for the log and `GetStatus`.
pub fn by_name(settings: &NodeSettings) -> BTreeMap<String, u64> {
    let budget = memory_budget(settings, &MemoryBudget::default());
    let shares = Share::ALL.map(|share| (format!("{}-bytes", share.name()), budget.bytes(share) as u64));
    let memory = [
        ("memory-limit-bytes", budget.limit_bytes()),
        ("chunk-bytes", chunk_bytes(settings)),
        ("restore-files", restore_files(settings)),
    ];
    let memory = memory.into_iter().map(|(name, value)| (name, value as u64));
    let files = settings.open_files_limit.map(|limit| ("open-files-limit", limit));
    memory.chain(files).map(|(name, value)| (name.to_owned(), value)).chain(shares).collect()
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
