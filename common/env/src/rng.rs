//! The seeded pseudo-random number generator of the simulator, the failpoints and the other harnesses.
//!
//! It is SplitMix64 (Steele, Lea and Flood, "Fast Splittable Pseudorandom Number Generators", 2014). We keep
//! our own copy because a recorded seed must give the same numbers on every host and after every dependency
//! upgrade.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::Random;

/// SplitMix64's increment: 2^64 divided by the golden ratio.
const GAMMA: u64 = 0x9e37_79b9_7f4a_7c15;

/// SplitMix64's output function, a bijection in which every input bit affects every output bit.
pub const fn mix(value: u64) -> u64 {
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

/// A reproducible stream of random numbers. It is not suitable for secrets.
#[derive(Debug)]
pub struct Rng {
    seed: u64,
    state: AtomicU64,
}

impl Rng {
    /// Returns the stream of `seed`.
    pub const fn new(seed: u64) -> Self {
        Self { seed, state: AtomicU64::new(seed) }
    }

    /// Returns an independent stream that depends only on this stream's seed, `name` and `number`.
    ///
    /// It does not depend on earlier draws, so adding a draw to one component does not change what the others
    /// draw.
    pub fn fork(&self, name: &str, number: u64) -> Self {
        // FNV-1a.
        let hash = name.bytes().fold(0xcbf2_9ce4_8422_2325u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
        let seed = mix(self.seed ^ hash) ^ mix(number.wrapping_add(0x51ed_270b));
        Self { seed, state: AtomicU64::new(mix(seed ^ GAMMA)) }
    }

    /// Returns 64 random bits.
    pub fn next_u64(&self) -> u64 {
        mix(self.state.fetch_add(GAMMA, Ordering::Relaxed).wrapping_add(GAMMA))
    }

    /// Returns a number in `0..bound`, or 0 if `bound` is 0.
    pub fn below(&self, bound: u64) -> u64 {
        Random::below(self, bound)
    }

    /// Returns an index into a slice of length `len`, or 0 if `len` is 0.
    pub fn index(&self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// Returns a number in `low..=high`.
    pub fn range(&self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// Returns a number in `range`, or its start if it is empty.
    pub fn within(&self, range: Range<u64>) -> u64 {
        range.start + self.below(range.end.saturating_sub(range.start))
    }

    /// Returns a duration in `range`, to the microsecond.
    pub fn duration(&self, range: Range<Duration>) -> Duration {
        let micros = |duration: Duration| u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(self.within(micros(range.start)..micros(range.end)))
    }

    /// Returns a duration of `low..=high` milliseconds.
    pub fn millis(&self, low: u64, high: u64) -> Duration {
        Duration::from_millis(self.range(low, high))
    }

    /// Returns a duration of `low..=high` microseconds.
    pub fn micros(&self, low: u64, high: u64) -> Duration {
        Duration::from_micros(self.range(low, high))
    }

    /// Returns true with a probability of `permille` / 1000.
    pub fn permille(&self, permille: u64) -> bool {
        permille > 0 && self.below(1000) < permille
    }

    /// Returns one element of `from`, or `None` if it is empty.
    pub fn pick<'a, T>(&self, from: &'a [T]) -> Option<&'a T> {
        from.get(self.index(from.len()))
    }

    /// Returns one of `numbers`.
    ///
    /// # Panics
    /// If `numbers` is empty.
    pub fn one_of(&self, numbers: &[u64]) -> u64 {
        numbers[self.index(numbers.len())]
    }

    /// Shuffles `items` (Fisher-Yates).
    pub fn shuffle<T>(&self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.index(last + 1));
        }
    }
}

impl Clone for Rng {
    /// Returns a stream that continues with the same numbers as this one.
    fn clone(&self) -> Self {
        Self { seed: self.seed, state: AtomicU64::new(self.state.load(Ordering::Relaxed)) }
    }
}

impl Random for Rng {
    fn next_u64(&self) -> u64 {
        Rng::next_u64(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_zero_gives_the_published_outputs() {
        let rng = Rng::new(0);
        assert_eq!([rng.next_u64(), rng.next_u64()], [0xe220_a839_7b1d_cdaf, 0x6e78_9e6a_a1b9_65f4]);
    }

    #[test]
    fn forks_depend_on_name_and_number_but_not_on_earlier_draws() {
        let rng = Rng::new(7);
        rng.next_u64();
        assert_eq!(rng.fork("net", 1).next_u64(), Rng::new(7).fork("net", 1).next_u64());
        assert_ne!(rng.fork("net", 1).next_u64(), rng.fork("net", 2).next_u64());
        assert_ne!(rng.fork("net", 1).next_u64(), rng.fork("disk", 1).next_u64());
    }

    #[test]
    fn draws_stay_in_bounds_and_a_shuffle_keeps_every_item() {
        let rng = Rng::new(1);
        assert!((0..1000).all(|_| (3..9).contains(&rng.within(3..9))));
        assert_eq!(rng.within(5..5), 5);
        assert!(rng.pick::<u8>(&[]).is_none());
        let mut items: Vec<u32> = (0..50).collect();
        rng.shuffle(&mut items);
        assert_ne!(items, (0..50).collect::<Vec<_>>());
        items.sort_unstable();
        assert_eq!(items, (0..50).collect::<Vec<_>>());
    }
}
