//! The state that all connections share.

use std::net::SocketAddr;
use std::sync::Arc;

use oncewire_core::log::AddressTag;
use oncewire_core::session::{Account, Pool, Principal};
use oncewire_protocol::wire::{HubName, UserId};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::admission::{Admission, SocketBudget, SocketRegistry, client_network};
use super::http_socket::HttpSockets;
use super::refusal::RefusalReporter;
use super::socket::{FaultInjector, Inflaters, PartialMessages};
use crate::auth::ReconnectionTokens;
use crate::config::Config;
use crate::engine::{Engine, KeyedSemaphore};
use crate::identity::Authenticator;

/// The capacity of the pool of `disconnected` events for sessions that a handler accepted but that never
/// opened. An event counts once, and once more for each KiB of its size.
pub const DISCONNECT_EVENTS_MAX: usize = 4096;

/// The dependencies of client sockets on the rest of the gateway.
pub struct Edge {
    /// The gateway's configuration.
    pub config: Arc<Config>,
    /// The verifier of client access tokens.
    pub identity: Authenticator,
    /// The issuer and verifier of reconnection tokens.
    pub reconnection_tokens: Arc<ReconnectionTokens>,
    /// The engine that runs the hubs and their sessions.
    pub engine: Engine,
    /// The fault injector, if fault injection is enabled.
    pub faults: Option<Arc<FaultInjector>>,
}

/// The state shared by all connections.
pub(super) struct Shared {
    pub edge: Edge,
    pub admission: Arc<Admission>,
    /// Limits the pending `disconnected` events for sessions that never opened. If the application's
    /// `connect` event handler accepts a session that then fails to open, the application is told so with
    /// such an event. An event that the pool refuses is dropped.
    pub disconnect_events: Arc<Pool>,
    /// The open sockets, so that they can be counted, limited and closed.
    pub sockets: Arc<SocketRegistry>,
    /// Those of the sockets that use the HTTP transport.
    pub http_sockets: Arc<HttpSockets>,
    /// Accounts for the memory of client messages that have arrived only in part.
    pub partial_messages: Arc<PartialMessages>,
    /// The turns for large compressed messages.
    pub inflaters: Arc<Inflaters>,
    /// The new sessions that wait for the rate for changes of membership, one at a time for each account. The
    /// socket limit bounds them, because each has a socket slot.
    pub delayed_sessions: KeyedSemaphore<Account>,
    /// Logs and counts refused upgrades.
    pub refusals: RefusalReporter,
    /// Tracks the tasks that shutdown waits for.
    pub tasks: TaskTracker,
    /// Cancelled at shutdown, after the sockets have been asked to close.
    pub shutdown_token: CancellationToken,
}

impl Shared {
    pub fn new(edge: Edge, admission: Arc<Admission>) -> Arc<Self> {
        let engine = edge.engine.clone();
        let budget = match edge.config.limits.socket_slots {
            Some(count) => Some(SocketBudget::for_sockets(count)),
            None => admission.socket_budget(move || {
                engine.hub_descriptors() + engine.event_handlers().descriptors()
            }),
        };
        let counters = edge.engine.counters();
        let sockets = SocketRegistry::with_budget(budget, Arc::clone(counters));
        admission.register_sockets(Arc::downgrade(&sockets));
        let registry = Arc::downgrade(&sockets);
        let spare = move || {
            registry
                .upgrade()
                .map_or(0, |sockets| sockets.spare_descriptors())
        };
        edge.engine
            .event_handlers()
            .limit_connections(Box::new(spare));
        let shutdown_token = CancellationToken::new();
        let signer = Arc::clone(&edge.reconnection_tokens);
        let registry = Arc::clone(&sockets);
        let http_sockets = HttpSockets::new(
            edge.engine.clone(),
            signer,
            registry,
            shutdown_token.clone(),
        );
        Arc::new(Self {
            admission,
            sockets,
            http_sockets,
            inflaters: Inflaters::new(),
            partial_messages: PartialMessages::new(Arc::clone(edge.engine.memory_budget())),
            disconnect_events: Pool::new(DISCONNECT_EVENTS_MAX),
            delayed_sessions: KeyedSemaphore::new(1, usize::MAX),
            refusals: RefusalReporter::new(&edge.engine),
            tasks: TaskTracker::new(),
            shutdown_token,
            edge,
        })
    }

    /// Returns the account that pays for a client's socket and hub. `peer` counts only if there is no `user`.
    pub fn account_of(
        &self,
        hub: &HubName,
        user: Option<&UserId>,
        peer: Option<SocketAddr>,
    ) -> Account {
        Account::new(hub, Principal::of(user, self.address_of(user, peer)))
    }

    /// Returns the tag of a client's network. Returns `None` if `peer` is unknown, or if the client has a `user`, who
    /// then pays instead.
    pub fn address_of(
        &self,
        user: Option<&UserId>,
        peer: Option<SocketAddr>,
    ) -> Option<AddressTag> {
        if user.is_some() {
            return None;
        }
        let network = client_network(peer?.ip());
        Some(self.edge.reconnection_tokens.address_tag(network))
    }

    /// Spawns a task that is cancelled at shutdown.
    pub fn spawn_until_shutdown(&self, task: impl Future<Output: Send> + Send + 'static) {
        self.tasks
            .spawn(self.shutdown_token.clone().run_until_cancelled_owned(task));
    }
}
