//! Writes the gRPC responses that are ready together with one system call.
//!
//! The HTTP/2 library writes and flushes after every DATA frame of 256 bytes or more, so the trailers of such
//! a response take a second write. And tokio runs a connection's task right after each handler that wakes it,
//! so responses to the commands of one Raft entry never share a write.
//!
//! A [`CoalescingSocket`] therefore buffers small responses until the other runnable tasks have had a turn.
//! There is no timer, so an idle node replies at once. The messages of a stream are batched by their sender,
//! and are buffered only behind a response.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker, ready};

use flotilla_env::tls::Socket;
use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The most that a connection buffers, which is one TLS record. Larger writes are not copied.
const BUFFER_BYTES_MAX: usize = 16 * 1024;
/// The position of the type in a frame, and the type with which a response begins.
const FRAME_TYPE_OFFSET: usize = 3;
const HEADERS: u8 = 1;

/// The socket of an HTTP/2 server.
///
/// A flush may succeed and leave bytes in the buffer. The task is then woken to flush again, which the HTTP/2
/// library does whenever it is polled.
pub(crate) struct CoalescingSocket<S> {
    socket: S,
    /// Has no allocation while it is empty.
    buffer: Vec<u8>,
    delay: Arc<Yield>,
}

/// A yield to the scheduler. Unlike `yield_now`, it does not end when something else wakes the task.
#[derive(Default)]
struct Yield {
    is_pending: AtomicBool,
    task: AtomicWaker,
}

impl Yield {
    fn start(self: &Arc<Self>) {
        if !self.is_pending.swap(true, Ordering::AcqRel) {
            let waker = Waker::from(self.clone());
            // The first poll hands the waker to the scheduler.
            let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
        }
    }

    fn poll_end(&self, cx: &Context<'_>) -> Poll<()> {
        self.task.register(cx.waker());
        if self.is_pending.load(Ordering::Acquire) { Poll::Pending } else { Poll::Ready(()) }
    }
}

impl Wake for Yield {
    fn wake(self: Arc<Self>) {
        self.is_pending.store(false, Ordering::Release);
        self.task.wake();
    }
}

impl<S: Socket> CoalescingSocket<S> {
    pub(crate) fn new(socket: S) -> Self {
        Self { socket, buffer: Vec::new(), delay: Arc::default() }
    }

    fn poll_drain(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut self.socket).poll_write(cx, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.buffer = self.buffer.split_off(written),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: Socket> AsyncRead for CoalescingSocket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().socket).poll_read(cx, buffer)
    }
}

impl<S: Socket> AsyncWrite for CoalescingSocket<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        if this.buffer.len() + bytes > BUFFER_BYTES_MAX {
            ready!(this.poll_drain(cx))?;
        }
        if this.buffer.is_empty() {
            // The rest of a partial write may look like a response too. Buffering it does no harm.
            let frame_type = slices.first().and_then(|slice| slice.get(FRAME_TYPE_OFFSET));
            if frame_type != Some(&HEADERS) || bytes > BUFFER_BYTES_MAX {
                return Pin::new(&mut this.socket).poll_write_vectored(cx, slices);
            }
            this.buffer.reserve(BUFFER_BYTES_MAX);
            this.delay.start();
        }
        for slice in slices {
            this.buffer.extend_from_slice(slice);
        }
        Poll::Ready(Ok(bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.buffer.is_empty() && this.delay.poll_end(cx).is_pending() {
            return Poll::Ready(Ok(()));
        }
        ready!(this.poll_drain(cx))?;
        Pin::new(&mut this.socket).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        ready!(this.poll_drain(cx))?;
        Pin::new(&mut this.socket).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex, empty, join};

    use super::*;

    const DATA: u8 = 0;

    /// Records the length of each write.
    struct Writes(Vec<usize>);

    impl AsyncWrite for Writes {
        fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
            self.get_mut().0.push(bytes.len());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    /// Writes and flushes each of `frames`, a type and a length. Returns the writes that reach the socket.
    async fn writes_for(frames: &[(u8, usize)]) -> Vec<usize> {
        let mut socket = CoalescingSocket::new(join(empty(), Writes(Vec::new())));
        for &(frame_type, bytes) in frames {
            socket.write_all(&vec![frame_type; bytes]).await.unwrap();
            socket.flush().await.unwrap();
        }
        poll_fn(|cx| {
            assert!(Pin::new(&mut socket).poll_flush(cx).is_ready());
            if socket.buffer.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        assert_eq!(socket.buffer.capacity(), 0);
        socket.socket.writer().0.clone()
    }

    #[tokio::test]
    async fn responses_and_their_trailers_share_one_write_up_to_the_limit() {
        let response = [(HEADERS, 10), (DATA, 280), (HEADERS, 10)];
        assert_eq!(writes_for(&response).await, [300]);
        assert_eq!(writes_for(&response.repeat(16)).await, [4800]);
        assert_eq!(writes_for(&[(HEADERS, 6000); 4]).await, [12_000, 12_000]);
    }

    #[tokio::test]
    async fn stream_messages_and_large_responses_are_not_buffered() {
        assert_eq!(writes_for(&[(DATA, 300); 2]).await, [300, 300]);
        assert_eq!(writes_for(&[(HEADERS, 10), (HEADERS, 20_000), (HEADERS, 10)]).await, [10, 20_000, 10]);
    }

    #[tokio::test]
    async fn partial_writes_and_a_shutdown_keep_all_bytes_in_order() {
        let (near, mut far) = duplex(1000);
        let mut socket = CoalescingSocket::new(near);
        let frames = [5000, 9000, 5000, 40_000, 3000].map(|bytes: usize| {
            [HEADERS; 4].into_iter().chain((0..251).cycle().take(bytes)).collect::<Vec<u8>>()
        });
        let write = async {
            for frame in &frames {
                socket.write_all(frame).await.unwrap();
            }
            socket.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        tokio::join!(write, far.read_to_end(&mut received)).1.unwrap();
        assert_eq!(received, frames.concat());
    }
}
