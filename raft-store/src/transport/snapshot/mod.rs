//! Snapshot transfer: the files of a checkpoint, streamed in checksummed chunks.
//!
//! The leader sends a begin frame that lists the files, then each file's chunks in order, then an end frame.
//! The follower writes them to a temporary directory, verifies the checkpoint, installs it, and only then
//! replies.
//!
//! # Resuming
//!
//! Before each stream, the leader asks how many bytes the follower has, and it sends only the rest. After an
//! interruption, both ends wait for [`RESUME_TIMEOUT`]: the leader keeps the checkpoint and the log after it,
//! and the follower keeps its files. The leader never changes the checkpoint within a transfer, and the
//! follower continues only a stream with the same begin frame, which has a random id. Files of different
//! checkpoints therefore never mix. If the follower has nothing, for example after a restart, the transfer
//! fails and openraft starts another with the latest snapshot.

use std::time::Duration;

pub(crate) mod recv;
pub(crate) mod send;

/// The longest gap between two chunks before a stream counts as interrupted.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a follower to install a received snapshot. The sender adds an allowance for verifying the
/// snapshot, proportional to its size.
pub(crate) const INSTALL_TIMEOUT: Duration = Duration::from_secs(600);
/// For how long an interrupted transfer waits for the other end.
pub(crate) const RESUME_TIMEOUT: Duration = Duration::from_secs(60);
