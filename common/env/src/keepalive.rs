//! Tells a slow HTTP/2 connection from a dead one.
//!
//! HTTP/2 keepalive closes a connection if a ping is not answered in time. On a slow link, the ping or its
//! answer waits behind megabytes in socket buffers and proxies, so a connection that works would be closed.
//! The HTTP/2 library therefore only sends the pings, and a [`KeepaliveSocket`] below it applies the timeout:
//!
//! * While a ping is unanswered or a write is blocked, any byte from the other side proves that it is alive.
//! * The sender of a large message would receive nothing. So a receiver that spends most of its time waiting
//!   for the rest of DATA frames sends an empty PROGRESS frame at intervals. RFC 9113 says to ignore such an
//!   extension frame, but .NET closes the connection. A client therefore gets them only once a request has
//!   shown that it is Flotilla's own.
//! * Sending or receiving a PROGRESS frame is what postpones the timeouts of [`crate::progress`]. It does not
//!   happen on a connection that keeps up with its traffic, so a hung call there times out as usual.
//! * Other clients get much longer to answer a ping. Node.js, for one, answers only between its tasks.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use flotilla_tls::Socket;
use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};

use crate::connections::ADDRESS_METADATA;
use crate::net::{KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT};
use crate::progress;

/// The length of the preface that a client sends before its first frame.
const PREFACE_BYTES: usize = 24;
/// The length of a frame's header: three bytes of length, the type, the flags and the stream.
const HEADER_BYTES: usize = 9;
/// Frame types, and the flag that marks the answer to a ping.
const DATA: u8 = 0;
const PING: u8 = 6;
const PROGRESS: u8 = 0xf1;
const ACK: u8 = 1;
const PROGRESS_FRAME: &[u8] = &[0, 0, 0, PROGRESS, 0, 0, 0, 0, 0];
/// The shortest interval between two PROGRESS frames.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Replaces [`KEEPALIVE_TIMEOUT`] for a client that is not Flotilla's own. etcd allows 20 s.
const FOREIGN_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(30);
/// The headers that HTTP proxies add to a request.
const PROXY_HEADERS: [&str; 4] = ["forwarded", "via", "x-forwarded-for", "x-forwarded-proto"];
/// How much is read ahead of the HTTP/2 library at a time, and in total.
const READ_AHEAD_BYTES: usize = 4 * 1024;
const READ_AHEAD_BYTES_MAX: usize = 64 * 1024;

/// The other side of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Remote {
    /// A node to which this process has connected.
    Server,
    /// A node that has connected to this one.
    Node,
    /// Any gRPC client. It may not send PROGRESS frames, so it gets time for the data ahead of a ping.
    Client,
}

/// Makes a connection send a PROGRESS frame. A relay passes on the progress of its second hop with it.
#[derive(Default)]
pub struct ProgressReporter {
    /// Whether the other side is known to be a node or Flotilla's own client.
    is_own_remote: AtomicBool,
    is_due: AtomicBool,
    writer: AtomicWaker,
}

impl ProgressReporter {
    /// Tells the other side that a slow transfer has advanced, unless it may be a foreign client.
    pub fn report(&self) {
        if self.is_own_remote() {
            self.is_due.store(true, Ordering::Release);
            self.writer.wake();
        }
    }

    /// Learns from the `headers` of a request whether Flotilla's own client has opened the connection.
    pub fn identify_client(&self, headers: &http::HeaderMap) {
        if !self.is_own_remote()
            && headers.contains_key(ADDRESS_METADATA)
            && !PROXY_HEADERS.iter().any(|name| headers.contains_key(*name))
        {
            self.is_own_remote.store(true, Ordering::Release);
        }
    }

    fn is_own_remote(&self) -> bool {
        self.is_own_remote.load(Ordering::Acquire)
    }
}

/// Finds the frame headers in one direction of a connection.
struct Frames {
    header: [u8; HEADER_BYTES],
    /// The number of bytes of an incomplete header.
    filled: usize,
    /// The number of bytes before the next header.
    remaining: usize,
}

impl Frames {
    fn after(preface_bytes: usize) -> Self {
        Self { header: [u8::MAX; HEADER_BYTES], filled: 0, remaining: preface_bytes }
    }

