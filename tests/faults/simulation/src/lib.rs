//! A deterministic simulation of the core, with fault injection.
//!
//! A *world* is one simulated run. It has a gateway, whose hubs and sockets use the same driver as the real
//! one, logs with a durable prefix, an unreliable network, honest clients that behave like the official SDKs,
//! and a malicious client. There are no threads, no async and no real clock. All randomness comes from one
//! seed, so the seed reproduces a failure.
//!
//! Seeds from [`CLUSTER_SEEDS_FROM`] on simulate clusters: one to three gateways with shared logs, behind a
//! random load balancer. Gateways are killed, frozen, cut off from the logs and wrongly declared gone.
//!
//! A run starts with a fault phase. Then the world *heals*: faults stop, all messages must arrive, and the
//! world must *settle*, which means that no work is pending. The clients' history is checked by
//! `oncewire-checker`, which is independent of this crate. The simulation itself checks that:
//!
//! - the healed world settles, stays idle and leaks nothing,
//! - the application is notified of the end of each session,
//! - a restart does not redeliver messages that were acknowledged long before,
//! - every stream ends once, and a job's stream before the next attempt begins,
//! - a revoked token allows nothing, and a renewal loses nothing that is still allowed,
//! - no renewal leaves a group or a message that the suspended session has got or kept through a lost right,
//! - a `latest` message is skipped only if a newer one has replaced it, and is not sent on a socket that opens afterwards,
//! - nothing is kept or sent after it expires, and a resume gives a session its whole retention again,
//! - subscriptions keep all their messages, in the log or in pages, and don't keep the log from being trimmed,
//! - no job is leased before its delay, during a pause, or before an earlier one of its ordered group has ended,
//! - every gateway's delivery audit balances, and agrees with the *oracle*, a naive fold of the log.
//!
//! In every world, the hubs have random rules for the retry guard, message ids, history, log retention and
//! presence. Most worlds also have workloads: clients that use those features, invocations, transactions,
//! producers, streams, subscriptions and renewals, and that are checked against the oracle. Some of their sessions are
//! extended, and must be told their current groups first after each resume.
//!
//! In both ranges of seeds, those from [`LOST_SESSION_SEEDS_FROM`] on simulate publishers that keep losing their
//! extended sessions. Each publish must take effect once and in order, an invalid one must get `BadRequest`, and each
//! tombstone must agree with the oracle.
//!
//! The fuzz target `hub` runs short worlds, whose first random choices it makes itself: see [`run_input`].
//!
//! The patches in `mutations/` are deliberate bugs in the core and its driver. `oncewire-mutate` applies them
//! to a copy of the sources, and checks that each is caught.

mod actor;
mod appends;
mod application;
mod audit;
mod checkpoints;
mod clocks;
mod cluster;
mod connection_state;
mod coverage;
mod edge;
mod erasure;
mod fault_profile;
mod faults;
mod handlers;
mod heal;
mod honest;
mod input_coverage;
mod invocations;
mod latest;
mod log;
mod malicious;
mod network;
mod node;
mod observer;
mod oracle;
mod pages;
mod pipe;
mod presence_events;
mod process;
mod publisher;
mod random;
mod raw;
mod recorder;
mod restored_memory;
mod retention;
mod rules;
mod socket;
mod subscriptions;
mod tombstones;
mod trace;
mod workloads;
mod world;

pub use cluster::CLUSTER_SEEDS_FROM;
pub use coverage::{Coverage, Path};
pub use publisher::LOST_SESSION_SEEDS_FROM;
pub use trace::Trace;

use std::fmt;
use std::hash::Hasher;
use std::panic::{AssertUnwindSafe, catch_unwind};

use oncewire_checker::{Statistics, Verdict, check};

use fault_profile::FaultProfile;
use random::Random;
use world::World;

/// The longest fault phase of a world that [`run_input`] runs, in milliseconds.
const SHORT_FAULT_PHASE_MS: u64 = 3_000;

