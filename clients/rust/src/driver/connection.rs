//! The current socket, the pauses between attempts to connect, and the reason why the last socket or attempt
//! ended.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use oncewire_protocol::client::{Frame, Input, SocketId};
use oncewire_protocol::wire::ReconnectionToken;
use tokio::time::Instant;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;

use crate::event::Direction;
use crate::socket::{Dialer, Resume, Socket, SocketEvent};

/// The pause before an attempt to connect is random, between zero and a bound. That bound grows by this much
/// with each failed attempt, up to `BACKOFF_MAX`.
const BACKOFF_STEP: Duration = Duration::from_millis(100);
/// The upper bound of the pause before an attempt to connect.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

pub(crate) type FrameCallback = Box<dyn FnMut(Direction, &[u8]) + Send>;

pub(super) struct Connection {
    dialer: Arc<Dialer>,
    /// The id that the protocol's state machine has given to `socket`.
    id: Option<SocketId>,
    /// The socket that is open or still connecting, if any.
    socket: Option<Socket>,
    /// True once the gateway has accepted the session on this socket.
    is_established: bool,
    /// The number of attempts since a socket was last established.
    attempts: u32,
    /// See `Builder::keep_url_for`.
    keep_url_for: Duration,
    /// Since when the attempts to resume have used the same URL, and the random factor, from 1 to 2, by which this
    /// wait is longer than `keep_url_for`.
    url_wait: Option<(Instant, f64)>,
    /// Why the last socket or attempt ended, as human-readable text.
    pub reason: String,
    /// True if `reason` says why the gateway has ended the session. The client still tries to resume, and is
    /// refused with a less informative reason, which must not overwrite `reason`.
    is_reason_final: bool,
    /// The text of the `disconnected` message, in which the gateway says why it is about to close this
    /// socket.
    pub disconnect_message: Option<String>,
    on_frame: Option<FrameCallback>,
}

impl Connection {
    pub fn new(
        dialer: Arc<Dialer>,
        keep_url_for: Duration,
        on_frame: Option<FrameCallback>,
    ) -> Self {
        Self {
            dialer,
            id: None,
            socket: None,
            is_established: false,
            attempts: 0,
            keep_url_for,
            url_wait: None,
            reason: String::new(),
            is_reason_final: false,
            disconnect_message: None,
            on_frame,
        }
    }

    pub fn id(&self) -> Option<SocketId> {
        self.id
    }

    /// Returns true if the gateway has accepted the session on the current socket.
    pub fn is_established(&self) -> bool {
        self.is_established
    }

    /// See [`Socket::is_upgrading`].
    pub fn is_upgrading(&self) -> bool {
        self.socket.as_ref().is_some_and(Socket::is_upgrading)
    }

    /// Starts to open the socket `id`. The first attempt, and the first after an established socket, start at
    /// once. Each further attempt starts after a random pause, so that the clients of a failed gateway do not
    /// return all at once.
    pub fn dial(&mut self, id: SocketId, resume: Option<Resume>) {
        let delay = BACKOFF_STEP
            .saturating_mul(self.attempts)
            .min(BACKOFF_MAX)
            .mul_f64(rand::random());
        self.attempts = self.attempts.saturating_add(1);
        self.id = Some(id);
        let should_keep_url = resume.is_some() && !self.take_url_turn();
        self.socket = Some(self.dialer.dial(delay, resume, should_keep_url));
    }

    /// Returns true if this attempt to resume may ask for a new URL. The wait then starts again.
    fn take_url_turn(&mut self) -> bool {
        let (since, factor) = *self
            .url_wait
            .get_or_insert_with(|| (Instant::now(), rand::random_range(1.0..2.0)));
        let is_due = since.elapsed().div_f64(factor) >= self.keep_url_for;
        if is_due {
            self.url_wait = None;
        }
        is_due
    }

    pub fn on_established(&mut self) {
        self.is_established = true;
        self.attempts = 0;
        self.url_wait = None;
        self.is_reason_final = false;
    }

    /// Drops the socket without a close frame. Records `reason`, unless `is_reason_final` is set.
    pub fn drop_socket(&mut self, reason: &str) {
        if !self.is_reason_final {
            self.reason = reason.to_owned();
        }
        self.id = None;
        self.socket = None;
        self.is_established = false;
        self.disconnect_message = None;
    }

    /// Drops a socket that was closed or lost, and records the reason. `frame` is the peer's close frame, if
    /// it sent one.
    pub fn on_closed(&mut self, frame: Option<&CloseFrame>) {
        let Some(frame) = frame else {
            return self.drop_socket("the connection dropped");
        };
        let explanation = self
            .disconnect_message
            .take()
            .unwrap_or_else(|| frame.reason.to_string());
        self.drop_socket(
            format!("the gateway closed with code {}. {explanation}", frame.code).trim_end(),
        );
        // With these codes the gateway has ended the session: at the application's request (1000), or because
        // of a frame that has the wrong type (1003), is invalid (1007) or is too large (1009).
        self.is_reason_final |= matches!(u16::from(frame.code), 1000 | 1003 | 1007 | 1009);
    }

    /// Queues a frame, unless its socket is gone.
    pub fn send(&mut self, id: SocketId, frame: Frame) {
        if self.id == Some(id)
            && let Some(socket) = &mut self.socket
        {
            if let Some(on_frame) = &mut self.on_frame {
                on_frame(Direction::Sent, &frame.data);
            }
            socket.send(frame);
        }
    }

    /// Passes a received frame to the `on_frame` callback, if there is one. `token` is the reconnection token
    /// in the frame, if any, and is replaced by `***`.
    pub fn report_frame(&mut self, frame: &[u8], token: Option<&ReconnectionToken>) {
        let Some(on_frame) = &mut self.on_frame else {
            return;
        };
        let token = token.map_or("", |token| &token.0).as_bytes();
        if !token.is_empty()
            && let Some(start) = frame.windows(token.len()).position(|part| part == token)
        {
            let redacted = [&frame[..start], b"***", &frame[start + token.len()..]].concat();
            on_frame(Direction::Received, &redacted);
        } else {
            on_frame(Direction::Received, frame);
        }
    }

    pub fn poll(&mut self, context: &mut Context<'_>) -> Poll<(SocketId, SocketEvent)> {
        match self.id.zip(self.socket.as_mut()) {
            Some((id, socket)) => socket.poll(context).map(|event| (id, event)),
            None => Poll::Pending,
        }
    }

    /// Returns the input that reports the peer's activity since the last call, if there was any.
    pub fn take_traffic(&mut self) -> Option<Input> {
        self.socket.as_mut()?.take_traffic(self.id?)
    }

    /// Closes the socket with code 1000, which makes the gateway end the session. Does nothing if no socket
    /// is open.
    pub async fn close(&mut self) {
        if let Some(socket) = self.socket.take() {
            socket.close().await;
        }
    }
}
