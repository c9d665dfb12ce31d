//! Snapshot transfer: the files of a checkpoint, streamed in checksummed chunks.

pub(crate) mod recv;
pub(crate) mod send;
