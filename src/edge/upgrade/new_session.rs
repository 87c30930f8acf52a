//! Opens new sessions, after asking the application's `connect` handler if the hub has one.
//!
//! ```text
//! reserve a socket slot, check the hub --(connect handler)--> initial session state --> open in the hub
//! ```
//! A client that waits for the handler, or for its turn to call it, does not block others. The handler has its own
//! limits and timeout, which replace the listener's limit and timeout for unfinished upgrades during the wait.
//!
//! The hub may delay a session whose groups exceed the rate for changes of membership. While it waits, the client
//! counts only against the socket limit, and can be evicted like a socket.
//!
//! If the handler accepts a session that then fails to open, the handler gets a `disconnected` event, so that
//! the application can clean up.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::request;
use oncewire_core::hub::OpenError;
use oncewire_core::log::{
    ClientKey, Disconnected, EventSubject, HandlerState, Permission, Position, ProducerEpoch,
    Rewind, SessionIdentity,
};
use oncewire_core::session::{Account, Permissions};
use oncewire_protocol::wire::{ConnectionId, GroupName, HubName, ReconnectionToken, Subprotocol};
use tokio::time::timeout;
use uuid::Uuid;

use super::connect_event::{accepted_roles, build_connect_event, select_subprotocol};
use super::request::{NewSessionParams, SubprotocolSelection, offered_subprotocols};
use super::{AttachedClient, handler_call};
use crate::auth::TokenError;
use crate::edge::admission::{SlotKind, SocketSlot};
use crate::edge::refusal::UpgradeError;
use crate::edge::shared::Shared;
use crate::engine::{
    self, AttachedSocket, ConnectError, ConnectKind, ConnectResponse, HubHandle, KeyedPermit,
    NewSession,
};

/// The time for which the `disconnected` event of a session that never opened is retried. The event is not
/// persisted, because the log has no record of the session.
const DISCONNECT_EVENT_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay between attempts to deliver the `disconnected` event of a session that never opened.
const DISCONNECT_EVENT_RETRY_DELAY: Duration = Duration::from_secs(3);
/// The number of the `disconnected` event of a session that never opened. A session's events are numbered,
/// and the only earlier one is `connect`, with number 0.
const DISCONNECT_EVENT_NUMBER: u64 = 1;

/// A client that has a socket slot (a place within the gateway's socket limit) and a connection id, but whose
/// session is not open yet.
pub(super) struct PendingSession {
    shared: Arc<Shared>,
    params: NewSessionParams,
    connection_id: ConnectionId,
    /// The subprotocol selected for the socket.
    selection: SubprotocolSelection,
    peer: Option<SocketAddr>,
    /// The account that pays for the socket and the hub. Stored, because computing an address's account takes a MAC.
    owner: Account,
    slot: SocketSlot,
    /// Set once a `connect` handler has accepted the client.
    acceptance: Option<Acceptance>,
    /// Set if the client reads Server-Sent Events.
    reader: Option<GroupReader>,
}

/// The result of an attempt to open a session.
pub(super) enum Opening {
    Done(AttachedClient),
    /// The principal must wait this long before it changes further memberships.
    Delayed(Box<PendingSession>, Duration),
}

/// A client that reads one group as Server-Sent Events.
#[derive(Clone)]
pub(super) struct GroupReader {
    pub group: GroupName,
    /// The position and part of the last event that it has had in an earlier response, if any.
    pub last_event: Option<(Position, u32)>,
}

/// The result of a `connect` handler accepting a session.
struct Acceptance {
    /// The connection state that the handler set, which later events send back to it.
    state: Option<HandlerState>,
    /// True if the handler changed the token's groups. If the groups then exceed the limit per session, the
    /// error blames the handler instead of the client.
    has_handler_groups: bool,
    disconnect_guard: DisconnectGuard,
}

impl PendingSession {
    /// Reserves a socket slot, checks that the hub can be used, and assigns a connection id.
    pub(super) async fn new(
        shared: &Arc<Shared>,
        params: NewSessionParams,
        selection: SubprotocolSelection,
        peer: Option<SocketAddr>,
        kind: SlotKind,
    ) -> Result<Self, UpgradeError> {
        let owner = shared.account_of(&params.hub, params.user_id.as_ref(), peer);
        let slot = shared
            .sockets
            .reserve(owner)
            .ok_or(UpgradeError::SocketLimit)?;
        slot.set_kind(kind);
        // Only check the hub here. It is created with the session, so a refused client leaves no empty hub.
        shared.edge.engine.check_admission(&params.hub).await?;
        let uuid = Uuid::new_v4();
        let connection_id =
            ConnectionId::new(uuid.simple().encode_lower(&mut Uuid::encode_buffer()));
        let shared = Arc::clone(shared);
        Ok(Self {
            shared,
            params,
            connection_id,
            selection,
            peer,
            owner,
            slot,
            acceptance: None,
            reader: None,
        })
    }

