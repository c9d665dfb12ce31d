//! A range of a local file as a request body, read from disk in chunks under the rate limit.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt};

use super::events::UploadEvents;
use super::local::{LocalFile, blocking};
use crate::http::{Beat, Body};
use flotilla_env::RateLimiter;

/// Small enough to keep the rate even, large enough for few wake-ups.
const CHUNK_BYTES: usize = 256 << 10;

/// Where to read.
pub struct Slice {
    pub file: Arc<dyn LocalFile>,
    pub offset: u64,
    pub length: u64,
}

/// The body of a request.
pub fn body(slice: Slice, rate: RateLimiter, events: Arc<dyn UploadEvents>) -> Body {
    let (length, beat) = (slice.length, Beat::default());
    let stream = chunks(slice, rate, events, beat.clone());
    Body::Stream(stream.boxed(), length, beat)
}

fn chunks(
    slice: Slice,
    rate: RateLimiter,
    events: Arc<dyn UploadEvents>,
    beat: Beat,
) -> impl Stream<Item = io::Result<Bytes>> {
    let chunk_bytes = rate.chunk_bytes(CHUNK_BYTES);
    futures::stream::try_unfold(slice, move |mut slice| {
        let (rate, events, beat) = (rate.clone(), events.clone(), beat.clone());
        async move {
            beat.touch();
            let bytes = usize::try_from(slice.length).unwrap_or(chunk_bytes).min(chunk_bytes);
            if bytes == 0 {
                return Ok(None);
            }
            rate.acquire(bytes as u64).await;
            let chunk = read(Arc::clone(&slice.file), slice.offset, bytes).await?;
            slice.offset += bytes as u64;
            slice.length -= bytes as u64;
            events.sent(bytes as u64);
            beat.touch();
            Ok(Some((chunk, slice)))
        }
    })
}

async fn read(file: Arc<dyn LocalFile>, offset: u64, bytes: usize) -> io::Result<Bytes> {
    let reading = blocking(move || {
        let mut chunk = vec![0; bytes];
        file.read_exact_at(&mut chunk, offset)?;
        Ok(chunk.into())
    });
    reading.await.unwrap_or_else(|| Err(io::Error::other("this process ends")))
}
