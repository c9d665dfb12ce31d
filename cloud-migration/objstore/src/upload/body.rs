//! Reads local files, and paces the bytes that are sent.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_resources::RateLimiter;

use super::events::UploadEvents;
use super::file_system::{LocalFile, run_blocking};

/// The size of one chunk: small enough to keep the rate smooth, large enough to keep wake-ups rare.
pub const CHUNK_BYTES: usize = 256 << 10;

tokio::task_local! {
    /// Paces the bodies of the PUT requests in its scope. `object_store` has no parameter that could carry
    /// it.
    pub static PACER: Pacer;
}

/// Applies the rate limit to an upload and reports its progress.
#[derive(Clone)]
pub struct Pacer {
    pub rate: RateLimiter,
    pub events: Arc<dyn UploadEvents>,
}

impl Pacer {
    /// Waits until the next chunk of `remaining` bytes may be sent, and returns its size.
    pub async fn next_chunk(&self, remaining: u64) -> usize {
        let bytes = remaining.min(self.rate.chunk_bytes(CHUNK_BYTES) as u64);
        self.rate.acquire(bytes).await;
        self.events.sent(bytes);
        bytes as usize
    }
}

/// Reads `bytes` bytes at `offset`.
pub async fn read(file: Arc<dyn LocalFile>, offset: u64, bytes: usize) -> io::Result<Bytes> {
    let reading = run_blocking(move || {
        let mut chunk = vec![0; bytes];
        file.read_exact_at(&mut chunk, offset)?;
        Ok(chunk.into())
    });
    reading.await.unwrap_or_else(|| Err(io::Error::other("the runtime is shutting down")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MultipartUpload;

    struct NoopUploadEvents;

    #[async_trait::async_trait]
    impl UploadEvents for NoopUploadEvents {
        async fn created(&self, _: &MultipartUpload) -> Result<(), String> {
            Ok(())
        }

        fn part_done(&self, _: u32, _: &str) {}
    }

    #[tokio::test(start_paused = true)]
    async fn parallel_parts_together_run_at_the_rate_limit() {
        const PART_BYTES: u64 = 1_000_000;
        let pacer = Pacer { rate: RateLimiter::new(PART_BYTES / 2), events: Arc::new(NoopUploadEvents) };
        let started = tokio::time::Instant::now();
        let parts = (0..4).map(|_| async {
            let mut remaining = PART_BYTES;
            while remaining > 0 {
                remaining -= pacer.next_chunk(remaining).await as u64;
            }
        });
        futures::future::join_all(parts).await;
        let seconds = started.elapsed().as_secs_f64();
        assert!((7.92..8.08).contains(&seconds), "4 MB at 0.5 MB/s took {seconds} s");
    }
}
