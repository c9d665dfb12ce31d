//! The format of a dump: the objects that a cloud migration writes to its target.
//!
//! ```text
//!   PREFIX/DIR/plan.json              the files to be written and their key ranges    written first
//!   PREFIX/DIR/g3/s00017-0000.kvd     the rows of one key range of one shard          in any order
//!   PREFIX/MANIFEST.json              each file's length, digest and counts           last, create-only
//!
//!   DIR:    m<job id>-a<attempt>-<first 8 digits of the cluster id>
//!   .kvd:   magic | header | block ... block | index | footer | tail
//! ```
//!
//! A file holds logical rows: keys with their value, version and expiry time, and the client sessions that
//! make retries apply once. A row does not name its shard, so a cluster with a different shard count can
//! restore it.
//!
//! # Invariants
//!
//! * Encoding is deterministic: the same header and rows give the same bytes on every node.
//! * Rows are in strictly ascending [`Position`] order and lie within the header's range.
//! * Checksums cover every byte: CRC32C for each section, which locates corruption, and BLAKE3 for the whole
//!   file.
//! * [`Sums`] depend neither on the order of rows nor on how they are split into files, so a dump can be
//!   compared with a cluster that has a different shard count.
//! * The reader checks every length against a limit, and returns no row from a block with a bad checksum.
//! * A prefix without a manifest is not a dump.
//!
//! The crate works on the caller's [`std::io::Read`] and [`std::io::Write`]. `flotilla-objstore` transfers
//! the files, and `flotilla-shardkv` interprets the rows. [`escape`] is for the other dump format, the lines
//! of `flotilla export`.
//!
//! This crate is optimised, and most of its users are not. Generic code is compiled with its user, so work
//! that is done for each row or byte must be behind a function without type parameters.

mod block;
mod chain;
mod cipher;
mod claim;
mod digest;
mod error;
pub mod escape;
mod footer;
mod header;
mod index;
mod manifest;
mod plan;
mod position;
mod reader;
mod row;
mod section;
mod sums;
#[cfg(test)]
mod tests;
mod varint;
mod writer;

pub use block::Codec;
pub use chain::{Base, CONTINUOUS_PREFIX, ChainError, IncrementObject, Point, PointSource, ShardRows};
pub use cipher::{Cipher, CipherError};
pub use claim::Claim;
pub use digest::{Digest, FileHasher, md5};
pub use error::{DumpError, FileSection};
pub use flotilla_messages::migration::schedule::is_scheduled_name;
pub use header::{FORMAT, FileHeader, ShardMetadata};
pub use manifest::{KEYSPACES_FORMAT, MANIFEST_NAME, Manifest, ManifestAccess, ManifestError, ManifestFile};
pub use plan::{DumpPlan, PLAN_NAME, PlannedFile};
pub use position::Position;
pub use reader::{Block, DumpReader};
pub use row::{ROW_BYTES_MAX, Row, RowKind, RowRef, ValueType};
pub use sums::{Checksum, RowSum, Sums};
pub use writer::{DumpWriter, FileSummary};
