//! The Raft log: one database per node, shared by all its groups.
//!
//! ```text
//!  append / vote / truncate / purge of any group
//!        |  1. update the group's memory (readable at once)
//!        v  2. queue the writes
//!  writer: everything queued -> one batch -> one fsync -> sync marker -> all callbacks, in order
//! ```
//!
//! * [`keys`] and [`record`]: the layout on disk. Every record has its own checksum.
//! * [`engine`]: the durable store below. [`rocks`] implements it, with SST payloads in [`sideload`].
//! * [`writer`]: group commit. [`sync_marker`] and [`wal`] tell lost fsynced data from a torn tail.
//! * [`replica`]: one replica's part of the log, with its [`entry_cache`]. [`store`] adapts it to openraft.

pub(crate) mod engine;
mod entry_cache;
pub(crate) mod keys;
pub(crate) mod record;
pub(crate) mod replica;
pub(crate) mod rocks;
pub(crate) mod sideload;
pub(crate) mod store;
pub(crate) mod sync_marker;
pub(crate) mod wal;
pub(crate) mod writer;
