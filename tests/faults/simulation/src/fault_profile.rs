//! The faults, delays and gateway limits of one world.
//!
//! Each seed enables a different subset of the faults, because disabling some lets the others reach deeper
//! states.

use oncewire_core::hub::{CheckpointConfig, FingerprintLimits, HubConfig};
use oncewire_core::session::{OutboxLimits, RequestLimits};

use crate::random::Random;

/// A limit that no world reaches.
const MESSAGES_MAX: usize = 10_000;
const BYTES_MAX: usize = 16 << 20;
const BUDGET_BYTES: usize = 1 << 30;
/// Longer than the fault phase.
const RETENTION_SECONDS: usize = 60;

pub const SMALL_ACK_WINDOW_IDS: u32 = 128;
/// Lets fingerprints expire many times within the fault phase.
const FEW_FINGERPRINTS: FingerprintLimits = FingerprintLimits {
    newest: 1,
    age_ms: 400,
};
/// With the default age, the timers of fingerprints would outlast a world, and hide timers that have leaked.
const ALL_FINGERPRINTS: FingerprintLimits = FingerprintLimits {
    newest: u64::MAX,
    age_ms: 0,
};

/// The outbox limit in a fast world. The slowest client acknowledges within 5 s, in which at most 200
/// messages arrive. The fault phase as a whole publishes many times this limit.
const FAST_MESSAGES_MAX: usize = 300;
/// One message every 25 ms on average.
const FAST_PAUSE_MS: (u64, u64) = (20, 30);
/// The mean interval between restarts in a fast world. The minimum is half of it, which lets every client
/// acknowledge in between: about 4 s of downtime, plus up to 5 s until its next ack.
const FAST_RESTART_MS: u64 = 20_000;

/// A recurring fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// A socket is cut; both ends notice soon.
    Cut,
    /// A socket is dead and the gateway notices late.
    GatewayHalfOpen,
    /// A socket is dead and the client notices late.
    ClientHalfOpen,
    /// Nothing arrives at the gateway for a while.
    StallUp,
    /// Nothing arrives at the client for a while.
    StallDown,
    /// An attached session is resumed by a second socket that has no client.
    SecondUpgrade,
    /// The gateway's process is killed.
    Crash,
    /// The gateway's process is killed, and a durable part of the log is lost.
    HistoryLoss,
    /// The gateway shuts down gracefully.
    ShutDown,
    /// All appends fail for a while.
    StoreOutage,
    /// The gateway's wall clock jumps ahead.
    ClockForward,
    /// The gateway's wall clock jumps back.
    ClockBackward,
    /// The application grants or revokes a permission.
    RuleChange,
    /// The application sends, changes memberships, or closes a session.
    Application,
    /// A client's application stops and starts again.
    ClientRestart,
    /// The leaders erase what their hubs no longer need.
    Erasure,
    /// A gateway of a cluster is frozen for a while.
    Freeze,
    /// A gateway can't read from the logs for a while.
    ReadsBlocked,
    /// A gateway's appends are delayed for a while.
    AppendsBlocked,
    /// The appends of all gateways wait for a while.
    Election,
}

impl Fault {
    /// The faults that any world can have, each with its mean interval in milliseconds.
    const ALL: [(Self, u64); 16] = [
        (Self::Cut, 900),
        (Self::GatewayHalfOpen, 2_500),
        (Self::ClientHalfOpen, 4_000),
        (Self::StallUp, 2_000),
        (Self::StallDown, 2_000),
        (Self::SecondUpgrade, 1_200),
        (Self::Crash, 5_000),
        (Self::HistoryLoss, 12_000),
        (Self::ShutDown, 9_000),
        (Self::StoreOutage, 5_000),
        (Self::ClockForward, 7_000),
        (Self::ClockBackward, 7_000),
        (Self::RuleChange, 1_500),
        (Self::Application, 300),
        (Self::ClientRestart, 6_000),
        (Self::Erasure, 3_000),
    ];
}

