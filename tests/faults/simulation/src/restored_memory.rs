//! Checks that a start after a clean stop charges no more memory than the gateway had (R9).
//!
//! A real gateway writes a checkpoint when it stops. The simulated one does not, so that more of its starts replay
//! records, for which R14's allowances apply. So this check writes that checkpoint beside the store, and restores it.

use std::collections::BTreeMap;
use std::sync::Arc;

use oncewire_core::hub::{
    CheckpointConfig, CheckpointLoader, CheckpointStep, Hub, HubConfig, RestoredHub,
};
use oncewire_core::log::{BootId, CheckpointChange, CheckpointError, Offset, Time};
use oncewire_core::session::MemoryBudget;

use crate::Failure;
use crate::coverage::Path;
use crate::node::HubLocation;
use crate::world::World;

impl World {
    /// Restores each hub that a stopping gateway can save, and compares the charges to its budget and to its pools.
    pub(crate) fn check_restored_memory(&mut self, node: usize) {
        let budget = Arc::new(MemoryBudget::new(self.profile.budget_bytes));
        let mut charges = Vec::new();
        // The pools have the charges of these.
        let mut restored_hubs = Vec::new();
        for at in HubLocation::all_on_node(node) {
            let now = self.hub_time(at);
            let Some(hub) = self.nodes[at].hub() else {
                continue;
            };
            match save_and_restore(hub, now, &self.profile.settings[at.hub], &budget) {
                Ok(Some(restored)) => {
                    let charged = (hub.recount_charge(), restored.recount_charge());
                    charges.push((format!("the messages and sessions of {at}"), charged));
                    let runs = (hub.recount_runs(), restored.recount_runs());
                    charges.push((format!("the runs in the outboxes of {at}"), runs));
                    restored_hubs.push(restored);
                    self.cover(Path::RestoredMemoryCompared);
                }
                Ok(None) => {}
                Err(error) => return self.fail(Failure::Unrestorable(error.to_string())),
            }
        }
        if let Some(running) = &self.nodes[node].budget {
            for (name, before, after) in [
                ("hub-wide state", running.hub_state(), budget.hub_state()),
                ("history", running.history(), budget.history()),
                (
                    "notifications",
                    running.notifications(),
                    budget.notifications(),
                ),
            ] {
                charges.push((format!("{name} of n{node}"), (before.used(), after.used())));
            }
        }
        for (name, (before, after)) in charges {
            if after > before {
                let what = format!("{name}: {before} before, {after} after");
                return self.fail(Failure::RestoredMemory(what));
            }
        }
    }
}

/// Returns a hub that is restored from a checkpoint of `hub` alone, or `None` if that can't write one now.
fn save_and_restore(
    hub: &Hub,
    now: Time,
    settings: &HubConfig,
    budget: &Arc<MemoryBudget>,
) -> Result<Option<Hub>, CheckpointError> {
    let restore = |loader: CheckpointLoader| -> Result<RestoredHub, CheckpointError> {
        let always_due = CheckpointConfig {
            log_bytes_min: 0,
            log_bytes_per_state_byte: 0,
            shared_pause_ms: 0,
            ..CheckpointConfig::default()
        };
        let resolver = loader.into_resolver(settings, BootId(0), budget, Offset(u64::MAX))?;
        resolver.finish(always_due)
    };
    let mut checkpointer = restore(CheckpointLoader::default())?.checkpointer;
    let mut parts = BTreeMap::new();
    // Once the whole log may be trimmed, the checkpoint has a copy of each message.
    let mut trimmed_before = None;
    while trimmed_before <= hub.applied_offset() {
        let changes = match checkpointer.step(now, hub) {
            CheckpointStep::Idle => return Ok(None),
            CheckpointStep::Continue => continue,
            CheckpointStep::Write(changes) => changes,
        };
        for change in changes {
            match change {
                CheckpointChange::Save {
                    key,
                    covered_offset,
                    bytes,
                } => parts.insert(key, (covered_offset, bytes)),
                CheckpointChange::Delete { key } => parts.remove(&key),
            };
        }
        trimmed_before = checkpointer.on_write_done(now, true);
    }
    let mut loader = CheckpointLoader::default();
    for (key, (covered_offset, bytes)) in parts {
        loader.load(&key.to_string(), covered_offset, bytes)?;
    }
    Ok(Some(restore(loader)?.hub))
}
