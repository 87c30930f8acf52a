//! The interface to the application's event handlers. The `events` module implements it with webhooks.

use std::sync::Arc;

use futures_util::future::{BoxFuture, FutureExt, ready};
use oncewire_core::hub::{ConnectedEvent, EventError, HandlerResponse, UserEvent};
use oncewire_core::log::{Disconnected, EventSubject, HandlerState, PresenceNotification};
use oncewire_core::session::{Account, Charge, Pool, Principal};
use oncewire_protocol::wire::{ConnectionId, GroupName, HubName, UserId};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{ConnectKind, ConnectTurn};

/// Returns the number of file descriptors that sockets, open hubs and event handlers may still take.
pub type SpareDescriptors = Box<dyn Fn() -> usize + Send + Sync>;

/// The application's event handlers. Each call looks up the hub's handlers in the current configuration.
pub trait EventHandlers: Send + Sync + 'static {
    /// Returns a receiver that changes when the handler configuration is replaced.
    fn config_changes(&self) -> watch::Receiver<u64>;

    /// Returns the number of file descriptors that are set aside for connections to the handlers.
    fn descriptors(&self) -> usize {
        0
    }

    /// Makes the limit on connections to the handlers follow the spare descriptors. Only the first call counts.
    fn limit_connections(&self, _spare: SpareDescriptors) {}

    /// Returns true if the hub has a handler for `connect` events.
    fn has_connect_handler(&self, hub: &HubName) -> bool;

    /// Returns true if the hub has a handler for `disconnected` events.
    fn has_disconnected_handler(&self, hub: &HubName) -> bool;

    /// Returns the turn that the caller of `connect` must wait for. Returns `None` if there is no limit.
    ///
    /// # Errors
    /// Fails with `Busy` if too many clients wait.
    fn connect_turn(
        &self,
        _request: &ConnectRequest,
        _kind: ConnectKind,
    ) -> Result<Option<ConnectTurn>, ConnectError> {
        Ok(None)
    }

    /// Asks the `connect` handler to accept a new session or a renewal, and to set its user, roles and groups.
    /// Without a handler the request is accepted unchanged. The `turn` from `connect_turn` ends with the call.
    fn connect(
        &self,
        request: ConnectRequest,
        turn: Option<ConnectTurn>,
    ) -> BoxFuture<'static, Result<ConnectResponse, ConnectError>>;

    /// Sends a best-effort notification that a session has started. Returns immediately.
    fn connected(&self, hub: &HubName, connected: ConnectedEvent);

    /// Sends a user event, which is one that a client has sent, to its handler and returns the result.
    fn user_event(
        &self,
        hub: &HubName,
        event: UserEvent,
    ) -> BoxFuture<'static, Result<HandlerResponse, EventError>>;

    /// Charges `account` for a response of `bytes` bytes that is kept after its call, if responses have a budget.
    fn charge_response(&self, _account: Account, _bytes: usize) -> Option<Charge> {
        None
    }

    /// Returns the pool of the handler's `disconnected` events in flight for sessions that never opened, if it has one.
    fn unopened_disconnects(&self, _hub: &HubName) -> Option<Arc<Pool>> {
        None
    }

    /// Makes one attempt to notify the handler that a session has ended. Returns false if it must be retried.
    fn disconnected(&self, hub: &HubName, disconnected: Disconnected) -> BoxFuture<'static, bool>;

    /// Makes one attempt to notify the handler that a session has joined or left a group. Returns false if it
    /// must be retried.
    fn presence_event(
        &self,
        hub: &HubName,
        event: PresenceNotification,
    ) -> BoxFuture<'static, bool>;
}

/// Returns the account that pays for the events of a session.
pub fn account_of(hub: &HubName, subject: &EventSubject) -> Account {
    Account::new(hub, Principal::of_session(&subject.identity))
}

