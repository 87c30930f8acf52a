//! Drives the protocol crate's client over a real socket and clock, and records its history.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use futures_util::{SinkExt as _, StreamExt as _};
use oncewire_checker::{Acked, ClosedBy, Event, History, RecorderId};
use oncewire_harness::recorder::{acked, closed, dropped, message, opened, request, resumed};
use oncewire_protocol::client::{
    Client, ClientSettings, ClientTime, Frame, Input, Outcome, Output, Recovery, SocketId,
};
use oncewire_protocol::wire::{
    AckId, Downstream, FrameKind, GroupName, Metadata, Payload, PayloadKind, SequenceId,
    ServerMessage, Upstream, decode_downstream, decode_upstream,
};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::{self, Message};

use crate::dial::{dial, recovery_url};

/// The group that all clients are in from the start. Each sends its last message there.
pub const COMMON_GROUP: &str = "everybody";
/// The timeout of one connection attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// The state shared by all clients of a run.
#[derive(Clone)]
pub struct RunContext {
    /// The history of all clients. The runtime has one thread, so events are in the order of observation.
    pub history: Rc<RefCell<History>>,
    /// The recorder under which these clients add to the history.
    pub recorder: RecorderId,
    /// The counters of all clients.
    pub counts: Rc<RefCell<Counts>>,
    /// The current stage of the run.
    pub stage: watch::Receiver<Stage>,
}

/// Counts over a run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// Requests with a success or a duplicate as their outcome.
    pub published: u64,
    /// Messages delivered to applications.
    pub delivered: u64,
    /// Sockets that resumed a session.
    pub resumed: u64,
    /// Requests that were sent again and answered as duplicates.
    pub duplicates: u64,
    /// Upgrades that the gateway answered with an error.
    pub refused: u64,
    /// Sockets that the gateway closed.
    pub closed: u64,
}

impl Counts {
    /// Adds the counters of another run.
    pub fn add(&mut self, other: &Self) {
        self.published += other.published;
        self.delivered += other.delivered;
        self.resumed += other.resumed;
        self.duplicates += other.duplicates;
        self.refused += other.refused;
        self.closed += other.closed;
    }
}

/// The stage of a run, which determines what clients do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Faults are injected, and clients make their usual requests.
    Faulty,
    /// Each client sends one last message to the common group, and finishes when it has everybody's.
    Heal,
}

/// A client's identity, and the address that it connects to.
#[derive(Debug, Clone)]
pub struct ClientSpec {
    /// Its name, unique in the run.
    pub name: String,
    /// Its hub.
    pub hub: &'static str,
    /// The groups of its access token.
    pub groups: Vec<&'static str>,
    /// The URL with that token.
    pub url: String,
    /// The address to connect to.
    pub address: SocketAddr,
    /// The number of clients in the hub, and so of last messages to wait for.
    pub clients: usize,
}

/// An event on a client's connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClientEvent {
    /// The session has begun.
    Connected,
    /// A message arrived, possibly a duplicate.
    Received(SequenceId),
    /// The application got a message with this marker.
    Delivered(String),
    /// A request succeeded.
    Done(AckId),
    /// A sequence ack was written to the socket.
    Acknowledged(SequenceId),
    /// A ping was written to the socket.
    Pinged,
    /// A ping was answered.
    Ponged,
    /// The socket is gone.
    Disconnected,
    /// The other side has closed or cut the socket. [`ClientEvent::Disconnected`] follows.
    Broken,
    /// The session resumed on a new socket. Holds the time at which the client started to connect.
    Resumed(Instant),
    /// A request was answered with an error other than `Duplicate`.
    Failed,
}

/// The error of a client that has lost the session with this id.
#[derive(Debug, thiserror::Error)]
#[error("session {0} is lost")]
pub struct SessionLost(pub String);

/// Returns true if an ack says that its request was executed, now or earlier.
pub fn is_executed(ack: &Acked) -> bool {
    ack.success || ack.error.as_deref() == Some("Duplicate")
}

