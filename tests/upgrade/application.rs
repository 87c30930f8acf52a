//! The application of one hub: its REST requests, its clients, and the requests that it makes both before and after an
//! upgrade.

use std::net::SocketAddr;

use serde_json::{Value, json};

use super::release::HubNotes;
use crate::support::*;

pub const UNAS_CLIENT: &str = "0123456789abcdef";

pub struct Application {
    address: SocketAddr,
    pub hub: &'static str,
    /// The Unix time at which the gateway's clock has started, in seconds.
    pub started_at: i64,
}

impl Application {
    pub fn new(address: SocketAddr, hub: &'static str, started_at: i64) -> Self {
        Self {
            address,
            hub,
            started_at,
        }
    }

    /// Makes a token valid by the gateway's clock.
    fn dated(&self, token: Token) -> Token {
        token.claim("exp", json!(self.started_at + 86_400))
    }

    /// Builds a request for a path below the hub. A `body` other than `null` is sent as JSON.
    pub fn request(&self, method: &'static str, path: &str, body: Value) -> HttpRequest {
        let target = format!("/api/hubs/{}/{path}", self.hub);
        let audience = format!("http://{}{target}", self.address);
        let token = self.dated(Token::bare()).sign(&audience);
        let request = HttpRequest::new(self.address, method, &target)
            .header("authorization", &format!("Bearer {token}"));
        if body.is_null() {
            return request.body("");
        }
        request
            .header("content-type", "application/json")
            .body(body.to_string())
    }

    /// Sends a request that must succeed, and returns the response's JSON, or `null` if it has none.
    pub async fn call(&self, method: &'static str, path: &str, body: Value) -> Value {
        let response = self.request(method, path, body).send_until_served().await;
        let text = String::from_utf8_lossy(&response.body);
        assert!(response.status < 300, "{} {path}: {text}", self.hub);
        serde_json::from_str(&text).unwrap_or_default()
    }

    pub async fn get(&self, path: &str) -> Value {
        self.call("GET", path, Value::Null).await
    }

    /// Waits until the response to a `GET` has these properties.
    pub async fn wait_for(&self, path: &str, expected: Value) {
        wait_until(async || contains(&self.get(path).await, &expected)).await;
    }

    /// Sends a JSON string to a target such as `groups/room`.
    pub async fn send(&self, target: &str, text: &str) {
        self.call("POST", &format!("{target}/:send"), json!(text))
            .await;
    }

    /// Pulls until it has `count` jobs.
    pub async fn pull(&self, subscription: &str, count: usize) -> Vec<Value> {
        let mut jobs = Vec::new();
        wait_until(async || {
            let missing = count - jobs.len();
            let path = format!("subscriptions/{subscription}/:pull?max={missing}");
            let response = self.call("POST", &path, Value::Null).await;
            jobs.extend_from_slice(response["value"].as_array().unwrap());
            jobs.len() == count
        })
        .await;
        jobs
    }

    /// Settles a job that was pulled. `settlement` has the outcome and its details.
    pub async fn settle(&self, job: &Value, mut settlement: Value) {
        let subscription = job["delivery"]["subscription"].as_str().unwrap();
        settlement["delivery"] = job["delivery"]["id"].clone();
        let path = format!("subscriptions/{subscription}/:settle");
        self.call("POST", &path, settlement).await;
    }

    /// Appends one part to a stream in the group `room`.
    pub async fn append(&self, stream: &str, from: u64, text: &str, end: bool) -> HttpResponse {
        let path = format!("room/streams/{stream}");
        self.append_to(&path, from, text, json!({"end": end})).await
    }

    /// Appends one part to `GROUP/streams/ID`. `body` has the request's other properties.
    pub async fn append_to(
        &self,
        stream: &str,
        from: u64,
        text: &str,
        mut body: Value,
    ) -> HttpResponse {
        body["from"] = from.into();
        body["parts"] = json!([{"dataType": "text", "data": text}]);
        body["idleTimeoutMs"] = 3_600_000.into();
        let path = format!("groups/{stream}/:append");
        self.request("POST", &path, body).send().await
    }

    /// Appends one part to the stream that answers the leased job of the subscription `jobs`.
    pub async fn append_under_lease(&self, notes: &HubNotes, from: u64) -> HttpResponse {
        let lease = json!({"subscription": "jobs", "delivery": notes.lease});
        self.append_to("drafts/streams/answer", from, "part", lease)
            .await
    }

    /// Publishes a message with this id, and returns true if it is a duplicate.
    pub async fn send_with_message_id(&self, id: &str) -> bool {
        let request = self.request("POST", "groups/ids/:send", json!(id));
        let request = request.header("x-webpubsub-metadata-oncewire-message-id", id);
        let response = request.send_until_served().await;
        assert_eq!(response.status, 202);
        response.has_header("x-oncewire-duplicate")
    }

    pub async fn send_with_request_id(&self) -> HttpResponse {
        self.request("POST", "groups/room/:send", json!("with a request id"))
            .header("x-ms-client-request-id", "request-1")
            .send()
            .await
    }

