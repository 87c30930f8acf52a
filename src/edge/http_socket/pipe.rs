//! The two byte streams between a socket's task and the client's requests.
//!
//! A pipe holds at most one request's worth in each direction. Output waits in the session's outbox until a poll is there to take it, so the outbox's
//! limits apply to it, and a newer `latest` value still replaces it. A send waits until the previous one has been read.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::io::ReadBuf;
use tokio::time::timeout;

use super::exchange::{CHUNK_BYTES_MAX, WAIT_MAX};

/// The most output that a pipe takes between two polls, in bytes. A few small messages then don't block the writer.
const UNPOLLED_BYTES_MAX: usize = 2 * 1024;
/// The time that even a poll without a wait gives a writer that has more to write.
const WRITER_WAIT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Pipe {
    state: Mutex<State>,
    reader: AtomicWaker,
    writer: AtomicWaker,
    poller: AtomicWaker,
    sender: AtomicWaker,
}

#[derive(Default)]
struct State {
    input: Bytes,
    sends: Requests,
    output: Vec<u8>,
    polls: Requests,
    /// True from a write until the next flush, so that a poll takes all of a burst.
    is_writing: bool,
    /// True once the last output has been written.
    is_shut_down: bool,
    is_closed: bool,
}

/// The requests of one direction.
#[derive(Default)]
struct Requests {
    /// The bytes that they have carried.
    offset: u64,
    is_running: bool,
}

impl Requests {
    /// Returns false if a request with `offset` is not the next one.
    fn begin(&mut self, offset: u64) -> bool {
        !std::mem::replace(&mut self.is_running, true) && offset == self.offset
    }

    fn end(&mut self, bytes: usize) {
        self.offset += bytes as u64;
        self.is_running = false;
    }
}

/// The side of the client's requests. After a cancelled call, the next one of its kind closes the pipe.
impl Pipe {
    /// Returns the output after `offset`, which is empty if there is none within `wait`. Returns `None` if the pipe is
    /// closed, which a request out of turn causes.
    pub(super) async fn poll(&self, offset: u64, mut wait: Duration) -> Option<Vec<u8>> {
        let is_in_turn = {
            let mut state = self.state.lock();
            if state.is_writing {
                wait = wait.max(WRITER_WAIT);
            }
            state.polls.begin(offset)
        };
        if !is_in_turn {
            self.close();
            return None;
        }
        self.writer.wake();
        let _ = timeout(wait, poll_fn(|context| self.poll_output(context))).await;
        let mut state = self.state.lock();
        if state.is_closed && state.output.is_empty() {
            return None;
        }
        let output = std::mem::take(&mut state.output);
        state.polls.end(output.len());
        let is_last = state.is_shut_down;
        drop(state);
        // Don't wait for the answer to the close frame. It can't arrive at a gateway that has stopped listening.
        if is_last {
            self.close();
        }
        Some(output)
    }

    fn poll_output(&self, context: &Context<'_>) -> Poll<()> {
        let state = self.state.lock();
        let is_complete = !state.output.is_empty() && !state.is_writing;
        if is_complete || state.output.len() == CHUNK_BYTES_MAX || state.is_closed {
            return Poll::Ready(());
        }
        self.poller.register(context.waker());
        Poll::Pending
    }

    /// Adds the input after `offset`. Returns false if the pipe is closed, which a request out of turn causes, or one that
    /// has waited for `WAIT_MAX`.
    pub(super) async fn send(&self, offset: u64, input: Bytes) -> bool {
        let is_in_turn = self.state.lock().sends.begin(offset);
        let room = poll_fn(|context| self.poll_room(context));
        if !is_in_turn || timeout(WAIT_MAX, room).await.is_err() {
            self.close();
        }
        let mut state = self.state.lock();
        if state.is_closed {
            return false;
        }
        state.sends.end(input.len());
        state.input = input;
        drop(state);
        self.reader.wake();
        true
    }