/// The `connect` event of a client that requests a new session, or renews one. Its access token, if it has one, has been
/// verified.
#[derive(Debug, Clone)]
pub struct ConnectRequest {
    /// The hub.
    pub hub: HubName,
    /// The connection id that the session will have.
    pub connection_id: ConnectionId,
    /// The account that pays for the event and its response.
    pub account: Account,
    /// The user that the access token names.
    pub user_id: Option<UserId>,
    /// The token's roles.
    pub roles: Vec<String>,
    /// The token's groups.
    pub groups: Vec<GroupName>,
    /// The token's claims, each with all its values as text.
    pub claims: Vec<(String, Vec<String>)>,
    /// The query of the upgrade request, without any token. Only a renewal's has `awps_connection_id`.
    pub query: Vec<(String, Vec<String>)>,
    /// The headers of the upgrade request, without `Authorization` and Azure's internal headers.
    pub headers: Vec<(String, Vec<String>)>,
    /// The subprotocols that the client offers, in its order.
    pub subprotocols: Vec<String>,
    /// The client's TLS certificate, in DER.
    pub certificate: Option<Vec<u8>>,
    /// The connection state of the session that is to be renewed, if it has one.
    pub state: Option<HandlerState>,
    /// Cancelled when the client has left. The event is then no longer retried.
    pub client_left: CancellationToken,
}

impl ConnectRequest {
    /// Returns the total size of the contents, in bytes.
    pub fn size_bytes(&self) -> usize {
        let total = |texts: &[String]| texts.iter().map(String::len).sum::<usize>();
        let mut bytes = self.hub.as_str().len() + self.connection_id.as_str().len();
        bytes += self
            .user_id
            .as_ref()
            .map_or(0, |user_id| user_id.as_str().len());
        bytes += self.certificate.as_ref().map_or(0, Vec::len);
        bytes += self.state.as_ref().map_or(0, |state| state.0.len());
        bytes += total(&self.roles) + total(&self.subprotocols);
        for group in &self.groups {
            bytes += group.as_str().len();
        }
        for (name, values) in self.claims.iter().chain(&self.query).chain(&self.headers) {
            bytes += name.len() + total(values);
        }
        bytes
    }
}

/// The initial settings of an accepted session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectResponse {
    /// The session's user id.
    pub user_id: Option<UserId>,
    /// The session's roles.
    pub roles: Vec<String>,
    /// The groups that the session joins at its start.
    pub groups: Vec<GroupName>,
    /// The subprotocol that the handler chose, if any.
    pub subprotocol: Option<String>,
    /// The connection state that the handler set, if any.
    pub state: Option<HandlerState>,
}

/// Accepts a session with the user, roles and groups of its token.
impl From<ConnectRequest> for ConnectResponse {
    fn from(request: ConnectRequest) -> Self {
        Self {
            user_id: request.user_id,
            roles: request.roles,
            groups: request.groups,
            subprotocol: None,
            state: None,
        }
    }
}

/// The reason that a `connect` event did not accept a session. The client gets the message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The handler refused the session with this HTTP status, which the client gets if it is 300 or above.
    #[error("the application refused the connection")]
    Refused(u16),
    /// The handler could not be reached, or its response was invalid.
    #[error("the application's connect handler failed or returned an invalid response")]
    Failed,
    /// The handler failed with this HTTP status, which the client gets if it is 300 or above.
    #[error("the application's connect handler failed or returned an invalid response")]
    FailedWithStatus(u16),
    /// The limit on events in flight, or on waiting clients, has been reached.
    #[error("the application is busy")]
    Busy,
}

/// The implementation for an application without event handlers.
#[derive(Default)]
pub struct NoEventHandlers(watch::Sender<u64>);

impl EventHandlers for NoEventHandlers {
    fn config_changes(&self) -> watch::Receiver<u64> {
        self.0.subscribe()
    }

    fn has_connect_handler(&self, _: &HubName) -> bool {
        false
    }

    fn has_disconnected_handler(&self, _: &HubName) -> bool {
        false
    }

    fn connect(
        &self,
        request: ConnectRequest,
        _: Option<ConnectTurn>,
    ) -> BoxFuture<'static, Result<ConnectResponse, ConnectError>> {
        ready(Ok(request.into())).boxed()
    }

    fn connected(&self, _: &HubName, _: ConnectedEvent) {}

    fn user_event(
        &self,
        _: &HubName,
        _: UserEvent,
    ) -> BoxFuture<'static, Result<HandlerResponse, EventError>> {
        ready(Err(EventError::NoHandler)).boxed()
    }

    fn disconnected(&self, _: &HubName, _: Disconnected) -> BoxFuture<'static, bool> {
        ready(true).boxed()
    }

    fn presence_event(&self, _: &HubName, _: PresenceNotification) -> BoxFuture<'static, bool> {
        ready(true).boxed()
    }
}
