//! An open TLS connection, which lasts only as long as both certificates are valid.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustls::pki_types::{CertificateDer, ServerName};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio::net::TcpStream;

use crate::{Certificate, Tls, now_ms};

/// rustls reads 4 KiB at a time, which would take four system calls for each record of a large message.
const READ_BUFFER_BYTES: usize = 32 * 1024;

/// A connection with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

/// Returns `socket` with a read buffer that suits large messages.
pub fn buffered(socket: TcpStream) -> BufReader<TcpStream> {
    BufReader::with_capacity(READ_BUFFER_BYTES, socket)
}

/// A connection whose reads fail once either side's certificate has expired or the other's is no longer
/// trusted. Keep-alive pings cause reads on an idle connection too.
pub(crate) struct Verified<S> {
    pub stream: S,
    pub tls: Tls,
    /// The generation of `tls` against which `chain` was last verified.
    pub generation: u64,
    pub chain: Vec<CertificateDer<'static>>,
    pub not_after_ms: u64,
    /// The host that was dialed, or `None` if the other side is a client.
    pub host: Option<ServerName<'static>>,
}

impl<S> Verified<S> {
    fn check(&mut self) -> io::Result<()> {
        let closed = |reason| io::Error::new(io::ErrorKind::ConnectionAborted, reason);
        let now_ms = now_ms();
        if now_ms >= self.not_after_ms {
            return Err(closed("the other side's certificate has expired"));
        }
        // A connection that was opened before the last renewal would outlive the new certificate. A leader
        // that no client can reach would then keep its followers from electing another.
        if self.tls.has_expired(now_ms) {
            return Err(closed("this process's certificate has expired"));
        }
        let generation = self.tls.generation();
        if generation != self.generation {
            let verified = self.tls.loaded().verify(&self.chain, self.host.as_ref());
            verified.map_err(|_| closed("the other side's certificate is no longer trusted"))?;
            let server = self.chain.first().filter(|_| self.host.is_some());
            if server
                .is_some_and(|der| Certificate::from_der(der).is_ok_and(|it| self.tls.refuses_server(&it)))
            {
                return Err(closed("the server was removed, or its certificate was revoked"));
            }
            self.generation = generation;
        }
        Ok(())
    }
}

impl<S: Socket> AsyncRead for Verified<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buffer.filled().len();
        ready!(Pin::new(&mut this.stream).poll_read(cx, buffer))?;
        Poll::Ready(this.check().inspect_err(|_| buffer.set_filled(before)))
    }
}

impl<S: Socket> AsyncWrite for Verified<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write(cx, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
