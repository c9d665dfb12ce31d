//! Snapshot transfer: the files of a checkpoint, streamed in checksummed chunks.
//!
//! The leader sends a begin frame that lists the files, then each file's chunks in order, then an end frame.
//! The follower writes them to a temporary directory, verifies the checkpoint, installs it, and only then
//! replies. A failed transfer is not resumed; it restarts from the beginning.

pub(crate) mod recv;
pub(crate) mod send;
