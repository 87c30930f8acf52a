//! Logs and counts refused upgrades. Each refusal gets a debug line and a count. Refusals caused by a gateway
//! limit also get a throttled warning.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::{ConnectInfo, Request};
use oncewire_protocol::wire::{ConnectionId, HubName};

use super::query::Query;
use super::upgrade_request::Refusal;
use crate::auth::TokenRefusalReporter;
use crate::telemetry::{
    Counters, EventFailure, KeyedLogThrottle, LogThrottle, RecoveryDelay, RecoveryRefusal, UpgradeRefusal,
};

/// The maximum number of characters of a client-supplied hub name to log.
const HUB_CHARS_MAX: usize = 128;

/// The hub name and client address of an upgrade request, for logging.
pub(super) struct RequestInfo {
    hub: String,
    peer: Option<SocketAddr>,
}

impl RequestInfo {
    /// Extracts the fields from `request`. Without `path_hub`, the hub name is taken from the query.
    pub(super) fn from_request(request: &Request, path_hub: Option<&str>) -> Self {
        let hub_from_query =
            || Query::parse(request.uri().query().unwrap_or_default()).ok()?.hub.map(Cow::into_owned);
        let mut hub = path_hub.map(str::to_owned).or_else(hub_from_query).unwrap_or_default();
        if let Some((end, _)) = hub.char_indices().nth(HUB_CHARS_MAX) {
            hub.truncate(end);
        }
        Self { hub, peer: request.extensions().get().map(|ConnectInfo(peer)| *peer) }
    }

    /// Returns the client's address, even behind a trusted proxy.
    pub(super) fn peer(&self) -> Option<SocketAddr> {
        self.peer
    }
}

/// The counters and log throttles for refused upgrades.
pub(super) struct RefusalReporter {
    counters: Arc<Counters>,
    tokens: TokenRefusalReporter,
    connections_max_throttle: LogThrottle,
    hubs_max_throttle: LogThrottle,
    at_capacity_throttle: LogThrottle,
    /// Throttles warnings about clients that keep resuming without acknowledging anything.
    reconnect_loop_throttle: KeyedLogThrottle<HubName>,
    dropped_disconnect_throttle: LogThrottle,
    /// Throttles warnings about `connect` handlers that choose a subprotocol that the client did not offer.
    subprotocol_throttle: KeyedLogThrottle<HubName>,
}

impl RefusalReporter {
    pub(super) fn new(counters: &Arc<Counters>) -> Self {
        Self {
            counters: Arc::clone(counters),
            tokens: TokenRefusalReporter::new("clients", Arc::clone(counters)),
            connections_max_throttle: LogThrottle::new("clients are refused: connections_max", ""),
            hubs_max_throttle: LogThrottle::new("clients are refused: hubs_max", ""),
            at_capacity_throttle: LogThrottle::new("clients are refused: no room for another session", ""),
            reconnect_loop_throttle: KeyedLogThrottle::new(
                "clients recover their sessions in vain, and have to wait",
            ),
            dropped_disconnect_throttle: LogThrottle::new(
                "handlers are not told of sessions that never began",
                "",
            ),
            subprotocol_throttle: KeyedLogThrottle::new(
                "a connect handler chose a subprotocol that the client did not offer",
            ),
        }
    }

    /// Logs and counts an upgrade that is refused with an HTTP status.
    pub(super) fn report(&self, refusal: &Refusal, request_info: &RequestInfo) {
        let RequestInfo { hub, peer } = request_info;
        let (status, now) = (refusal.status().as_u16(), Instant::now());
        tracing::debug!(hub, peer = peer.map(tracing::field::display), status, reason = %refusal, "upgrade refused");
        self.counters.upgrades_refused.inc(metric_label(refusal));
        match refusal {
            Refusal::NoToken => self.tokens.report(None, &hub.escape_debug()),
            Refusal::BadToken(error) => self.tokens.report(Some(error), &hub.escape_debug()),
            Refusal::SocketLimit if self.connections_max_throttle.should_log(now) => {
                tracing::warn!(
                    "clients are refused: there are as many sockets as connections_max or the limit of open \
                     files (ulimit -n) allows"
                );
            }
            Refusal::AtCapacity if self.at_capacity_throttle.should_log(now) => tracing::warn!(
                hub,
                "clients are refused: there are as many sessions as sessions_max or sessions_per_user_max allows, or they \
                 fill message_memory_bytes_max"
            ),
            Refusal::TooManyHubs if self.hubs_max_throttle.should_log(now) => {
                tracing::warn!(
                    hub,
                    "clients are refused: there are as many hubs as hubs_max, memory or the limit of open \
                     files (ulimit -n) allows"
                );
            }
            _ => {}
        }
    }