    fn poll_room(&self, context: &Context<'_>) -> Poll<()> {
        let state = self.state.lock();
        if state.input.is_empty() || state.is_closed {
            return Poll::Ready(());
        }
        self.sender.register(context.waker());
        Poll::Pending
    }

    /// Ends both streams, like a lost connection. The reader still gets the input that was accepted.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        for waker in [&self.reader, &self.writer, &self.poller, &self.sender] {
            waker.wake();
        }
    }
}

/// The side of the socket's task, as in `AsyncRead` and `AsyncWrite`.
impl Pipe {
    pub(super) fn poll_read(&self, context: &Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if state.input.is_empty() && !state.is_closed {
            self.reader.register(context.waker());
            return Poll::Pending;
        }
        let bytes = state.input.len().min(buffer.remaining());
        buffer.put_slice(&state.input[..bytes]);
        state.input.advance(bytes);
        if state.input.is_empty() {
            // This frees the allocation, and its charge.
            state.input = Bytes::new();
            drop(state);
            self.sender.wake();
        }
        Poll::Ready(())
    }

    pub(super) fn poll_write(
        &self,
        context: &Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.state.lock();
        if state.is_closed {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        state.is_writing = true;
        let before = state.output.len();
        let wanted = before + slices.iter().map(|slice| slice.len()).sum::<usize>();
        if before == CHUNK_BYTES_MAX || (!state.polls.is_running && wanted > UNPOLLED_BYTES_MAX) {
            self.writer.register(context.waker());
            return Poll::Pending;
        }
        let after = wanted.min(CHUNK_BYTES_MAX);
        state.output.reserve(after - before);
        for slice in slices {
            let bytes = slice.len().min(after - state.output.len());
            state.output.extend_from_slice(&slice[..bytes]);
        }
        drop(state);
        if after == CHUNK_BYTES_MAX {
            self.poller.wake();
        }
        Poll::Ready(Ok(after - before))
    }

    pub(super) fn flush(&self) {
        let was_writing = std::mem::take(&mut self.state.lock().is_writing);
        if was_writing {
            self.poller.wake();
        }
    }

    /// Completes once a poll has taken the last output.
    pub(super) fn poll_shutdown(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        state.is_shut_down = true;
        let is_done = state.is_closed || state.output.is_empty();
        self.writer.register(context.waker());
        drop(state);
        if is_done {
            self.close();
            return Poll::Ready(());
        }
        self.flush();
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Waker;

    use futures_util::FutureExt as _;
    use tokio::time::Instant;

    use super::*;

    fn write(pipe: &Pipe, bytes: &[u8]) -> Option<usize> {
        let context = Context::from_waker(Waker::noop());
        match pipe.poll_write(&context, &[IoSlice::new(bytes)]) {
            Poll::Ready(written) => Some(written.unwrap()),
            Poll::Pending => None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn much_output_is_taken_only_while_a_poll_waits() {
        let pipe = Pipe::default();
        let large = vec![1; 2 * CHUNK_BYTES_MAX];
        assert_eq!(write(&pipe, &[0; 10]), Some(10));
        assert_eq!(write(&pipe, &large), None);
        let mut poll = pin!(pipe.poll(0, Duration::ZERO));
        assert_eq!((&mut poll).now_or_never(), None, "the writer has more");
        assert_eq!(write(&pipe, &large), Some(CHUNK_BYTES_MAX - 10));
        assert_eq!(write(&pipe, &large), None);
        assert_eq!(poll.await.unwrap().len(), CHUNK_BYTES_MAX);
        assert_eq!(write(&pipe, &large), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_send_that_is_never_read_closes_the_pipe() {
        let pipe = Pipe::default();
        assert!(pipe.send(0, "one".into()).await);
        let started_at = Instant::now();
        assert!(!pipe.send(3, "two".into()).await);
        assert_eq!(started_at.elapsed(), WAIT_MAX);
        assert_eq!(pipe.poll(0, WAIT_MAX).await, None);
    }
}
