//! The simulated network: sockets with two pipes each, the HTTP upgrade, and the client's end of both.

use bytes::BytesMut;
use oncewire_core::hub::{NewToken, ResumeOptions};
use oncewire_core::log::{Offset, ProducerEpoch, Rewind, SessionToken};
use oncewire_protocol::wire::raw::RawTarget;
use oncewire_protocol::wire::{GroupName, Opcode, ReconnectionToken, Subprotocol, UserId};

use crate::coverage::Path;
use crate::edge::GatewayEnd;
use crate::node::HubLocation;
use crate::pipe::{Pipe, RawFrame, close_code, close_frame, frame_bytes, take_frame};
use crate::world::{Event, World};

/// A client's upgrade request.
#[derive(Debug, Clone)]
pub enum Upgrade {
    /// Opens a new session. Its id is derived from the socket, so the world knows it before the client does.
    Open {
        /// The requested subprotocol.
        subprotocol: Subprotocol,
        /// The user in the access token.
        user_id: Option<UserId>,
        /// The roles in the access token.
        roles: Vec<String>,
        /// The groups in the access token.
        groups: Vec<GroupName>,
        /// The group that a raw client's frames are published to.
        publishes_to: Option<RawTarget>,
        /// The producer epoch in the access token.
        producer: Option<ProducerEpoch>,
        /// The rewind in the URL.
        rewind: Option<Rewind>,
        /// The identity and the issue time of the access token.
        access_token: SessionToken,
        /// The URL's other parameters.
        parameters: Parameters,
    },
    /// Resumes an existing session.
    Resume {
        /// The session's connection id.
        connection_id: String,
        /// The reconnection token.
        token: ReconnectionToken,
        /// The requested subprotocol.
        subprotocol: Subprotocol,
        /// The access token that it names.
        access_token: Option<Box<NewToken>>,
        /// The URL's other parameters.
        parameters: Parameters,
    },
}

impl Upgrade {
    pub fn parameters(&self) -> Parameters {
        match self {
            Self::Open { parameters, .. } | Self::Resume { parameters, .. } => *parameters,
        }
    }
}

/// The URL parameters that Oncewire's own clients add. The official SDKs send none of them.
#[derive(Debug, Clone, Copy, Default)]
pub struct Parameters {
    /// `oncewire_client`, which makes a new session extended.
    pub is_extended: bool,
    /// Those of a resume.
    pub resume: ResumeOptions,
}

/// The result of an upgrade request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpgradeResponse {
    /// 101: the socket is open.
    Switched,
    /// The gateway is unreachable, or responded with a status other than 101.
    Failed,
}

/// The state of the client's end of a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientEnd {
    /// The client is waiting for the HTTP response.
    Waiting,
    /// The socket is open.
    Open,
    /// The client has closed its end.
    Closed,
}

/// A socket, from the upgrade request on.
pub struct Conn {
    /// The actor that owns the socket, or `None` if the network duplicated an upgrade.
    pub actor: Option<usize>,
    /// The hub that it is for, at the gateway that the balancer has picked.
    pub at: HubLocation,
    /// The upgrade request.
    pub upgrade: Upgrade,
    /// The world time at which the client created the socket.
    pub created_us: u64,
    /// The offset that its gateway had applied when it began to serve the socket.
    pub served_from: Option<Offset>,
    pub(crate) client: ClientEnd,
    pub(crate) gateway: GatewayEnd,
    pub(crate) up: Pipe,
    pub(crate) down: Pipe,
    is_response_lost: bool,
    /// Bytes that the client has written and that don't fit into the pipe yet.
    backlog: BytesMut,
    is_client_closing: bool,
    /// The bytes of an incomplete frame that the client has read.
    partial: BytesMut,
}

impl Conn {
    /// Returns true if both ends are closed.
    fn is_closed(&self) -> bool {
        self.client == ClientEnd::Closed && matches!(self.gateway, GatewayEnd::Closed)
    }

    /// Returns true if nothing is in flight, and the client is not using a dead socket.
    pub fn is_idle(&self) -> bool {
        let is_dead = self.up.is_dead() || self.down.is_dead();
        (self.client != ClientEnd::Open || !is_dead)
            && self.up.is_empty()
            && self.down.is_empty()
            && self.backlog.is_empty()
            && self.gateway.is_idle()
    }
}

impl World {
    /// Starts an upgrade for an actor, and returns the new socket's id.
    pub(crate) fn connect(&mut self, actor: usize, hub: usize, upgrade: Upgrade) -> u64 {
        let conn = self.add_conn(Some(actor), hub, upgrade);
        let draw = self.random.below(1000);
        if draw >= self.profile.response_lost / 2 {
            self.schedule_in(self.profile.latency_ms, Event::Upgrade { conn });
        } else {
            // A lost request is simulated as a long delay.
            self.schedule_in((1_000, 9_000), Event::Upgrade { conn });
        }
        if (self.profile.response_lost / 2..self.profile.response_lost).contains(&draw) {
            self.conns
                .entry(conn)
                .and_modify(|state| state.is_response_lost = true);
        }
        conn
    }

