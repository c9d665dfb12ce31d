//! Replaces libc's `getrandom` with a seeded generator.
//!
//! Otherwise `RandomState` hash maps and dependencies that use OS randomness would make two runs of a seed
//! differ. A symbol defined in the executable takes precedence over libc's, so the replacement applies to the
//! whole process.
#![allow(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_env::Rng;
use flotilla_env::rng::mix;

static SEED: AtomicU64 = AtomicU64::new(0x5eed);
static RNG: Rng = Rng::new(0);

/// Seeds all later calls of `getrandom`.
pub fn seed(seed: u64) {
    SEED.store(mix(seed ^ 0xf107_111a), Ordering::SeqCst);
}

/// Implements `getrandom(2)`: fills the buffer and returns its length.
///
/// # Safety
///
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    // SAFETY: the caller guarantees that the buffer is valid for writes of `length` bytes.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer, length) };
    for chunk in bytes.chunks_mut(8) {
        let next = mix(RNG.next_u64() ^ SEED.load(Ordering::SeqCst)).to_le_bytes();
        chunk.copy_from_slice(&next[..chunk.len()]);
    }
    isize::try_from(length).unwrap_or(isize::MAX)
}
