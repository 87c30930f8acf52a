//! Plain and TLS connections, with the reads and writes that suit a WebSocket.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::io::Errno;
use rustix::net::{SendFlags, send};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::edge::tls;

/// A connection that can be reset.
pub(in crate::edge) trait Reset {
    /// Makes the drop of the connection discard what is unsent. Otherwise the kernel keeps that for minutes, for a client
    /// that does not read. Azure's Python SDK doesn't resume after a reset, so this is only for a session that is over.
    fn reset_on_drop(&self);
}

impl Reset for PlainStream {
    fn reset_on_drop(&self) {
        // If this fails, the connection is closed as usual.
        let _ = self.0.set_zero_linger();
    }
}

impl Reset for TlsStream {
    fn reset_on_drop(&self) {
        let _ = self.0.tcp().set_zero_linger();
    }
}

/// A connection with simulated faults is only closed.
impl<R, W> Reset for tokio::io::Join<R, W> {
    fn reset_on_drop(&self) {}
}

/// A TCP connection. It tries each write immediately, and looks at its readiness only if the write would block. The
/// send buffer nearly always has space, so a write usually costs only the system call.
pub(super) struct PlainStream(pub TcpStream);

impl AsyncRead for PlainStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for PlainStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        // A Rust program ignores `SIGPIPE`, so no flag is needed for a connection that the client has closed.
        match send(&self.0, bytes, SendFlags::empty()) {
            Err(Errno::WOULDBLOCK) => Pin::new(&mut self.0).poll_write(context, bytes),
            result => Poll::Ready(result.map_err(io::Error::from)),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(context, slices)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

/// A TLS connection whose reads return all records that have arrived.
pub(super) struct TlsStream(pub Box<tls::Stream>);

impl AsyncRead for TlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let stream = &mut *self.0;
        ready!(Pin::new(&mut *stream).poll_read(context, buffer))?;
        // One read returns a single TLS record, and most clients send one record per message. Also take any
        // other TLS records that have arrived, so that their requests reach the engine together.
        stream.read_decrypted(buffer);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TlsStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0).poll_write_vectored(context, slices)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0).poll_shutdown(context)
    }
}
