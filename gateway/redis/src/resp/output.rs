//! [`Output`]: encodes replies in RESP2 or RESP3, and holds them until the socket takes them.

use std::collections::VecDeque;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use flotilla_server::quota::ClientQuota;
use tokio::io::AsyncWrite;

use super::value::{Protocol, Value, format_double};

/// The size at which a chunk is complete.
const CHUNK_BYTES: usize = 64 * 1024;
/// The size of the first allocation for a batch of replies.
const BATCH_BYTES_INITIAL: usize = 512;

/// The unsent replies of one connection. It holds no memory while it is empty.
///
/// Values are copied, so a large one counts against the quota only once, and only until its part has been
/// sent.
pub(crate) struct Output {
    quota: ClientQuota,
    /// The complete chunks, which count against `quota` until they are sent.
    chunks: VecDeque<Bytes>,
    chunks_bytes: usize,
    /// The chunk that is being filled.
    tail: BytesMut,
    /// Whether the socket may still hold written bytes in a buffer of its own, as TLS does.
    needs_flush: bool,
    sent_bytes: u64,
}

impl Output {
    pub fn new(quota: ClientQuota) -> Self {
        let chunks = VecDeque::new();
        let tail = BytesMut::new();
        Self { quota, chunks, chunks_bytes: 0, tail, needs_flush: false, sent_bytes: 0 }
    }

    /// Returns the number of bytes that the socket has not taken yet.
    pub fn unsent_bytes(&self) -> usize {
        self.chunks_bytes + self.tail.len()
    }

