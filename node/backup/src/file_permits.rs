//! How many files of a backup or a restore count as one in its limits on concurrency.
//!
//! Each shard has at least one file, so thousands of them may be tiny. Their time goes to fsyncs and log
//! entries, which they share if many are in progress at once.

/// The permits that an ordinary file takes. A tiny one takes one.
pub(crate) const FILE_PERMITS: usize = 8;
/// The largest uncompressed size of a tiny file.
const TINY_FILE_BYTES_MAX: u64 = 128 * 1024;

/// Returns the permits for a file with an uncompressed size of `raw_bytes`.
pub(crate) fn permits_for(raw_bytes: u64) -> u32 {
    if raw_bytes <= TINY_FILE_BYTES_MAX { 1 } else { FILE_PERMITS as u32 }
}
