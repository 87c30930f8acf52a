//! A WebSocket client with assertions for tests.

use std::future::poll_fn;
use std::time::Duration;

use futures_util::{SinkExt, StreamExt};
use serde_json::Value;
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::Error;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::{Bytes, Message};

use super::{Transport, leave, wait_quiet_period, with_timeout};

/// The credentials for resuming a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The session's connection id.
    pub connection_id: String,
    /// Its reconnection token.
    pub reconnection_token: String,
}

/// An event received on a socket.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A text frame that holds JSON.
    Message(Value),
    /// A binary frame.
    Binary(Vec<u8>),
    /// A close frame: its code, or 1005 without one, and its reason.
    Close(u16, String),
    /// The end of the stream, or a reset, without a close frame.
    Dropped,
}

/// A data frame as a raw client sees it: the bare payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RawFrame {
    /// A text frame.
    Text(String),
    /// A binary frame.
    Binary(Vec<u8>),
}

impl RawFrame {
    /// A text frame.
    pub fn text(text: &str) -> Self {
        Self::Text(text.to_owned())
    }

    /// A binary frame.
    pub fn binary(bytes: &[u8]) -> Self {
        Self::Binary(bytes.to_vec())
    }
}

/// An open socket.
pub struct Socket {
    stream: WebSocketStream<Transport>,
    identity: Option<Identity>,
    user_id: Option<String>,
    pings: usize,
    pongs: usize,
    last_drain_ack_id: u64,
}

impl Socket {
    /// Ack ids from here on are used by [`Socket::drain`].
    const FIRST_DRAIN_ACK_ID: u64 = 1 << 60;

    pub(super) fn new(stream: WebSocketStream<Transport>) -> Self {
        Self {
            stream,
            identity: None,
            user_id: None,
            pings: 0,
            pongs: 0,
            last_drain_ack_id: Self::FIRST_DRAIN_ACK_ID,
        }
    }

    /// Reads the `connected` message of a new session.
    pub async fn read_connected(&mut self) {
        let connected = self.read().await;
        assert_eq!(connected["type"], "system", "{connected}");
        assert_eq!(connected["event"], "connected", "{connected}");
        self.user_id = connected["userId"].as_str().map(str::to_owned);
        self.identity = Some(Identity {
            connection_id: connected["connectionId"].as_str().unwrap().to_owned(),
            reconnection_token: connected["reconnectionToken"]
                .as_str()
                .unwrap_or_default()
                .to_owned(),
        });
    }

    /// Returns the identity from the `connected` message.
    pub fn identity(&self) -> Identity {
        self.identity.clone().unwrap()
    }

    /// Returns the user id from the `connected` message.
    pub fn user_id(&self) -> Option<&str> {
        self.user_id.as_deref()
    }

    /// Returns the number of WebSocket pings received.
    pub fn pings(&self) -> usize {
        self.pings
    }

    /// Returns the number of WebSocket pongs received.
    pub fn pongs(&self) -> usize {
        self.pongs
    }

    /// Sends a JSON message.
    pub async fn send(&mut self, message: Value) {
        self.send_text(&message.to_string()).await;
    }

    /// Sends a text frame.
    pub async fn send_text(&mut self, text: &str) {
        with_timeout(self.stream.send(Message::text(text)))
            .await
            .unwrap();
    }

    /// Sends several messages in as few writes as possible.
    pub async fn send_together(&mut self, messages: impl IntoIterator<Item = Value>) {
        for message in messages {
            with_timeout(self.stream.feed(Message::text(message.to_string())))
                .await
                .unwrap();
        }
        with_timeout(self.stream.flush()).await.unwrap();
    }

    /// Sends a binary frame.
    pub async fn send_binary(&mut self, bytes: &[u8]) {
        with_timeout(self.stream.send(Message::binary(bytes.to_vec())))
            .await
            .unwrap();
    }

