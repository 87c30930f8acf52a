//! A bystander's reliable session.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::endpoint::Endpoint;
use crate::generator::clients::{Clients, STALL_TIMEOUT};
use crate::message::{self, RELIABLE_JSON};

/// The time for which a bystander pauses, or waits in one poll.
pub const PAUSE: Duration = Duration::from_millis(50);
/// The key of the only socket.
const KEY: usize = 0;

/// A client that may join and publish anywhere. Each method fails if the gateway closes its socket, or
/// keeps it waiting for [`STALL_TIMEOUT`].
pub struct Session {
    pub connection_id: String,
    /// The messages that [`Session::receive`] has not taken.
    pub inbox: Vec<Value>,
    endpoint: Endpoint,
    clients: Clients,
    resume_target: String,
    ack_id: u64,
}

impl Session {
    /// Connects, and waits for `connected`.
    pub fn open(endpoint: &Endpoint, hub: &str, user: &str) -> Result<Self> {
        let path = format!("/client/hubs/{hub}");
        let roles = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"].map(String::from);
        let token = endpoint.token(&path, Some(user), roles.into(), Vec::new());
        let target = format!("{path}?access_token={token}");
        let mut session = Self {
            connection_id: String::new(),
            inbox: Vec::new(),
            endpoint: endpoint.clone(),
            clients: Clients::new()?,
            resume_target: String::new(),
            ack_id: 0,
        };
        session.clients.open(endpoint, &target, RELIABLE_JSON)?;
        let connected = session.receive(|message| message["event"] == "connected")?;
        let id = connected["connectionId"].as_str().context("no id")?;
        let token = connected["reconnectionToken"]
            .as_str()
            .context("no reconnection token")?;
        session.connection_id = id.to_owned();
        session.resume_target =
            format!("{path}?awps_connection_id={id}&awps_reconnection_token={token}");
        Ok(session)
    }

    /// Sends a request that must succeed, and waits for its ack.
    pub fn perform(&mut self, request: Value) -> Result<()> {
        let ack = self.request(request)?;
        ensure!(ack["success"] == true, "refused: {ack}");
        Ok(())
    }

    /// Sends a request under the next ack id, and returns its ack.
    pub fn request(&mut self, request: Value) -> Result<Value> {
        let ack_id = self.start_request(request)?;
        self.receive(|message| message["ackId"] == ack_id)
    }

    /// Sends a request under the next ack id, and returns that id.
    pub fn start_request(&mut self, mut request: Value) -> Result<u64> {
        self.ack_id += 1;
        request["ackId"] = self.ack_id.into();
        self.send(&request.to_string())?;
        Ok(self.ack_id)
    }

    /// Sends a text frame.
    pub fn send(&self, text: &str) -> Result<()> {
        self.clients.send_text(KEY, text)
    }

    /// Waits for a message for which `is_wanted` holds, and takes it out of the inbox.
    pub fn receive(&mut self, is_wanted: impl Fn(&Value) -> bool) -> Result<Value> {
        let started_at = Instant::now();
        loop {
            if let Some(index) = self.inbox.iter().position(&is_wanted) {
                return Ok(self.inbox.remove(index));
            }
            ensure!(
                started_at.elapsed() < STALL_TIMEOUT,
                "a message did not come in {STALL_TIMEOUT:?}"
            );
            self.poll(PAUSE)?;
        }
    }

    /// Reads once into the inbox, and acknowledges what came. Returns the bytes of those messages.
    pub fn poll(&mut self, timeout: Duration) -> Result<usize> {
        let mut bytes = 0;
        let mut sequence_id: Option<u64> = None;
        self.clients.poll_text(timeout, |_, text| {
            let message: Value = serde_json::from_slice(text)?;
            bytes += text.len();
            sequence_id = sequence_id.max(message["sequenceId"].as_u64());
            self.inbox.push(message);
            Ok(())
        })?;
        if let Some(sequence_id) = sequence_id {
            self.send(&message::sequence_ack(sequence_id))?;
        }
        Ok(bytes)
    }

    /// Drops the socket, and starts to resume after `pause`. Poll before the next request.
    pub fn resume_after(&mut self, pause: Duration) -> Result<()> {
        self.clients.reset(KEY)?;
        thread::sleep(pause);
        self.clients
            .open(&self.endpoint, &self.resume_target, RELIABLE_JSON)?;
        Ok(())
    }

    /// Ends the session.
    pub fn close(mut self) -> Result<()> {
        self.clients.send_close(KEY)?;
        // A socket that is dropped with unread data is reset, and the gateway might miss the close frame.
        let sent_at = Instant::now();
        while self.clients.poll_text(PAUSE, |_, _| Ok(())).is_ok() {
            ensure!(sent_at.elapsed() < STALL_TIMEOUT, "a close got no answer");
        }
        Ok(())
    }
}
