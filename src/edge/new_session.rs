//! Opens new sessions, after asking the application's `connect` handler if the hub has one.
//!
//! ```text
//! reserve a slot, check the hub --(connect handler)--> initial session state --> open in the hub
//! ```
//! A client that waits for the handler does not block others. The handler has its own concurrency limit and
//! timeout, so the wait counts against neither the limit on pending handshakes nor the handshake timeout.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::request;
use oncewire_protocol::hub::OpenError;
use oncewire_protocol::log::{Disconnected, EventSubject, HandlerState, SessionIdentity};
use oncewire_protocol::session::tagged_connection_id;
use oncewire_protocol::wire::raw::RawTarget;
use oncewire_protocol::wire::{ConnectionId, HubName, ReconnectionToken, Subprotocol};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::Shared;
use super::all_sockets::Place;
use super::connect_event::{NotOffered, choose, describe};
use super::upgrade_request::{Begin, Refusal, Selected, offer};
use crate::engine::{
    self, Accepted, AttachedSocket, ConnectRefused, HubUnavailable, NewSession, Principal, client_network,
};

/// The maximum number of concurrent `disconnected` events for sessions that a handler accepted but that never
/// opened. Further events are dropped.
pub(super) const FAREWELLS_MAX: usize = 256;
/// The time to keep waiting for the `connect` handler after the client has disconnected. The call counts
/// against the handler's concurrency limit meanwhile.
const ANSWER_WITHOUT_CLIENT_MAX: Duration = Duration::from_secs(5);
/// The time for which the `disconnected` event of a session that never opened is retried. The event is not
/// persisted, because the log has no record of the session.
const FAREWELL_WAIT: Duration = Duration::from_secs(60);
/// The delay between attempts to deliver such a `disconnected` event.
const FAREWELL_PAUSE: Duration = Duration::from_secs(3);
/// The event number of such a `disconnected` event. It directly follows `connect`, which is number 0.
const FAREWELL_NUMBER: u64 = 1;

/// A socket that the engine has attached and that is still to be upgraded.
pub(super) struct Attached {
    pub hub: HubName,
    pub connection_id: ConnectionId,
    pub selected: Selected,
    /// The group that the client's frames are published to, for a raw client in `sendToGroup` mode.
    pub publishes_to: Option<RawTarget>,
    pub socket: AttachedSocket,
    pub place: Place,
}

/// A client that has a socket slot and a connection id, but whose session is not open yet.
pub(super) struct Newcomer {
    shared: Arc<Shared>,
    begin: Begin,
    connection_id: ConnectionId,
    selected: Selected,
    peer: Option<SocketAddr>,
    place: Place,
    acceptance: Option<Acceptance>,
}

/// The result of a `connect` handler accepting a session.
struct Acceptance {
    state: Option<HandlerState>,
    /// True if the handler replaced the token's groups.
    has_own_groups: bool,
    farewell: Farewell,
}

impl Newcomer {
    pub(super) async fn new(
        shared: &Arc<Shared>,
        begin: Begin,
        selected: Selected,
        peer: Option<SocketAddr>,
    ) -> Result<Self, Refusal> {
        let principal = Principal::new(begin.user_id.as_ref(), peer);
        let place = shared.sockets.reserve(principal).ok_or(Refusal::Full)?;
        // Only check the hub here. It is created with the session, so a refused client leaves no empty hub.
        shared.edge.engine.admits(&begin.hub).await?;
        let random = Uuid::new_v4();
        let connection_id = match peer.filter(|_| begin.user_id.is_none()) {
            // Without a user, the session's memory is accounted to its address.
            Some(peer) => {
                let tag = shared.edge.reconnection_tokens.address_tag(client_network(peer.ip()));
                tagged_connection_id(random.as_u128(), tag)
            }
            None => ConnectionId::new(random.simple().encode_lower(&mut Uuid::encode_buffer())),
        };
        let shared = Arc::clone(shared);
        Ok(Self { shared, begin, connection_id, selected, peer, place, acceptance: None })
    }