    /// Adds the user `newcomer` to a group, in a repeatable request.
    pub async fn add_newcomer(&self, notes: &HubNotes) -> HttpResponse {
        self.request("PUT", "users/newcomer/groups/added", Value::Null)
            .header("repeatability-request-id", "request-2")
            .header("repeatability-first-sent", &notes.first_sent)
            .send()
            .await
    }

    /// Returns a handshake without a token or subprotocols.
    pub fn handshake(&self) -> Connector {
        Connector::new(self.address).hub(self.hub)
    }

    /// Returns a handshake for a new reliable session.
    pub fn connector(&self, token: Token) -> Connector {
        self.handshake().token(&self.dated(token)).offer(RELIABLE)
    }

    /// Opens a reliable session, and reads its `connected` message.
    pub async fn open(&self, token: Token) -> Socket {
        let mut socket = self.connector(token).open_until_served().await.unwrap();
        socket.read_connected().await;
        socket
    }

    pub async fn resume(&self, notes: &HubNotes, user: &str) -> Socket {
        self.handshake().resume(&identity(notes, user)).await
    }

    /// Resumes a session with a new token.
    pub async fn resume_with(&self, notes: &HubNotes, user: &str, token: Token) -> Socket {
        let audience = format!("http://{}/client/hubs/{}", self.address, self.hub);
        let token = self.dated(token).sign(&audience);
        let connector = self.handshake().query("oncewire_token", &token);
        let connector = connector.query("oncewire_removals", "0");
        connector.resume(&identity(notes, user)).await
    }

    /// Like `resume_with`, but returns the groups that the session is in.
    pub async fn renew(&self, notes: &HubNotes, user: &str, token: Token) -> Value {
        let mut socket = self.resume_with(notes, user, token).await;
        skip_to(&mut socket, json!({"event": "renewed"})).await["groups"].take()
    }
}

/// Returns what the user's client needs to resume its session.
pub fn identity(notes: &HubNotes, user: &str) -> Identity {
    let (connection_id, reconnection_token) = notes.sessions[user].clone();
    Identity {
        connection_id,
        reconnection_token,
    }
}

/// Returns true if `actual` equals `expected`, apart from further properties. A newer version may add those.
pub fn contains(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(_), Value::Object(properties)) => properties
            .iter()
            .all(|(name, value)| contains(&actual[name], value)),
        (Value::Array(actual), Value::Array(expected)) => {
            let mut pairs = actual.iter().zip(expected);
            actual.len() == expected.len() && pairs.all(|(a, b)| contains(a, b))
        }
        _ => actual == expected,
    }
}

#[track_caller]
pub fn assert_contains(actual: &Value, expected: &Value) {
    assert!(contains(actual, expected), "{actual}\nlacks\n{expected}");
}

/// Returns the frames up to and including the first that has these properties.
pub async fn read_through(socket: &mut Socket, last: Value) -> Vec<Value> {
    let mut frames = vec![socket.read().await];
    while !contains(&frames[frames.len() - 1], &last) {
        frames.push(socket.read().await);
    }
    frames
}

/// Returns the first frame that has these properties.
pub async fn skip_to(socket: &mut Socket, wanted: Value) -> Value {
    read_through(socket, wanted).await.pop().unwrap()
}

/// Sends a request, and returns its ack. Skips the frames before that.
pub async fn ack_of(socket: &mut Socket, request: Value) -> Value {
    let ack = json!({"type": "ack", "ackId": request["ackId"]});
    socket.send(request).await;
    skip_to(socket, ack).await
}

/// Sends a request, and returns the name of its error, or `ok`.
pub async fn outcome(socket: &mut Socket, request: Value) -> String {
    let ack = ack_of(socket, request).await;
    ack["error"]["name"].as_str().unwrap_or("ok").to_owned()
}

/// Invokes the event `checkout`, and returns the response.
pub async fn invoke(socket: &mut Socket) -> Value {
    let request = json!({"type": "invoke", "invocationId": "invocation-1", "target": "event", "event": "checkout"});
    socket.send(request).await;
    skip_to(socket, json!({"type": "invokeResponse"})).await
}

/// Sends a part of a client's stream, and returns the frames that arrive until it is stored.
pub async fn write_part(socket: &mut Socket, stream: &str, number: u64) -> Vec<Value> {
    let part = json!({"type": "streamData", "streamId": stream, "streamSequenceId": number, "dataType": "text", "data": "part"});
    socket.send(part).await;
    let ack = json!({"type": "streamAck", "streamId": stream, "expectedSequenceId": number + 1});
    read_through(socket, ack).await
}

pub fn publish_with_id(ack_id: u64, text: &str) -> Value {
    let mut request = publish("room", ack_id, text);
    request["metadata"] = json!({"oncewire-message-id": "message-1"});
    request
}

/// Returns the publish with which the user `courier` uses up an ack id.
pub fn courier_publish(ack_id: u64) -> Value {
    publish("positions", ack_id, &ack_id.to_string())
}
