//! The core workloads of YCSB (Cooper et al., "Benchmarking cloud serving systems with YCSB", 2010).
//!
//! The mixes and the key distributions are YCSB's. There are two differences: a record is one value instead
//! of ten fields, and keys are inserted in key order (YCSB's `insertorder=ordered`).

use std::collections::BTreeSet;

use flotilla_env::Rng;
use parking_lot::Mutex;

use crate::bench::verify::WriteOutcome;

/// The longest scan of workload E. Lengths are uniformly distributed from 1 to this number.
pub const SCAN_ROWS_MAX: usize = 100;
/// The number of keys in the range of a scan. etcd counts all keys in a range, even beyond the limit, so an
/// open range would measure little else. The limit still ends every scan long before its range does.
pub const SCAN_RANGE_KEYS: u32 = 1000;

/// A core workload of YCSB. [`Ycsb::draw`] defines its mix.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Ycsb {
    /// Update heavy.
    A,
    /// Read mostly.
    B,
    /// Read only.
    C,
    /// Read latest.
    D,
    /// Short ranges.
    E,
    /// Read-modify-write.
    F,
}

/// One operation of a workload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Request {
    /// Gets a prefilled key.
    Read,
    /// Gets a key, preferring those that were inserted last.
    ReadLatest,
    /// Overwrites a prefilled key.
    Update,
    /// Puts a new key.
    Insert,
    /// Reads consecutive keys.
    Scan,
    /// Gets a key and then overwrites it. As in YCSB, the pair is not atomic.
    ReadModifyWrite,
}

impl Ycsb {
    /// Draws the next operation.
    pub(crate) fn draw(self, rng: &Rng) -> Request {
        let (permille, first, otherwise) = match self {
            Self::A => (500, Request::Read, Request::Update),
            Self::B => (950, Request::Read, Request::Update),
            Self::C => return Request::Read,
            Self::D => (950, Request::ReadLatest, Request::Insert),
            Self::E => (950, Request::Scan, Request::Insert),
            Self::F => (500, Request::Read, Request::ReadModifyWrite),
        };
        if rng.permille(permille) { first } else { otherwise }
    }
}

/// Hands out the numbers of new keys, and tracks which keys are certain to exist.
#[derive(Debug)]
pub struct Inserts(Mutex<InsertState>);

#[derive(Debug)]
struct InsertState {
    next: u32,
    /// The keys whose inserts are in flight or have failed.
    unacknowledged: BTreeSet<u32>,
    /// The keys to insert again. There is at most one for each client.
    failed: Vec<u32>,
}

impl Inserts {
    /// Starts after `prefilled` keys.
    pub fn new(prefilled: u32) -> Self {
        Self(Mutex::new(InsertState { next: prefilled, unacknowledged: BTreeSet::new(), failed: Vec::new() }))
    }

    /// Returns the key to insert next. The caller must report the outcome to [`Self::end`].
    pub fn begin(&self) -> u32 {
        let mut state = self.0.lock();
        state.failed.pop().unwrap_or_else(|| {
            let key = state.next;
            state.next = key.saturating_add(1);
            state.unacknowledged.insert(key);
            key
        })
    }

    /// Records the outcome of the insert of `key`.
    pub fn end(&self, key: u32, outcome: WriteOutcome) {
        let mut state = self.0.lock();
        if matches!(outcome, WriteOutcome::Acked) {
            state.unacknowledged.remove(&key);
        } else {
            state.failed.push(key);
        }
    }

    /// Returns a number below which every key has been written and acknowledged.
    pub fn existing(&self) -> u32 {
        let state = self.0.lock();
        state.unacknowledged.first().copied().unwrap_or(state.next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_exists_once_all_inserts_up_to_it_are_acknowledged() {
        let inserts = Inserts::new(10);
        assert_eq!([inserts.begin(), inserts.begin()], [10, 11]);
        inserts.end(11, WriteOutcome::Acked);
        inserts.end(10, WriteOutcome::Failed);
        assert_eq!((inserts.existing(), inserts.begin()), (10, 10), "a failed insert is repeated");
        inserts.end(10, WriteOutcome::Acked);
        assert_eq!((inserts.existing(), inserts.begin()), (12, 12));
    }
}
