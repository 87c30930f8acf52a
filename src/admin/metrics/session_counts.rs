//! Metrics for sessions by state and subprotocol, and for outbox sizes.
//!
//! Keeping these totals up to date would add cost to every delivery. So they are computed when Prometheus
//! requests the metrics, by visiting the sessions in batches.

use oncewire_protocol::hub::{ClientState, SessionSummary};
use oncewire_protocol::wire::Subprotocol;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;

use crate::admin::client_state_name;
use crate::engine::{Engine, ScanThrottle};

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
pub(super) struct SessionCounts {
    /// The number of sessions for each state and subprotocol.
    sessions: Family<Labels, Gauge>,
    outbox_messages: usize,
    outbox_bytes: usize,
    /// The fill level of the fullest outbox, in millionths of its configured limit. After a crash, outbox
    /// limits are temporarily doubled (R14), so the level can exceed one million without the session ending.
    fullest_outbox_millionths: u64,
}

impl SessionCounts {
    /// Counts the sessions of the hubs that are running. The outbox totals leave out sessions that another
    /// gateway holds.
    pub(super) async fn collect(engine: Engine) -> Self {
        let mut totals = Self::default();
        let mut throttle = ScanThrottle::default();
        for counts in engine.hub_counts() {
            if counts.sessions > 0
                && let Ok(Some(hub)) = engine.try_get_hub(&counts.hub)
            {
                // A hub that has stopped in the meantime has no sessions to count.
                let _ = hub
                    .list_sessions(&mut throttle, None, |session| totals.add_session(&session))
                    .await;
            }
        }
        totals
    }

    fn add_session(&mut self, session: &SessionSummary) {
        let labels = Labels::new(session.client_state, session.subprotocol);
        self.sessions.get_or_create(&labels).inc();
        if session.client_state != ClientState::Remote {
            self.outbox_messages += session.outbox_messages;
            self.outbox_bytes += session.outbox_bytes;
            self.fullest_outbox_millionths = self
                .fullest_outbox_millionths
                .max(session.outbox_millionths);
        }
    }

    pub(super) fn register(&self, registry: &mut Registry) {
        // Export the series without sessions too.
        for state in STATES {
            for subprotocol in SUBPROTOCOLS {
                drop(
                    self.sessions
                        .get_or_create(&Labels::new(state, subprotocol)),
                );
            }
        }
        registry.register(
            "clients",
            "Sessions of all hubs, by client state and subprotocol",
            self.sessions.clone(),
        );
        let help = "Messages waiting to be sent or acknowledged, counted once per recipient";
        registry.register(
            "outbox_messages",
            help,
            ConstGauge::new(self.outbox_messages),
        );
        let help = "Payload and metadata bytes of the messages in outboxes";
        registry.register("outbox_bytes", help, ConstGauge::new(self.outbox_bytes));
        let help = "Fill level of the fullest outbox. Above 1, or 2 just after a restart, its session ends";
        let fill_ratio = ConstGauge::new(self.fullest_outbox_millionths as f64 / 1e6);
        registry.register("outbox_max_fill_ratio", help, fill_ratio);
    }
}
