//! The session of the `client`, `send` and `listen` commands. It connects the *protocol client* (`Client`), a
//! state machine that does no I/O, to a real socket and a real clock.
//!
//! A lost session is an error here. Azure's client SDKs silently open a new one, but a script needs to know
//! that it may have missed messages.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use hyper::StatusCode;
use oncewire::http::tls_config;
use oncewire_protocol::client::{
    Client, ClientSettings, ClientTime, Input, Outcome, Output, Recovery, RequestError, SocketId,
};
use oncewire_protocol::wire::{
    AckId, ConnectionId, Downstream, Encoding, FrameKind, Message, ServerMessage, Upstream, UserId,
    decode_downstream,
};
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_tungstenite::tungstenite::Utf8Bytes;

use super::input::LINE_BYTES_MAX;
use super::socket::{DialError, Socket, SocketEvent};
use super::target::{ConnectionArgs, Target};
use crate::failure::{Failure, usage_failure};

/// An event reported by a session.
pub enum Event {
    /// A new session has opened. `display_url` is the URL without its token.
    Connected { display_url: String, connection_id: ConnectionId, user_id: Option<UserId> },
    /// A new (not duplicate) message, and the frame that carried it.
    Message(Message, Utf8Bytes),
    /// The outcome of a request. The error text says if the request may still have been executed.
    Outcome(AckId, Result<(), String>),
    /// A status message for the user.
    Notice(String),
}

/// A failure to open or keep a session.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    /// The session could not be opened.
    #[error("can't connect to {display_url}: {reason}{advice}")]
    Connect { display_url: String, reason: String, advice: &'static str },
    /// The session was closed by the gateway or could not be resumed.
    #[error("the session is lost, so messages may be missing: {0}")]
    Lost(String),
}

/// A reliable session that resumes on a new socket when its socket is lost.
pub struct Session {
    /// If true, each frame that is sent or received is reported as an [`Event::Notice`].
    pub shows_frames: bool,
    /// If true, a notice precedes the outcome of each request that the gateway has answered with `Duplicate`.
    pub shows_duplicates: bool,
    client: Client,
    /// The gateway's address and credentials.
    target: Target,
    /// The client URL without its query, which contains the token.
    display_url: String,
    tls: Option<TlsConnector>,
    /// The current socket or connection attempt, with the id that the protocol client gave it.
    socket: Option<(SocketId, Socket)>,
    /// Events not yet returned by `next`. The socket is not read until this queue is empty.
    events: VecDeque<Result<Event, SessionError>>,
    /// The instant that is time zero on the protocol client's clock.
    started_at: Instant,
    /// How long to keep trying to connect or resume.
    retry_window: Duration,
    /// The time after which no further attempt to open a new session is started.
    connect_deadline: Instant,
    /// True while retrying to connect or resume, so that the user is notified only once.
    is_retrying: bool,
    /// The gateway's close reason, or the error from the last connection attempt.
    disconnect_reason: Option<String>,
    /// The latest text frame, kept so that `--json` can print a message exactly as it arrived.
    last_frame: Utf8Bytes,
}

impl Session {
    /// Creates a session that connects when [`Session::next`] is called.
    ///
    /// # Errors
    /// Fails if the connection flags in `args` are invalid.
    pub fn new(args: &ConnectionArgs) -> Result<Self, Failure> {
        let target = Target::new(args)?;
        let url = target.url()?;
        let tls = (url.scheme() == "wss")
            .then(|| tls_config(args.tls_ca.as_deref()))
            .transpose()
            .map_err(usage_failure)?;
        let settings = ClientSettings {
            recovery_window_ms: u64::from(args.retry_seconds) * 1000,
            connect_retry_ms: 250,
            // Detect a dead socket before the gateway expires the session.
            ping_interval_ms: Some(10_000),
            idle_timeout_ms: Some(30_000),
            // Leave room for a request with the longest input line. JSON escaping can expand each of its
            // bytes to six.
            pending_bytes_max: 7 * LINE_BYTES_MAX,
            ..ClientSettings::default()
        };
        let mut session = Self {
            shows_frames: false,
            shows_duplicates: false,
            retry_window: Duration::from_millis(settings.recovery_window_ms),
            client: Client::new(settings),
            target,
            display_url: url.origin().ascii_serialization() + url.path(),
            tls: tls.map(|config| Arc::new(config).into()),
            socket: None,
            events: VecDeque::new(),
            started_at: Instant::now(),
            connect_deadline: Instant::now(),
            is_retrying: false,
            disconnect_reason: None,
            last_frame: Utf8Bytes::default(),
        };
        session.connect();
        Ok(session)
    }