    /// Returns true if the hub has a `connect` handler that must accept the client.
    pub(super) fn needs_leave(&self) -> bool {
        self.shared.edge.engine.event_handlers().takes_connect(&self.begin.hub)
    }

    /// Calls the `connect` handler, and applies the user, roles, groups, subprotocol and state that it
    /// returns.
    pub(super) async fn ask(self, request: &request::Parts) -> Result<Self, Refusal> {
        let shared = Arc::clone(&self.shared);
        let connecting = describe(request, &self.begin, self.connection_id.clone());
        let call = shared.edge.engine.event_handlers().connect(connecting);
        let offer = offer(&request.headers);
        let is_stopping = shared.is_stopping.clone();
        let client_leaves = CancellationToken::new();
        let client_left = client_leaves.clone();
        let _client = client_leaves.drop_guard();
        // Use a separate task: if the client disconnects and the handler still accepts it, the handler must
        // get a `disconnected` event.
        let asking = shared.tasks.spawn(async move {
            let nobody_waits = async {
                client_left.cancelled().await;
                tokio::time::sleep(ANSWER_WITHOUT_CLIENT_MAX).await;
            };
            tokio::select! {
                answer = call => self.accepted(answer?, &offer),
                () = is_stopping.cancelled() => Err(Refusal::Unavailable),
                () = nobody_waits => Err(Refusal::HandlerFailed),
            }
        });
        asking.await.unwrap_or(Err(Refusal::HandlerFailed))
    }

    fn accepted(mut self, accepted: Accepted, offer: &str) -> Result<Self, Refusal> {
        let Accepted { user_id, roles, groups, subprotocol, state } = accepted;
        if let Some(name) = subprotocol.filter(|name| !name.is_empty()) {
            self.selected = choose(&name, offer).map_err(|NotOffered| {
                self.shared.refusals.tell_subprotocol(&self.begin.hub);
                Refusal::HandlerFailed
            })?;
        }
        let has_own_groups = groups != self.begin.groups;
        self.begin = Begin { user_id, roles, groups, ..self.begin };
        let subject = EventSubject {
            identity: SessionIdentity {
                connection_id: self.connection_id.clone(),
                user_id: self.begin.user_id.clone(),
                subprotocol: self.selected.subprotocol,
                custom_subprotocol: self.selected.custom(),
            },
            state: state.clone(),
        };
        let farewell = Farewell::new(&self.shared, &self.begin.hub, subject);
        self.acceptance = Some(Acceptance { state, has_own_groups, farewell });
        Ok(self)
    }

