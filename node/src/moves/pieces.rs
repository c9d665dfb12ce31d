//! What is remembered of each moving shard's last piece, so that the next one gives way to clients.

use std::collections::BTreeMap;
use std::time::Duration;

use flotilla_proto::kv_v1::{Chunk, TransferPhase};
use flotilla_types::ShardId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A shard that has asked for no piece for so long waits for something, or its move is led elsewhere.
const RECENT: Duration = Duration::from_secs(1);
/// Writers will stand still for a commit more than the piece before the seal took. If that was longer than this, the moment is a bad one...
const CALM: Duration = Duration::from_millis(10);
/// ... and so many more pieces may be taken in the hope of a better one. With slow disks or far nodes none comes.
const HESITATIONS_MAX: u32 = 32;

/// The last pieces of the shards on their way into one group.
#[derive(Default)]
pub struct Pieces(Mutex<BTreeMap<ShardId, Piece>>);

#[derive(Clone, Copy, Debug)]
struct Piece {
    /// How large it was to be.
    bytes: usize,
    began: Instant,
    /// How large the last committed one was to be, and how long it took; none: a later one failed.
    done: Option<(usize, Duration)>,
    /// How far the old owner's replica had applied its log.
    applied: u64,
    /// How many operations had arrived on this node. Each shard compares for itself: what one has seen is news to another.
    ops: u64,
    /// Clients are at work here.
    busy_here: bool,
    /// Somebody writes at the old owner.
    busy_there: bool,
    /// Nothing comes after it.
    last: bool,
    /// Little remained after the last one that came, and it was not sealed.
    caught_up: bool,
    /// The last one that came said that the copy of changes has time to spare.
    may_rest: bool,
    /// How long the last one that came waited for the speed limit.
    throttled: Duration,
    /// How often the seal was put off.
    hesitations: u32,
}

impl Piece {
    fn busy(&self) -> bool {
        self.busy_here || self.busy_there
    }
}

impl Pieces {
    /// The next piece is wanted; so many operations have arrived on this node by now. Gives whether clients are at work, how large the last
    /// committed piece was to be, and how long it took.
    pub fn look(&self, shard: ShardId, ops: u64) -> (bool, Option<(usize, Duration)>) {
        let mut pieces = self.0.lock();
        let last = pieces.get(&shard).copied();
        let piece = Piece {
            bytes: 0,
            began: Instant::now(),
            done: last.and_then(|last| last.done),
            applied: last.map_or(0, |last| last.applied),
            ops,
            busy_here: last.is_none_or(|last| last.ops != ops),
            busy_there: last.is_some_and(|last| last.busy_there),
            last: false,
            caught_up: last.is_some_and(|last| last.caught_up),
            may_rest: last.is_some_and(|last| last.may_rest),
            throttled: last.map_or(Duration::ZERO, |last| last.throttled),
            hesitations: last.map_or(0, |last| last.hesitations),
        };
        pieces.insert(shard, piece);
        (piece.busy(), piece.done)
    }

    /// It is asked for now, so large: the rest before it does not count.
    pub fn begin(&self, shard: ShardId, bytes: usize) {
        if let Some(piece) = self.0.lock().get_mut(&shard) {
            (piece.bytes, piece.began) = (bytes, Instant::now());
        }
    }

    /// It is here, from a replica that had applied so much.
    pub fn answered(&self, shard: ShardId, applied: u64) {
        if let Some(piece) = self.0.lock().get_mut(&shard) {
            piece.busy_there = piece.applied != 0 && applied > piece.applied;
            piece.applied = applied;
        }
    }

    /// It can be proposed. The seal is due once no more than `seal_when_bytes` remain.
    pub fn came(&self, shard: ShardId, chunk: &Chunk, seal_when_bytes: u64) {
        if let Some(piece) = self.0.lock().get_mut(&shard) {
            (piece.last, piece.may_rest) = (chunk.last.is_some(), chunk.may_rest);
            piece.caught_up = !chunk.is_sealed() && chunk.remaining_bytes <= seal_when_bytes;
        }
    }

    /// The seal is due: whether another piece is to be taken first, because somebody writes at the old owner and things are slow just now.
    pub fn hesitates(&self, shard: ShardId) -> bool {
        let mut pieces = self.0.lock();
        let Some(piece) = pieces.get_mut(&shard) else { return false };
        let is_slow = piece.caught_up && piece.done.is_some_and(|(_, took)| took > CALM);
        let hesitates = piece.busy_there && is_slow && piece.hesitations < HESITATIONS_MAX;
        piece.hesitations += u32::from(hesitates);
        hesitates
    }

    /// It has waited so long for the speed limit.
    pub fn throttled(&self, shard: ShardId, waited: Duration) {
        if let Some(piece) = self.0.lock().get_mut(&shard) {
            piece.throttled = waited;
        }
    }

    /// How long to rest before the next piece, which begins in `phase`: as long as the last one was work, if clients are at work too.
    /// Changes must be copied faster than they are made, so there only if the old owner says that there is time.
    pub fn rest(&self, shard: ShardId, phase: TransferPhase) -> Option<Duration> {
        let piece = self.0.lock().get(&shard).copied()?;
        let has_time = phase == TransferPhase::Rows || piece.may_rest && !piece.caught_up;
        let (_, took) = piece.done.filter(|_| has_time && piece.busy())?;
        // Waiting for the limit was no work, but a rest already.
        Some(took.saturating_sub(2 * piece.throttled))
    }