/// A client with its socket. It records its requests and observations in the history.
pub struct Connection {
    spec: ClientSpec,
    run: RunContext,
    client: Client,
    settings: ClientSettings,
    started: Instant,
    socket: Option<(SocketId, WebSocketStream<TcpStream>)>,
    session: Option<String>,
    events: VecDeque<ClientEvent>,
    has_sent_last_message: bool,
    last_messages_received: BTreeSet<String>,
}

impl Connection {
    /// Creates a client from `base_settings`, changed so that it keeps resuming its session and retrying
    /// requests.
    pub fn new(spec: ClientSpec, run: RunContext, base_settings: ClientSettings) -> Self {
        let settings = ClientSettings {
            recovery_window_ms: 600_000,
            connect_timeout_ms: 30_000,
            connect_retry_ms: 50,
            request_retry_ms: 50,
            request_retries_max: u32::MAX,
            requests_before_connected: false,
            auto_rejoin: false,
            ..base_settings
        };
        let mut connection = Self {
            spec,
            run,
            client: Client::new(settings.clone()),
            settings,
            started: Instant::now(),
            socket: None,
            session: None,
            events: VecDeque::new(),
            has_sent_last_message: false,
            last_messages_received: BTreeSet::new(),
        };
        connection.handle(Input::Start);
        connection
    }

    /// Its client's name.
    pub fn name(&self) -> &str {
        &self.spec.name
    }

    /// Returns the current stage of the run.
    pub fn stage(&self) -> Stage {
        *self.run.stage.borrow()
    }

    /// Returns true if there is a session and fewer than `pending_max` requests are pending.
    pub fn can_request(&self, pending_max: usize) -> bool {
        self.session.is_some() && self.client.pending_requests() < pending_max
    }

    /// Returns true if every client's last message has arrived and no request is pending.
    pub fn is_done(&self) -> bool {
        self.has_sent_last_message
            && self.client.pending_requests() == 0
            && self.last_messages_received.len() == self.spec.clients
    }

    /// Returns the next event, or `None` if there is none before `until`.
    ///
    /// # Errors
    /// Fails if the session is lost, a frame can't be decoded, or a request is refused.
    pub async fn next(&mut self, until: Instant) -> Result<Option<ClientEvent>> {
        loop {
            if let Some(client_event) = self.events.pop_front() {
                return Ok(Some(client_event));
            }
            while let Some(output) = self.client.poll_output() {
                self.handle_output(output).await?;
            }
            if !self.events.is_empty() {
                continue;
            }
            if Instant::now() >= until {
                return Ok(None);
            }
            self.wait(until).await?;
        }
    }

