//! A scripted reliable client whose state can be cloned, so that many cases can continue one history.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail};
use futures_util::{SinkExt as _, StreamExt as _};
use oncewire_checker::{Acked, ClosedBy, Event, Message, Opened, Publish, SequenceAck};
use oncewire_harness::recorder::{closed, dropped, resumed};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message as Frame;

use crate::dial::{dial, recovery_url};

/// The group of all subscribers.
pub const GROUP: &str = "news";
/// The start of every payload that the checker follows.
pub const MARKER_PREFIX: &str = "message-";

/// The reason that an operation did not complete.
#[derive(Debug, thiserror::Error)]
pub enum Interrupted {
    /// The session was closed with 1008.
    #[error("the session has ended")]
    Ended,
    /// The socket was refused or lost, or a publish failed. Another attempt may succeed.
    #[error("{0}")]
    Retry(String),
}

/// One session. Like the official clients, it drops a message whose sequence id is not above the largest one
/// so far.
#[derive(Default)]
pub struct Client {
    state: State,
    socket: Option<WebSocketStream<TcpStream>>,
}

#[derive(Clone, Default)]
struct State {
    hub: &'static str,
    url: String,
    id: String,
    token: String,
    largest_id: u64,
    last_received: String,
}

impl Client {
    /// Opens a session. `url` must put a subscriber into [`GROUP`].
    pub async fn open(
        address: SocketAddr,
        hub: &'static str,
        url: String,
        is_subscriber: bool,
        events: &mut Vec<Event>,
    ) -> Result<Self> {
        let socket = Some(connect(address, &url).await?);
        let mut client = Self {
            state: State {
                hub,
                url,
                ..State::default()
            },
            socket,
        };
        while client.state.id.is_empty() {
            client.read(events).await?;
        }
        events.push(Event::Opened(Opened {
            connection: client.state.id.clone(),
            hub: hub.to_owned(),
            reliable: true,
            groups: is_subscriber
                .then(|| GROUP.to_owned())
                .into_iter()
                .collect(),
            ..Opened::default()
        }));
        Ok(client)
    }

    /// Returns a client with the same session and no socket.
    pub fn fork(&self) -> Self {
        Self {
            state: self.state.clone(),
            socket: None,
        }
    }

    /// Drops the socket without a close frame.
    pub fn disconnect(&mut self, events: &mut Vec<Event>) {
        if self.socket.take().is_some() {
            events.push(dropped(&self.state.id));
        }
    }

    /// Resumes the session unless it has a socket. Returns when the gateway has answered a ping.
    pub async fn resume(&mut self, address: SocketAddr, events: &mut Vec<Event>) -> Result<()> {
        if self.socket.is_some() {
            return Ok(());
        }
        let State { url, id, token, .. } = &self.state;
        let url = recovery_url(url, id, token);
        self.socket = Some(connect(address, &url).await?);
        events.push(resumed(id));
        // After a restart the gateway holds new messages back until the first ack. This one gives it no
        // evidence of a loss.
        self.send(json!({ "type": "sequenceAck", "sequenceId": 0 }))
            .await;
        // A refused resume is closed at once, so the write may fail before the close code has been read.
        self.send(json!({ "type": "ping" })).await;
        while self.read(events).await?["type"] != "pong" {}
        Ok(())
    }

    /// Publishes message `number` under that ack id, and waits for the ack.
    pub async fn publish(&mut self, number: u64, events: &mut Vec<Event>) -> Result<()> {
        let connection = self.state.id.clone();
        let message = self.marker(number);
        let data = payload(self.state.hub, number);
        events.push(Event::Publish(Publish {
            connection: connection.clone(),
            group: GROUP.to_owned(),
            message,
            ack_id: Some(number),
            ..Publish::default()
        }));
        let error = self.request(GROUP, number, &data, events).await?;
        let is_executed = error.as_deref().is_none_or(|name| name == "Duplicate");
        let acked = Acked {
            connection,
            ack_id: number,
            success: error.is_none(),
            error,
            definite: None,
        };
        events.push(Event::Acked(acked));
        if is_executed {
            Ok(())
        } else {
            Err(Interrupted::Retry("a publish failed".to_owned()).into())
        }
    }

