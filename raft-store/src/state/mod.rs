//! A replica's applied state: its state machine, its data database and its snapshots.
//!
//! Each replica has its own RocksDB database. The database has no WAL, because the Raft log serves as one. A
//! Raft snapshot is a RocksDB checkpoint, and installing a snapshot replaces the whole database.
//!
//! ```text
//!   DIR/data/g1-i1-m3/
//!     CURRENT          names the live database; replaced atomically by rename
//!     db-7/            the live database
//!     snapshot-.../    the latest checkpoint: hard links to the SSTs of some db-*, and META
//!     tmp-.../         being built, received or deleted; removed at the next start
//! ```
//!
//! # Invariants
//!
//! - The applied index and the membership are written in the same batch as the data.
//! - Readers see the in-memory state machine and the data at the same applied index.
//! - A crash at any point leaves a usable replica. The database returns to its last flush, together with its
//!   applied index, and Raft applies the later entries again. They are still in the log, because the log is
//!   never purged past the latest checkpoint, and a checkpoint flushes.
//! - A sideloaded SST is durable no later than the applied index that covers it. After a crash, its keys may
//!   be present before its entry is applied again.
//! - A failed write is never retried. It stops the replica.
//!
//! # Limits
//!
//! All databases of a node share one block cache and one memtable budget, but each has its own files and
//! memtables. The design suits up to a few hundred replicas per node, not thousands.
//!
//! # Modules
//!
//! - [`dir`]: the directory above. [`view`]: the live database and state machine, as readers see them.
//! - [`apply`]: turns committed entries into write batches. [`row_watches`]: wakes those who wait for a row.
//! - [`state_machine`] adapts a replica to openraft, through [`erased`].
//! - [`snapshot`] and [`export_checkpoint`]: checkpoints for Raft and for dumps.
//! - [`engine`]: the interface of the database. [`rocks`] implements it, with [`tuning`],
//!   [`shared_resources`], a [`write_cache`], and the node's budget of [`write_buffers`].
//! - [`shared_iterator`]: reads the many short ranges of a client's scan.
//! - [`inline_scan`]: does the same on an async worker thread, if they are few and in memory.
//! - [`sst_builder`] and [`ingest_queue`]: build and ingest sideloaded SSTs.
//! - [`range_gc`], [`delete_files_in_range`] and [`manual_compaction`]: delete garbage and reclaim its space.

pub(crate) mod apply;
mod delete_files_in_range;
pub(crate) mod dir;
pub(crate) mod engine;
pub(crate) mod erased;
pub(crate) mod export_checkpoint;
mod ingest_queue;
mod inline_scan;
pub(crate) mod manual_compaction;
pub(crate) mod meter;
pub(crate) mod range_gc;
pub(crate) mod rocks;
pub(crate) mod row_watches;
mod shared_iterator;
pub(crate) mod shared_resources;
pub(crate) mod slice;
pub(crate) mod snapshot;
mod sst_builder;
pub(crate) mod state_machine;
mod term_changes;
mod tuning;
pub(crate) mod view;
mod view_lock;
mod write_buffers;
pub(crate) mod write_cache;