    /// Logs and counts a `disconnected` event that was dropped because too many are in flight. The event was
    /// for a session that the handler accepted but that never opened.
    pub(super) fn report_dropped_disconnect_event(&self, hub: &HubName) {
        self.counters.events_failed.inc(EventFailure::Busy);
        if self.dropped_disconnect_throttle.should_log(Instant::now()) {
            tracing::warn!(%hub, "a handler is not told of a session that it accepted and that could not be opened: too many are");
        }
    }

    /// Warns that the hub's `connect` handler chose a subprotocol that the client did not offer.
    pub(super) fn report_unoffered_subprotocol(&self, hub: &HubName) {
        if self.subprotocol_throttle.should_log(hub, Instant::now()) {
            tracing::warn!(%hub, "the connect handler chose a subprotocol that the client did not offer");
        }
    }

    /// Logs and counts a resume that is delayed by `wait_ms` because earlier resumes made no progress.
    /// `first_message_bytes` is the size of the first unacknowledged message, including metadata.
    pub(super) fn report_delayed_recovery(
        &self,
        hub: &HubName,
        id: &ConnectionId,
        wait_ms: u64,
        first_message_bytes: usize,
    ) {
        self.counters.recoveries_delayed.inc(RecoveryDelay::ReconnectLoop);
        tracing::debug!(%hub, connection_id = %id, wait_ms, first_message_bytes, "recovery delayed");
        if self.reconnect_loop_throttle.should_log(hub, Instant::now()) {
            tracing::warn!(
                %hub, connection_id = %id, first_message_bytes,
                "a client recovers its session again and again, and acknowledges nothing of what it is sent: it has to \
                 wait before it is let in"
            );
        }
    }

    /// Logs and counts a resume that can never succeed. The caller notifies the client with a close frame.
    pub(super) fn report_refused_recovery(
        &self,
        refusal: RecoveryRefusal,
        connection_id: Option<&str>,
        request_info: &RequestInfo,
    ) {
        let RequestInfo { hub, peer } = request_info;
        let (peer, reason) = (peer.map(tracing::field::display), refusal_text(refusal));
        tracing::debug!(hub, connection_id, peer, reason, "recovery refused");
        self.counters.recoveries_refused.inc(refusal);
    }
}

fn refusal_text(refusal: RecoveryRefusal) -> &'static str {
    match refusal {
        RecoveryRefusal::Malformed => "the request is no recovery that could succeed",
        RecoveryRefusal::Token => {
            "the reconnection token is not one of this session, has expired, or is of another epoch of its hub"
        }
        RecoveryRefusal::UnknownSession => "there is no such session, or not any more",
    }
}

fn metric_label(refusal: &Refusal) -> UpgradeRefusal {
    match refusal {
        Refusal::NotAnUpgrade => UpgradeRefusal::NotAnUpgrade,
        Refusal::ForeignOrigin => UpgradeRefusal::Origin,
        Refusal::NoHub | Refusal::BadHub => UpgradeRefusal::Hub,
        Refusal::NoToken | Refusal::BadToken(_) => UpgradeRefusal::Token,
        Refusal::BadQuery | Refusal::BadGroup | Refusal::TooManyGroups | Refusal::BadMode => {
            UpgradeRefusal::BadRequest
        }
        Refusal::RefusedByHandler(_) => UpgradeRefusal::Application,
        Refusal::HandlerFailed | Refusal::HandlerFailedWith(_) => UpgradeRefusal::HandlerFailed,
        Refusal::HandlerBusy => UpgradeRefusal::HandlerBusy,
        Refusal::SocketLimit => UpgradeRefusal::ConnectionsMax,
        Refusal::AtCapacity => UpgradeRefusal::AtCapacity,
        Refusal::TooManyHubs => UpgradeRefusal::HubsMax,
        Refusal::Unavailable => UpgradeRefusal::Unavailable,
    }
}
