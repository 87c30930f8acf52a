//! Runs the protocol crate's client over real sockets.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use oncewire_protocol::client::{
    Client, ClientSettings, ClientTime, Frame, Input, Output, Recovery, RequestError, SocketId,
};
use oncewire_protocol::wire::{AckId, FrameKind, Upstream};
use tokio::time::Instant;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;

use super::{Connector, Identity, Transport, with_timeout};

/// One client: its state machine, its clock and its socket.
pub struct Driver {
    client: Client,
    connector: Connector,
    started: Instant,
    socket: Option<(SocketId, WebSocketStream<Transport>)>,
}

impl Driver {
    /// Starts a client. `connector` has the URL with the access token. Recoveries use the same URL, as in the
    /// official clients.
    pub fn start(connector: Connector, settings: ClientSettings) -> Self {
        let name = settings.subprotocol.name().unwrap();
        let connector = connector.offer(name);
        let mut driver = Self {
            client: Client::new(settings),
            connector,
            started: Instant::now(),
            socket: None,
        };
        driver.input(Input::Start);
        driver
    }

    /// Uses `address` for all later connections.
    pub fn dial(&mut self, address: SocketAddr) {
        self.connector = self.connector.clone().via(address);
    }

    /// Returns the client's state machine.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Allocates an unused ack id.
    pub fn fresh_ack_id(&mut self) -> AckId {
        self.client.allocate_ack_id()
    }

    /// Submits a request.
    ///
    /// # Errors
    /// Returns the client's error if it rejects the request.
    pub fn request(&mut self, request: Upstream) -> Result<(), RequestError> {
        let now = self.now();
        self.client.request(now, request)
    }

    /// Returns the client's next output for the application, performing socket I/O in the meantime.
    pub async fn next(&mut self) -> Output {
        with_timeout(self.run()).await
    }

    async fn run(&mut self) -> Output {
        loop {
            while let Some(output) = self.client.poll_output() {
                match output {
                    Output::Connect { socket, recovery } => self.connect(socket, recovery).await,
                    Output::Send { socket, frame } => self.send(socket, frame).await,
                    Output::CloseSocket { code, .. } => self.close(code).await,
                    output => return output,
                }
            }
            self.wait().await;
        }
    }

    /// Waits until input arrives or a timer expires.
    async fn wait(&mut self) {
        let deadline = self
            .client
            .poll_timeout()
            .map(|deadline| self.started + Duration::from_millis(deadline.0));
        let timeout = async {
            match deadline {
                Some(deadline) => tokio::time::sleep_until(deadline).await,
                None => std::future::pending().await,
            }
        };
        let received = async {
            match &mut self.socket {
                Some((socket, stream)) => (*socket, stream.next().await),
                None => std::future::pending().await,
            }
        };
        let input = tokio::select! {
            () = timeout => Input::Timeout,
            (socket, received) = received => match received {
                Some(Ok(Message::Text(text))) => {
                    let frame = Frame { kind: FrameKind::Text, data: text.into() };
                    Input::Frame { socket, frame }
                }
                Some(Ok(Message::Close(frame))) => {
                    Input::Closed { socket, code: frame.map(|frame| frame.code.into()) }
                }
                Some(Ok(_)) => return,
                Some(Err(_)) | None => Input::Closed { socket, code: None },
            },
        };
        if matches!(input, Input::Closed { .. }) {
            self.socket = None;
        }
        self.input(input);
    }

    async fn connect(&mut self, socket: SocketId, recovery: Option<Recovery>) {
        let mut connector = self.connector.clone();
        if let Some(recovery) = recovery {
            connector = connector.recover(&Identity {
                connection_id: recovery.connection_id.as_str().to_owned(),
                reconnection_token: recovery.reconnection_token.0,
            });
        }
        match connector.stream().await {
            Some(stream) => {
                self.socket = Some((socket, stream));
                self.input(Input::Opened { socket });
            }
            None => self.input(Input::ConnectFailed { socket }),
        }
    }

    async fn send(&mut self, socket: SocketId, frame: Frame) {
        let Some((open, stream)) = &mut self.socket else {
            return;
        };
        let text = String::from_utf8(frame.data.to_vec()).unwrap();
        if stream.send(Message::text(text)).await.is_err() {
            debug_assert_eq!(*open, socket);
            self.socket = None;
            self.input(Input::Closed { socket, code: None });
        }
    }

    async fn close(&mut self, code: Option<u16>) {
        let Some((_, mut stream)) = self.socket.take() else {
            return;
        };
        let frame = code.map(|code| CloseFrame {
            code: code.into(),
            reason: Default::default(),
        });
        let _ = stream.send(Message::Close(frame)).await;
    }

    fn input(&mut self, input: Input) {
        let now = self.now();
        self.client.handle(now, input);
    }

    fn now(&self) -> ClientTime {
        ClientTime(self.started.elapsed().as_millis() as u64)
    }
}
