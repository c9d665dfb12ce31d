//! Decompresses the messages of a gRPC request with `grpc-encoding: gzip`.
//!
//! A gzip stream ends with the length of its contents. That length becomes the message's prefix, and the
//! contents are inflated only as the handler reads them. The handler's size limit and the memory quota
//! therefore apply first, exactly as to an uncompressed message. tonic's own support would bypass the quota.

use std::io::{self, BufRead, Read};
use std::sync::Arc;

use bytes::{Buf, Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use flotilla_types::limits::MESSAGE_BYTES_MAX;
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tonic::Status;
use tonic::body::Body;

use crate::quota::{ClientQuota, Footprint};
use crate::request_memory::{PREFIX_BYTES, meter_body};

const ENCODING: &str = "grpc-encoding";
/// The flag of a compressed message.
const COMPRESSED: u8 = 1;
/// How much is inflated before other tasks may run.
const CHUNK_BYTES: usize = 64 * 1024;
/// How much input is decoded before other tasks may run. An empty block has 10 bits and no output, but takes
/// microseconds.
const INPUT_STEP_BYTES: usize = 8 * 1024;
/// The limit on a message to the health and reflection services, some of which need no credentials.
const STANDARD_SERVICE_BYTES_MAX: usize = 1024;

/// Returns whether the messages of `request` may be compressed with gzip.
pub(crate) fn is_compressed(request: &http::Request<Body>) -> bool {
    request.headers().get(ENCODING).is_some_and(|encoding| encoding == "gzip")
}

/// Returns `request` without its compression, if that is gzip. A compressed message counts against `quota`
/// until it has been inflated.
pub(crate) fn decompress(
    mut request: http::Request<Body>,
    quota: &ClientQuota,
    footprint: &Arc<Footprint>,
) -> http::Request<Body> {
    if !is_compressed(&request) {
        return request;
    }
    request.headers_mut().remove(ENCODING);
    let is_standard = request.uri().path().starts_with("/grpc.");
    let bytes_max = if is_standard { STANDARD_SERVICE_BYTES_MAX } else { MESSAGE_BYTES_MAX };
    request.map(|body| {
        let body = meter_body(body, quota.clone(), footprint.clone(), Some(1));
        let messages = Messages { body, bytes_max, input: BytesMut::new(), current: None };
        Body::new(StreamBody::new(stream::try_unfold(messages, Messages::next_frame)))
    })
}

struct Messages {
    body: Body,
    bytes_max: usize,
    /// What has arrived of the later messages.
    input: BytesMut,
    current: Option<Inflating>,
}

impl Messages {
    async fn next_frame(mut self) -> Result<Option<(Frame<Bytes>, Self)>, Status> {
        let data = if let Some(current) = &mut self.current {
            tokio::task::yield_now().await;
            current.read(CHUNK_BYTES).await?
        } else {
            let Some(message) = self.next_message().await? else { return Ok(None) };
            if message[0] == COMPRESSED {
                self.current.insert(Inflating::new(message.slice(PREFIX_BYTES..))?).prefix().await?
            } else {
                message
            }
        };
        self.current.take_if(|current| current.remaining == 0);
        Ok(Some((Frame::data(data), self)))
    }

    /// Returns the next message with its prefix, or `None` at the end of the request.
    async fn next_message(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Some([_, length @ ..]) = self.input.first_chunk::<PREFIX_BYTES>() {
                let length = u32::from_be_bytes(*length) as usize;
                if length > self.bytes_max {
                    return Err(Status::invalid_argument(format!(
                        "the request of {length} bytes exceeds the limit of {} bytes",
                        self.bytes_max
                    )));
                }
                if self.input.len() >= PREFIX_BYTES + length {
                    return Ok(Some(self.input.split_to(PREFIX_BYTES + length).freeze()));
                }
            }
            match self.body.frame().await.transpose()? {
                Some(frame) => self.input.extend_from_slice(&frame.into_data().unwrap_or_default()),
                None if self.input.is_empty() => return Ok(None),
                None => return Err(Status::invalid_argument("the request ends within a message")),
            }
        }
    }
}

/// The decoder's input, which reports `WouldBlock` once the decoder has used up its `allowance` of bytes.
struct Input {
    compressed: Bytes,
    allowance: usize,
}

// Only the header and the trailer are read like this.
impl Read for Input {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&mut self.compressed).reader().read(buffer)
    }
}

impl BufRead for Input {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.allowance == 0 {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        Ok(&self.compressed[..self.allowance.min(self.compressed.len())])
    }

    fn consume(&mut self, bytes: usize) {
        self.compressed.advance(bytes);
        self.allowance -= bytes;
    }
}

/// A compressed message that has arrived in full.
struct Inflating {
    decoder: Box<GzDecoder<Input>>,
    /// The bytes of its announced length that have not been read.
    remaining: u32,
}

impl Inflating {
    fn new(compressed: Bytes) -> Result<Self, Status> {
        let length = compressed.last_chunk().copied().map(u32::from_le_bytes);
        let decoder = Box::new(GzDecoder::new(Input { compressed, allowance: INPUT_STEP_BYTES }));
        match length.filter(|_| decoder.header().is_some()) {
            Some(remaining) => Ok(Self { decoder, remaining }),
            None => Err(corrupt(io::Error::other("it has no gzip header"))),
        }
    }