    fn add_conn(&mut self, actor: Option<usize>, hub: usize, upgrade: Upgrade) -> u64 {
        self.next_conn += 1;
        let conn = self.next_conn;
        let at = HubLocation {
            node: self.random_node(),
            hub,
        };
        self.trace.line(self.now_us, || {
            format!(
                "socket {conn} of {actor:?} for {at}: {}",
                describe(&upgrade)
            )
        });
        let pipe =
            |world: &mut Self| Pipe::new(world.random.within(world.profile.pipe_bytes) as usize);
        let state = Conn {
            actor,
            at,
            upgrade,
            created_us: self.now_us,
            served_from: None,
            client: ClientEnd::Waiting,
            gateway: GatewayEnd::AwaitingUpgrade,
            up: pipe(self),
            down: pipe(self),
            is_response_lost: false,
            backlog: BytesMut::new(),
            is_client_closing: false,
            partial: BytesMut::new(),
        };
        self.conns.insert(conn, state);
        conn
    }

    /// Sends a duplicate upgrade request on a new socket that has no client.
    pub(crate) fn duplicate_upgrade(&mut self, hub: usize, upgrade: Upgrade) {
        let conn = self.add_conn(None, hub, upgrade);
        if let Some(state) = self.conns.get_mut(&conn) {
            state.client = ClientEnd::Closed;
            state.down.cut(0);
            state.up.cut(0);
        }
        self.schedule_in(self.profile.latency_ms, Event::Upgrade { conn });
        self.schedule_in((500, 15_000), Event::GatewayDetectsLoss { conn });
    }

    /// Sends the gateway's response to an upgrade.
    pub(crate) fn reply(&mut self, conn: u64, reply: UpgradeResponse) {
        let is_lost = self
            .conns
            .get(&conn)
            .is_none_or(|state| state.is_response_lost);
        if is_lost {
            self.cover(Path::ResponseLost);
            self.sever(conn, 0, 0);
            self.schedule_in((100, 15_000), Event::GatewayDetectsLoss { conn });
            return;
        }
        let delay_us = self.random.within((
            self.profile.latency_ms.0 * 1000,
            self.profile.latency_ms.1 * 1000,
        ));
        let at_us = self.now_us + delay_us;
        if let Some(state) = self.conns.get_mut(&conn) {
            state.down.stalled_until = state.down.stalled_until.max(at_us + 1);
        }
        self.schedule_at(
            at_us,
            Event::UpgradeResponse {
                conn,
                response: reply,
            },
        );
    }

    pub(crate) fn on_upgrade_response(&mut self, conn: u64, response: UpgradeResponse) {
        let waiting = self
            .conns
            .get_mut(&conn)
            .filter(|state| state.client == ClientEnd::Waiting);
        let Some(state) = waiting else {
            return self.reap(conn);
        };
        let actor = state.actor;
        state.client = match response {
            UpgradeResponse::Switched => ClientEnd::Open,
            UpgradeResponse::Failed => ClientEnd::Closed,
        };
        let Some(actor) = actor else { return };
        self.with_actor(actor, |actor, world| match response {
            UpgradeResponse::Switched => actor.on_opened(world, conn),
            UpgradeResponse::Failed => actor.on_failed(world, conn),
        });
        self.reap(conn);
    }

    /// Writes a frame from the client.
    pub(crate) fn client_write(&mut self, conn: u64, frame: &[u8]) {
        self.trace.bytes(frame);
        if let Some(state) = self.conns.get_mut(&conn)
            && state.client == ClientEnd::Open
        {
            state.backlog.extend_from_slice(frame);
            self.flush(conn);
        }
    }

    /// Closes a client's socket, or abandons its attempt. The client gets no more events for it.
    pub(crate) fn client_close(&mut self, conn: u64, code: Option<u16>) {
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        if state.client == ClientEnd::Open {
            state.backlog.extend_from_slice(&close_frame(code));
        }
        self.close_client_end(conn);
    }

    /// Closes the client's end. Bytes that it has written may still arrive.
    fn close_client_end(&mut self, conn: u64) {
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        state.client = ClientEnd::Closed;
        state.is_client_closing = true;
        state.down.cut(0);
        self.flush(conn);
        // A gateway that has stopped reading notices only when it writes.
        self.schedule_in((3_000, 25_000), Event::GatewayDetectsLoss { conn });
        self.reap(conn);
    }

    fn flush(&mut self, conn: u64) {
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        let written = state.up.write(&state.backlog);
        let _ = state.backlog.split_to(written);
        if state.is_client_closing && state.backlog.is_empty() {
            state.up.finish();
        }
        self.pump(conn, true);
    }

    /// Writes bytes from the gateway, and returns how many the pipe accepted.
    pub(crate) fn gateway_write(&mut self, conn: u64, data: &[u8]) -> usize {
        let Some(state) = self.conns.get_mut(&conn) else {
            return 0;
        };
        let written = state.down.write(data);
        self.pump(conn, false);
        written
    }