    /// Sends a data frame.
    pub async fn send_frame(&mut self, frame: &RawFrame) {
        match frame {
            RawFrame::Text(text) => self.send_text(text).await,
            RawFrame::Binary(bytes) => self.send_binary(bytes).await,
        }
    }

    /// Tries to send a message. Returns `false` if the send fails or takes longer than `within`.
    pub async fn try_send(&mut self, message: Message, within: Duration) -> bool {
        matches!(
            tokio::time::timeout(within, self.stream.send(message)).await,
            Ok(Ok(()))
        )
    }

    /// Writes raw bytes, bypassing the WebSocket library.
    pub async fn send_raw(&mut self, bytes: &[u8]) {
        with_timeout(self.stream.get_mut().write_all(bytes))
            .await
            .unwrap();
        with_timeout(self.stream.get_mut().flush()).await.unwrap();
    }

    /// Returns the next event. Pings and pongs are counted and skipped.
    #[track_caller]
    pub fn next(&mut self) -> impl Future<Output = Event> {
        with_timeout(async {
            loop {
                match next_frame(&mut self.stream).await {
                    Some(Ok(Message::Text(text))) => {
                        return Event::Message(serde_json::from_str(&text).unwrap());
                    }
                    Some(Ok(Message::Binary(bytes))) => return Event::Binary(bytes.to_vec()),
                    Some(Ok(Message::Close(frame))) => {
                        return frame.map_or(Event::Close(1005, String::new()), |frame| {
                            Event::Close(frame.code.into(), frame.reason.to_string())
                        });
                    }
                    Some(Ok(Message::Ping(_))) => self.pings += 1,
                    Some(Ok(Message::Pong(_))) => self.pongs += 1,
                    Some(Ok(Message::Frame(_))) => {}
                    Some(Err(_)) | None => return Event::Dropped,
                }
            }
        })
    }

    /// Returns the exact text of the next message.
    #[track_caller]
    pub fn read_text(&mut self) -> impl Future<Output = String> {
        let caller = std::panic::Location::caller();
        let next = self.read_frame();
        async move {
            match next.await {
                RawFrame::Text(text) => text,
                other => panic!("expected a text, heard {other:?}: {caller}"),
            }
        }
    }

    /// Returns the next message, unparsed.
    #[track_caller]
    pub fn read_frame(&mut self) -> impl Future<Output = RawFrame> {
        let caller = std::panic::Location::caller();
        async move {
            match self.next_frame_or_close().await {
                Ok(frame) => frame,
                Err((code, reason)) => {
                    panic!("expected a message, heard close {code} {reason}: {caller}")
                }
            }
        }
    }

    /// Returns the next message unparsed, or the code and reason of a close frame.
    pub async fn next_frame_or_close(&mut self) -> Result<RawFrame, (u16, String)> {
        loop {
            match with_timeout(next_frame(&mut self.stream)).await {
                Some(Ok(Message::Text(text))) => return Ok(RawFrame::Text(text.to_string())),
                Some(Ok(Message::Binary(bytes))) => return Ok(RawFrame::Binary(bytes.to_vec())),
                Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
                Some(Ok(Message::Close(Some(frame)))) => {
                    return Err((frame.code.into(), frame.reason.to_string()));
                }
                other => panic!("expected a message or a close frame, heard {other:?}"),
            }
        }
    }

