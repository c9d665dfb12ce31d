//! The one source of randomness below the code that is simulated: libc's `getrandom`, answered from the seed.
//!
//! Hash maps (`RandomState`) and crates that draw from the operating system would otherwise make two runs of a seed differ.
//! An executable's own symbol goes before the library's, so this one serves everything in the process.
#![allow(unsafe_code)]

use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_env::Rng;
use flotilla_env::rng::mix;

static SEED: AtomicU64 = AtomicU64::new(0x5eed);
static RNG: Rng = Rng::new(0);

/// Everything drawn from now on follows from this seed.
pub fn seed(seed: u64) {
    SEED.store(mix(seed ^ 0xf107_111a), Ordering::SeqCst);
}

/// libc's `getrandom(2)`: fills the buffer and says how much it filled.
///
/// # Safety
///
/// As for libc's: `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    // SAFETY: the caller promises that these bytes may be written.
    let bytes = unsafe { std::slice::from_raw_parts_mut(buffer, length) };
    for chunk in bytes.chunks_mut(8) {
        let next = mix(RNG.next_u64() ^ SEED.load(Ordering::SeqCst)).to_le_bytes();
        chunk.copy_from_slice(&next[..chunk.len()]);
    }
    isize::try_from(length).unwrap_or(isize::MAX)
}