    /// Opens the session. Returns once it is recorded in the log.
    pub(super) async fn open(self) -> Result<Attached, Refusal> {
        let Self { shared, begin, connection_id, selected, peer, mut place, acceptance } = self;
        let Begin { hub, user_id, roles, groups, publishes_to } = begin;
        let has_own_groups = acceptance.as_ref().is_some_and(|acceptance| acceptance.has_own_groups);
        let too_many_groups = if has_own_groups { Refusal::HandlerFailed } else { Refusal::TooManyGroups };
        if !shared.edge.engine.takes_groups(&groups) {
            return Err(too_many_groups);
        }
        // The handler may have named another user.
        let principal = Principal::new(user_id.as_ref(), peer);
        let start_permit = shared.edge.engine.start_permit(&hub, principal).await?;
        let hub_descriptors = shared.edge.engine.make_room_for_hub(&hub, principal).await?;
        if !place.confirm(principal, hub_descriptors) {
            return Err(Refusal::Full);
        }
        if hub_descriptors > 0 {
            // Silent connections may hold the descriptors that are set aside for hubs.
            shared.gate.make_room();
        }
        let handle = shared.edge.engine.hub_for(&hub, principal).await?;
        drop(start_permit);
        let reconnection_token = selected.subprotocol.is_reliable().then(|| {
            let token = shared.edge.reconnection_tokens.issue(
                hub.as_str(),
                connection_id.as_str(),
                handle.epoch().0,
                engine::wall_clock().unix_seconds(),
            );
            ReconnectionToken(token)
        });
        let new = NewSession {
            identity: SessionIdentity {
                connection_id: connection_id.clone(),
                user_id,
                subprotocol: selected.subprotocol,
                custom_subprotocol: selected.custom(),
            },
            roles,
            groups,
            reconnection_token,
            state: acceptance.as_ref().and_then(|acceptance| acceptance.state.clone()),
        };
        let opened = match acceptance {
            None => handle.open(new).await,
            Some(Acceptance { farewell, .. }) => {
                // Use a separate task, so that the guard is disarmed even if the caller is cancelled. An
                // opened session sends its own `disconnected` event.
                let opening = shared.tasks.spawn(async move {
                    let socket = handle.open(new).await?;
                    farewell.waive();
                    Ok(socket)
                });
                opening.await.unwrap_or(Err(OpenError::Unavailable))
            }
        };
        let socket = opened.map_err(|error| match error {
            OpenError::TooManyGroups => too_many_groups,
            OpenError::Full | OpenError::UserFull => Refusal::NoRoom,
            OpenError::Refused | OpenError::TooEarly { .. } | OpenError::Unavailable => Refusal::Unavailable,
        })?;
        let publishes_to = publishes_to.filter(|_| selected.subprotocol == Subprotocol::Raw);
        Ok(Attached { hub, connection_id, selected, publishes_to, socket, place })
    }
}

/// A guard for a session that a handler has accepted. Dropping it sends the handler a `disconnected` event.
struct Farewell(Option<(Arc<Shared>, HubName, EventSubject)>);

impl Farewell {
    fn new(shared: &Arc<Shared>, hub: &HubName, subject: EventSubject) -> Self {
        Self(Some((Arc::clone(shared), hub.clone(), subject)))
    }

    /// Disarms the guard. The session has opened and will send its own `disconnected` event.
    fn waive(mut self) {
        self.0 = None;
    }
}

impl Drop for Farewell {
    fn drop(&mut self) {
        let Some((shared, hub, subject)) = self.0.take() else { return };
        let Ok(permit) = Arc::clone(&shared.farewells).try_acquire_owned() else {
            return shared.refusals.tell_no_farewell(&hub);
        };
        if shared.is_stopping.is_cancelled() {
            return;
        }
        let reason = "The session could not be opened.".to_owned();
        let disconnected =
            Disconnected { subject, number: FAREWELL_NUMBER, time: engine::wall_clock(), reason };
        let handlers = Arc::clone(shared.edge.engine.event_handlers());
        let telling = async move {
            while !handlers.disconnected(&hub, disconnected.clone()).await {
                tokio::time::sleep(FAREWELL_PAUSE).await;
            }
        };
        let is_stopping = shared.is_stopping.clone();
        shared.tasks.spawn(async move {
            // Best effort: after the timeout or at shutdown, the event is dropped.
            let _ = is_stopping.run_until_cancelled(timeout(FAREWELL_WAIT, telling)).await;
            drop(permit);
        });
    }
}

impl From<HubUnavailable> for Refusal {
    fn from(error: HubUnavailable) -> Self {
        match error {
            HubUnavailable::TooMany(_) => Self::TooManyHubs,
            _ => Self::Unavailable,
        }
    }
}

impl From<ConnectRefused> for Refusal {
    fn from(refused: ConnectRefused) -> Self {
        match refused {
            ConnectRefused::ByHandler(status) => Self::ByHandler(status),
            ConnectRefused::Failed => Self::HandlerFailed,
            ConnectRefused::FailedWith(status) => Self::HandlerFailedWith(status),
            ConnectRefused::Busy => Self::HandlerBusy,
        }
    }
}

#[cfg(test)]
#[path = "new_session_tests.rs"]
mod tests;