    /// Returns true if the hub has a `connect` handler that must accept the client.
    pub(super) fn has_connect_handler(&self) -> bool {
        self.shared
            .edge
            .engine
            .event_handlers()
            .has_connect_handler(&self.params.hub)
    }

    /// Returns true if one of the subprotocols that the client offered has been selected.
    pub(super) fn has_subprotocol(&self) -> bool {
        self.selection.offered_name.is_some()
    }

    /// Calls the `connect` handler, and applies the user, roles, groups, subprotocol and state that it
    /// returns. Fails if the handler refuses the client, fails or is busy, if the client is evicted, or if the
    /// gateway stops.
    pub(super) async fn call_connect_handler(
        self,
        request: &request::Parts,
    ) -> Result<Self, UpgradeError> {
        let shared = Arc::clone(&self.shared);
        let id = self.connection_id.clone();
        let event = build_connect_event(request, &self.params, id, self.owner);
        let offer = offered_subprotocols(&request.headers);
        let evicted = self.slot.evicted();
        let asking = async {
            let kind = ConnectKind::NewSession;
            let turn = handler_call::take_turn(&shared, request, &event, kind).await?;
            // If the client disconnects and the handler still accepts it, the handler must get a `disconnected` event.
            let apply = move |response| self.apply_handler_response(response, &offer);
            handler_call::call(&shared, event, turn, apply).await
        };
        tokio::select! {
            result = asking => result,
            () = evicted => Err(UpgradeError::SocketLimit),
        }
    }

    /// Applies a `connect` handler's acceptance, and arms the `DisconnectGuard`. Fails if the handler chose a
    /// subprotocol that is not in `offer`, the client's list. The guard then sends `disconnected`.
    fn apply_handler_response(
        mut self,
        response: ConnectResponse,
        offer: &str,
    ) -> Result<Self, UpgradeError> {
        let ConnectResponse {
            user_id,
            roles,
            groups,
            subprotocol,
            state,
        } = response;
        let mut is_unoffered = false;
        if let Some(name) = subprotocol
            && !name.is_empty()
        {
            match select_subprotocol(&name, offer) {
                Some(selection) => self.selection = selection,
                None => is_unoffered = true,
            }
        }
        let roles = accepted_roles(roles, &self.params.roles);
        let has_handler_groups = groups != self.params.groups;
        // The handler may have named another user.
        self.owner = self
            .shared
            .account_of(&self.params.hub, user_id.as_ref(), self.peer);
        self.params = NewSessionParams {
            user_id,
            roles,
            groups,
            ..self.params
        };
        let subject = EventSubject {
            identity: self.identity(),
            state: state.clone(),
        };
        let disconnect_guard = DisconnectGuard::new(&self.shared, &self.params.hub, subject);
        if is_unoffered {
            self.shared
                .refusals
                .report_unoffered_subprotocol(&self.params.hub);
            return Err(UpgradeError::Handler(ConnectError::Failed));
        }
        self.acceptance = Some(Acceptance {
            state,
            has_handler_groups,
            disconnect_guard,
        });
        Ok(self)
    }

    /// Makes the reader's group the session's only one. Fails unless it is among the groups from the token or the
    /// `connect` handler, or the session has the right to join it.
    pub(super) fn restrict_to(&mut self, reader: GroupReader) -> Result<(), UpgradeError> {
        let permissions = Permissions::from_roles(&self.params.roles);
        let may_join = permissions.allows(Permission::JoinLeaveGroup, &reader.group);
        if !may_join && !self.params.groups.contains(&reader.group) {
            return Err(UpgradeError::ForbiddenGroup);
        }
        self.params.groups = vec![reader.group.clone()];
        self.reader = Some(reader);
        Ok(())
    }

    fn identity(&self) -> SessionIdentity {
        let user_id = self.params.user_id.clone();
        let address = self.shared.address_of(user_id.as_ref(), self.peer);
        SessionIdentity {
            connection_id: self.connection_id.clone(),
            user_id,
            subprotocol: self.selection.subprotocol,
            custom_subprotocol: self.selection.custom_name().map(Box::from),
            address,
            is_hidden: false,
        }
    }

    /// Waits for the session's turn among the delayed ones of its principal. Fails like `wait_for`.
    pub(super) async fn take_turn(&self) -> Result<KeyedPermit, UpgradeError> {
        let permit = self
            .wait_for(self.shared.delayed_sessions.acquire(self.owner))
            .await?;
        permit.ok_or(UpgradeError::Unavailable)
    }

