//! Redis's glob patterns: `*`, `?`, `[a-z]`, `[^a]`, and `\` before a byte that stands for itself.
//!
//! A pattern is a sequence of *steps*, each of which accepts one byte, with stars between some of them. The
//! matcher tracks all steps that the input can have reached in a bit set (the Shift-And algorithm of
//! Baeza-Yates and Gonnet, "A new approach to text searching", 1992). It never backtracks, so no pattern
//! costs more than 65 word operations for each byte of input.

use flotilla_types::limits::KEY_BYTES_MAX;

/// The bytes that one step accepts.
type ByteSet = [bool; 256];

/// A compiled pattern, for inputs that are no longer than a key.
pub(crate) struct Glob {
    /// The bytes with which every match starts.
    prefix: Vec<u8>,
    steps: usize,
    /// Bit `n` of a set stands for "`n` steps are done". Word `w` holds the bits from `64 * w` on.
    words: Vec<Word>,
}

#[derive(Clone)]
struct Word {
    /// For each byte, the bits that it sets if the bit below was set.
    advances: [u64; 256],
    /// The bits that any byte keeps, because a star follows their step.
    stars: u64,
}

impl Glob {
    /// Compiles `pattern`. Every pattern is valid: a class without its `]` ends with the pattern.
    pub fn new(mut pattern: &[u8]) -> Self {
        let empty = Word { advances: [0; 256], stars: 0 };
        let mut glob = Self { prefix: Vec::new(), steps: 0, words: vec![empty.clone()] };
        let mut is_in_prefix = true;
        // With more steps than a key has bytes, nothing matches, whatever the rest is.
        while glob.steps <= KEY_BYTES_MAX {
            let (accepted, literal, rest) = match pattern {
                [] => break,
                [b'*', rest @ ..] => {
                    glob.words[glob.steps / 64].stars |= 1 << (glob.steps % 64);
                    is_in_prefix = false;
                    pattern = rest;
                    continue;
                }
                [b'?', rest @ ..] => ([true; 256], None, rest),
                [b'[', rest @ ..] => {
                    let (accepted, rest) = parse_class(rest);
                    (accepted, None, rest)
                }
                [b'\\', byte, rest @ ..] | [byte, rest @ ..] => {
                    (std::array::from_fn(|other| other == usize::from(*byte)), Some(*byte), rest)
                }
            };
            pattern = rest;
            is_in_prefix &= literal.is_some();
            glob.prefix.extend(literal.filter(|_| is_in_prefix));
            glob.steps += 1;
            if glob.words.len() == glob.steps / 64 {
                glob.words.push(empty.clone());
            }
            for (advances, is_accepted) in glob.words[glob.steps / 64].advances.iter_mut().zip(accepted) {
                *advances |= u64::from(is_accepted) << (glob.steps % 64);
            }
        }
        glob.prefix.truncate(KEY_BYTES_MAX);
        glob
    }

    /// Returns the bytes with which every match starts. They are no more than a key has.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// Returns whether the pattern matches all of `input`.
    pub fn matches(&self, input: &[u8]) -> bool {
        if self.steps == 0 {
            return input.is_empty() || self.words[0].stars != 0;
        }
        let mut reached = vec![0_u64; self.words.len()];
        reached[0] = 1;
        for byte in input {
            let mut carry = 0;
            for (bits, word) in reached.iter_mut().zip(&self.words) {
                let advanced = ((*bits << 1) | carry) & word.advances[usize::from(*byte)];
                carry = *bits >> 63;
                *bits = advanced | (*bits & word.stars);
            }
        }
        reached[self.steps / 64] & (1 << (self.steps % 64)) != 0
    }
}

/// Parses a class from after its `[`, and returns it with the rest of the pattern.
fn parse_class(pattern: &[u8]) -> (ByteSet, &[u8]) {
    let (is_negated, mut pattern) = pattern.strip_prefix(b"^").map_or((false, pattern), |rest| (true, rest));
    let mut accepted = [is_negated; 256];
    loop {
        let (from, to, rest) = match pattern {
            [] => return (accepted, pattern),
            [b']', rest @ ..] => return (accepted, rest),
            [b'\\', byte, rest @ ..] => (byte, byte, rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [byte, rest @ ..] => (byte, byte, rest),
        };
        accepted[usize::from(*from)..=usize::from(*to)].fill(!is_negated);
        pattern = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_as_in_redis_and_name_their_prefix() {
        let cases: [(&str, &str, &[&str], &[&str]); 13] = [
            ("", "", &[], &["a"]),
            ("*", "", &["a", "*"], &[]),
            ("ab", "ab", &["ab"], &["a", "abc"]),
            ("a?c*", "a", &["abc", "a?cd"], &["ac", "xabc"]),
            ("a**b*c", "a", &["abc", "acbcbc"], &["acb", "abcb"]),
            ("h[ae]y", "h", &["hay", "hey"], &["hy", "hiy", "haey"]),
            ("[^a-c]", "", &["d", "^"], &["a", "b", "c"]),
            ("[c-a]", "", &["b"], &["d", "-"]),
            (r"[\]x]", "", &["]", "x"], &[r"\"]),
            ("[]a", "", &[], &["a", "]", "]a"]),
            ("x[ab", "x", &["xa", "xb"], &["x", "x[ab"]),
            (r"a\*b*", "a*b", &["a*b", "a*bc"], &["axb"]),
            (r"a\", r"a\", &[r"a\"], &["a"]),
        ];
        for (pattern, prefix, matching, others) in cases {
            let glob = Glob::new(pattern.as_bytes());
            assert_eq!(glob.prefix(), prefix.as_bytes(), "the prefix of {pattern}");
            for input in matching.iter().chain(others) {
                assert_eq!(glob.matches(input.as_bytes()), matching.contains(input), "{pattern} on {input}");
            }
        }
    }

    #[test]
    fn long_patterns_with_many_stars_need_no_backtracking() {
        let key = [b'a'; KEY_BYTES_MAX];
        for steps in [63, 64, 65, KEY_BYTES_MAX] {
            let glob = Glob::new("a*".repeat(steps).as_bytes());
            assert!(glob.matches(&key) && glob.matches(&key[..steps]) && !glob.matches(&key[..steps - 1]));
        }
        assert!(!Glob::new(format!("{}b", "a*".repeat(1000)).as_bytes()).matches(&key));
        let too_long = Glob::new(&[b'a'; 2 * KEY_BYTES_MAX]);
        assert!(!too_long.matches(&key) && too_long.prefix() == key);
    }
}