    /// Returns the prefix of the uncompressed message.
    async fn prefix(&mut self) -> Result<Bytes, Status> {
        // An empty message is complete with its prefix, so it must be checked now.
        self.read(0).await?;
        Ok([&[0][..], &self.remaining.to_be_bytes()].concat().into())
    }

    /// Inflates up to `bytes_max`. The last part is returned only if the checksum and the length are right.
    async fn read(&mut self, bytes_max: usize) -> Result<Bytes, Status> {
        let mut chunk = vec![0; bytes_max.min(self.remaining as usize)];
        let mut filled = 0;
        while filled < chunk.len() {
            match self.inflate(&mut chunk[filled..]).await? {
                0 => return Err(corrupt(io::Error::other("it is shorter than it says"))),
                bytes => filled += bytes,
            }
        }
        self.remaining -= chunk.len() as u32;
        if self.remaining == 0 {
            let has_more = self.inflate(&mut [0]).await? > 0;
            if has_more || GzDecoder::get_ref(&self.decoder).compressed.has_remaining() {
                return Err(corrupt(io::Error::other("it is longer than it says")));
            }
        }
        Ok(chunk.into())
    }

    /// Fills the start of `output`, and returns how much of it, which is 0 at the end of the stream.
    async fn inflate(&mut self, output: &mut [u8]) -> Result<usize, Status> {
        loop {
            match self.decoder.read(output) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result.map_err(corrupt),
            }
            tokio::task::yield_now().await;
            GzDecoder::get_mut(&mut self.decoder).allowance = INPUT_STEP_BYTES;
        }
    }
}

fn corrupt(cause: io::Error) -> Status {
    Status::invalid_argument(format!("a compressed message is not one valid gzip stream: {cause}"))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use tonic::Code;

    use super::*;
    use crate::request_memory::meter;

    fn gzip(contents: &[u8]) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(contents).expect("a write to memory");
        encoder.finish().expect("a write to memory")
    }

    fn message(flag: u8, contents: &[u8]) -> Vec<u8> {
        [&[flag][..], &u32::try_from(contents.len()).expect("a short message").to_be_bytes(), contents]
            .concat()
    }

    /// Returns the body that a handler gets for `bytes`, which arrive in frames of three.
    fn receive(bytes: &[u8], quota: &ClientQuota) -> Body {
        let frames: Vec<_> =
            bytes.chunks(3).map(|it| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(it)))).collect();
        let body = Body::new(StreamBody::new(stream::iter(frames)));
        let request = http::Request::builder().header(ENCODING, "gzip").body(body).expect("a request");
        let footprint = quota.footprint();
        meter(decompress(request, quota, &footprint), quota.clone(), footprint).into_body()
    }

    #[tokio::test]
    async fn compressed_and_plain_messages_arrive_uncompressed() {
        let large = vec![7; 2 * CHUNK_BYTES + 1];
        let sent = [
            message(1, &gzip(&large)),
            message(0, b"plain"),
            message(1, &gzip(b"")),
            message(1, &gzip(b"a")),
        ];
        let received = receive(&sent.concat(), &ClientQuota::standalone()).collect().await.expect("a body");
        assert_eq!(received.to_bytes(), [&large[..], b"plain", b"", b"a"].map(|it| message(0, it)).concat());
    }

    #[tokio::test]
    async fn blocks_without_output_let_other_tasks_run() {
        const HEADER_BYTES: usize = 10;
        let valid = gzip(b"value");
        // Four empty blocks with the fixed codes.
        let blocks = [0x02_u8, 0x08, 0x20, 0x80, 0x00].repeat(INPUT_STEP_BYTES / 4);
        let padded = Bytes::from([&valid[..HEADER_BYTES], &blocks, &valid[HEADER_BYTES..]].concat());
        let mut inflating = Inflating::new(padded).expect("a gzip header");
        let mut read = std::pin::pin!(inflating.read(CHUNK_BYTES));
        assert!(futures::FutureExt::now_or_never(&mut read).is_none());
        assert_eq!(read.await.expect("a valid stream"), "value");
    }

    #[tokio::test]
    async fn corrupt_message_is_never_completed() {
        let valid = gzip(b"value");
        let end = valid.len();
        let with_byte = |at: usize, byte: u8| [&valid[..at], &[byte], &valid[at + 1..]].concat();
        let wrong_lengths = [0, 4, 6].map(|length| with_byte(end - 4, length));
        let others = [Vec::new(), b"not gzip".to_vec(), with_byte(end - 5, !valid[end - 5]), valid.repeat(2)];
        for corrupt in wrong_lengths.into_iter().chain(others) {
            let mut body = receive(&message(1, &corrupt), &ClientQuota::standalone());
            let status = loop {
                match body.frame().await.expect("an error before the end") {
                    Ok(frame) => assert!(matches!(frame.data_ref().expect("data")[..], [0, 0, 0, 0, 4..=6])),
                    Err(status) => break status,
                }
            };
            assert_eq!(status.code(), Code::InvalidArgument, "{corrupt:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn message_needs_memory_for_its_uncompressed_length_before_it_is_inflated() {
        let quota = ClientQuota::standalone();
        let sent = message(1, &gzip(&vec![0; 1 << 20]));
        let _taken = quota.acquire_memory(32 << 20);
        let refusal = receive(&sent, &quota).frame().await.expect("a result").expect_err("no memory");
        assert_eq!(refusal.code(), Code::ResourceExhausted);
        assert!(refusal.message().contains("1048576 bytes"), "{refusal}");
    }
}