    /// Awaits `step`. Fails if the client is evicted at the socket limit first, or the gateway stops.
    pub(super) async fn wait_for<T>(
        &self,
        step: impl Future<Output = T>,
    ) -> Result<T, UpgradeError> {
        tokio::select! {
            output = step => Ok(output),
            () = self.slot.evicted() => Err(UpgradeError::SocketLimit),
            () = self.shared.shutdown_token.cancelled() => Err(UpgradeError::Unavailable),
        }
    }

    /// Opens the session, and its hub if necessary. Returns once the session is recorded in the log, or the hub has
    /// delayed it. `has_waited` is true if the client has waited for such a delay.
    ///
    /// Before that, it checks that the session's initial groups are within the limit per session, which the
    /// `connect` handler may have changed.
    pub(super) async fn open(mut self, has_waited: bool) -> Result<Opening, UpgradeError> {
        let has_handler_groups = self
            .acceptance
            .as_ref()
            .is_some_and(|acceptance| acceptance.has_handler_groups);
        let too_many_groups = if has_handler_groups {
            UpgradeError::Handler(ConnectError::Failed)
        } else {
            UpgradeError::TooManyGroups
        };
        let engine = &self.shared.edge.engine;
        if !engine.is_within_group_limit(&self.params.groups) {
            return Err(too_many_groups);
        }
        let handle = self.open_hub().await?;
        self.params.hub = handle.name().clone();
        let new_session = self.to_new_session(&handle)?;
        let rewind = self.params.rewind;
        let opening = open_in_hub(handle, new_session, rewind, self.reader.clone(), has_waited);
        let result = match self.acceptance.take() {
            None => opening.await,
            Some(acceptance) => {
                // Use a separate task, so that the guard is disarmed when the session opens, even if the
                // caller has been cancelled. An opened session sends its own `disconnected` event, so the
                // handler would otherwise get two.
                let open_task = self.shared.tasks.spawn(async move {
                    let result = opening.await;
                    if result.is_err() {
                        return (result, Some(acceptance));
                    }
                    acceptance.disconnect_guard.disarm();
                    (result, None)
                });
                let (result, acceptance) =
                    open_task.await.map_err(|_| UpgradeError::Unavailable)?;
                self.acceptance = acceptance;
                result
            }
        };
        match result {
            Ok((socket, has_gap)) => Ok(Opening::Done(self.into_client(socket, has_gap))),
            Err(OpenError::Delayed { delay_ms }) => {
                let delay = Duration::from_millis(delay_ms);
                Ok(Opening::Delayed(Box::new(self), delay))
            }
            Err(OpenError::TooManyGroups) => Err(too_many_groups),
            Err(OpenError::Token(refusal)) => Err(TokenError::from(refusal).into()),
            Err(OpenError::NoPresenceRule) => Err(UpgradeError::NoPresenceRule),
            Err(OpenError::Rewind(error)) => Err(error.into()),
            Err(OpenError::AtCapacity | OpenError::UserAtCapacity) => Err(UpgradeError::AtCapacity),
            Err(OpenError::Refused | OpenError::TooEarly { .. } | OpenError::Unavailable) => {
                Err(UpgradeError::Unavailable)
            }
        }
    }

    /// Charges the socket slot to the session's principal, and returns the hub, which is opened if necessary.
    /// Fails if that is refused, or like `wait_for`.
    async fn open_hub(&self) -> Result<HubHandle, UpgradeError> {
        let hub = &self.params.hub;
        let owner = self.owner;
        let reserve_descriptors = |hub_descriptors| {
            if !self.slot.confirm(owner, hub_descriptors) {
                return Err(UpgradeError::SocketLimit);
            }
            if hub_descriptors > 0 {
                // Opening the hub needs file descriptors that idle connections may be holding, so evict such
                // connections if necessary.
                self.shared.admission.free_capacity();
            }
            Ok(())
        };
        let engine = &self.shared.edge.engine;
        let opening = engine.open_hub_for(hub, owner.principal, reserve_descriptors);
        self.wait_for(opening).await?
    }