    /// Makes the log grow by a publish to a group without members. The checker does not see it.
    pub async fn pad_log(&mut self, ack_id: u64, bytes: usize) -> Result<()> {
        match self
            .request("nobody", ack_id, &"x".repeat(bytes), &mut Vec::new())
            .await?
        {
            None => Ok(()),
            Some(error) => bail!("a publish failed with {error}"),
        }
    }

    /// Reads until message `number` has arrived, even if it is then dropped as a duplicate.
    pub async fn receive_until(&mut self, number: u64, events: &mut Vec<Event>) -> Result<()> {
        while self.state.last_received != self.marker(number) {
            self.read(events).await?;
        }
        Ok(())
    }

    /// Acknowledges everything that has arrived.
    pub async fn acknowledge(&mut self, events: &mut Vec<Event>) {
        let sequence_id = self.state.largest_id;
        events.push(Event::SequenceAck(SequenceAck {
            connection: self.state.id.clone(),
            sequence_id,
        }));
        self.send(json!({ "type": "sequenceAck", "sequenceId": sequence_id }))
            .await;
    }

    fn marker(&self, number: u64) -> String {
        format!("{MARKER_PREFIX}{}-{number}", self.state.hub)
    }

    /// Returns the name of the ack's error, if it has one.
    async fn request(
        &mut self,
        group: &str,
        ack_id: u64,
        data: &str,
        events: &mut Vec<Event>,
    ) -> Result<Option<String>> {
        let request = json!({
            "type": "sendToGroup", "group": group, "ackId": ack_id, "dataType": "text", "data": data
        });
        self.send(request).await;
        loop {
            let frame = self.read(events).await?;
            if frame["type"] == "ack" && frame["ackId"] == ack_id {
                return Ok(frame["error"]["name"].as_str().map(str::to_owned));
            }
        }
    }

    /// A failed write is ignored, because the next read reports it.
    async fn send(&mut self, frame: Value) {
        if let Some(socket) = &mut self.socket {
            let _ = socket.send(Frame::text(frame.to_string())).await;
        }
    }

    async fn read(&mut self, events: &mut Vec<Event>) -> Result<Value> {
        let frame: Value = match self.socket.as_mut().context("no socket")?.next().await {
            Some(Ok(Frame::Text(text))) => serde_json::from_str(&text)?,
            Some(Ok(Frame::Ping(_) | Frame::Pong(_))) => Value::Null,
            Some(Ok(Frame::Close(Some(close)))) if u16::from(close.code) == 1008 => {
                self.socket = None;
                events.push(closed(&self.state.id, Some(1008), ClosedBy::Server));
                bail!(Interrupted::Ended)
            }
            other => {
                self.disconnect(events);
                bail!(Interrupted::Retry(format!(
                    "the socket ended with {other:?}"
                )))
            }
        };
        let text = |key: &str| frame[key].as_str().unwrap_or_default().to_owned();
        if frame["event"] == "connected" {
            (self.state.id, self.state.token) = (text("connectionId"), text("reconnectionToken"));
        } else if frame["type"] == "message" {
            let sequence_id = frame["sequenceId"]
                .as_u64()
                .context("a message without a sequence id")?;
            self.state.last_received = text("data")
                .split(' ')
                .next()
                .unwrap_or_default()
                .to_owned();
            if sequence_id > self.state.largest_id {
                self.state.largest_id = sequence_id;
                events.push(Event::Delivered(Message {
                    connection: self.state.id.clone(),
                    group: text("group"),
                    message: self.state.last_received.clone(),
                    sequence_id: Some(sequence_id),
                }));
            }
        }
        Ok(frame)
    }
}

/// Returns the text of a hub's message `number`. Sizes vary, so that commits fill the blocks of a file unevenly.
pub fn payload(hub: &str, number: u64) -> String {
    let padding = "x".repeat(number as usize * 997 % 3000);
    format!("{MARKER_PREFIX}{hub}-{number} {padding}")
}

async fn connect(
    address: SocketAddr,
    url: &str,
) -> Result<WebSocketStream<TcpStream>, Interrupted> {
    dial(address, url)
        .await
        .map_err(|error| Interrupted::Retry(error.to_string()))
}