/// The random parameters of a world. Times are in milliseconds, and probabilities are per thousand.
#[derive(Debug)]
pub struct FaultProfile {
    /// True once fault injection has stopped.
    pub is_healed: bool,
    /// True in a *fast world*, which publishes at a high rate to clients that keep up. No restart may end
    /// their sessions.
    pub is_fast: bool,
    /// True if the logs are shared, even with only one gateway.
    pub is_cluster: bool,
    /// The number of gateways.
    pub nodes: usize,
    /// The probability that a peer check suspects a healthy gateway.
    pub false_suspicion: u64,
    /// The chance that a leader resigns in favour of a given gateway, at each check of its peers.
    pub resignation: u64,
    /// The probability that a gateway starts with a random name.
    pub name_change: u64,
    /// The enabled faults, with their mean intervals.
    pub faults: Vec<(Fault, u64)>,
    /// The duration of the fault phase.
    pub fault_phase_ms: u64,
    /// The one-way network latency.
    pub latency_ms: (u64, u64),
    /// The capacity of a pipe, in bytes.
    pub pipe_bytes: (u64, u64),
    /// The number of bytes that a writer takes from the outbox at once.
    pub write_budget_bytes: (u64, u64),
    /// The probability that a socket accepts only part of a write, although it has capacity.
    pub partial_write: u64,
    /// The probability that an upgrade's request or response is lost.
    pub response_lost: u64,
    /// The duration of an append.
    pub append_ms: (u64, u64),
    /// The duration of a sync.
    pub sync_ms: (u64, u64),
    /// The delay until a hub reads a durable record.
    pub tail_ms: (u64, u64),
    /// The delay until a hub handles an input.
    pub iteration_ms: (u64, u64),
    /// The maximum number of inputs in one iteration of a hub, not counting log records. Their records are
    /// appended in one call, and fail together.
    pub iteration_inputs: u64,
    /// The probability that an append definitely fails.
    pub append_refused: u64,
    /// The probability that an append fails with an unknown outcome.
    pub append_in_doubt: u64,
    /// The probability that an append in doubt is stored later.
    pub append_late: u64,
    /// The checkpoint settings.
    pub checkpoints: CheckpointConfig,
    /// The duration of a checkpoint write.
    pub checkpoint_ms: (u64, u64),
    /// The probability that a checkpoint write fails. Some failed writes are stored anyway.
    pub checkpoint_failed: u64,
    /// The longest duration of a request for pages, or of a subscription's read.
    pub page_ms_max: u64,
    /// The probability that such a request fails. A failed write or deletion still takes effect in part.
    pub page_failed: u64,
    /// The duration of a handler call.
    pub handler_ms: (u64, u64),
    /// The probability that a handler call fails.
    pub handler_failed: u64,
    /// The delay until the application confirms a `disconnected` event.
    pub notification_ms: (u64, u64),
    /// For each hub, true if the application wants `disconnected` events.
    pub wants_disconnected: [bool; 2],
    /// The pause between two actions of a client.
    pub pause_ms: (u64, u64),
    /// Settings of each hub.
    pub settings: [HubConfig; 2],
    /// The memory budget for messages.
    pub budget_bytes: usize,
    /// Honest reliable clients of each hub.
    pub clients: u64,
    /// True if each hub has a malicious client.
    pub has_malicious_client: bool,
    /// True if the first client of each hub is not reliable.
    pub has_unreliable_client: bool,
    /// True if each hub has a raw client.
    pub has_raw_client: bool,
    /// The probability of each workload, other than those of subscriptions.
    pub workload_chance: u64,
    /// True if the workloads of subscriptions run.
    pub has_subscriptions: bool,
    /// The publishers of each hub.
    pub publishers: u64,
}

impl FaultProfile {
    /// Draws a random profile.
    pub fn draw(random: &mut Random, is_cluster: bool) -> Self {
        let mut profile = Self::draw_plain(random);
        match random.below(100) {
            ..10 => profile.make_fast(random),
            10..35 => {}
            35.. => profile.add_workloads(random),
        }
        if is_cluster {
            profile.make_cluster(random);
        }
        profile
    }

    /// Draws the profile of a world in which publishers keep losing their sessions.
    pub fn draw_with_lost_sessions(random: &mut Random, is_cluster: bool) -> Self {
        let mut profile = Self::draw_plain(random);
        profile.add_publishers(random);
        if is_cluster {
            profile.make_cluster(random);
        }
        profile
    }

