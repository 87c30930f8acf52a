//! A client that takes and returns JSON, whatever the encoding on its socket.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use serde_json::{Value, json};

use super::protobuf;
use crate::support::*;

/// The ack ids of [`Client::texts`]. They must differ across the sockets of a session.
static NEXT_DRAIN_ACK_ID: AtomicU64 = AtomicU64::new(1 << 40);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    Json,
    Protobuf,
}

impl Encoding {
    pub const ALL: [Self; 2] = [Self::Json, Self::Protobuf];

    pub fn hub(self) -> &'static str {
        ["json", "protobuf"][self as usize]
    }

    pub fn reliable(self) -> &'static str {
        [RELIABLE, PROTOBUF_RELIABLE][self as usize]
    }

    pub fn unreliable(self) -> &'static str {
        [JSON, PROTOBUF][self as usize]
    }
}

pub struct Client {
    /// The `connected` message, or null on a resumed socket.
    pub connected: Value,
    socket: Socket,
    encoding: Encoding,
    identity: Identity,
    /// The messages that arrived while the client waited for a response.
    inbox: VecDeque<Value>,
}

impl Client {
    /// Reads the `connected` message of a new session.
    pub async fn open(socket: Socket, encoding: Encoding) -> Self {
        let unknown = Identity {
            connection_id: String::new(),
            reconnection_token: String::new(),
        };
        let mut client = Self::resumed(socket, encoding, unknown);
        let connected = client.read().await;
        client.identity = Identity {
            connection_id: connected["connectionId"].as_str().unwrap().to_owned(),
            reconnection_token: connected["reconnectionToken"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
        };
        client.connected = connected;
        client
    }

    pub fn resumed(socket: Socket, encoding: Encoding, identity: Identity) -> Self {
        Self {
            connected: Value::Null,
            socket,
            encoding,
            identity,
            inbox: VecDeque::new(),
        }
    }

    pub fn identity(&self) -> Identity {
        self.identity.clone()
    }

    /// Resets the connection, as the death of the client's process would. Returns the session's identity.
    pub fn cut(self) -> Identity {
        self.socket.cut();
        self.identity
    }

    pub async fn send(&mut self, request: Value) {
        match self.encoding {
            Encoding::Json => self.socket.send(request).await,
            Encoding::Protobuf => self.socket.send_binary(&protobuf::encode(&request)).await,
        }
    }

    /// Returns the next ack, pong or invocation response.
    pub async fn response(&mut self) -> Value {
        loop {
            match self.read().await {
                message if message["type"] == "message" => self.inbox.push_back(message),
                response => return response,
            }
        }
    }

    /// Sends a request and returns its response, which must be the next one.
    pub async fn request(&mut self, request: Value) -> Value {
        self.send(request.clone()).await;
        let response = self.response().await;
        for id in ["ackId", "invocationId"] {
            assert_eq!(response[id], request[id], "{response}");
        }
        response
    }

    /// Sends a request and asserts the [`outcome`] of its response.
    #[track_caller]
    pub fn expect(&mut self, request: Value, expected: &str) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        async move {
            let response = self.request(request.clone()).await;
            assert_eq!(
                outcome(&response),
                expected,
                "{:?}, {caller}: {request} got {response}",
                self.encoding
            );
        }
    }

    pub async fn message(&mut self) -> Value {
        if let Some(message) = self.inbox.pop_front() {
            return message;
        }
        loop {
            // A resumed socket may get the acks of requests on the previous one.
            match self.read().await {
                ack if ack["type"] == "ack" => {}
                message => return message,
            }
        }
    }

    /// Returns the unread messages, including all whose publish has been acknowledged.
    pub async fn messages(&mut self) -> Vec<Value> {
        self.expect(
            leave("nowhere", NEXT_DRAIN_ACK_ID.fetch_add(1, Ordering::Relaxed)),
            "ok",
        )
        .await;
        self.inbox.drain(..).collect()
    }

    /// Like `messages`, but returns only their texts.
    pub async fn texts(&mut self) -> Vec<String> {
        self.messages()
            .await
            .iter()
            .map(|message| message["data"].as_str().unwrap().to_owned())
            .collect()
    }

    /// Waits for a WebSocket ping and answers it. Returns once the gateway has handled the pong.
    pub async fn answer_ping(&mut self) {
        let before = self.socket.pings();
        with_timeout(async {
            while self.socket.pings() == before {
                tokio::time::sleep(Duration::from_millis(50)).await;
                self.request(json!({"type": "ping"})).await;
            }
        })
        .await;
        self.expect(
            leave("nowhere", NEXT_DRAIN_ACK_ID.fetch_add(1, Ordering::Relaxed)),
            "ok",
        )
        .await;
    }

    pub async fn expect_close(self, code: u16) {
        self.socket.expect_close(code).await;
    }

    /// Asserts that the next event is a close frame with `code`, and returns its reason.
    pub async fn expect_close_reason(mut self, code: u16) -> String {
        self.socket.expect_close_reason(code).await
    }

    /// Returns the next frame, whatever its type.
    pub async fn read(&mut self) -> Value {
        match (self.encoding, self.socket.next().await) {
            (Encoding::Json, Event::Message(message)) => message,
            (Encoding::Protobuf, Event::Binary(bytes)) => protobuf::decode(&bytes),
            (encoding, other) => panic!("{encoding:?}: expected a message, heard {other:?}"),
        }
    }
}

/// Returns the name of a response's error, or `ok`.
pub fn outcome(response: &Value) -> &str {
    let error = response["error"]["name"].as_str();
    assert_eq!(response["success"], error.is_none(), "{response}");
    error.unwrap_or("ok")
}

/// Returns `request` with one more property.
pub fn with(mut request: Value, name: &str, value: impl Into<Value>) -> Value {
    request[name] = value.into();
    request
}
