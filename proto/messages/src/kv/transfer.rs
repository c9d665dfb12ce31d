//! The messages of a shard move (`GetShardsData`, `InsertShards`).
//!
//! The target pulls the shard from the source in chunks. The base phase copies the data rows and then the
//! session rows. The delta phase copies, in rounds, the rows that the source's change log names. When little
//! remains, the source seals the shard, and the target serves it once it has the final chunk.

use super::Chunk;

impl Chunk {
    /// Returns whether the source had sealed the shard when it built this chunk.
    pub fn is_sealed(&self) -> bool {
        self.last.is_some() || self.next.as_ref().is_some_and(|next| next.rounds == ROUNDS_SEALED)
    }
}

/// The value of [`TransferCursor::rounds`](super::TransferCursor::rounds) after the seal. It exceeds every
/// limit on the number of rounds.
pub const ROUNDS_SEALED: u32 = u32::MAX;

/// The source's result for a `GetShardsData` request.
#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "short-lived, and usually a chunk")]
pub enum TransferReply {
    /// The next chunk.
    Chunk(Chunk),
    /// This replica has not reached the move's config or the target's cursor yet. The target should retry.
    NotReady,
    /// The move has ended at the source. If the target is still pulling, the move was rolled back before the
    /// seal.
    OutDated,
    /// The request asked for the seal. The source's leader must commit a `Seal` and repeat the query.
    NeedsSeal,
}