    /// Draws the profile of a single gateway without workloads.
    fn draw_plain(random: &mut Random) -> Self {
        let mut faults = Vec::new();
        for (fault, mean) in Fault::ALL {
            if random.permille(450) {
                faults.push((fault, mean * random.within((4, 20)) / 10));
            }
        }
        let store_is_bad = random.permille(550);
        let often = |random: &mut Random, is_on: bool, most: u64| {
            if is_on { random.within((1, most)) } else { 0 }
        };
        let is_slow = random.permille(400);
        let iteration_ms = random.pick(&[1, 2, 30, 150]);
        Self {
            is_healed: false,
            is_fast: false,
            is_cluster: false,
            nodes: 1,
            false_suspicion: 0,
            resignation: 0,
            name_change: 0,
            faults,
            fault_phase_ms: random.within((8_000, 25_000)),
            latency_ms: (1, random.pick(&[2, 10, 60])),
            pipe_bytes: random.pick(&[(60, 400), (400, 4_000), (65_536, 65_536)]),
            write_budget_bytes: random.pick(&[(1, 300), (16_384, 16_384)]),
            partial_write: random.pick(&[0, 100, 600]),
            response_lost: random.pick(&[0, 60, 250]),
            append_ms: (0, random.pick(&[1, 5, 40])),
            sync_ms: (0, if is_slow { 200 } else { 10 }),
            tail_ms: (0, random.pick(&[1, 10, 50])),
            iteration_ms: (0, iteration_ms),
            iteration_inputs: if iteration_ms > 2 {
                8
            } else {
                random.pick(&[1, 8])
            },
            append_refused: often(random, store_is_bad, 120),
            append_in_doubt: often(random, store_is_bad, 350),
            append_late: random.pick(&[200, 600, 900]),
            checkpoints: checkpoints(random),
            checkpoint_ms: (0, random.pick(&[1, 20, 300])),
            checkpoint_failed: often(random, store_is_bad, 150),
            page_ms_max: 0,
            page_failed: 0,
            handler_ms: (0, random.pick(&[5, 200, 2_500])),
            handler_failed: random.pick(&[0, 100, 400]),
            notification_ms: (0, random.pick(&[5, 500, 10_000])),
            wants_disconnected: [random.permille(700), random.permille(700)],
            pause_ms: (5, random.pick(&[100, 300, 800])),
            settings: [settings(random), settings(random)],
            budget_bytes: if random.permille(850) {
                BUDGET_BYTES
            } else {
                60_000
            },
            clients: random.within((2, 4)),
            has_malicious_client: random.permille(500),
            has_unreliable_client: random.permille(350),
            has_raw_client: random.permille(200),
            workload_chance: 0,
            has_subscriptions: false,
            publishers: 0,
        }
    }

    /// Turns this into a fast world: the gateway crashes or shuts down, but the network and clocks have no
    /// faults.
    fn make_fast(&mut self, random: &mut Random) {
        let restart = if random.permille(700) {
            Fault::Crash
        } else {
            Fault::ShutDown
        };
        self.is_fast = true;
        self.faults = vec![(restart, FAST_RESTART_MS)];
        self.fault_phase_ms = random.within((40_000, 60_000));
        self.pause_ms = FAST_PAUSE_MS;
        self.pipe_bytes = (65_536, 65_536);
        self.write_budget_bytes = (16_384, 16_384);
        self.response_lost = 0;
        self.append_refused = self.append_refused.min(50);
        self.append_in_doubt = self.append_in_doubt.min(50);
        self.iteration_ms = (0, 2);
        self.budget_bytes = BUDGET_BYTES;
        self.clients = 4;
        self.has_malicious_client = false;
        self.has_unreliable_client = false;
        self.has_raw_client = false;
        for settings in &mut self.settings {
            settings.outbox = OutboxLimits {
                messages_max: FAST_MESSAGES_MAX,
                bytes_max: BYTES_MAX,
            };
            settings.requests = RequestLimits {
                requests_max: 1024,
                request_bytes_max: 4 << 20,
                reply_bytes_max: 65_536,
            };
            settings.session_retention_seconds = RETENTION_SECONDS as u32;
            settings.groups_per_session_max = 100;
            settings.closes_on_event_failure = false;
        }
    }

