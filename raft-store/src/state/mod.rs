//! A replica's applied state: its data database and its snapshots.
//!
//! ```text
//!   DIR/data/g1-i1-m3/
//!     CURRENT          names the live database; switched by rename
//!     db-7/            the live database, without a WAL: the Raft log is its WAL
//!     snapshot-.../    the last checkpoint: hard links to files of some db-*, and META
//!     tmp-.../         being built or received; deleted after a crash
//! ```
//!
//! * [`dir`]: the directory above. [`view`]: the live database and state machine, as readers see them.
//! * [`apply`]: turns entries into one write batch, which also holds the applied index and the membership.
//! * [`state_machine`] adapts a replica to openraft, through [`erased`].
//! * [`snapshot`] and [`export_checkpoint`]: checkpoints for Raft and for dumps.
//! * [`engine`]: the store below. [`rocks`] implements it, with [`tuning`], [`memory`] and a [`write_cache`].
//! * [`sst_builder`] and [`ingest_queue`]: sideloaded SSTs.
//! * [`range_gc`], [`delete_files_in_range`] and [`manual_compaction`]: deleting garbage and freeing its
//!   space.
//!
//! A crash at any point leaves a usable replica. The database returns to its last flush, together with its
//! applied index, and the log is never purged past a checkpoint, which flushes.

pub(crate) mod apply;
mod delete_files_in_range;
pub(crate) mod dir;
pub(crate) mod engine;
pub(crate) mod erased;
pub(crate) mod export_checkpoint;
mod ingest_queue;
pub(crate) mod manual_compaction;
pub(crate) mod memory;
pub(crate) mod range_gc;
mod reader;
pub(crate) mod rocks;
pub(crate) mod snapshot;
mod sst_builder;
pub(crate) mod state_machine;
mod tuning;
pub(crate) mod view;
pub(crate) mod write_cache;
