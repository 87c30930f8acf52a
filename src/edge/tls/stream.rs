//! A TLS connection that holds at most one unsent record, whose size [`WriteSize`] limits.

use std::io::{self, IoSlice, Read as _};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use crate::edge::write_size::WriteSize;

/// A TLS connection. It buffers output, so the writer must flush after its last write.
pub struct Stream {
    stream: TlsStream<TcpStream>,
    /// The size of the unsent record. It is small if there is none.
    record_size: WriteSize,
}

impl Stream {
    pub(super) fn new(stream: TlsStream<TcpStream>) -> Self {
        Self {
            stream,
            record_size: WriteSize::SMALL,
        }
    }

    /// Returns the underlying TCP connection.
    pub fn tcp(&self) -> &TcpStream {
        self.stream.get_ref().0
    }

    /// Fills `buffer` from the records that have already been decrypted.
    pub fn read_decrypted(&mut self, buffer: &mut ReadBuf<'_>) {
        let (_, session) = self.stream.get_mut();
        while let Ok(bytes @ 1..) = session.reader().read(buffer.initialize_unfilled()) {
            buffer.advance(bytes);
        }
    }

    fn has_unsent_record(&self) -> bool {
        self.stream.get_ref().1.wants_write()
    }

    /// Sends the unsent record, and then calls `write`, which has `bytes` to write.
    fn poll_write_records(
        &mut self,
        context: &mut Context<'_>,
        bytes: usize,
        write: impl FnOnce(Pin<&mut TlsStream<TcpStream>>, &mut Context<'_>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if self.has_unsent_record() {
            ready!(Pin::new(&mut *self).poll_flush(context))?;
        }
        if bytes > self.record_size.bytes() {
            self.record_size = WriteSize::largest();
        }
        let (_, session) = self.stream.get_mut();
        session.set_buffer_limit(Some(self.record_size.bytes()));
        let result = write(Pin::new(&mut self.stream), context);
        if !self.has_unsent_record() {
            self.record_size = WriteSize::SMALL;
        }
        result
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_records(context, bytes.len(), |stream, context| {
            stream.poll_write(context, bytes)
        })
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes = slices.iter().map(|slice| slice.len()).sum();
        self.poll_write_records(context, bytes, |stream, context| {
            stream.poll_write_vectored(context, slices)
        })
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.record_size = WriteSize::SMALL;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