    /// Consumes `bytes` up to the end of the next header, and returns that frame's type and flags.
    fn next_header(&mut self, bytes: &mut &[u8]) -> Option<(u8, u8)> {
        let all = *bytes;
        let (payload, rest) = all.split_at(self.remaining.min(all.len()));
        let (header, rest) = rest.split_at((HEADER_BYTES - self.filled).min(rest.len()));
        *bytes = rest;
        self.remaining -= payload.len();
        self.header[self.filled..][..header.len()].copy_from_slice(header);
        self.filled += header.len();
        if self.filled < HEADER_BYTES {
            return None;
        }
        let [high, middle, low, kind, flags, ..] = self.header;
        self.filled = 0;
        self.remaining = u32::from_be_bytes([0, high, middle, low]) as usize;
        Some((kind, flags))
    }

    fn is_within_data(&self) -> bool {
        self.remaining > 0 && self.header[3] == DATA
    }

    fn is_between_frames(&self) -> bool {
        self.remaining == 0 && self.filled == 0
    }
}

/// The socket of an HTTP/2 connection. Its reads and writes fail once the other side has fallen silent.
pub struct KeepaliveSocket<S> {
    socket: S,
    remote: Remote,
    on_progress: Box<dyn Fn() + Send>,
    sent: Frames,
    received: Frames,
    read_at: Instant,
    /// The bytes that were written, and how many of them an answered ping has shown to have arrived.
    written_bytes: u64,
    confirmed_bytes: u64,
    /// When the unanswered ping was written, and `written_bytes` at that time.
    ping: Option<(Instant, u64)>,
    /// Since when the socket has accepted nothing of a write.
    blocked_since: Option<Instant>,
    /// The start of the current interval, and the part of it that was spent within DATA frames.
    interval_start: Instant,
    receiving_time: Duration,
    reporter: Arc<ProgressReporter>,
    /// The rest of a PROGRESS frame, which must be written before anything else.
    unsent: &'static [u8],
    read_ahead: Vec<u8>,
    timer: Pin<Box<Sleep>>,
}

impl<S: Socket> KeepaliveSocket<S> {
    /// Wraps a new connection. `on_progress` is called at intervals while a slow transfer advances.
    pub fn new(socket: S, remote: Remote, on_progress: impl Fn() + Send + 'static) -> Self {
        let now = Instant::now();
        let own_preface_bytes = if remote == Remote::Server { PREFACE_BYTES } else { 0 };
        let is_own_remote = AtomicBool::new(remote != Remote::Client);
        Self {
            socket,
            remote,
            on_progress: Box::new(on_progress),
            sent: Frames::after(own_preface_bytes),
            received: Frames::after(PREFACE_BYTES - own_preface_bytes),
            read_at: now,
            written_bytes: 0,
            confirmed_bytes: 0,
            ping: None,
            blocked_since: None,
            interval_start: now,
            receiving_time: Duration::ZERO,
            reporter: Arc::new(ProgressReporter { is_own_remote, ..ProgressReporter::default() }),
            unsent: &[],
            read_ahead: Vec::new(),
            timer: Box::pin(sleep_until(now)),
        }
    }

    /// Returns the reporter through which the handlers of the connection's calls report progress.
    pub fn reporter(&self) -> Arc<ProgressReporter> {
        self.reporter.clone()
    }

    fn on_read(&mut self, mut bytes: &[u8]) {
        let now = Instant::now();
        if self.received.is_within_data() && !bytes.is_empty() {
            self.receiving_time += now - self.read_at;
        }
        self.read_at = now;
        let interval = now - self.interval_start;
        if interval >= PROGRESS_INTERVAL {
            self.interval_start = now;
            if std::mem::take(&mut self.receiving_time) >= interval / 2 {
                self.reporter.report();
                (self.on_progress)();
            }
        }
        while let Some(header) = self.received.next_header(&mut bytes) {
            match header {
                (PING, ACK) => {
                    self.confirmed_bytes = self.ping.take().map_or(self.confirmed_bytes, |(_, bytes)| bytes);
                }
                (PROGRESS, _) => (self.on_progress)(),
                _ => {}
            }
        }
    }

    fn on_written(&mut self, mut bytes: &[u8]) {
        self.written_bytes += bytes.len() as u64;
        while let Some(header) = self.sent.next_header(&mut bytes) {
            if header == (PING, 0) {
                self.ping = Some((Instant::now(), self.written_bytes));
            }
        }
    }