    /// Returns the number of bytes that the socket has taken so far.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes
    }

    /// Appends a reply.
    pub fn push(&mut self, value: Value, protocol: Protocol) {
        // A reply may repeat one value many times. Eviction is what bounds its copies.
        if self.quota.is_evicted() {
            return;
        }
        if self.tail.capacity() == 0 {
            self.tail.reserve(BATCH_BYTES_INITIAL);
        }
        match (value, protocol) {
            (Value::Simple(text), _) => self.line(b'+', &text),
            (Value::Error(text), _) => self.line(b'-', &text),
            (Value::Integer(integer), _) => self.header(b':', integer),
            (Value::Null | Value::NullArray, Protocol::Resp3) => self.line(b'_', b""),
            (Value::Null, Protocol::Resp2) => self.line(b'$', b"-1"),
            (Value::NullArray, Protocol::Resp2) => self.line(b'*', b"-1"),
            (Value::Boolean(is_true), Protocol::Resp3) => self.line(b'#', if is_true { b"t" } else { b"f" }),
            (Value::Boolean(is_true), Protocol::Resp2) => self.header(b':', u8::from(is_true)),
            (Value::Double(number), Protocol::Resp3) => self.line(b',', format_double(number).as_bytes()),
            (Value::Double(number), Protocol::Resp2) => {
                self.string(b'$', b"", format_double(number).as_bytes())
            }
            (Value::BigNumber(digits), Protocol::Resp3) => self.line(b'(', &digits),
            (Value::Verbatim { format: [a, b, c], text }, Protocol::Resp3) => {
                self.string(b'=', &[a, b, c, b':'], &text);
            }
            (Value::Bulk(bytes) | Value::BigNumber(bytes) | Value::Verbatim { text: bytes, .. }, _) => {
                self.string(b'$', b"", &bytes);
            }
            (Value::Set(values), Protocol::Resp3) => self.sequence(b'~', values, protocol),
            (Value::Replies(values), _) => values.into_iter().for_each(|value| self.push(value, protocol)),
            (Value::Push(values), Protocol::Resp3) => self.sequence(b'>', values, protocol),
            (Value::Array(values) | Value::Set(values) | Value::Push(values), _) => {
                self.sequence(b'*', values, protocol)
            }
            (Value::NestedMap(pairs), Protocol::Resp2) | (Value::Pairs(pairs), Protocol::Resp3) => {
                self.header(b'*', pairs.len());
                for (first, second) in pairs {
                    self.header(b'*', 2_u8);
                    self.push(first, protocol);
                    self.push(second, protocol);
                }
            }
            (Value::Map(entries) | Value::NestedMap(entries) | Value::Pairs(entries), _) => {
                match protocol {
                    Protocol::Resp2 => self.header(b'*', 2 * entries.len()),
                    Protocol::Resp3 => self.header(b'%', entries.len()),
                }
                for (key, value) in entries {
                    self.push(key, protocol);
                    self.push(value, protocol);
                }
            }
        }
        self.complete_chunk_if_full();
    }

    fn header(&mut self, kind: u8, number: impl itoa::Integer) {
        self.tail.extend_from_slice(&[kind]);
        self.tail.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
        self.tail.extend_from_slice(b"\r\n");
    }

    // Errors quote their arguments. A line break in one would let the client's user forge the next reply.
    fn line(&mut self, kind: u8, text: &[u8]) {
        self.tail.put_u8(kind);
        self.tail.extend(text.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }));
        self.tail.put_slice(b"\r\n");
    }

    fn string(&mut self, kind: u8, prefix: &[u8], bytes: &[u8]) {
        self.header(kind, prefix.len() + bytes.len());
        if !prefix.is_empty() {
            self.tail.extend_from_slice(prefix);
        }
        for part in bytes.chunks(CHUNK_BYTES) {
            self.tail.extend_from_slice(part);
            self.complete_chunk_if_full();
        }
        self.tail.extend_from_slice(b"\r\n");
    }

    fn sequence(&mut self, kind: u8, values: Vec<Value>, protocol: Protocol) {
        self.header(kind, values.len());
        values.into_iter().for_each(|value| self.push(value, protocol));
    }

    fn complete_chunk_if_full(&mut self) {
        if self.tail.len() >= CHUNK_BYTES {
            // The copy has no spare capacity, which the quota would not count.
            self.chunks.push_back(self.quota.track(Bytes::copy_from_slice(&self.tail)));
            self.chunks_bytes += self.tail.len();
            self.tail.clear();
        }
    }

    /// Drops the unsent replies as if they had been sent.
    pub fn discard(&mut self) {
        self.sent_bytes += self.unsent_bytes() as u64;
        self.chunks = VecDeque::new();
        self.chunks_bytes = 0;
        self.tail = BytesMut::new();
    }

    /// Writes to `socket` until everything has been sent.
    pub fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        socket: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        let mut socket = Pin::new(socket);
        while self.unsent_bytes() > 0 {
            let next = self.chunks.front().map_or(&self.tail[..], |chunk| &chunk[..]);
            let written = ready!(socket.as_mut().poll_write(cx, next))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.advance(written);
        }
        if self.needs_flush {
            ready!(socket.poll_flush(cx))?;
            self.needs_flush = false;
            self.discard();
        }
        Poll::Ready(Ok(()))
    }

    fn advance(&mut self, bytes: usize) {
        self.needs_flush = true;
        self.sent_bytes += bytes as u64;
        let Some(chunk) = self.chunks.front_mut() else { return self.tail.advance(bytes) };
        chunk.advance(bytes);
        self.chunks_bytes -= bytes;
        if chunk.is_empty() {
            self.chunks.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::AsyncReadExt;

    use super::*;

    /// Sends `value` through a socket that takes only a part of a chunk at a time.
    async fn encode(value: Value, protocol: Protocol) -> String {
        let mut output = Output::new(ClientQuota::standalone());
        output.push(value, protocol);
        let (mut server, mut client) = tokio::io::duplex(1000);
        let mut text = String::new();
        let send = async move {
            poll_fn(|cx| output.poll_send(cx, &mut server)).await.expect("send");
            assert_eq!((output.chunks.capacity(), output.tail.capacity()), (0, 0));
        };
        tokio::join!(send, client.read_to_string(&mut text)).1.expect("receive");
        text
    }

    #[tokio::test]
    async fn each_type_has_its_form_in_both_protocols() {
        let cases = [
            (Value::OK, "+OK\r\n", "+OK\r\n"),
            (Value::error("ERR a\r\n+OK"), "-ERR a  +OK\r\n", "-ERR a  +OK\r\n"),
            (Value::Integer(-7), ":-7\r\n", ":-7\r\n"),
            (Value::bulk("a\r\n"), "$3\r\na\r\n\r\n", "$3\r\na\r\n\r\n"),
            (Value::Null, "$-1\r\n", "_\r\n"),
            (Value::NullArray, "*-1\r\n", "_\r\n"),
            (Value::Array(vec![Value::Null]), "*1\r\n$-1\r\n", "*1\r\n_\r\n"),
            (Value::Map(vec![(1.into(), 2.into())]), "*2\r\n:1\r\n:2\r\n", "%1\r\n:1\r\n:2\r\n"),
            (Value::Set(vec![1.into()]), "*1\r\n:1\r\n", "~1\r\n:1\r\n"),
            (Value::NestedMap(vec![(1.into(), 2.into())]), "*1\r\n*2\r\n:1\r\n:2\r\n", "%1\r\n:1\r\n:2\r\n"),
            (Value::Pairs(vec![(1.into(), 2.into())]), "*2\r\n:1\r\n:2\r\n", "*1\r\n*2\r\n:1\r\n:2\r\n"),
            (Value::Push(vec![1.into()]), "*1\r\n:1\r\n", ">1\r\n:1\r\n"),
            (Value::Double(1.5), "$3\r\n1.5\r\n", ",1.5\r\n"),
            (Value::Boolean(true), ":1\r\n", "#t\r\n"),
            (Value::BigNumber("12".into()), "$2\r\n12\r\n", "(12\r\n"),
            (Value::text("hi"), "$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"),
        ];
        for (value, resp2, resp3) in cases {
            assert_eq!(encode(value.clone(), Protocol::Resp2).await, resp2);
            assert_eq!(encode(value, Protocol::Resp3).await, resp3);
        }
    }

    #[tokio::test]
    async fn reply_of_several_chunks_is_sent_in_order() {
        let lengths = [1, CHUNK_BYTES, CHUNK_BYTES - 1, CHUNK_BYTES + 1, 0];
        let strings: Vec<_> =
            lengths.iter().zip(["a", "b", "c", "d", "e"]).map(|(n, c)| c.repeat(*n)).collect();
        let encoded: Vec<_> = strings.iter().map(|text| format!("${}\r\n{text}\r\n", text.len())).collect();
        let array = Value::Array(strings.into_iter().map(Value::bulk).collect());
        assert!(encode(array, Protocol::Resp2).await == format!("*5\r\n{}", encoded.concat()));
    }
}