    /// Whether what came is the last piece.
    pub fn is_last(&self, shard: ShardId) -> bool {
        self.0.lock().get(&shard).is_some_and(|piece| piece.last)
    }

    /// A piece is committed: this one, or the one before it, which is much the same.
    pub fn committed(&self, shard: ShardId) {
        if let Some(piece) = self.0.lock().get_mut(&shard) {
            piece.done = Some((piece.bytes, piece.began.elapsed()));
        }
    }

    /// A piece came to nothing.
    pub fn failed(&self, shard: ShardId) {
        if let Some(piece) = self.0.lock().get_mut(&shard) {
            piece.done = None;
        }
    }

    /// Whether clients are at work, here or at the old owner. Unknown counts as yes.
    pub fn busy(&self, shard: ShardId) -> bool {
        self.0.lock().get(&shard).is_none_or(Piece::busy)
    }

    /// Whether no other shard has been copied into the group lately.
    pub fn is_alone(&self, shard: ShardId) -> bool {
        let pieces = self.0.lock();
        let mut others = pieces.iter().filter(|(other, _)| **other != shard);
        !others.any(|(_, piece)| piece.began.elapsed() < RECENT)
    }

    /// The move is over.
    pub fn end(&self, shard: ShardId) {
        self.0.lock().remove(&shard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_move_rests_as_long_as_it_worked_if_it_has_time() {
        let (pieces, shard, ms) = (Pieces::default(), ShardId(1), Duration::from_millis);
        let rest_after = async |ops, may_rest, throttled, phase| {
            pieces.begin(shard, 1);
            tokio::time::sleep(ms(30 + throttled)).await;
            pieces.throttled(shard, ms(throttled));
            pieces.came(shard, &Chunk { may_rest, remaining_bytes: 2, ..Chunk::default() }, 1);
            pieces.committed(shard);
            pieces.look(shard, ops);
            pieces.rest(shard, phase)
        };
        pieces.look(shard, 0);
        assert_eq!(rest_after(1, false, 0, TransferPhase::Rows).await, Some(ms(30)));
        assert_eq!(rest_after(1, false, 0, TransferPhase::Rows).await, None, "nobody is at work");
        assert_eq!(rest_after(2, false, 20, TransferPhase::Rows).await, Some(ms(10)));
        assert_eq!(rest_after(3, false, 0, TransferPhase::Delta).await, None);
        assert_eq!(rest_after(4, true, 0, TransferPhase::Delta).await, Some(ms(30)));
    }

    #[tokio::test(start_paused = true)]
    async fn the_seal_waits_for_a_quick_piece_but_not_for_ever() {
        let (pieces, shard) = (Pieces::default(), ShardId(1));
        let hesitates_after = async |applied, took| {
            pieces.look(shard, 0);
            pieces.answered(shard, applied);
            pieces.came(shard, &Chunk::default(), 0);
            tokio::time::advance(took).await;
            pieces.committed(shard);
            pieces.look(shard, 0);
            pieces.hesitates(shard)
        };
        assert!(!hesitates_after(1, 2 * CALM).await, "nobody is known to write");
        assert!(!hesitates_after(2, CALM).await, "a good moment");
        for applied in (3..).take(HESITATIONS_MAX as usize) {
            assert!(hesitates_after(applied, 2 * CALM).await);
        }
        assert!(!hesitates_after(1000, 2 * CALM).await, "it is always slow here");
    }

    #[tokio::test(start_paused = true)]
    async fn every_shard_sees_that_clients_are_at_work() {
        let (pieces, one, other) = (Pieces::default(), ShardId(1), ShardId(2));
        let look = |ops| [one, other].map(|shard| pieces.look(shard, ops).0);
        assert_eq!(look(7), [true, true], "who knows");
        assert_eq!(look(7), [false, false]);
        assert_eq!(look(8), [true, true], "here");
        assert_eq!(look(8), [false, false]);
        pieces.answered(one, 100);
        assert!(!pieces.busy(one), "nothing to compare with");
        pieces.answered(one, 101);
        assert!(pieces.busy(one) && !pieces.busy(other), "at one's old owner");
        assert!(!pieces.is_alone(one));
        tokio::time::advance(RECENT).await;
        assert!(pieces.is_alone(one));
        assert_eq!(look(8), [true, false]);
        tokio::time::advance(Duration::from_millis(9)).await;
        pieces.begin(one, 700);
        tokio::time::advance(Duration::from_millis(5)).await;
        pieces.committed(one);
        let done = Some((700, Duration::from_millis(5)));
        assert_eq!(
            [pieces.look(one, 8).1, pieces.look(one, 8).1],
            [done; 2],
            "also while the next one is under way"
        );
        pieces.failed(one);
        assert_eq!(pieces.look(one, 8).1, None);
        pieces.end(one);
        assert_eq!(pieces.look(one, 8), (true, None));
    }
}
