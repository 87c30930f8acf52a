//! Metrics for sessions by state and subprotocol, and for outbox sizes.
//!
//! Running totals would add cost to every delivery, so a scrape scans the sessions in batches instead.

use oncewire_protocol::hub::{Presence, SessionSummary};
use oncewire_protocol::wire::Subprotocol;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use crate::engine::{Engine, Pace};

const STATES: [(Presence, &str); 4] = [
    (Presence::Connected, "connected"),
    (Presence::Away, "away"),
    (Presence::Elsewhere, "elsewhere"),
    (Presence::Ending, "ending"),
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
pub(super) struct Census {
    sessions: [[i64; SUBPROTOCOLS.len()]; STATES.len()],
    outbox_messages: usize,
    outbox_bytes: usize,
    fullest_millionths: u64,
}

impl Census {
    pub(super) async fn take(engine: Engine) -> Self {
        let (mut census, mut pace) = (Self::default(), Pace::default());
        for counts in engine.counts().into_iter().filter(|counts| counts.sessions > 0) {
            if let Ok(Some(hub)) = engine.hub_at_once(&counts.hub) {
                // A hub that has stopped in the meantime has no sessions to count.
                let _ = hub.survey_sessions(&mut pace, None, |session| census.count(&session)).await;
            }
        }
        census
    }

    fn count(&mut self, session: &SessionSummary) {
        let state = STATES.iter().position(|(state, _)| *state == session.presence);
        let subprotocol =
            SUBPROTOCOLS.iter().position(|(subprotocol, _)| *subprotocol == session.subprotocol);
        if let Some((state, subprotocol)) = state.zip(subprotocol) {
            self.sessions[state][subprotocol] += 1;
        }
        if session.presence != Presence::Elsewhere {
            self.outbox_messages += session.outbox_messages;
            self.outbox_bytes += session.outbox_bytes;
            self.fullest_millionths = self.fullest_millionths.max(session.outbox_millionths);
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
            ConstGauge::new(self.fullest_millionths as f64 / 1e6),
        );
    }
}
