//! A reliable JSON session that leaves all retries to its user.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use futures_util::{SinkExt as _, StreamExt as _};
use oncewire_harness::token::Token;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::frame::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use crate::connection::SessionLost;
use crate::dial::{HOST, dial, recovery_url};
use crate::rest::{RETRY_PAUSE, SILENCE_TIMEOUT};

/// The probability that the socket is dropped after a request, without waiting for the response.
const DROP_PROBABILITY: f64 = 0.1;
/// The number of messages per sequence ack.
const MESSAGES_PER_ACK: u64 = 10;

pub struct Session {
    address: SocketAddr,
    url: String,
    /// The connection id and the reconnection token.
    identity: Option<(String, String)>,
    socket: Option<WebSocketStream<TcpStream>>,
    socket_number: u64,
    /// The highest sequence id received. Messages up to it are dropped as redeliveries.
    last_sequence_id: u64,
    /// The unread messages, with their sequence ids.
    inbox: VecDeque<(u64, Value)>,
    random: SmallRng,
}

impl Session {
    /// Creates a session that connects when it is first used.
    pub fn new(address: SocketAddr, hub: &str, claims: Value, seed: u64) -> Self {
        let url = Token::with_claims(claims).client_url(HOST, hub);
        let inbox = VecDeque::new();
        let random = SmallRng::seed_from_u64(seed);
        Self {
            address,
            url,
            identity: None,
            socket: None,
            socket_number: 0,
            last_sequence_id: 0,
            inbox,
            random,
        }
    }

    /// Opens or resumes the session, unless it has a socket. Retries indefinitely.
    pub async fn connect(&mut self) -> Result<()> {
        while self.socket.is_none() {
            self.socket = timeout(SILENCE_TIMEOUT, self.dial())
                .await
                .ok()
                .and_then(Result::ok);
            self.socket_number += 1;
            if self.socket.is_none() {
                sleep(RETRY_PAUSE).await;
            } else if self.identity.is_none()
                && let Some(connected) = self.read().await?
            {
                let text = |name| connected[name].as_str().map(str::to_owned);
                self.identity = text("connectionId").zip(text("reconnectionToken"));
                self.socket.take_if(|_| self.identity.is_none());
            }
        }
        Ok(())
    }

    /// Returns a number that differs for each of the session's sockets.
    pub fn socket_number(&self) -> u64 {
        self.socket_number
    }

    /// Drops the socket and everything received, as a restart of the process would. The session continues.
    pub fn restart(&mut self) {
        (self.socket, self.last_sequence_id) = (None, 0);
        self.inbox.clear();
    }

    /// Sends requests on one socket, and sometimes drops it shortly afterwards.
    pub async fn send(&mut self, requests: &[Value]) -> Result<()> {
        self.connect().await?;
        for request in requests {
            self.write(request).await;
        }
        if self.random.random_bool(DROP_PROBABILITY) {
            sleep(Duration::from_millis(self.random.random_range(0..10))).await;
            self.socket = None;
        }
        Ok(())
    }

    /// Returns the next ack or other response to a request, or `None` if the socket is gone.
    pub async fn response(&mut self) -> Result<Option<Value>> {
        loop {
            match self.read().await? {
                Some(frame) if frame["type"] == "message" || frame["type"] == "system" => {}
                response => return Ok(response),
            }
        }
    }

    /// Repeats a request under its ack id until it has a definite outcome, and returns that ack.
    pub async fn request(&mut self, request: Value) -> Result<Value> {
        loop {
            self.send(std::slice::from_ref(&request)).await?;
            while let Some(ack) = self.response().await? {
                if ack["ackId"] == request["ackId"] {
                    if outcome(&ack) != "InternalServerError" {
                        return Ok(ack);
                    }
                    sleep(RETRY_PAUSE).await;
                    break;
                }
            }
        }
    }

    /// Ends the session, if it has a socket that works.
    pub async fn close(self) {
        if let Some(mut socket) = self.socket {
            let _ = socket
                .close(Some(CloseFrame {
                    code: CloseCode::Normal,
                    reason: "".into(),
                }))
                .await;
        }
    }

    /// Returns the sequence id and the text of the next message, without acknowledging it.
    pub async fn next_message(&mut self) -> Result<(u64, String)> {
        let (sequence_id, frame) = self.receive().await?;
        Ok((sequence_id, text_of(&frame)?))
    }

    async fn receive(&mut self) -> Result<(u64, Value)> {
        loop {
            if let Some(message) = self.inbox.pop_front() {
                return Ok(message);
            }
            self.connect().await?;
            self.read().await?;
        }
    }

    /// Returns the text of the next message, and acknowledges now and then.
    pub async fn next_text(&mut self) -> Result<String> {
        text_of(&self.next_frame().await?)
    }

    /// Returns the next message, and acknowledges now and then.
    pub async fn next_frame(&mut self) -> Result<Value> {
        let (sequence_id, frame) = self.receive().await?;
        if sequence_id % MESSAGES_PER_ACK == 0 {
            self.write(&json!({"type": "sequenceAck", "sequenceId": sequence_id}))
                .await;
        }
        Ok(frame)
    }

    /// The same, but returns `None` instead of resuming the session if the socket is gone.
    pub async fn next_frame_of_socket(&mut self) -> Result<Option<Value>> {
        while self.inbox.is_empty() {
            if self.read().await?.is_none() {
                return Ok(None);
            }
        }
        self.next_frame().await.map(Some)
    }

    async fn dial(&self) -> Result<WebSocketStream<TcpStream>> {
        match &self.identity {
            Some((id, token)) => dial(self.address, &recovery_url(&self.url, id, token)).await,
            None => dial(self.address, &self.url).await,
        }
    }

    async fn write(&mut self, frame: &Value) {
        if let Some(socket) = &mut self.socket
            && socket.send(Message::text(frame.to_string())).await.is_err()
        {
            self.socket = None;
        }
    }

    /// Returns the next frame, or `None` if the socket is gone or silent. A new message also goes into the inbox.
    async fn read(&mut self) -> Result<Option<Value>> {
        let Some(socket) = &mut self.socket else {
            return Ok(None);
        };
        let next = async {
            loop {
                match socket.next().await {
                    Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
                    other => return other,
                }
            }
        };
        let frame: Value = match (timeout(SILENCE_TIMEOUT, next).await, &self.identity) {
            (Ok(Some(Ok(Message::Text(text)))), _) => serde_json::from_str(&text)?,
            (Ok(Some(Ok(Message::Close(Some(close))))), Some((id, _)))
                if u16::from(close.code) == 1008 =>
            {
                bail!(SessionLost(id.clone()))
            }
            _ => {
                self.socket = None;
                return Ok(None);
            }
        };
        if let Some(sequence_id) = frame["sequenceId"]
            .as_u64()
            .filter(|id| *id > self.last_sequence_id)
        {
            self.last_sequence_id = sequence_id;
            self.inbox.push_back((sequence_id, frame.clone()));
        }
        Ok(Some(frame))
    }
}

/// Returns the name of a response's error, or `ok`.
pub fn outcome(response: &Value) -> &str {
    response["error"]["name"].as_str().unwrap_or("ok")
}

fn text_of(message: &Value) -> Result<String> {
    Ok(message["data"]
        .as_str()
        .with_context(|| format!("no text in {message}"))?
        .to_owned())
}
