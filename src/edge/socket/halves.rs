//! Splits a TLS connection into a read half and a write half.
//!
//! The halves share the TLS state behind a mutex, which is held only during non-blocking I/O calls. Each
//! half's task is woken for its own direction.

use std::io::{self, Read as _};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::edge::tls::Stream;

type Shared = Arc<Mutex<Stream>>;

/// The read half of a TLS connection.
pub(super) struct TlsReadHalf(Shared);

/// The write half of a TLS connection. TLS buffers output, so the caller must flush after its last write.
pub(super) struct TlsWriteHalf(Shared);

/// Splits `stream` into its two halves.
pub(super) fn split(stream: Stream) -> (TlsReadHalf, TlsWriteHalf) {
    let shared = Arc::new(Mutex::new(stream));
    (TlsReadHalf(Arc::clone(&shared)), TlsWriteHalf(shared))
}

impl AsyncRead for TlsReadHalf {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut stream = self.0.lock();
        ready!(Pin::new(&mut *stream).poll_read(context, buffer))?;
        // One read returns a single TLS record, and most clients send one record per message. Also take any
        // other records that have arrived, so that they join the same batch.
        let (_, session) = stream.get_mut();
        while let Ok(bytes @ 1..) = session.reader().read(buffer.initialize_unfilled()) {
            buffer.advance(bytes);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for TlsWriteHalf {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.lock()).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.lock()).poll_shutdown(context)
    }
}