    /// Returns when the other side counts as dead, or `None` if nothing is expected of it.
    fn deadline(&self) -> Option<Instant> {
        let blocked = self.blocked_since.map(|since| since + KEEPALIVE_INTERVAL);
        let asked_at = self.ping.map(|(at, _)| at).or(blocked)?;
        let allowance = match self.remote {
            Remote::Client => progress::allowance(self.written_bytes - self.confirmed_bytes),
            Remote::Server | Remote::Node => Duration::ZERO,
        };
        let timeout =
            if self.reporter.is_own_remote() { KEEPALIVE_TIMEOUT } else { FOREIGN_KEEPALIVE_TIMEOUT };
        Some(asked_at.max(self.read_at + KEEPALIVE_INTERVAL) + timeout + allowance)
    }

    /// Fails if the deadline has passed, and otherwise has the task woken when it does.
    fn check_deadline(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(deadline) = self.deadline() else { return Ok(()) };
        if self.timer.deadline() != deadline {
            self.timer.as_mut().reset(deadline);
        }
        if self.timer.as_mut().poll(cx).is_pending() {
            return Ok(());
        }
        cx.waker().wake_by_ref();
        // Without budget, tokio would report that the socket has nothing to read.
        if !tokio::task::coop::has_budget_remaining() {
            return Ok(());
        }
        // The HTTP/2 library does not read while it waits to write a ping or its answer.
        let mut bytes = [0; READ_AHEAD_BYTES];
        let mut buffer = ReadBuf::new(&mut bytes);
        let has_read = Pin::new(&mut self.socket).poll_read(cx, &mut buffer)?.is_ready();
        if !has_read || buffer.filled().is_empty() || self.read_ahead.len() >= READ_AHEAD_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "keep-alive timed out"));
        }
        self.on_read(buffer.filled());
        self.read_ahead.extend_from_slice(buffer.filled());
        Ok(())
    }

    /// Polls a write or a flush, and applies the deadline.
    fn poll_output<T>(
        &mut self,
        cx: &mut Context<'_>,
        output: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let polled = output(Pin::new(&mut self.socket), cx);
        self.blocked_since = polled.is_pending().then(|| self.blocked_since.unwrap_or_else(Instant::now));
        self.check_deadline(cx)?;
        polled
    }

    fn poll_unsent(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let unsent = self.unsent;
            match ready!(self.poll_output(cx, |socket, cx| socket.poll_write(cx, unsent)))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.unsent = &unsent[written..],
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Socket> AsyncRead for KeepaliveSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.read_ahead.is_empty() {
            let length = this.read_ahead.len().min(buffer.remaining());
            buffer.put_slice(this.read_ahead.drain(..length).as_slice());
            return Poll::Ready(Ok(()));
        }
        let before = buffer.filled().len();
        if Pin::new(&mut this.socket).poll_read(cx, buffer)?.is_pending() {
            this.check_deadline(cx)?;
            return Poll::Pending;
        }
        this.on_read(&buffer.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: Socket> AsyncWrite for KeepaliveSocket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_unsent(cx))?;
        let written = ready!(this.poll_output(cx, |socket, cx| socket.poll_write_vectored(cx, slices)))?;
        let mut remaining = written;
        for slice in slices {
            let length = remaining.min(slice.len());
            this.on_written(&slice[..length]);
            remaining -= length;
        }
        Poll::Ready(Ok(written))
    }

    // The HTTP/2 library flushes whenever it has nothing more to read, and never within a header block.
    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.reporter.writer.register(cx.waker());
        if this.unsent.is_empty()
            && this.sent.is_between_frames()
            && this.reporter.is_due.swap(false, Ordering::AcqRel)
        {
            this.unsent = PROGRESS_FRAME;
        }
        ready!(this.poll_unsent(cx))?;
        this.poll_output(cx, |socket, cx| socket.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().poll_output(cx, |socket, cx| socket.poll_shutdown(cx))
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::time::{sleep, timeout};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const BUFFER_BYTES: usize = 1 << 20;

    fn frame(kind: u8, flags: u8, length: usize) -> Vec<u8> {
        let mut bytes = u32::try_from(length).unwrap().to_be_bytes()[1..].to_vec();
        bytes.extend([kind, flags]);
        bytes.resize(HEADER_BYTES + length, 0);
        bytes
    }

    /// The headers of a request from Flotilla's own client, from another, and from the former via a proxy.
    const OWN: &[&str] = &[ADDRESS_METADATA];
    const FOREIGN: &[&str] = &["user-agent"];
    const PROXIED: &[&str] = &[ADDRESS_METADATA, "x-forwarded-for"];

    /// Returns a server's socket that has read the preface and a request with `headers`, and the other end.
    async fn accept(remote: Remote, headers: &[&str]) -> (KeepaliveSocket<DuplexStream>, DuplexStream) {
        let (near, mut far) = duplex(BUFFER_BYTES);
        let mut socket = KeepaliveSocket::new(near, remote, || {});
        far.write_all(&[0; PREFACE_BYTES]).await.unwrap();
        socket.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
        let header = |name: &&str| (name.parse().unwrap(), http::HeaderValue::from_static("a"));
        socket.reporter.identify_client(&headers.iter().map(header).collect());
        (socket, far)
    }

    async fn report_progress(far: &mut DuplexStream, seconds: u64) {
        for _ in 0..seconds {
            sleep(SECOND).await;
            far.write_all(PROGRESS_FRAME).await.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unanswered_ping_fails_the_connection_only_after_silence() {
        for (remote, headers, alive, expected) in [
            (Remote::Node, OWN, 0, 4),
            (Remote::Node, OWN, 30, 34),
            (Remote::Client, OWN, 0, 12),
            (Remote::Client, FOREIGN, 0, 40),
        ] {
            let (mut socket, mut far) = accept(remote, headers).await;
            let start = Instant::now();
            socket.write_all(&[frame(DATA, 0, 512 * 1024), frame(PING, 0, 8)].concat()).await.unwrap();
            let mut received = Vec::new();
            let (read, ()) =
                tokio::join!(socket.read_to_end(&mut received), report_progress(&mut far, alive));
            assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
            assert_eq!(start.elapsed().as_secs(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn connection_may_be_silent_after_an_answered_ping() {
        let (mut socket, mut far) = accept(Remote::Node, OWN).await;
        socket.write_all(&frame(PING, 0, 8)).await.unwrap();
        for byte in frame(PING, ACK, 8) {
            far.write_u8(byte).await.unwrap();
            assert_eq!(socket.read_u8().await.unwrap(), byte);
        }
        assert!(timeout(100 * SECOND, socket.read_u8()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_writer_that_does_not_read_still_notices_progress() {
        let (mut socket, mut far) = accept(Remote::Node, OWN).await;
        let start = Instant::now();
        let data = frame(DATA, 0, BUFFER_BYTES);
        let (written, ()) = tokio::join!(socket.write_all(&data), report_progress(&mut far, 30));
        assert_eq!((written.unwrap_err().kind(), start.elapsed().as_secs()), (io::ErrorKind::TimedOut, 36));
        let mut received = vec![0; 30 * HEADER_BYTES];
        socket.read_exact(&mut received).await.unwrap();
        assert_eq!(received, PROGRESS_FRAME.repeat(30));
    }

    #[tokio::test(start_paused = true)]
    async fn only_frames_that_arrive_slowly_are_reported_and_not_to_foreign_clients() {
        for (remote, headers, chunk_bytes, reports) in [
            (Remote::Node, OWN, 1000, 0),
            (Remote::Node, OWN, 250, 6),
            (Remote::Client, OWN, 250, 6),
            (Remote::Client, FOREIGN, 250, 0),
            (Remote::Client, PROXIED, 250, 0),
        ] {
            let (mut socket, mut far) = accept(remote, headers).await;
            let mut buffer = vec![0; chunk_bytes];
            for chunk in frame(DATA, 0, 1000 - HEADER_BYTES).repeat(2).chunks(chunk_bytes) {
                sleep(SECOND).await;
                far.write_all(chunk).await.unwrap();
                socket.read_exact(&mut buffer).await.unwrap();
                socket.flush().await.unwrap();
            }
            drop(socket);
            let mut received = Vec::new();
            far.read_to_end(&mut received).await.unwrap();
            assert_eq!(received, PROGRESS_FRAME.repeat(reports));
        }
    }
}
