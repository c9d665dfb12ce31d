//! Key names and key distributions.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use flotilla_env::Rng;

/// The length of the number in a key.
pub const DIGITS: usize = 10;

/// The probability distribution from which keys are drawn.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Distribution {
    /// Every key is equally likely.
    Uniform,
    /// The key of rank r has a probability proportional to 1 / r^0.99. Ranks are hashed to keys, as in YCSB's
    /// scrambled Zipfian distribution.
    Zipfian,
}

impl FromStr for Distribution {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "uniform" => Ok(Self::Uniform),
            "zipfian" => Ok(Self::Zipfian),
            _ => Err(format!("unknown key distribution {text:?}: choose uniform or zipfian")),
        }
    }
}

impl fmt::Display for Distribution {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Uniform => "uniform",
            Self::Zipfian => "zipfian",
        })
    }
}

/// The keys of a run. A key is a prefix and a zero-padded ten-digit number, so keys sort numerically.
#[derive(Clone, Debug)]
pub struct KeySpace {
    prefix: String,
    count: u32,
    zipf: Option<Zipf>,
    /// The only keys that are drawn, if there are any.
    hot: Vec<u32>,
}

impl KeySpace {
    /// Creates a key space of `count` keys, or of one key if `count` is 0.
    pub fn new(prefix: &str, count: u32, distribution: Distribution) -> Self {
        let zipf = (distribution == Distribution::Zipfian).then(|| Zipf::new(count.max(1)));
        Self { prefix: prefix.to_owned(), count: count.max(1), zipf, hot: Vec::new() }
    }

    /// Makes [`Self::sample`] draw uniformly from the keys `hot`, unless there are none.
    pub fn with_hot_keys(self, hot: Vec<u32>) -> Self {
        Self { hot, ..self }
    }

    /// Returns the number of keys.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Draws a key number from the distribution.
    pub fn sample(&self, rng: &Rng) -> u32 {
        if !self.hot.is_empty() {
            return self.hot[rng.index(self.hot.len())];
        }
        let count = u64::from(self.count);
        let number = match &self.zipf {
            None => rng.below(count),
            // Hashing scatters the hot keys. Adjacent hot keys would favor or penalize range-partitioned
            // stores.
            Some(zipf) => Rng::new(u64::from(zipf.rank(random_unit(rng)))).next_u64() % count,
        };
        u32::try_from(number).expect("the number is below a u32 count")
    }

    /// Draws a key number below `end`, which must be at least [`Self::count`]. The highest is the most likely
    /// if the distribution is zipfian, as in YCSB's `latest` distribution.
    pub fn sample_latest(&self, rng: &Rng, end: u32) -> u32 {
        let age = self.zipf.as_ref().map_or_else(|| self.sample(rng), |zipf| zipf.rank(random_unit(rng)));
        end - 1 - age
    }

    /// Returns the key with the given number.
    pub fn name(&self, number: u32) -> Bytes {
        // Formatted by hand, because `format!` would cost more CPU than generating the value.
        let mut digits = [b'0'; DIGITS];
        let mut rest = number;
        for digit in digits.iter_mut().rev() {
            *digit += (rest % 10) as u8;
            rest /= 10;
        }
        Bytes::from([self.prefix.as_bytes(), &digits[..]].concat())
    }

    /// Returns the number of the key `name`, or `None` if it is not the prefix followed by a number.
    pub fn number(&self, name: &[u8]) -> Option<u32> {
        let digits = name.strip_prefix(self.prefix.as_bytes())?;
        std::str::from_utf8(digits).ok()?.parse().ok()
    }
}

