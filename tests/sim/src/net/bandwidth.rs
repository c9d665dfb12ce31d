//! The limited bandwidth of one link.
//!
//! A call reserves the link for one chunk of a frame at a time, and waits until that chunk is sent. The calls
//! therefore take turns, as TCP connections do, and a cancelled call leaves at most one chunk behind.

use std::time::Duration;

use tokio::time::Instant;

/// The payload of a TCP segment.
const CHUNK_BYTES_MIN: u32 = 1460;
/// The payload of a TLS record.
const CHUNK_BYTES_MAX: u32 = 16 * 1024;
/// Within those bounds a chunk takes 4 ms, a multiple of the resolution of tokio's timers.
const CHUNKS_PER_SECOND: u32 = 250;

/// The rate of a link, and the time until which it is reserved.
#[derive(Clone)]
pub(super) struct Bandwidth {
    bytes_per_second: u32,
    busy_until: Instant,
}

impl Bandwidth {
    pub fn new(bytes_per_second: u32) -> Self {
        Self { bytes_per_second, busy_until: Instant::now() }
    }

    /// Reserves the link for the first chunk of `bytes`. Returns its size, and when it will have been sent.
    pub fn reserve(&mut self, bytes: usize) -> (usize, Instant) {
        let bytes_max = (self.bytes_per_second / CHUNKS_PER_SECOND).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
        let chunk_bytes = u32::try_from(bytes).unwrap_or(u32::MAX).min(bytes_max);
        let duration = Duration::from_secs(1) * chunk_bytes / self.bytes_per_second;
        self.busy_until = self.busy_until.max(Instant::now()) + duration;
        (chunk_bytes as usize, self.busy_until)
    }
}
