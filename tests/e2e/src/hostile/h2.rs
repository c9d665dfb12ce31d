//! A minimal HTTP/2 client (RFC 9113, with HPACK from RFC 7541) that can send invalid frames on purpose.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The client connection preface.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Frame type: a part of a request or response body.
pub const DATA: u8 = 0;
/// Frame type: opens a stream with a header block.
pub const HEADERS: u8 = 1;
/// Frame type: terminates a stream immediately.
pub const RST_STREAM: u8 = 3;
/// Frame type: connection settings.
pub const SETTINGS: u8 = 4;
/// Frame type: a liveness check that the peer must acknowledge.
pub const PING: u8 = 6;
/// Frame type: enlarges a flow-control window.
pub const WINDOW_UPDATE: u8 = 8;
/// Frame type: continues a header block.
pub const CONTINUATION: u8 = 9;

/// Flag: the last frame of a stream. On `SETTINGS` and `PING` frames, the same bit means `ACK`.
pub const END_STREAM: u8 = 1;
/// Flag: the last frame of a header block.
pub const END_HEADERS: u8 = 4;

/// How long a write may block before the server is considered to have stopped reading.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// Encodes one frame.
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("frames are short").to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes a header block in which every field is a literal, without indexing or Huffman coding.
pub fn header_block(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut out = Vec::new();
    for (name, value) in fields {
        out.push(0);
        for text in [name, value] {
            encode_hpack_integer(&mut out, text.len());
            out.extend_from_slice(text.as_bytes());
        }
    }
    out
}

// Encodes an HPACK integer with a 7-bit prefix (RFC 7541, section 5.1).
fn encode_hpack_integer(out: &mut Vec<u8>, value: usize) {
    if value < 127 {
        return out.push(value as u8);
    }
    out.push(127);
    let mut rest = value - 127;
    while rest >= 128 {
        out.push((rest % 128) as u8 | 128);
        rest /= 128;
    }
    out.push(rest as u8);
}

/// Encodes the header block of a gRPC call. `extra_headers` may override the content type.
pub fn grpc_headers(path: &str, extra_headers: &[(&str, &str)]) -> Vec<u8> {
    let mut fields = vec![(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "a")];
    if !extra_headers.iter().any(|(name, _)| *name == "content-type") {
        fields.push(("content-type", "application/grpc"));
    }
    fields.push(("te", "trailers"));
    fields.extend(extra_headers);
    header_block(&fields)
}

/// Encodes a length-prefixed gRPC message. `length` need not match the length of `body`.
pub fn grpc_message(compressed: u8, length: u32, body: &[u8]) -> Vec<u8> {
    [&[compressed][..], &length.to_be_bytes(), body].concat()
}

/// Encodes an uncompressed gRPC message with the correct length prefix.
pub fn valid_grpc_message(body: &[u8]) -> Vec<u8> {
    grpc_message(0, u32::try_from(body.len()).expect("messages are short"), body)
}

/// What becomes of a request's stream after its body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AfterBody {
    /// The last `DATA` frame ends the stream.
    EndStream,
    /// The stream stays open, so the server waits for more.
    KeepOpen,
}

/// A raw TCP connection. Failed writes do not fail the test, because the server may close the connection of a
/// misbehaving client at any time.
pub struct RawConnection(TcpStream);

impl RawConnection {
    /// Connects without sending anything.
    pub async fn connect(address: &str) -> Self {
        let stream = TcpStream::connect(address).await;
        Self(stream.unwrap_or_else(|error| panic!("cannot connect to {address}: {error}")))
    }

    /// Connects, then sends the preface and a `SETTINGS` frame with the given payload.
    pub async fn handshake(address: &str, settings: &[u8]) -> Self {
        let mut raw = Self::connect(address).await;
        raw.write(&[PREFACE, &frame(SETTINGS, 0, 0, settings)].concat()).await;
        raw
    }

    /// Writes `bytes`. Returns false if the server has closed the connection or stopped reading.
    pub async fn write(&mut self, bytes: &[u8]) -> bool {
        matches!(timeout(WRITE_TIMEOUT, self.0.write_all(bytes)).await, Ok(Ok(())))
    }

    /// Opens a stream and sends `body` in frames of at most 16 KiB, the size that every server must accept.
    /// Returns false if the write fails.
    pub async fn send_request(&mut self, stream: u32, headers: &[u8], body: &[u8], after: AfterBody) -> bool {
        let end_stream = after == AfterBody::EndStream;
        let mut bytes = frame(HEADERS, END_HEADERS, stream, headers);
        let mut chunks = body.chunks(16_384).peekable();
        while let Some(chunk) = chunks.next() {
            let flags = if end_stream && chunks.peek().is_none() { END_STREAM } else { 0 };
            bytes.extend(frame(DATA, flags, stream, chunk));
        }
        self.write(&bytes).await
    }

    /// Sends a complete request whose body is `message`, correctly framed. Returns false if the write fails.
    pub async fn call(&mut self, stream: u32, headers: &[u8], message: &[u8]) -> bool {
        self.send_request(stream, headers, &valid_grpc_message(message), AfterBody::EndStream).await
    }

    /// Like [`RawConnection::drain`], for when a response is expected: first waits up to 10 s for the first
    /// byte, since the node may be busy. Returns the number of bytes received.
    pub async fn read_response(&mut self, idle_timeout: Duration) -> usize {
        drop(timeout(Duration::from_secs(10), self.0.peek(&mut [0])).await);
        self.drain(idle_timeout).await.0
    }

    /// Reads and discards data until nothing arrives for `idle_timeout` or the server closes the connection.
    /// Returns the number of bytes read and whether the connection was closed.
    pub async fn drain(&mut self, idle_timeout: Duration) -> (usize, bool) {
        let mut total = 0;
        let mut buffer = vec![0; 16_384];
        loop {
            match timeout(idle_timeout, self.0.read(&mut buffer)).await {
                Ok(Ok(0) | Err(_)) => return (total, true),
                Ok(Ok(count)) => total += count,
                Err(_) => return (total, false),
            }
        }
    }
}
