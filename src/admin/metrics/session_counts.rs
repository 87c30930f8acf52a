//! Metrics for sessions by state and subprotocol, and for outbox sizes.
//!
//! Running totals would add cost to every delivery, so a scrape scans the sessions in batches instead.

use oncewire_protocol::hub::{ClientState, SessionSummary};
use oncewire_protocol::wire::Subprotocol;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use crate::engine::{Engine, ScanThrottle};

const STATES: [(ClientState, &str); 4] = [
    (ClientState::Connected, "connected"),
    (ClientState::Detached, "away"),
    (ClientState::Remote, "elsewhere"),
    (ClientState::Ending, "ending"),
];
const SUBPROTOCOLS: [(Subprotocol, &str); 5] = [
    (Subprotocol::Json, "json"),
    (Subprotocol::JsonReliable, "json_reliable"),
    (Subprotocol::Protobuf, "protobuf"),
    (Subprotocol::ProtobufReliable, "protobuf_reliable"),
    (Subprotocol::Raw, "raw"),
];

/// The totals from one scan of all hubs.
#[derive(Debug, Default)]
pub(super) struct SessionCounts {
    sessions: [[i64; SUBPROTOCOLS.len()]; STATES.len()],
    outbox_messages: usize,
    outbox_bytes: usize,
    fullest_outbox_millionths: u64,
}

impl SessionCounts {
    pub(super) async fn collect(engine: Engine) -> Self {
        let (mut totals, mut pace) = (Self::default(), ScanThrottle::default());
        for counts in engine.hub_counts().into_iter().filter(|counts| counts.sessions > 0) {
            if let Ok(Some(hub)) = engine.try_get_hub(&counts.hub) {
                // A hub that has stopped in the meantime has no sessions to count.
                let _ = hub.list_sessions(&mut pace, None, |session| totals.add_session(&session)).await;
            }
        }
        totals
    }

    fn add_session(&mut self, session: &SessionSummary) {
        let state = STATES.iter().position(|(state, _)| *state == session.client_state);
        let subprotocol =
            SUBPROTOCOLS.iter().position(|(subprotocol, _)| *subprotocol == session.subprotocol);
        if let Some((state, subprotocol)) = state.zip(subprotocol) {
            self.sessions[state][subprotocol] += 1;
        }
        if session.client_state != ClientState::Remote {
            self.outbox_messages += session.outbox_messages;
            self.outbox_bytes += session.outbox_bytes;
            self.fullest_outbox_millionths = self.fullest_outbox_millionths.max(session.outbox_millionths);
        }
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        let sessions = Family::<[(&str, &str); 2], Gauge>::default();
        for ((_, state), counts) in STATES.into_iter().zip(self.sessions) {
            for ((_, subprotocol), count) in SUBPROTOCOLS.into_iter().zip(counts) {
                sessions.get_or_create(&[("state", state), ("subprotocol", subprotocol)]).set(count);
            }
        }
        registry.register(
            "clients",
            "Sessions of all hubs, by where their client is and what it speaks",
            sessions,
        );
        let help = "Messages that are not sent or not acknowledged, once for each receiver";
        registry.register("outbox_messages", help, ConstGauge::new(self.outbox_messages));
        registry.register(
            "outbox_bytes",
            "Payload and metadata of the messages in outboxes",
            ConstGauge::new(self.outbox_bytes),
        );
        let help = "How full the fullest outbox is; above 1 its session ends";
        registry.register(
            "outbox_fullest_ratio",
            help,
            ConstGauge::new(self.fullest_outbox_millionths as f64 / 1e6),
        );
    }
}
