//! Tests that feed inputs to the client's state machine and compare its outputs, formatted as text.

mod keepalive;
mod recovery;
mod requests;
mod restore;
mod sequence;
mod tombstones;
mod watchdog;

use bytes::Bytes;

use super::{
    Client, ClientSettings, ClientTime, Frame, Input, Outcome, Output, RequestError, SocketId,
};
use crate::wire::{AckId, FrameKind, GroupName, Metadata, Payload, PayloadKind, Upstream};

const RENEWED: &str = r#"{"type":"system","event":"renewed","groups":[],"named":[]}"#;

/// A client and its most recent socket.
struct Harness {
    client: Client,
    now: ClientTime,
    socket: SocketId,
    /// Outputs collected since the last `expect`.
    outputs: Vec<String>,
}

impl Harness {
    fn new(settings: ClientSettings) -> Self {
        Self {
            client: Client::new(settings),
            now: ClientTime(5_000_000),
            socket: SocketId(0),
            outputs: Vec::new(),
        }
    }

    /// Returns a client connected as session `c1`, with the default settings except that pings are off.
    fn connected() -> Self {
        Self::connected_with(no_keepalive())
    }

    fn connected_with(settings: ClientSettings) -> Self {
        let mut harness = Self::new(settings);
        harness.input(Input::Start);
        harness.expect(&["connect"]);
        harness.open();
        harness.receive(&connected("c1"));
        harness.expect(&["connected c1"]);
        harness
    }

    fn input(&mut self, input: Input) {
        self.client.handle(self.now, input);
    }

    fn open(&mut self) {
        self.input(Input::Opened {
            socket: self.socket,
        });
    }

    fn fail_connect(&mut self) {
        self.input(Input::ConnectFailed {
            socket: self.socket,
        });
    }

    fn receive(&mut self, text: &str) {
        self.receive_on(self.socket, text);
    }

    fn receive_on(&mut self, socket: SocketId, text: &str) {
        let frame = Frame {
            kind: FrameKind::Text,
            data: Bytes::copy_from_slice(text.as_bytes()),
        };
        self.input(Input::Frame { socket, frame });
    }

    fn drop_socket(&mut self) {
        self.input(Input::Closed {
            socket: self.socket,
            code: None,
        });
    }

    fn close_with(&mut self, code: u16) {
        self.input(Input::Closed {
            socket: self.socket,
            code: Some(code),
        });
    }

    fn request(&mut self, request: Upstream) {
        assert_eq!(self.try_request(request), Ok(()));
    }

    fn try_request(&mut self, request: Upstream) -> Result<(), RequestError> {
        self.client.request(self.now, request)
    }

    /// Lets time pass, firing each timer when it is due.
    fn wait_ms(&mut self, ms: u64) {
        let end = self.now.plus_ms(ms);
        while let Some(deadline) = self
            .client
            .poll_timeout()
            .filter(|deadline| *deadline <= end)
        {
            self.now = self.now.max(deadline);
            self.input(Input::Timeout);
            self.drain();
        }
        self.now = end;
    }

    /// Asserts that the outputs since the last call are exactly `expected`.
    #[track_caller]
    fn expect(&mut self, expected: &[&str]) {
        self.drain();
        assert_eq!(std::mem::take(&mut self.outputs), expected);
    }

    fn drain(&mut self) {
        while let Some(output) = self.client.poll_output() {
            if let Output::Connect { socket, .. } = &output {
                self.socket = *socket;
            }
            self.outputs.push(describe(output));
        }
    }

    /// Drops the socket and opens a new one to resume the session.
    fn drop_and_resume(&mut self) {
        self.drop_socket();
        self.expect(&["connect to recover c1 with token-c1"]);
        self.open();
    }
}

fn no_keepalive() -> ClientSettings {
    ClientSettings {
        ping_interval_ms: None,
        idle_timeout_ms: None,
        ..ClientSettings::default()
    }
}

