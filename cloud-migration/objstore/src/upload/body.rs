//! Streams a byte range of a local file as a rate-limited request body.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt};

use super::events::UploadEvents;
use super::file_system::{LocalFile, run_blocking};
use crate::http::{ActivityTracker, Body};
use flotilla_env::RateLimiter;

/// The size of one disk read: small enough to keep the rate smooth, large enough to keep wake-ups rare.
const CHUNK_BYTES: usize = 256 << 10;

/// A byte range of an open file.
pub struct FileRange {
    pub file: Arc<dyn LocalFile>,
    pub offset: u64,
    pub length: u64,
}

/// Returns a request body that streams `range` and reports each chunk to `events`.
pub fn body(range: FileRange, rate: RateLimiter, events: Arc<dyn UploadEvents>) -> Body {
    let length = range.length;
    let activity = ActivityTracker::default();
    let stream = chunks(range, rate, events, activity.clone());
    Body::Stream(stream.boxed(), length, activity)
}

/// Reads `range` in chunks at the given rate, and reports each chunk to `events`.
pub fn chunks(
    range: FileRange,
    rate: RateLimiter,
    events: Arc<dyn UploadEvents>,
    activity: ActivityTracker,
) -> impl Stream<Item = io::Result<Bytes>> {
    let chunk_bytes = rate.chunk_bytes(CHUNK_BYTES);
    futures::stream::try_unfold(range, move |mut range| {
        let rate = rate.clone();
        let events = events.clone();
        let activity = activity.clone();
        async move {
            activity.touch();
            let bytes = usize::try_from(range.length).unwrap_or(chunk_bytes).min(chunk_bytes);
            if bytes == 0 {
                return Ok(None);
            }
            rate.acquire(bytes as u64).await;
            let chunk = read(Arc::clone(&range.file), range.offset, bytes).await?;
            range.offset += bytes as u64;
            range.length -= bytes as u64;
            events.sent(bytes as u64);
            activity.touch();
            Ok(Some((chunk, range)))
        }
    })
}

async fn read(file: Arc<dyn LocalFile>, offset: u64, bytes: usize) -> io::Result<Bytes> {
    let reading_chunk = run_blocking(move || {
        let mut chunk = vec![0; bytes];
        file.read_exact_at(&mut chunk, offset)?;
        Ok(chunk.into())
    });
    reading_chunk.await.unwrap_or_else(|| Err(io::Error::other("the runtime is shutting down")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::upload::events::NoopUploadEvents;

    #[tokio::test(start_paused = true)]
    async fn parallel_parts_together_run_at_the_rate_limit() {
        const PART_BYTES: u64 = 1_000_000;
        let file = Arc::new(tempfile::tempfile().unwrap());
        file.set_len(4 * PART_BYTES).unwrap();
        let rate = RateLimiter::new(PART_BYTES / 2);
        let started = tokio::time::Instant::now();
        let parts = (0..4).map(|part| {
            let range = FileRange { file: file.clone(), offset: part * PART_BYTES, length: PART_BYTES };
            chunks(range, rate.clone(), Arc::new(NoopUploadEvents), ActivityTracker::default()).count()
        });
        futures::future::join_all(parts).await;
        let seconds = started.elapsed().as_secs_f64();
        assert!((7.92..8.08).contains(&seconds), "4 MB at 0.5 MB/s took {seconds} s");
    }
}
