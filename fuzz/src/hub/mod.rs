//! A fuzz target that drives a shard with arbitrary inputs, over a log that loses, delays and duplicates
//! appends.
//!
//! The shard is checked against [`model`], a naive fold of the same log that shares no code with it:
//!
//! - Sequence ids are stable and depend only on the deliveries (R1, R2).
//! - Nothing is sent or acknowledged before it is in the log (R3).
//! - A replaced socket has no effect (R6).
//! - No request is executed or handled twice (R8).
//! - Limits hold (R9).
//! - The events sent to handlers match the log, and no invocation is called again once its response is
//!   stored.
//! - Rewinds, streams and presence messages deliver exactly the messages that the log calls for.
//! - Subscriptions equal the simulation's naive queues, and no message waits while a worker has credit.
//! - The delivery audit balances after every step, and ends with the model's counts.
//!
//! At the end all appends are stored, and each session is resumed and must receive exactly its outstanding
//! messages. Replaying the log with different batches and shard counts must give the same state (R11).

mod handlers;
mod model;
mod replay;
mod socket;
mod steps;
#[path = "../../../tests/simulation/src/oracle/subscriptions.rs"]
#[allow(dead_code, reason = "only the simulation uses some of it")]
mod subscriptions;
mod world;

use arbitrary::{Arbitrary, Unstructured};
use oncewire_protocol::hub::HubConfig;
use oncewire_protocol::session::OutboxLimits;

pub use replay::{BOOT, outcome};
use steps::Case;
use world::World;

/// Drives one shard with the steps that `data` encodes.
pub fn hub(data: &[u8]) {
    let Ok(case) = Case::arbitrary_take_rest(Unstructured::new(data)) else {
        return;
    };
    let mut world = World::new(&case.limits);
    for step in case.steps {
        world.run_step(step);
        world.check_balance();
    }
    world.heal();
    replay::check(&world.model, case.cut);
    let budget = world.into_budget();
    assert_eq!(budget.used_bytes(), 0, "the memory budget leaked");
}

/// Returns settings with limits that a small log never reaches.
pub fn settings() -> HubConfig {
    HubConfig {
        outbox: OutboxLimits {
            messages_max: usize::MAX,
            bytes_max: usize::MAX,
        },
        ack_window_ids: 1000,
        groups_per_session_max: 100,
        ..HubConfig::default()
    }
}