    /// Turns on workloads.
    fn add_workloads(&mut self, random: &mut Random) {
        // After a loss of history, the oracle no longer knows the messages that are still on their way.
        self.faults
            .retain(|(fault, _)| *fault != Fault::HistoryLoss);
        for settings in &mut self.settings {
            settings.retention_after_close_seconds =
                random.pick(&[2, RETENTION_SECONDS as u32, RETENTION_SECONDS as u32]);
        }
        self.workload_chance = random.pick(&[250, 600]);
        self.has_subscriptions = random.permille(400);
        if self.has_subscriptions {
            // Make room for the workers, so that the world takes no longer to run than the others.
            self.workload_chance = 200;
            self.clients = 2;
            self.fault_phase_ms = self.fault_phase_ms.min(16_000);
            self.page_ms_max = random.pick(&[100, 2_000, 5_000]);
            self.page_failed = random.pick(&[0, 30, 200]);
            if random.permille(400) {
                // A round every few records, so that most messages are copied into pages.
                self.checkpoints.log_bytes_min = 500;
                self.checkpoints.log_bytes_per_state_byte = 0;
                self.checkpoints.write_bytes = 1 << 20;
                self.checkpoints.step_bytes = 1 << 20;
            }
        }
    }

    /// Replaces most clients with publishers, and sets limits at which their sessions end soon.
    fn add_publishers(&mut self, random: &mut Random) {
        self.publishers = 2;
        self.clients = random.pick(&[0, 0, 1]);
        self.has_malicious_client = false;
        self.has_raw_client = false;
        self.fault_phase_ms = self.fault_phase_ms.min(16_000);
        // The promise does not cover the publishes that the log has lost.
        self.faults
            .retain(|(fault, _)| *fault != Fault::HistoryLoss);
        self.budget_bytes = random.pick(&[BUDGET_BYTES, 40_000]);
        for settings in &mut self.settings {
            settings.session_retention_seconds = random.pick(&[1, 1, 2]);
            settings.outbox.messages_max = random.pick(&[40, MESSAGES_MAX]);
        }
    }

    /// Turns this into a cluster. Its clocks are skewed but don't jump, and its logs lose no history.
    fn make_cluster(&mut self, random: &mut Random) {
        self.is_cluster = true;
        self.nodes = random.pick(&[1, 2, 2, 2, 3, 3, 3]);
        self.checkpoints.shared_pause_ms = 5_000;
        if self.is_fast {
            return;
        }
        let never = [
            Fault::HistoryLoss,
            Fault::ClockForward,
            Fault::ClockBackward,
        ];
        self.faults.retain(|(fault, _)| !never.contains(fault));
        let its_own = [
            (Fault::Freeze, 6_000),
            (Fault::ReadsBlocked, 3_000),
            (Fault::AppendsBlocked, 4_000),
            (Fault::Election, 12_000),
        ];
        self.faults
            .extend(its_own.into_iter().filter(|_| random.permille(450)));
        if !self.has(Fault::Cut) {
            // Sessions move only when their sockets end.
            self.faults
                .push((Fault::Cut, random.pick(&[150, 500, 3_000])));
        }
        self.checkpoints.shared_pause_ms = random.pick(&[200, 2_000, 5_000]);
        if self.has_subscriptions {
            self.checkpoints.shared_pause_ms = random.pick(&[200, 200, 2_000]);
        }
        self.false_suspicion = random.pick(&[0, 0, 30]);
        self.name_change = random.pick(&[0, 300]);
        self.resignation = random.pick(&[0, 0, 100, 700]);
    }

    /// Returns true if every sufficiently old sequence ack must be in the log.
    pub fn guarantees_ack_floors(&self) -> bool {
        self.is_fast && self.append_refused == 0 && self.append_in_doubt == 0
    }

    /// Returns true if no request fails for lack of a store or of memory. Ask before the world heals.
    pub fn stores_every_request(&self) -> bool {
        let has_failures = self.append_refused > 0 || self.append_in_doubt > 0;
        !has_failures && !self.has(Fault::StoreOutage) && self.has_memory()
    }

    /// Returns true if a fault is enabled.
    pub fn has(&self, fault: Fault) -> bool {
        self.faults.iter().any(|(on, _)| *on == fault)
    }

    /// Returns the number of steps that a hub folds before it yields. That is a few records, or some tens
    /// in a fast world, where startup must finish before the outboxes fill.
    pub fn fold_steps(&self) -> usize {
        if self.is_fast { 1_200 } else { 60 }
    }