    /// Waits for a frame, the client's next timer, or `until`.
    async fn wait(&mut self, until: Instant) -> Result<()> {
        let due = self
            .client
            .poll_timeout()
            .map(|due| self.started + Duration::from_millis(due.0));
        let timeout = async {
            match due {
                Some(due) => sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        let next_message = async {
            match &mut self.socket {
                Some((socket, stream)) => (*socket, stream.next().await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = timeout => self.handle(Input::Timeout),
            (socket, heard) = next_message => self.incoming(socket, heard)?,
            () = sleep_until(until) => {}
        }
        Ok(())
    }

    fn incoming(
        &mut self,
        socket: SocketId,
        incoming: Option<Result<Message, tungstenite::Error>>,
    ) -> Result<()> {
        match incoming {
            Some(Ok(Message::Text(text))) => {
                let frame = Frame {
                    kind: FrameKind::Text,
                    data: text.into(),
                };
                self.record_frame(&frame)?;
                self.handle(Input::Frame { socket, frame });
            }
            Some(Ok(Message::Close(close))) => {
                let code = close.map(|close| close.code.into());
                self.run.counts.borrow_mut().closed += 1;
                self.events.push_back(ClientEvent::Broken);
                self.drop_socket();
                self.handle(Input::Closed { socket, code });
            }
            Some(Ok(_)) => {}
            Some(Err(_)) | None => {
                self.events.push_back(ClientEvent::Broken);
                self.drop_socket();
                self.handle(Input::Closed { socket, code: None });
            }
        }
        Ok(())
    }

    fn record_frame(&mut self, frame: &Frame) -> Result<()> {
        let received = decode_downstream(
            self.settings.subprotocol.encoding(),
            frame.kind,
            &frame.data,
        )
        .map_err(|error| anyhow!("a frame that can't be read: {error}"))?;
        let Some(session) = &self.session else {
            return Ok(());
        };
        let event = match &received {
            ServerMessage::Message {
                message: body,
                sequence_id,
            } => {
                self.events.extend(sequence_id.map(ClientEvent::Received));
                Event::Received(message(session, body, *sequence_id))
            }
            ServerMessage::Control(Downstream::Ack { ack_id, error, .. }) => {
                acked(session, *ack_id, error.as_ref())
            }
            ServerMessage::Control(Downstream::Pong) => {
                self.events.push_back(ClientEvent::Ponged);
                return Ok(());
            }
            ServerMessage::Control(_) | ServerMessage::Unknown => return Ok(()),
        };
        if matches!(&event, Event::Acked(ack) if !is_executed(ack)) {
            self.events.push_back(ClientEvent::Failed);
        }
        self.record(event);
        Ok(())
    }

    async fn handle_output(&mut self, output: Output) -> Result<()> {
        match output {
            Output::Connect { socket, recovery } => self.connect(socket, recovery).await,
            Output::Send { socket, frame } => self.send(socket, &frame).await?,
            Output::CloseSocket { .. } => self.drop_socket(),
            Output::Connected { connection_id, .. } => {
                let groups = self
                    .spec
                    .groups
                    .iter()
                    .map(|group| GroupName::new(group))
                    .collect::<Result<Vec<_>, _>>()?;
                self.record(opened(
                    connection_id.as_str(),
                    self.spec.hub,
                    true,
                    &groups,
                    true,
                ));
                self.session = Some(connection_id.as_str().to_owned());
                self.events.push_back(ClientEvent::Connected);
            }
            Output::Deliver {
                message: body,
                sequence_id,
            } => {
                let Some(session) = &self.session else {
                    bail!("a message arrived before the connection id")
                };
                let delivered = message(session, &body, sequence_id);
                if let Some(name) = delivered.message.strip_prefix("last-") {
                    self.last_messages_received.insert(name.to_owned());
                }
                self.events
                    .push_back(ClientEvent::Delivered(delivered.message.clone()));
                self.record(Event::Delivered(delivered));
                self.run.counts.borrow_mut().delivered += 1;
            }
            Output::Outcome { ack_id, outcome } => {
                let mut counts = self.run.counts.borrow_mut();
                match outcome {
                    Outcome::Done => {}
                    Outcome::Duplicate => counts.duplicates += 1,
                    Outcome::Unknown => {
                        bail!(SessionLost(self.session.clone().unwrap_or_default()))
                    }
                    other => bail!("request {ack_id}: {other:?}"),
                }
                counts.published += 1;
                self.events.push_back(ClientEvent::Done(ack_id));
            }
            Output::SessionLost { connection_id } => {
                self.record(closed(connection_id.as_str(), None, ClosedBy::Server));
                bail!(SessionLost(connection_id.to_string()));
            }
            Output::Recovered => self.run.counts.borrow_mut().resumed += 1,
            other => bail!("unexpected: {other:?}"),
        }
        Ok(())
    }

    async fn connect(&mut self, socket: SocketId, recovery: Option<Recovery>) {
        let began = Instant::now();
        match tokio::time::timeout(CONNECT_TIMEOUT, self.dial(recovery)).await {
            Ok(Ok(stream)) => {
                self.socket = Some((socket, stream));
                if let Some(session) = &self.session {
                    self.record(resumed(session));
                    self.events.push_back(ClientEvent::Resumed(began));
                }
                self.handle(Input::Opened { socket });
            }
            // Expected while the gateway is down, or when the proxy cuts the connection.
            Ok(Err(error)) => {
                if error
                    .downcast_ref()
                    .is_some_and(|error| matches!(error, tungstenite::Error::Http(_)))
                {
                    self.run.counts.borrow_mut().refused += 1;
                }
                self.handle(Input::ConnectFailed { socket });
            }
            Err(_) => self.handle(Input::ConnectFailed { socket }),
        }
    }

    async fn dial(&self, recovery: Option<Recovery>) -> Result<WebSocketStream<TcpStream>> {
        let mut url = self.spec.url.clone();
        if let Some(recovery) = recovery {
            let id = recovery.connection_id.as_str();
            let token = &recovery.reconnection_token.0;
            url = recovery_url(&url, id, token);
        }
        dial(self.spec.address, &url).await
    }

    async fn send(&mut self, socket: SocketId, frame: &Frame) -> Result<()> {
        let Some((_, stream)) = &mut self.socket else {
            return Ok(());
        };
        let text = std::str::from_utf8(&frame.data)?.to_owned();
        let upstream = decode_upstream(
            self.settings.subprotocol.encoding(),
            frame.kind,
            &frame.data,
        )
        .map_err(|error| anyhow!("the client wrote an invalid frame: {error}"))?;
        if let Some(session) = &self.session
            && let Some(event) = request(session, &upstream, None)
        {
            self.run.history.borrow_mut().push(self.run.recorder, event);
        }
        if stream.send(Message::text(text)).await.is_err() {
            self.events.push_back(ClientEvent::Broken);
            self.drop_socket();
            self.handle(Input::Closed { socket, code: None });
            return Ok(());
        }
        match upstream {
            Upstream::SequenceAck { sequence_id } => self
                .events
                .push_back(ClientEvent::Acknowledged(sequence_id)),
            Upstream::Ping => self.events.push_back(ClientEvent::Pinged),
            _ => {}
        }
        Ok(())
    }

    /// Publishes a text with this marker. Returns the ack id, or `None` if the client rejected the request.
    pub fn publish(
        &mut self,
        group: &str,
        marker: &str,
        padding: usize,
        no_echo: bool,
    ) -> Option<AckId> {
        let padding = "x".repeat(padding);
        self.submit(|ack_id| {
            Ok(Upstream::SendToGroup {
                group: GroupName::new(group)?,
                payload: Payload {
                    kind: PayloadKind::Text,
                    bytes: format!("#{marker}#{padding}").into(),
                },
                metadata: Metadata::default(),
                ack_id,
                no_echo,
                ttl_seconds: 0,
                is_latest: false,
                age_seconds: 0,
            })
        })
    }

    /// Publishes this client's last message, unless it already has.
    pub fn send_last_message(&mut self) {
        if !self.has_sent_last_message {
            let marker = format!("last-{}", self.spec.name);
            self.has_sent_last_message = self.publish(COMMON_GROUP, &marker, 0, false).is_some();
        }
    }

    /// Submits a request. Returns its ack id, or `None` if the client rejected it.
    pub fn submit(
        &mut self,
        request: impl FnOnce(Option<AckId>) -> Result<Upstream>,
    ) -> Option<AckId> {
        let ack_id = self.client.allocate_ack_id();
        let now = self.now();
        // The client rejects requests only beyond its own limits, which are far above those used here.
        request(Some(ack_id))
            .ok()
            .filter(|request| self.client.request(now, request.clone()).is_ok())?;
        Some(ack_id)
    }

    /// Pings, if there is a socket.
    pub fn ping(&mut self) {
        let now = self.now();
        let _ = self.client.request(now, Upstream::Ping);
    }

    fn drop_socket(&mut self) {
        if self.socket.take().is_some() {
            self.events.push_back(ClientEvent::Disconnected);
            if let Some(session) = &self.session {
                self.record(dropped(session));
            }
        }
    }

    fn record(&self, event: Event) {
        self.run.history.borrow_mut().push(self.run.recorder, event);
    }

    fn handle(&mut self, input: Input) {
        let now = self.now();
        self.client.handle(now, input);
    }

    fn now(&self) -> ClientTime {
        ClientTime(u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX))
    }
}
