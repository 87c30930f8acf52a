//! A client of the HTTP transport that makes one request at a time, each to a gateway of the test's choice.

use std::net::SocketAddr;

use serde_json::Value;

use super::{HUB, HttpRequest, HttpResponse, Identity, RELIABLE, Token};

/// An open socket over HTTP with a reliable JSON session.
pub struct HttpSocket {
    /// The gateway that gets the next request.
    pub address: SocketAddr,
    /// The socket's key.
    pub key: String,
    /// The bytes of all polls so far.
    pub received: usize,
    /// The bytes of all sends so far.
    pub sent: usize,
    unread: Vec<u8>,
}

impl HttpSocket {
    /// Builds the request that opens a socket with these further parameters.
    pub fn open_request(address: SocketAddr, query: &str) -> HttpRequest {
        let path = format!(
            "/client/hubs/{HUB}?oncewire_http=open&oncewire_subprotocol={RELIABLE}&{query}"
        );
        HttpRequest::new(address, "POST", &path)
    }

    /// Returns the query of a new session.
    pub fn token_query(address: SocketAddr, token: &Token) -> String {
        let audience = format!("http://{address}/client/hubs/{HUB}");
        format!("access_token={}", token.sign(&audience))
    }

    /// Opens a socket with these further parameters.
    pub async fn open(address: SocketAddr, query: &str) -> Self {
        let request = Self::open_request(address, query);
        let response = request.send_until_served().await;
        assert_eq!(response.status, 200);
        assert_eq!(response.header("content-type"), "application/octet-stream");
        let mut parts = response.body.splitn(2, |&byte| byte == b'\n');
        Self {
            address,
            key: String::from_utf8(parts.next().unwrap().to_vec()).unwrap(),
            received: 0,
            sent: 0,
            unread: parts.next().unwrap().to_vec(),
        }
    }

    /// Opens a session in the group `room`, and reads its `connected` message.
    pub async fn session(address: SocketAddr, user: &str) -> (Self, Identity) {
        let query = Self::token_query(address, &Token::user(user).group("room"));
        let mut socket = Self::open(address, &query).await;
        let connected = socket.read().await;
        let field = |name: &str| connected[name].as_str().unwrap().to_owned();
        let identity = Identity {
            connection_id: field("connectionId"),
            reconnection_token: field("reconnectionToken"),
        };
        (socket, identity)
    }

    /// Resumes a session.
    pub async fn resume(address: SocketAddr, identity: &Identity) -> Self {
        let query = format!(
            "awps_connection_id={}&awps_reconnection_token={}",
            identity.connection_id, identity.reconnection_token
        );
        Self::open(address, &query).await
    }

    /// Builds a poll or a send with `body`.
    pub fn request(&self, operation: &str, body: impl Into<Vec<u8>>) -> HttpRequest {
        let path = format!("/client/hubs/{HUB}?oncewire_http={operation}");
        HttpRequest::new(self.address, "POST", &path).bytes(body)
    }

    /// Builds the next poll.
    pub fn poll_request(&self, wait_seconds: u32) -> HttpRequest {
        let line = format!("{} {} {wait_seconds}\n", self.key, self.received);
        self.request("poll", line)
    }

    /// Builds the next send.
    pub fn send_request(&self, bytes: &[u8]) -> HttpRequest {
        let line = format!("{} {}\n", self.key, self.sent);
        self.request("send", [line.as_bytes(), bytes].concat())
    }

    /// Takes the response to a poll.
    pub fn receive(&mut self, response: HttpResponse) {
        assert_eq!(response.status, 200);
        assert!(response.body.len() <= 64 << 10);
        self.received += response.body.len();
        self.unread.extend(response.body);
    }

    /// Sends a masked frame.
    pub async fn send_frame(&mut self, opcode: u8, payload: &[u8]) {
        let mut frame = vec![0x80 | opcode];
        match payload.len() {
            short @ ..126 => frame.push(0x80 | short as u8),
            medium @ ..=0xffff => frame.extend([0xfe, (medium >> 8) as u8, medium as u8]),
            long => frame.extend([&[0xff][..], &(long as u64).to_be_bytes()].concat()),
        }
        frame.extend([0; 4]);
        frame.extend(payload);
        for chunk in frame.chunks(64 << 10) {
            assert_eq!(self.send_request(chunk).send().await.status, 200);
            self.sent += chunk.len();
        }
    }

    /// Sends a message.
    pub async fn send(&mut self, message: Value) {
        self.send_frame(1, message.to_string().as_bytes()).await;
    }

    async fn take(&mut self, count: usize) -> Vec<u8> {
        while self.unread.len() < count {
            let response = self.poll_request(25).send().await;
            self.receive(response);
        }
        self.unread.drain(..count).collect()
    }

    /// Returns the opcode and the payload of the next frame that is no ping. It joins fragments.
    pub async fn read_frame(&mut self) -> (u8, Vec<u8>) {
        let mut opcode = 0;
        let mut message = Vec::new();
        loop {
            let head = self.take(2).await;
            let length = match head[1] {
                126 => self.take(2).await,
                127 => self.take(8).await,
                short => vec![short],
            };
            let length = length.iter().fold(0, |sum, &byte| sum << 8 | byte as usize);
            let payload = self.take(length).await;
            if head[0] == 0x89 {
                continue;
            }
            opcode |= head[0] & 0x0f;
            message.extend(payload);
            if head[0] & 0x80 != 0 {
                return (opcode, message);
            }
        }
    }

    /// Returns the next message.
    pub async fn read(&mut self) -> Value {
        let (opcode, payload) = self.read_frame().await;
        assert_eq!(opcode, 1, "{payload:?}");
        serde_json::from_slice(&payload).unwrap()
    }

    /// Skips messages, and returns the code of the close frame.
    pub async fn read_close(&mut self) -> u16 {
        loop {
            if let (8, payload) = self.read_frame().await {
                return u16::from_be_bytes([payload[0], payload[1]]);
            }
        }
    }
}
