//! Waiting for sockets and reading from them, with one read per readiness, for both ends.
//!
//! mio reports a socket only when something new arrives. A read that does not fill the buffer has taken all the
//! data, so no second read is needed to see it block. If more may be waiting, the socket is registered again.

use std::io::{self, Read as _};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::Duration;

use anyhow::Result;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use crate::frame::FRAME_BYTES_MAX;

/// The maximum number of sockets that one wait reports. The next wait reports the rest.
const EVENTS_MAX: usize = 1024;

/// A set of sockets, each with a token of the caller's choice.
pub struct Poller {
    poll: Poll,
    events: Events,
}

/// A socket that is readable or closed. It is reported once, so it must be passed to [`ReadBuffer::receive`].
#[derive(Clone, Copy)]
pub struct Ready {
    /// The token that the socket was added with.
    pub token: usize,
    is_closed: bool,
}

impl Poller {
    /// An empty set.
    ///
    /// # Errors
    /// Fails if file descriptors run out.
    pub fn new() -> Result<Self> {
        Ok(Self {
            poll: Poll::new()?,
            events: Events::with_capacity(EVENTS_MAX),
        })
    }

    /// Adds a nonblocking socket; it leaves the set when it is closed.
    ///
    /// # Errors
    /// Out of kernel memory.
    pub fn add(&self, socket: &impl AsRawFd, token: usize) -> Result<()> {
        let source = &mut SourceFd(&socket.as_raw_fd());
        Ok(self
            .poll
            .registry()
            .register(source, Token(token), Interest::READABLE)?)
    }

    /// Waits until a socket is readable or closed, or until `timeout` if there is one. Replaces the contents
    /// of `ready` with those sockets.
    ///
    /// # Errors
    /// The kernel refuses the wait.
    pub fn wait(&mut self, timeout: Option<Duration>, ready: &mut Vec<Ready>) -> Result<()> {
        ready.clear();
        match self.poll.poll(&mut self.events, timeout) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            Err(error) => return Err(error.into()),
        }
        let events = self.events.iter();
        ready.extend(events.map(|event| Ready {
            token: event.token().0,
            is_closed: event.is_read_closed(),
        }));
        Ok(())
    }

    /// Sleeps until [`Poller::wait`] has a socket to report, or until `timeout`. On Linux, this timeout is exact,
    /// whereas that of `wait` is rounded up to milliseconds.
    ///
    /// # Errors
    /// The kernel refuses the wait.
    pub fn sleep(&self, timeout: Duration) -> Result<()> {
        let sockets = PollFd::new(self.poll.registry(), PollFlags::IN);
        match poll(&mut [sockets], Some(&Timespec::try_from(timeout)?)) {
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Makes the next wait report `socket` again if it is still readable or closed.
    fn rearm(&self, socket: &TcpStream, token: usize) -> io::Result<()> {
        self.poll.registry().reregister(
            &mut SourceFd(&socket.as_raw_fd()),
            Token(token),
            Interest::READABLE,
        )
    }
}

/// One buffer for all sockets of a thread. A socket keeps only the beginning of a frame that is not complete yet.
pub struct ReadBuffer(Box<[u8]>);

/// The result of a read.
pub enum Received<'a> {
    /// The remainder of the previous read, followed by the new bytes.
    Bytes(&'a mut [u8]),
    /// The read would block.
    Nothing,
    /// The peer closed or reset the connection.
    Closed,
}

impl ReadBuffer {
    /// Creates a buffer that holds the longest remainder plus the longest frame.
    pub fn new() -> Self {
        Self(vec![0; 2 * FRAME_BYTES_MAX].into())
    }

    /// Reads once from `socket`, which `poller` reported as `ready`. `remainder` is what the caller left
    /// unconsumed the last time, less than [`FRAME_BYTES_MAX`]; it is emptied when bytes are returned.
    ///
    /// # Errors
    /// Returns any socket error other than a closed connection.
    pub fn receive(
        &mut self,
        poller: &Poller,
        ready: Ready,
        mut socket: &TcpStream,
        remainder: &mut Vec<u8>,
    ) -> Result<Received<'_>> {
        let kept = remainder.len();
        match socket.read(&mut self.0[kept..]) {
            Ok(0) => Ok(Received::Closed),
            Ok(read) => {
                if ready.is_closed || kept + read == self.0.len() {
                    poller.rearm(socket, ready.token)?;
                }
                self.0[..kept].copy_from_slice(remainder);
                remainder.clear();
                Ok(Received::Bytes(&mut self.0[..kept + read]))
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(Received::Nothing),
            Err(error) if is_peer_gone(&error) => Ok(Received::Closed),
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns true if the error means that the peer closed or reset the connection.
pub fn is_peer_gone(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset
    )
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::TcpListener;

    use super::*;

    /// Sends `length` bytes and closes the socket before the first wait, so that nothing new arrives later.
    /// Returns the number of bytes that are received before the close, with a buffer of 16 bytes.
    fn received_before_close(length: usize) -> usize {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        listener
            .accept()
            .unwrap()
            .0
            .write_all(&vec![0; length])
            .unwrap();
        socket.set_nonblocking(true).unwrap();
        let mut poller = Poller::new().unwrap();
        let mut buffer = ReadBuffer(Box::new([0; 16]));
        poller.add(&socket, 7).unwrap();
        let mut ready = Vec::new();
        let mut received = 0;
        loop {
            poller
                .wait(Some(Duration::from_secs(60)), &mut ready)
                .unwrap();
            let &[event] = ready.as_slice() else {
                panic!("the socket is not reported again")
            };
            match buffer
                .receive(&poller, event, &socket, &mut Vec::new())
                .unwrap()
            {
                Received::Bytes(bytes) => received += bytes.len(),
                Received::Nothing => {}
                Received::Closed => return received,
            }
        }
    }

    #[test]
    fn a_sleep_ends_when_a_socket_is_readable_and_leaves_the_socket_to_the_next_wait() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut peer, _) = listener.accept().unwrap();
        let mut poller = Poller::new().unwrap();
        poller.add(&socket, 7).unwrap();
        let mut ready = Vec::new();

        poller.sleep(Duration::from_micros(100)).unwrap();
        poller.wait(Some(Duration::ZERO), &mut ready).unwrap();
        assert!(ready.is_empty());

        peer.write_all(b"x").unwrap();
        poller.sleep(Duration::from_secs(3600)).unwrap();
        poller.wait(Some(Duration::ZERO), &mut ready).unwrap();
        assert_eq!(ready[0].token, 7);
    }

    #[test]
    fn a_socket_is_reported_until_its_data_and_its_close_are_read() {
        for length in [0, 5, 16, 40] {
            assert_eq!(received_before_close(length), length);
        }
    }
}