/// Returns a uniform random number in `[0, 1)`.
fn random_unit(rng: &Rng) -> f64 {
    // An f64 has 53 bits of precision.
    (rng.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
}

/// Draws Zipf-distributed ranks in constant time (Gray et al., "Quickly generating billion-record synthetic
/// databases", 1994).
#[derive(Clone, Debug)]
struct Zipf {
    count: f64,
    alpha: f64,
    zeta: f64,
    eta: f64,
    second_rank_threshold: f64,
}

/// The skew of the distribution, as in YCSB.
const THETA: f64 = 0.99;
/// The number of terms that [`zeta`] sums exactly. It approximates the rest by an integral, with an error far
/// below 1e-6.
const TERMS_MAX: u32 = 1_000_000;

impl Zipf {
    fn new(count: u32) -> Self {
        let zeta = zeta(count);
        let share = 2.0 / f64::from(count);
        let eta = (1.0 - share.powf(1.0 - THETA)) / (1.0 - zeta_exact(2) / zeta);
        Self {
            count: f64::from(count),
            alpha: 1.0 / (1.0 - THETA),
            zeta,
            eta,
            second_rank_threshold: 1.0 + 0.5_f64.powf(THETA),
        }
    }

    /// Evaluates the inverse CDF at `unit`. Rank 0 is the most frequent.
    fn rank(&self, unit: f64) -> u32 {
        let scaled = unit * self.zeta;
        if scaled < 1.0 || self.count < 2.0 {
            return 0;
        }
        if scaled < self.second_rank_threshold || self.count < 3.0 {
            return 1;
        }
        let rank = self.count * (self.eta * unit - self.eta + 1.0).powf(self.alpha);
        // Truncation is intended, because ranks are integers.
        (rank as u32).min(self.count as u32 - 1)
    }
}

fn zeta_exact(count: u32) -> f64 {
    (1..=count).map(|rank| f64::from(rank).powf(-THETA)).sum()
}

fn zeta(count: u32) -> f64 {
    let exact_sum = zeta_exact(count.min(TERMS_MAX));
    if count <= TERMS_MAX {
        return exact_sum;
    }
    // Midpoint rule: integrate from `TERMS_MAX + 0.5` to `count + 0.5`.
    let power = |x: f64| (x + 0.5).powf(1.0 - THETA) / (1.0 - THETA);
    exact_sum + power(f64::from(count)) - power(f64::from(TERMS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_names_sort_numerically_and_round_trip() {
        let keys = KeySpace::new("bench:", 1000, Distribution::Uniform);
        assert!(keys.name(9) < keys.name(10) && keys.name(999) < keys.name(1000));
        assert_eq!(keys.number(&keys.name(u32::MAX)), Some(u32::MAX));
        assert_eq!(keys.number(b"other:0000000001"), None);
    }

    #[test]
    fn uniform_samples_are_evenly_distributed() {
        let keys = KeySpace::new("", 10, Distribution::Uniform);
        let rng = Rng::new(1);
        let mut counts = [0_u32; 10];
        (0..10_000).for_each(|_| counts[keys.sample(&rng) as usize] += 1);
        assert!(counts.iter().all(|count| (850..1150).contains(count)), "{counts:?}");
    }

    #[test]
    fn zipfian_rank_frequencies_follow_zipfs_law() {
        let zipf = Zipf::new(1000);
        let rng = Rng::new(1);
        let mut counts = vec![0_u32; 1000];
        let draws = 1_000_000;
        (0..draws).for_each(|_| counts[zipf.rank(random_unit(&rng)) as usize] += 1);
        let zeta = zeta_exact(1000);
        // The method is exact for the first two ranks and approximates the others.
        for (rank, tolerance) in [(0, 0.02), (1, 0.03), (9, 0.25), (99, 0.25)] {
            let expected = f64::from(draws) * f64::from(rank + 1_u32).powf(-THETA) / zeta;
            let actual = f64::from(counts[rank as usize]);
            assert!(
                (actual / expected - 1.0).abs() < tolerance,
                "rank {rank}: {actual} instead of {expected}"
            );
        }
    }

    #[test]
    fn zeta_approximation_matches_exact_sum() {
        let exact = zeta_exact(TERMS_MAX + 100_000);
        assert!((zeta(TERMS_MAX + 100_000) - exact).abs() < 1e-6);
    }

    #[test]
    fn zipfian_samples_stay_in_range_for_tiny_key_spaces() {
        for count in 1..5 {
            let keys = KeySpace::new("", count, Distribution::Zipfian);
            let rng = Rng::new(7);
            assert!((0..1000).all(|_| keys.sample(&rng) < count), "{count}");
        }
    }
}