    /// Asserts that the next message is exactly `expected`.
    #[track_caller]
    pub fn expect_frame(&mut self, expected: RawFrame) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        let next = self.read_frame();
        async move { assert_eq!(next.await, expected, "{caller}") }
    }

    /// Returns the next message as JSON.
    #[track_caller]
    pub fn read(&mut self) -> impl Future<Output = Value> {
        let next = self.next();
        async move {
            match next.await {
                Event::Message(message) => message,
                other => panic!("expected a message, heard {other:?}"),
            }
        }
    }

    /// Asserts that the next message equals `expected`.
    #[track_caller]
    pub fn expect(&mut self, expected: Value) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        let next = self.next();
        async move { assert_eq!(next.await, Event::Message(expected), "{caller}") }
    }

    /// Asserts that the next event is a close frame with `code`, and returns its reason.
    #[track_caller]
    pub fn expect_close_reason(&mut self, code: u16) -> impl Future<Output = String> {
        let caller = std::panic::Location::caller();
        let next = self.next();
        async move {
            match next.await {
                Event::Close(received, reason) if received == code => reason,
                other => panic!("expected a close with {code}, heard {other:?}: {caller}"),
            }
        }
    }

    /// Asserts that the next event is a close frame with `code`.
    #[track_caller]
    pub fn expect_close(mut self, code: u16) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        async move {
            match self.next().await {
                Event::Close(received, _) if received == code => {}
                other => panic!("expected a close with {code}, heard {other:?}: {caller}"),
            }
        }
    }

    /// Asserts that the socket ends without a close frame.
    #[track_caller]
    pub fn expect_cut(mut self) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        async move { assert_eq!(self.next().await, Event::Dropped, "{caller}") }
    }

    /// Sends a request and returns its ack, which must be the next message.
    #[track_caller]
    pub fn request_ack(&mut self, request: Value) -> impl Future<Output = Value> {
        let caller = std::panic::Location::caller();
        async move {
            self.send(request.clone()).await;
            let response = self.next().await;
            match response {
                Event::Message(response)
                    if response["type"] == "ack" && response["ackId"] == request["ackId"] =>
                {
                    response
                }
                other => panic!("expected the ack of {request}, heard {other:?}: {caller}"),
            }
        }
    }

    /// Sends a request and asserts that the next message is its successful ack.
    #[track_caller]
    pub fn request_ok(&mut self, request: Value) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        let pending_ack = self.request_ack(request);
        async move {
            let ack = pending_ack.await;
            assert_eq!(ack["success"], true, "{ack}: {caller}");
        }
    }

    /// Sends a request and asserts that the next message is its ack with the error `name`.
    #[track_caller]
    pub fn request_refused(&mut self, request: Value, name: &str) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        let name = name.to_owned();
        let pending_ack = self.request_ack(request);
        async move {
            let ack = pending_ack.await;
            assert_eq!(ack["success"], false, "{ack}: {caller}");
            assert_eq!(ack["error"]["name"], name.as_str(), "{ack}: {caller}");
            assert!(ack["error"]["message"].is_string(), "{ack}: {caller}");
        }
    }

    /// Sends a request and returns all messages that arrive before its ack. They include every message for
    /// this session whose publish the gateway has already acknowledged.
    pub async fn drain(&mut self) -> Vec<Value> {
        self.last_drain_ack_id += 1;
        let ack_id = self.last_drain_ack_id;
        self.send(leave("a group that nobody is in", ack_id)).await;
        let mut messages = Vec::new();
        loop {
            match self.next().await {
                Event::Message(ack) if ack["type"] == "ack" && ack["ackId"] == ack_id => {
                    return messages;
                }
                Event::Message(message) => messages.push(message),
                other => panic!("heard {other:?} after {messages:?}"),
            }
        }
    }

    /// Returns all messages up to a close frame, which must have `code`.
    pub async fn drain_until_close(&mut self, code: u16) -> Vec<Value> {
        let mut messages = Vec::new();
        loop {
            match self.next().await {
                Event::Message(message) => messages.push(message),
                Event::Close(received, _) if received == code => return messages,
                other => panic!("heard {other:?} after {messages:?}"),
            }
        }
    }

    /// Asserts that the next message other than a pong equals `expected`. Pongs may overtake other messages.
    #[track_caller]
    pub fn expect_ignoring_pongs(&mut self, expected: Value) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        async move {
            loop {
                match self.next().await {
                    Event::Message(pong) if pong["type"] == "pong" => {}
                    received => break assert_eq!(received, Event::Message(expected), "{caller}"),
                }
            }
        }
    }

    /// Asserts that no message is pending.
    #[track_caller]
    pub fn expect_quiet(&mut self) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        async move { assert_eq!(self.drain().await, Vec::<Value>::new(), "{caller}") }
    }

    /// Like `expect_quiet`, but uses a ping, because requests are refused while the disk is full.
    #[track_caller]
    pub fn expect_quiet_on_a_full_disk(&mut self) -> impl Future<Output = ()> {
        let caller = std::panic::Location::caller();
        async move {
            self.send(serde_json::json!({"type": "ping"})).await;
            wait_quiet_period().await;
            assert_eq!(
                self.next().await,
                Event::Message(serde_json::json!({"type": "pong"})),
                "{caller}"
            );
        }
    }

    /// Closes with `code` and waits for the gateway's close frame.
    pub async fn close(mut self, code: u16) -> Event {
        let frame = CloseFrame {
            code: code.into(),
            reason: Default::default(),
        };
        with_timeout(self.stream.send(Message::Close(Some(frame))))
            .await
            .unwrap();
        self.closed().await
    }

    /// Closes without a code and waits for the gateway's close frame.
    pub async fn close_without_code(mut self) -> Event {
        with_timeout(self.stream.send(Message::Close(None)))
            .await
            .unwrap();
        self.closed().await
    }

    async fn closed(mut self) -> Event {
        let response = self.next().await;
        assert_eq!(
            self.next().await,
            Event::Dropped,
            "after the answer to a close"
        );
        response
    }

    /// Resets the connection: the gateway gets no close frame.
    pub fn cut(self) {
        SockRef::from(self.stream.get_ref().tcp())
            .set_linger(Some(Duration::ZERO))
            .unwrap();
    }

    /// Shuts down the write side without a close frame. The socket can still be read.
    pub async fn half_close(&mut self) {
        with_timeout(self.stream.get_mut().shutdown())
            .await
            .unwrap();
    }

    /// Reads raw bytes until the gateway ends the stream, without responding to any frame.
    pub async fn read_to_end_unanswered(mut self) -> Vec<u8> {
        let mut bytes = Vec::new();
        // A reset also ends the stream.
        let _ = with_timeout(self.stream.get_mut().read_to_end(&mut bytes)).await;
        bytes
    }

    /// Asserts that the next bytes are a close frame with `code`, without responding. The WebSocket library
    /// must not have buffered any input.
    pub async fn expect_close_frame_unanswered(&mut self, code: u16) {
        let mut head = [0; 4];
        with_timeout(self.stream.get_mut().read_exact(&mut head))
            .await
            .unwrap();
        let [high, low] = code.to_be_bytes();
        assert_eq!((head[0], &head[2..]), (0x88, &[high, low][..]));
    }

    /// Answers the gateway's close with a code of its own, as some clients do, and waits for the end of the connection.
    pub async fn answer_close(mut self, code: u16) {
        let frame = CloseFrame {
            code: code.into(),
            reason: Default::default(),
        };
        with_timeout(self.stream.send(Message::Close(Some(frame))))
            .await
            .unwrap();
        self.read_to_end_unanswered().await;
    }

    /// Sends a WebSocket ping.
    pub async fn ping(&mut self, payload: &'static [u8]) {
        with_timeout(self.stream.send(Message::Ping(Bytes::from_static(payload))))
            .await
            .unwrap();
    }

    /// Returns the payload of the next WebSocket pong.
    pub async fn read_pong(&mut self) -> Vec<u8> {
        loop {
            match with_timeout(next_frame(&mut self.stream)).await {
                Some(Ok(Message::Pong(payload))) => return payload.to_vec(),
                Some(Ok(_)) => {}
                other => panic!("expected a pong, heard {other:?}"),
            }
        }
    }
}

/// Returns the next frame, while flushing data left by a cancelled send.
async fn next_frame(stream: &mut WebSocketStream<Transport>) -> Option<Result<Message, Error>> {
    poll_fn(|context| {
        let _ = stream.poll_flush_unpin(context);
        stream.poll_next_unpin(context)
    })
    .await
}