    /// Opens a new session if there is none, and rejoins the previous session's groups.
    pub fn connect(&mut self) {
        self.connect_deadline = Instant::now() + self.retry_window;
        self.handle(Input::Start);
    }

    /// Returns true if a session exists, even if its socket is disconnected.
    pub fn is_open(&self) -> bool {
        self.client.connection_id().is_some()
    }

    /// Returns true if no request is pending and all events have been returned.
    pub fn is_idle(&self) -> bool {
        self.client.pending_requests() == 0 && self.events.is_empty()
    }

    /// Returns an unused ack id.
    pub fn next_ack_id(&mut self) -> AckId {
        self.client.allocate_ack_id()
    }

    /// Sends a request. A request with an ack id is resent until it has an outcome.
    ///
    /// # Errors
    /// Fails if the protocol client refuses the request, for example because too many are pending.
    pub fn request(&mut self, request: Upstream) -> Result<(), RequestError> {
        self.client.request(self.now(), request)?;
        self.process_outputs();
        Ok(())
    }

    /// Drops the socket as a failing network would.
    pub fn drop_socket(&mut self) {
        if let Some((socket, _)) = self.socket.take() {
            self.handle(Input::Closed { socket, code: None });
        }
    }

    /// Waits for the next event. Cancel safe.
    ///
    /// A returned message is not acknowledged until this method is called again.
    ///
    /// # Errors
    /// Fails if the session cannot be opened or is lost. It then stays idle until [`Session::connect`].
    pub async fn next(&mut self) -> Result<Event, SessionError> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return event;
            }
            let deadline =
                self.client.poll_timeout().map(|time| self.started_at + Duration::from_millis(time.0));
            let next_event = poll_fn(|context| match &mut self.socket {
                Some((id, socket)) => socket.poll(context).map(|event| (*id, event)),
                None => Poll::Pending,
            });
            let event = match deadline {
                Some(deadline) => tokio::time::timeout_at(deadline, next_event).await.ok(),
                None => Some(next_event.await),
            };
            if let Some((socket, event)) = event {
                self.handle_socket_event(socket, event);
            }
            // Run the timers after socket events too, so that a busy socket cannot starve them.
            self.handle(Input::Timeout);
        }
    }

    /// Ends the session by closing its socket. Without an open socket, the session is left to expire.
    pub async fn close(self) {
        if let Some((_, socket)) = self.socket {
            socket.close().await;
        }
    }

    fn handle_socket_event(&mut self, socket: SocketId, event: SocketEvent) {
        match event {
            SocketEvent::Opened => self.handle(Input::Opened { socket }),
            SocketEvent::Text(frame) => self.receive(socket, frame),
            SocketEvent::Failed(error) => {
                (self.socket, self.disconnect_reason) = (None, Some(error.to_string()));
                if !self.is_open() {
                    match self.advice_for(&error) {
                        Some(advice) => return self.fail_connect(advice),
                        None => {
                            self.notify_retry_once(&format!("the gateway is busy ({error}); trying again"))
                        }
                    }
                }
                self.handle(Input::ConnectFailed { socket });
            }
            SocketEvent::Closed(frame) => {
                self.socket = None;
                if let Some(frame) = &frame {
                    self.disconnect_reason =
                        Some(format!("the gateway closed with code {}. {}", frame.code, frame.reason));
                }
                match frame.map(|frame| u16::from(frame.code)) {
                    // With these codes (normal closure, and an unsupported, invalid or oversized message),
                    // the gateway has ended the session. A resume would be refused, and the user would see
                    // that refusal instead of the real reason.
                    Some(1000 | 1003 | 1007 | 1009) => self.fail_session_lost(),
                    code => self.handle(Input::Closed { socket, code }),
                }
            }
        }
    }

    fn receive(&mut self, socket: SocketId, frame: Utf8Bytes) {
        let received = match decode_downstream(Encoding::Json, FrameKind::Text, frame.as_ref()) {
            Ok(received) => received,
            Err(error) => return self.stop(SessionError::Lost(format!("a frame is invalid: {error}"))),
        };
        if self.shows_frames {
            self.push_notice(match &received {
                ServerMessage::Control(Downstream::Connected { reconnection_token: Some(token), .. }) => {
                    format!("← {}", frame.replace(&token.0, "***"))
                }
                _ => format!("← {frame}"),
            });
        }
        if !matches!(received, ServerMessage::Control(Downstream::Disconnected { .. })) {
            self.disconnect_reason = None;
            if std::mem::take(&mut self.is_retrying) && self.is_open() {
                self.push_notice("resumed the session".to_owned());
            }
        }
        if let ServerMessage::Control(Downstream::Ack { position: Some(fields), .. }) = &received
            && fields.rewind.is_some_and(|rewind| !rewind.is_complete)
        {
            self.push_notice("the rewind is incomplete: its oldest messages are missing".to_owned());
        }
        self.last_frame = frame;
        self.handle(Input::Received { socket, received });
    }

    /// Passes `input` to the protocol client, and carries out the resulting outputs.
    fn handle(&mut self, input: Input) {
        self.client.handle(self.now(), input);
        self.process_outputs();
    }

    fn process_outputs(&mut self) {
        while let Some(output) = self.client.poll_output() {
            match output {
                Output::Connect { socket, recovery } => self.dial(socket, recovery),
                Output::Send { frame, .. } => self.send(&String::from_utf8_lossy(&frame.data)),
                Output::CloseSocket { .. } => self.socket = None,
                Output::Connected { connection_id, user_id } => {
                    let display_url = self.display_url.clone();
                    self.push_event(Event::Connected { display_url, connection_id, user_id });
                }
                // The protocol client reports a resume as soon as the WebSocket handshake completes. But the
                // gateway completes the handshake even for a resume that it refuses (R10). Send a ping,
                // because only a reply proves that the session is alive.
                Output::Recovered => self.send(r#"{"type":"ping"}"#),
                Output::SessionLost { .. } => self.fail_session_lost(),
                Output::Deliver { message, .. } => {
                    self.push_event(Event::Message(message, self.last_frame.clone()))
                }
                Output::Outcome { ack_id, outcome } => self.report_outcome(ack_id, outcome),
                Output::RejoinFailed { group, .. } => self.push_notice(format!("could not rejoin {group}")),
                Output::Disconnected { message } => {
                    self.push_notice(format!("the gateway is disconnecting: {message}"))
                }
                Output::Response(_) | Output::Undecodable(_) => self.push_notice(self.last_frame.to_string()),
            }
        }
    }

    /// Opens a socket, to resume the session if `recovery` is set, and otherwise to start a new one.
    fn dial(&mut self, socket: SocketId, recovery: Option<Recovery>) {
        let Ok(mut url) = self.target.url() else { return self.fail_connect("") };
        if let Some(recovery) = recovery {
            url.query_pairs_mut()
                .append_pair("awps_connection_id", recovery.connection_id.as_str())
                .append_pair("awps_reconnection_token", &recovery.reconnection_token.0);
            self.notify_retry_once("the connection dropped; trying to resume");
        } else if Instant::now() > self.connect_deadline {
            return self.fail_connect("");
        }
        self.socket = Some((socket, Socket::dial(url, self.tls.clone())));
    }

    fn send(&mut self, frame: &str) {
        if let Some((_, socket)) = &mut self.socket {
            socket.send(frame);
        }
        if self.shows_frames {
            self.push_notice(format!("→ {frame}"));
        }
    }

    fn report_outcome(&mut self, ack_id: AckId, outcome: Outcome) {
        const OUTCOME_UNKNOWN: &str = "it may or may not have been executed";
        if self.shows_duplicates && outcome == Outcome::Duplicate {
            self.push_notice(
                "duplicate: the gateway has this message already, and did not publish it again".to_owned(),
            );
        }
        let result = match outcome {
            Outcome::Done | Outcome::Duplicate => Ok(()),
            Outcome::Refused { error, may_have_happened } => {
                let refusal = format!("{}: {}", error.name.as_str(), error.message);
                Err(if may_have_happened { format!("{refusal} ({OUTCOME_UNKNOWN})") } else { refusal })
            }
            Outcome::Unknown => Err(format!("{OUTCOME_UNKNOWN}: {}", self.disconnect_reason())),
            Outcome::NotExecuted => Err(format!("it was not executed: {}", self.disconnect_reason())),
        };
        self.push_event(Event::Outcome(ack_id, result));
    }

    /// Returns advice for the user after a failure to open a session, or `None` if a retry may succeed.
    fn advice_for(&self, error: &DialError) -> Option<&'static str> {
        use StatusCode as Status;
        Some(match (error, self.target.is_dev()) {
            (DialError::Refused(Status::SERVICE_UNAVAILABLE | Status::TOO_MANY_REQUESTS, _), _) => {
                return None;
            }
            (DialError::Refused(Status::UNAUTHORIZED, _), true) => {
                ". This is not `oncewire dev`: give its connection string with --connect"
            }
            (DialError::Network(_), true) => ". Start `oncewire dev`, or name another gateway with --connect",
            (DialError::Network(_), false) => ". Check the address, and that the gateway is running",
            (DialError::Tls(_), _) => {
                ". To trust a private certificate, use --tls-ca. A self-signed one needs CA:FALSE"
            }
            (DialError::Handshake(_), _) => ". Check the port, and whether it needs TLS",
            (DialError::Refused(..), _) => "",
        })
    }

    /// Gives up opening a session. `advice` is appended to the error message.
    fn fail_connect(&mut self, advice: &'static str) {
        let (display_url, reason) = (self.display_url.clone(), self.disconnect_reason());
        self.stop(SessionError::Connect { display_url, reason, advice });
    }

    fn fail_session_lost(&mut self) {
        self.stop(SessionError::Lost(self.disconnect_reason()));
    }

    /// Stops the protocol client and drops the socket. Reports the outcomes of all pending requests, and then
    /// the error.
    fn stop(&mut self, error: SessionError) {
        self.client.handle(self.now(), Input::Stop);
        while let Some(output) = self.client.poll_output() {
            if let Output::Outcome { ack_id, outcome } = output {
                self.report_outcome(ack_id, outcome);
            }
        }
        (self.socket, self.disconnect_reason, self.is_retrying) = (None, None, false);
        self.events.push_back(Err(error));
    }

    fn disconnect_reason(&self) -> String {
        self.disconnect_reason.as_deref().unwrap_or("the gateway did not respond").trim_end().to_owned()
    }

    /// Reports `notice`, unless the user has already been told about the current series of retries.
    fn notify_retry_once(&mut self, notice: &str) {
        if !std::mem::replace(&mut self.is_retrying, true) {
            self.push_notice(notice.to_owned());
        }
    }

    fn push_notice(&mut self, text: String) {
        self.push_event(Event::Notice(text));
    }

    fn push_event(&mut self, event: Event) {
        self.events.push_back(Ok(event));
    }

    fn now(&self) -> ClientTime {
        ClientTime(self.started_at.elapsed().as_millis() as u64)
    }
}