fn describe(output: Output) -> String {
    match output {
        Output::Connect { recovery: None, .. } => "connect".into(),
        Output::Connect {
            recovery: Some(recovery),
            ..
        } => {
            format!(
                "connect to recover {} with {}",
                recovery.connection_id, recovery.reconnection_token.0
            )
        }
        Output::Send { frame, .. } => format!("send {}", String::from_utf8_lossy(&frame.data)),
        Output::CloseSocket {
            code: Some(code), ..
        } => format!("close {code}"),
        Output::CloseSocket { code: None, .. } => "close".into(),
        Output::Connected { connection_id, .. } => format!("connected {connection_id}"),
        Output::Recovered => "recovered".into(),
        Output::RecoveryOverdue => "overdue".into(),
        Output::Renumbered { ack_id, new_ack_id } => format!("{ack_id} is now {new_ack_id}"),
        Output::UserChanged => "user changed".into(),
        Output::SessionLost { connection_id } => format!("lost {connection_id}"),
        Output::Deliver {
            message,
            sequence_id: Some(id),
        } => {
            format!(
                "deliver {id} {}",
                String::from_utf8_lossy(&message.payload.bytes)
            )
        }
        Output::Deliver {
            message,
            sequence_id: None,
        } => {
            format!(
                "deliver {}",
                String::from_utf8_lossy(&message.payload.bytes)
            )
        }
        Output::Outcome { ack_id, outcome } => match outcome {
            Outcome::Refused {
                error,
                may_have_happened,
            } => {
                let qualifier = if may_have_happened { " perhaps" } else { "" };
                format!("{ack_id} refused{qualifier}: {}", error.name.as_str())
            }
            other => format!("{ack_id} {other:?}").to_lowercase(),
        },
        Output::RejoinFailed { group, error } => {
            format!(
                "not rejoined {group}: {}",
                error.map_or("no answer", |error| error.name.as_str())
            )
        }
        Output::Disconnected { message } => format!("told: {message}"),
        Output::Response(response) => format!("{response:?}"),
        Output::Undecodable(error) => format!("undecodable: {error}"),
    }
}

fn connected(id: &str) -> String {
    format!(
        r#"{{"type":"system","event":"connected","userId":null,"connectionId":"{id}","reconnectionToken":"token-{id}"}}"#
    )
}

fn message(sequence_id: u64, text: &str) -> String {
    format!(
        r#"{{"type":"message","from":"group","group":"g","dataType":"text","data":"{text}","sequenceId":{sequence_id}}}"#
    )
}

fn success(ack_id: AckId) -> String {
    format!(r#"{{"type":"ack","ackId":{ack_id},"success":true}}"#)
}

fn failure(ack_id: AckId, name: &str) -> String {
    format!(
        r#"{{"type":"ack","ackId":{ack_id},"success":false,"error":{{"name":"{name}","message":"m"}}}}"#
    )
}

fn group(name: &str) -> GroupName {
    GroupName::new(name).unwrap()
}

fn join(name: &str, ack_id: AckId) -> Upstream {
    Upstream::JoinGroup {
        group: group(name),
        ack_id: Some(ack_id),
        rewind: None,
        metadata: Metadata::default(),
    }
}

fn leave(name: &str, ack_id: AckId) -> Upstream {
    Upstream::LeaveGroup {
        group: group(name),
        ack_id: Some(ack_id),
    }
}

fn publish(text: &str, ack_id: impl Into<Option<AckId>>) -> Upstream {
    Upstream::SendToGroup {
        group: group("g"),
        payload: Payload {
            kind: PayloadKind::Text,
            bytes: Bytes::copy_from_slice(text.as_bytes()),
        },
        metadata: Metadata::default(),
        ack_id: ack_id.into(),
        no_echo: false,
        ttl_seconds: 0,
        age_seconds: 0,
        is_latest: false,
    }
}

fn sent_join(name: &str, ack_id: AckId) -> String {
    format!(r#"send {{"type":"joinGroup","group":"{name}","ackId":{ack_id}}}"#)
}

fn sent_publish(text: &str, ack_id: AckId) -> String {
    format!(
        r#"send {{"type":"sendToGroup","group":"g","ackId":{ack_id},"dataType":"text","data":"{text}"}}"#
    )
}

fn sent_sequence_ack(sequence_id: u64) -> String {
    format!(r#"send {{"type":"sequenceAck","sequenceId":{sequence_id}}}"#)
}
