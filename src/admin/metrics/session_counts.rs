//! Metrics for sessions by state and subprotocol, and for outbox sizes.
//!
//! Each hub keeps its totals up to date, so a scrape asks it one question however many sessions it has.

use oncewire_core::hub::{ClientState, SessionTotals};
use oncewire_protocol::wire::Subprotocol;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use crate::admin::client_state_name;
use crate::engine::Engine;

const STATES: [ClientState; 4] = [
    ClientState::Connected,
    ClientState::Detached,
    ClientState::Remote,
    ClientState::Ending,
];
const SUBPROTOCOLS: [Subprotocol; 5] = [
    Subprotocol::Json,
    Subprotocol::JsonReliable,
    Subprotocol::Protobuf,
    Subprotocol::ProtobufReliable,
    Subprotocol::Raw,
];

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Labels {
    state: &'static str,
    subprotocol: &'static str,
}

impl Labels {
    fn new(state: ClientState, subprotocol: Subprotocol) -> Self {
        let subprotocol = match subprotocol {
            Subprotocol::Json => "json",
            Subprotocol::JsonReliable => "json_reliable",
            Subprotocol::Protobuf => "protobuf",
            Subprotocol::ProtobufReliable => "protobuf_reliable",
            Subprotocol::Raw => "raw",
        };
        Self {
            state: client_state_name(state),
            subprotocol,
        }
    }
}

/// The totals over the sessions of all running hubs.
#[derive(Debug, Default)]
pub(super) struct SessionCounts(SessionTotals);

impl SessionCounts {
    pub(super) async fn collect(engine: Engine) -> Self {
        let mut totals = SessionTotals::default();
        for counts in engine.hub_counts() {
            // A hub that has stopped in the meantime has no sessions to count.
            if counts.sessions > 0
                && let Ok(Some(hub)) = engine.peek_hub(&counts.hub)
                && let Ok(of_hub) = hub.session_totals().await
            {
                totals += of_hub;
            }
        }
        Self(totals)
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        let totals = &self.0;
        let clients = Family::<Labels, Gauge>::default();
        for state in STATES {
            for subprotocol in SUBPROTOCOLS {
                let count = totals.clients.get(&(state, subprotocol));
                clients
                    .get_or_create(&Labels::new(state, subprotocol))
                    .set(count.map_or(0, |count| *count as i64));
            }
        }
        let help = "Sessions of all hubs, by client state and subprotocol";
        registry.register("clients", help, clients);
        let help = "Messages waiting to be sent or acknowledged, counted once per recipient";
        registry.register(
            "outbox_messages",
            help,
            ConstGauge::new(totals.outbox_messages),
        );
        let help = "Payload and metadata bytes of the messages in outboxes";
        registry.register("outbox_bytes", help, ConstGauge::new(totals.outbox_bytes));
        let help = "Fill level of the fullest outbox. Above 1, or 2 just after a restart, its session ends";
        let fill_ratio = ConstGauge::new(f64::from(totals.fullest_outbox_thousandths) / 1e3);
        registry.register("outbox_max_fill_ratio", help, fill_ratio);
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::sync::Arc;

    use oncewire_core::hub::LIST_PAGE_MAX;
    use oncewire_core::log::{BootId, SessionIdentity};
    use oncewire_protocol::wire::{ConnectionId, HubName, UserId};

    use super::*;
    use crate::engine::NewSession;
    use crate::store::MemoryStore;

    /// Returns how often a scrape of two hubs with this many sessions each has to wait. A hub examines at most
    /// `LIST_PAGE_MAX` sessions for one answer, so a scrape that visits more has to wait more often.
    async fn count_waits(sessions: usize) -> usize {
        let engine = Engine::new(Arc::default(), Arc::new(MemoryStore::default()), BootId(1));
        let mut sockets = Vec::new();
        for name in ["chat", "shop"] {
            let name = HubName::new(name).unwrap();
            let hub = engine.get_or_create_hub(&name).await.unwrap();
            for number in 0..sessions {
                sockets.push(hub.open(new_session(number)).await.unwrap());
            }
        }
        let mut scrape = pin!(SessionCounts::collect(engine));
        let mut polls = 0;
        let SessionCounts(totals) = poll_fn(|context| {
            polls += 1;
            scrape.as_mut().poll(context)
        })
        .await;
        let connected = (ClientState::Connected, Subprotocol::Json);
        assert_eq!(totals.clients, [(connected, 2 * sessions)].into());
        polls - 1
    }

    fn new_session(number: usize) -> NewSession {
        NewSession {
            identity: SessionIdentity {
                connection_id: ConnectionId::new(&format!("c{number}")),
                user_id: Some(UserId::new(&format!("u{number}"))),
                subprotocol: Subprotocol::Json,
                custom_subprotocol: None,
                address: None,
                is_hidden: false,
            },
            roles: Vec::new(),
            groups: Vec::new(),
            reconnection_token: None,
            state: None,
            producer: None,
            token: Default::default(),
            client: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_scrape_does_not_grow_with_the_sessions() {
        assert_eq!(count_waits(LIST_PAGE_MAX + 1).await, count_waits(1).await);
    }
}