/// The reason why a world failed.
#[derive(Debug)]
pub enum Failure {
    /// The checker found violations.
    Verdict(Box<Verdict>),
    /// The healed world did not settle.
    Unsettled(String),
    /// A client lost its session in the healed world.
    SessionLostWhileIdle(String),
    /// A client's session was ended without a valid reason.
    SessionRefused(String),
    /// A message was redelivered although it had been acknowledged long before the process ended.
    RedeliveredAfterAck(String),
    /// The gateway holds a resource that it no longer needs.
    Leak(String),
    /// Something panicked.
    Panicked(String),
    /// A record could not be read back.
    Unreadable(String),
    /// A hub could not be restored from its checkpoints and log.
    Unrestorable(String),
    /// A hub that is restored after a clean stop is charged more memory than before.
    RestoredMemory(String),
    /// An event handler received a wrong call or notification, or missed a required one.
    Handlers(String),
    /// A guarantee about time was violated.
    Clock(String),
    /// Two folds of one log differ at the same offset.
    FoldsDiffer(String),
    /// The records of a shared log violate an invariant.
    Log(String),
    /// The store lacks a page or a record that a subscription needs, or a page's id is used again.
    Pages(String),
    /// The contract between the driver and the core was violated.
    Driver(String),
    /// A gateway's delivery audit does not balance, or its totals over the sessions are wrong.
    Imbalance(String),
    /// A gateway's counts, or a workload's messages or responses, contradict the oracle.
    Oracle(String),
    /// A tombstone is missing, or contradicts the log.
    Tombstone(String),
    /// A publisher's publish was lost, duplicated, reordered or rejected.
    Promise(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Verdict(verdict) => write!(f, "{verdict}"),
            Self::Unsettled(what) => write!(f, "the healed world does not settle: {what}"),
            Self::SessionRefused(session) => write!(f, "{session} was ended for no reason"),
            Self::SessionLostWhileIdle(who) => write!(f, "the healed world lost a session: {who}"),
            Self::RedeliveredAfterAck(what) => {
                write!(f, "sent again although acknowledged: {what}")
            }
            Self::Leak(what) => write!(f, "the gateway leaks state: {what}"),
            Self::Panicked(what) => write!(f, "panicked: {what}"),
            Self::Unreadable(what) => write!(f, "a record can't be read back: {what}"),
            Self::Unrestorable(what) => write!(f, "a hub can't be restored: {what}"),
            Self::RestoredMemory(what) => write!(f, "a start needs more memory: {what}"),
            Self::Handlers(what) => write!(f, "event handlers: {what}"),
            Self::Clock(what) => write!(f, "a time limit was violated: {what}"),
            Self::FoldsDiffer(what) => write!(f, "folds differ: {what}"),
            Self::Log(what) => write!(f, "the log violates an invariant: {what}"),
            Self::Pages(what) => write!(f, "the pages violate an invariant: {what}"),
            Self::Imbalance(what) => write!(f, "the audit does not balance: {what}"),
            Self::Oracle(what) => write!(f, "the oracle disagrees: {what}"),
            Self::Tombstone(what) => write!(f, "a tombstone is wrong: {what}"),
            Self::Promise(what) => write!(f, "not once and in order: {what}"),
            Self::Driver(what) => write!(f, "driver and core disagree: {what}"),
        }
    }
}

/// The result of running a world.
#[derive(Debug)]
pub struct Outcome {
    /// The hash of the trace. The same seed always gives the same hash.
    pub trace_hash: u64,
    /// The counts of faults and rare paths.
    pub coverage: Coverage,
    /// The checker's statistics.
    pub statistics: Statistics,
    /// The failure, or `None` if the world passed.
    pub failure: Option<Failure>,
}

/// Runs one world. A panic is caught and reported as a failure.
pub fn run(seed: u64, trace: Trace) -> Outcome {
    let mut random = Random::new(seed);
    let is_cluster = seed >= CLUSTER_SEEDS_FROM;
    let profile = if seed % CLUSTER_SEEDS_FROM >= LOST_SESSION_SEEDS_FROM {
        FaultProfile::draw_with_lost_sessions(&mut random, is_cluster)
    } else {
        FaultProfile::draw(&mut random, is_cluster)
    };
    catch_unwind(AssertUnwindSafe(|| {
        run_to_completion(profile, random, trace)
    }))
    .unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        Outcome {
            trace_hash: 0,
            coverage: Coverage::default(),
            statistics: Statistics::default(),
            failure: Some(Failure::Panicked(text.unwrap_or_default())),
        }
    })
}

/// Runs a short world, in which each byte of `input` decides one random choice. The first choices are those
/// of the world's faults, limits, rules and clients. A fixed seed makes the choices after the last byte.
///
/// Unlike [`run`], this does not catch a panic.
pub fn run_input(input: &[u8], trace: Trace) -> Outcome {
    let mut random = Random::starting_with(input);
    let is_cluster = random.permille(500);
    let mut profile = FaultProfile::draw(&mut random, is_cluster);
    profile.fault_phase_ms = profile.fault_phase_ms.min(SHORT_FAULT_PHASE_MS);
    run_to_completion(profile, random, trace)
}

fn run_to_completion(profile: FaultProfile, random: Random, trace: Trace) -> Outcome {
    let mut world = World::new(profile, random, trace);
    world.run();
    let verdict = check(world.recorder.history());
    let statistics = verdict.statistics.clone();
    let failure = world.failure.take();
    let is_imbalance = matches!(failure, Some(Failure::Imbalance(_)));
    let failure = if verdict.is_ok() || is_imbalance {
        failure
    } else {
        Some(Failure::Verdict(Box::new(verdict)))
    };
    Outcome {
        trace_hash: world.trace.finish(),
        coverage: world.coverage,
        statistics,
        failure,
    }
}

/// Returns the command that reproduces a world.
pub fn reproduce_command(seed: u64) -> String {
    format!("cargo run --profile sim -p oncewire-simulation -- --seed {seed}")
}