    /// Returns the session's initial state. A reliable session gets a reconnection token. Fails if the session may
    /// not outlive its access token, and that has expired since it was verified, or if it asks to be extended
    /// without being reliable.
    fn to_new_session(&self, handle: &HubHandle) -> Result<NewSession, UpgradeError> {
        let NewSessionParams {
            hub,
            roles,
            groups,
            token,
            client_id,
            ..
        } = &self.params;
        if client_id.is_some() && !self.selection.subprotocol.is_reliable() {
            return Err(UpgradeError::UnreliableExtension);
        }
        if token
            .expires_at
            .is_some_and(|expiry| expiry <= engine::wall_clock())
        {
            return Err(TokenError::Expired.into());
        }
        let reconnection_token = self.selection.subprotocol.is_reliable().then(|| {
            let tokens = &self.shared.edge.reconnection_tokens;
            let id = self.connection_id.as_str();
            ReconnectionToken(tokens.issue(hub.as_str(), id, handle.epoch().0))
        });
        let state = self
            .acceptance
            .as_ref()
            .and_then(|acceptance| acceptance.state.clone());
        let identity = self.identity();
        let client = client_id
            .as_deref()
            .map(|id| ClientKey::of(identity.user_id.as_ref(), id));
        Ok(NewSession {
            identity,
            roles: roles.clone(),
            groups: groups.clone(),
            reconnection_token,
            state,
            producer: ProducerEpoch::from_roles(roles, handle.epoch()),
            token: *token,
            client,
        })
    }

    fn into_client(self, socket: AttachedSocket, has_gap: bool) -> AttachedClient {
        let raw_target = match self.selection.subprotocol {
            Subprotocol::Raw => self.params.raw_target,
            _ => None,
        };
        AttachedClient {
            hub: self.params.hub,
            connection_id: self.connection_id,
            selection: self.selection,
            raw_target,
            socket,
            slot: self.slot,
            has_gap,
        }
    }
}

/// Opens `session` with the rewind `asked`. A reader with a last event continues after that instead.
///
/// If such a reader has a gap, and has asked for a rewind, it starts afresh with that rewind, so that it can replace what it
/// shows. The result is then paired with true.
async fn open_in_hub(
    hub: HubHandle,
    session: NewSession,
    asked: Option<Rewind>,
    reader: Option<GroupReader>,
    has_waited: bool,
) -> Result<(AttachedSocket, bool), OpenError> {
    let Some(GroupReader {
        group,
        last_event: Some((position, part)),
    }) = reader
    else {
        let socket = hub.open_with_rewind(session, asked, has_waited).await?;
        return Ok((socket, false));
    };
    if asked.is_some() && !hub.can_continue(group, position, part).await {
        match hub
            .open_with_rewind(session.clone(), asked, has_waited)
            .await
        {
            Err(OpenError::Rewind(_)) => {}
            outcome => return Ok((outcome?, true)),
        }
    }
    let continuation = Rewind::continuing_after(position, part);
    let socket = hub
        .open_with_rewind(session, Some(continuation), has_waited)
        .await?;
    Ok((socket, false))
}

/// A guard for a session that a handler has accepted. Dropping it without `disarm` sends the handler a
/// `disconnected` event, unless too many are pending or the gateway is stopping.
struct DisconnectGuard(Option<(Arc<Shared>, HubName, EventSubject)>);

impl DisconnectGuard {
    fn new(shared: &Arc<Shared>, hub: &HubName, subject: EventSubject) -> Self {
        Self(Some((Arc::clone(shared), hub.clone(), subject)))
    }

    /// Disarms the guard. The session has opened and will send its own `disconnected` event.
    fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for DisconnectGuard {
    fn drop(&mut self) {
        let Some((shared, hub, subject)) = self.0.take() else {
            return;
        };
        let account = engine::account_of(&hub, &subject);
        let weight = 1 + subject.size_bytes() / 1024;
        let Some(charge) = shared.disconnect_events.try_charge(account, weight) else {
            return shared.refusals.report_dropped_disconnect_event(&hub);
        };
        if shared.shutdown_token.is_cancelled() {
            return;
        }
        let reason = "The session could not be opened.".to_owned();
        let disconnected = Disconnected {
            subject,
            number: DISCONNECT_EVENT_NUMBER,
            time: engine::wall_clock(),
            reason,
        };
        let handlers = Arc::clone(shared.edge.engine.event_handlers());
        let send_event = async move {
            let _place = match handlers.unopened_disconnects(&hub) {
                Some(pool) => Some(pool.acquire(account, 1).await),
                None => None,
            };
            let attempts = async {
                while !handlers.disconnected(&hub, disconnected.clone()).await {
                    tokio::time::sleep(DISCONNECT_EVENT_RETRY_DELAY).await;
                }
            };
            timeout(DISCONNECT_EVENT_TIMEOUT, attempts).await
        };
        let shutdown_token = shared.shutdown_token.clone();
        shared.tasks.spawn(async move {
            // Best effort: after the timeout or at shutdown, the event is dropped.
            let _ = shutdown_token.run_until_cancelled(send_event).await;
            drop(charge);
        });
    }
}

#[cfg(test)]
mod tests;