    /// Schedules the arrival of the bytes in a pipe.
    pub(crate) fn pump(&mut self, conn: u64, is_upstream: bool) {
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        let pipe = if is_upstream {
            &mut state.up
        } else {
            &mut state.down
        };
        if !pipe.has_pending_arrival() || pipe.is_arrival_scheduled {
            return;
        }
        pipe.is_arrival_scheduled = true;
        let stalled_until = pipe.stalled_until;
        let (low, high) = self.profile.latency_ms;
        let at_us = self.now_us + self.random.within((low * 500, high * 1000));
        self.schedule_at(
            at_us.max(stalled_until),
            Event::Arrive { conn, is_upstream },
        );
    }

    pub(crate) fn arrive(&mut self, conn: u64, is_upstream: bool) {
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        let pipe = if is_upstream {
            &mut state.up
        } else {
            &mut state.down
        };
        pipe.is_arrival_scheduled = false;
        if pipe.stalled_until <= self.now_us {
            let all = pipe.in_transit();
            let bytes = if self.random.permille(500) {
                all
            } else {
                self.random.below(all as u64 + 1) as usize
            };
            pipe.arrive(bytes);
        }
        if is_upstream {
            self.schedule_read(conn);
        } else {
            self.client_read(conn);
        }
        let is_rest = self.conns.get(&conn).is_some_and(|state| {
            let pipe = if is_upstream { &state.up } else { &state.down };
            pipe.in_transit() > 0
        });
        if is_rest {
            self.pump(conn, is_upstream);
        }
    }

    fn client_read(&mut self, conn: u64) {
        loop {
            let Some(state) = self
                .conns
                .get_mut(&conn)
                .filter(|state| state.client == ClientEnd::Open)
            else {
                return;
            };
            let bytes = state.down.read(usize::MAX);
            state.partial.unsplit(bytes);
            let Some(frame) = take_frame(&mut state.partial) else {
                break;
            };
            let actor = state.actor;
            if frame.opcode == Opcode::Close as u8 {
                self.client_detects_close(conn, close_code(&frame.payload));
                return;
            }
            if frame.opcode == Opcode::Ping as u8 {
                self.client_write(conn, &frame_bytes(Opcode::Pong, &frame.payload));
            } else if let Some(actor) = actor {
                self.client_receive_frame(actor, conn, &frame);
            }
        }
        self.schedule_blocked_write(conn);
        if self
            .conns
            .get(&conn)
            .is_some_and(|state| state.down.is_at_end())
        {
            self.client_detects_close(conn, None);
        }
    }

    fn client_receive_frame(&mut self, actor: usize, conn: u64, frame: &RawFrame) {
        self.trace.bytes(&frame.payload);
        self.trace.line(self.now_us, || {
            format!(
                "{actor} < {conn}: {}",
                String::from_utf8_lossy(&frame.payload)
            )
        });
        self.with_actor(actor, |actor, world| actor.frame(world, conn, frame));
    }

    /// Notifies the client that its socket closed or its attempt failed.
    pub(crate) fn client_detects_close(&mut self, conn: u64, code: Option<u16>) {
        let Some(state) = self
            .conns
            .get(&conn)
            .filter(|state| state.client != ClientEnd::Closed)
        else {
            return;
        };
        let actor = state.actor;
        let was_open = state.client == ClientEnd::Open;
        self.close_client_end(conn);
        self.trace.line(self.now_us, || {
            format!("{actor:?} sees the end of {conn}: {code:?}")
        });
        let Some(actor) = actor else { return };
        self.with_actor(actor, |actor, world| {
            if was_open {
                actor.on_ended(world, conn, code)
            } else {
                actor.on_failed(world, conn)
            }
        });
    }

    /// Cuts both directions without notifying either end. The given numbers of bytes still arrive.
    pub(crate) fn sever(&mut self, conn: u64, up_bytes: usize, down_bytes: usize) {
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        state.up.cut(up_bytes);
        self.schedule_read(conn);
        self.cut_down(conn, down_bytes);
    }

    /// Cuts the direction towards the client. Up to `bytes` still arrive.
    pub(crate) fn cut_down(&mut self, conn: u64, bytes: usize) {
        let Some(state) = self.conns.get_mut(&conn) else {
            return;
        };
        state.down.cut(bytes);
        self.client_read(conn);
    }

    /// Moves the client's backlog into the pipe, after the gateway has read from it.
    pub(crate) fn refill(&mut self, conn: u64) {
        self.flush(conn);
    }

    /// Removes a socket if both ends are closed.
    pub(crate) fn reap(&mut self, conn: u64) {
        if self.conns.get(&conn).is_some_and(Conn::is_closed) {
            self.conns.remove(&conn);
        }
    }
}

fn describe(upgrade: &Upgrade) -> String {
    match upgrade {
        Upgrade::Open {
            subprotocol,
            groups,
            ..
        } => format!("open {subprotocol:?} in {groups:?}"),
        Upgrade::Resume {
            connection_id,
            access_token: Some(named),
            ..
        } => format!("resume {connection_id} with {named:?}"),
        Upgrade::Resume { connection_id, .. } => format!("resume {connection_id}"),
    }
}
