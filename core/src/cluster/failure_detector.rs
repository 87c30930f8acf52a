//! Decides which other gateways to declare gone in one hub.
//!
//! There are two reasons to do so:
//!
//! * A gateway is suspected if `Liveness` reports that its heartbeats have stopped.
//! * A gateway is stuck if it owns a session whose client has resumed on this gateway, and takes too long
//!   to hand the session off with a `HandedOff` record (R7).
//!
//! Time is measured by counting this gateway's own heartbeats as it reads them back.

use std::collections::{BTreeMap, BTreeSet};

use super::liveness::{Liveness, Suspicion};
use crate::log::{BootId, Offset};

/// The delay between suspecting a gateway and declaring it gone, in heartbeats per rank. This gateway's
/// rank is the number of unsuspected gateways that joined the hub's log before it. Each gateway thus waits
/// a different time, so that usually only one of them appends the `NodeGone` record.
const HEARTBEATS_PER_RANK: u64 = 2;
/// The number of heartbeats after which an owner that has not handed off a moved session counts as stuck.
pub(super) const STUCK_HEARTBEATS: u64 = 15;

/// One gateway's failure detector for the other gateways in one hub.
#[derive(Debug, Default)]
pub struct HubFailureDetector {
    /// This gateway's heartbeat count at the last check.
    heartbeats: u64,
    /// Suspected boots, each with the heartbeat count at which the suspicion started.
    suspects: BTreeMap<BootId, u64>,
    /// The handoff that this gateway has waited for longest, with the number of heartbeats waited so far. It
    /// is given as in `check`.
    pending_handoff: Option<((BootId, Offset), u64)>,
    /// The boots that `check` has already returned and that are still in its `live_boots` argument.
    declared_gone: BTreeSet<BootId>,
}

impl HubFailureDetector {
    /// Returns true if, as of the last `check`, a session has moved here and its owner has yet to hand it off
    /// (R7). The caller must then read the hub's log to its end before the next `check`. Otherwise the owner
    /// could count as stuck only because the log has stalled, or because this gateway has not read the
    /// handoff yet.
    pub fn has_pending_handoff(&self) -> bool {
        self.pending_handoff.is_some()
    }

    /// Checks the hub and returns the boots to declare gone, with the reason for each. A boot is returned
    /// only once. Call it about once a second.
    ///
    /// `live_boots` lists, in start order, the boots that have joined the hub's log and are not gone.
    /// `pending_handoff` is the owner that has taken longest to hand off a session that has moved to this
    /// gateway, with the offset of the `Attached` record that moved it.
    pub fn check(
        &mut self,
        liveness: &mut Liveness,
        live_boots: &[BootId],
        pending_handoff: Option<(BootId, Offset)>,
    ) -> Vec<(BootId, Suspicion)> {
        let own_boot = liveness.own_boot();
        let heartbeats = liveness.heartbeats();
        let peers = live_boots.iter().copied().filter(|boot| *boot != own_boot);
        let mut to_declare: Vec<_> = peers
            .filter_map(|boot| Some((boot, liveness.check_peer(boot)?)))
            .collect();
        let suspected_since = |boot| self.suspects.get(&boot).copied().unwrap_or(heartbeats);
        self.suspects = to_declare
            .iter()
            .map(|&(boot, _)| (boot, suspected_since(boot)))
            .collect();
        let older_boots = live_boots.iter().take_while(|boot| **boot != own_boot);
        let rank = older_boots
            .filter(|boot| !self.suspects.contains_key(boot))
            .count() as u64;
        to_declare
            .retain(|(boot, _)| heartbeats >= self.suspects[boot] + rank * HEARTBEATS_PER_RANK);

        let earlier = self.pending_handoff.take();
        if let Some(handoff @ (owner, _)) = pending_handoff {
            let waited = match earlier {
                Some((same, waited)) if same == handoff => {
                    waited + u64::from(heartbeats > self.heartbeats)
                }
                _ => 0,
            };
            self.pending_handoff = Some((handoff, waited));
            if waited >= STUCK_HEARTBEATS {
                to_declare.push((owner, Suspicion::Stuck));
            }
        }

        self.heartbeats = heartbeats;
        self.declared_gone.retain(|boot| live_boots.contains(boot));
        to_declare.retain(|(boot, _)| self.declared_gone.insert(*boot));
        to_declare
    }
}