    /// Returns true if the memory budget is never reached.
    pub fn has_memory(&self) -> bool {
        self.budget_bytes == BUDGET_BYTES
    }

    /// Returns true if the hub's limits never force it to end a session.
    pub fn has_capacity(&self, hub: usize) -> bool {
        let OutboxLimits {
            messages_max,
            bytes_max,
        } = self.settings[hub].outbox;
        if self.is_fast {
            return true;
        }
        self.has_memory() && messages_max == MESSAGES_MAX && bytes_max == BYTES_MAX
    }

    /// Returns true if the hub has no reason to end a session whose client keeps resuming.
    pub fn keeps_sessions(&self, hub: usize) -> bool {
        let HubConfig {
            session_retention_seconds,
            retention_after_close_seconds,
            ..
        } = self.settings[hub];
        let is_patient = session_retention_seconds.min(retention_after_close_seconds)
            == RETENTION_SECONDS as u32;
        let forgives = !self.settings[hub].closes_on_event_failure;
        self.has_capacity(hub) && is_patient && forgives && !self.has(Fault::HistoryLoss)
    }

    /// Disables all faults.
    pub fn heal(&mut self) {
        self.is_healed = true;
        self.latency_ms = (1, 5);
        self.partial_write = 0;
        self.response_lost = 0;
        self.handler_ms = (0, 20);
        self.handler_failed = 0;
        self.notification_ms = (0, 100);
        self.append_refused = 0;
        self.append_in_doubt = 0;
        self.checkpoint_failed = 0;
        self.page_failed = 0;
    }
}

fn checkpoints(random: &mut Random) -> CheckpointConfig {
    CheckpointConfig {
        // From a round every few records to rounds only when idle.
        log_bytes_min: random.pick(&[500, 3_000, 20_000, u64::MAX]),
        log_bytes_per_state_byte: random.pick(&[0, 0, 2]),
        idle_log_bytes_min: random.pick(&[0, 10_000]),
        idle_delay_ms: random.pick(&[1_000, 10_000, 60_000]),
        change_delay_ms: None,
        retry_ms: random.pick(&[10, 1_000]),
        shared_pause_ms: 0,
        log_bytes_max: u64::MAX,
        write_bytes: random.pick(&[1, 1_000, 1 << 20]),
        step_chunks: random.pick(&[1024, 300]),
        step_bytes: random.pick(&[1, 1_000, 1 << 20]),
    }
}

/// A limit on held messages that ordered subscriptions often reach.
pub const SMALL_HELD_MAX: usize = 3;

/// Draws a hub's settings. Half of the hubs get generous limits and retention, so that any loss there is a
/// bug.
fn settings(random: &mut Random) -> HubConfig {
    let is_generous = random.permille(500);
    let draw = |random: &mut Random, small: &[usize], large| {
        if is_generous || random.permille(500) {
            large
        } else {
            random.pick(small)
        }
    };
    let mut config = HubConfig {
        outbox: OutboxLimits {
            messages_max: draw(random, &[150, 40, 12], MESSAGES_MAX),
            bytes_max: draw(random, &[8_000], BYTES_MAX),
        },
        requests: RequestLimits {
            requests_max: random.pick(&[1024, 3, 1]),
            request_bytes_max: random.pick(&[4 << 20, 4 << 20, 600]),
            reply_bytes_max: random.pick(&[65_536, 65_536, 400]),
        },
        ack_window_ids: ack_window_ids(random),
        session_retention_seconds: draw(random, &[8, 3], RETENTION_SECONDS) as u32,
        retention_after_close_seconds: RETENTION_SECONDS as u32,
        groups_per_session_max: random.pick(&[100, 100, 3]),
        closes_on_event_failure: random.permille(200),
        // Some of the handler's replies are larger.
        response_bytes_max: 1_000,
        ..HubConfig::default()
    };
    config.fingerprints = match config.ack_window_ids {
        SMALL_ACK_WINDOW_IDS => FEW_FINGERPRINTS,
        _ => ALL_FINGERPRINTS,
    };
    if config.groups_per_session_max < 100 {
        config.held_messages_max = SMALL_HELD_MAX;
    }
    config
}

/// Draws an ack window that is large enough for a client's pending requests.
pub fn ack_window_ids(random: &mut Random) -> u32 {
    random.pick(&[10_000, 10_000, SMALL_ACK_WINDOW_IDS])
}
