//! Decides which other gateways to declare gone in one hub.

use std::collections::{BTreeMap, BTreeSet};

use super::liveness::{Liveness, Suspicion};
use crate::log::{BootId, Offset};

/// Heartbeats to wait before declaring a suspect gone, for each unsuspected gateway that started before this
/// one. Staggering the gateways like this means that usually only one appends the record.
const BEATS_PER_RANK: u64 = 2;
/// Heartbeats after which an owner that has not released a moved session counts as stuck.
pub(super) const STUCK_BEATS: u64 = 15;

/// One gateway's failure detector for the other gateways in one hub.
#[derive(Debug, Default)]
pub struct HubWatch {
    /// This gateway's heartbeat count at the last check.
    beats: u64,
    /// Suspected boots, each with the heartbeat count at which the suspicion started.
    suspects: BTreeMap<BootId, u64>,
    /// Outstanding releases, each with the number of heartbeats waited so far.
    awaited: BTreeMap<(BootId, Offset), u64>,
    declared: BTreeSet<BootId>,
}

impl HubWatch {
    /// Returns true if a release is outstanding. The caller must then read the hub's log to its end before
    /// the next `look`, so that the owner is not blamed for a stalled log or a lagging fold.
    pub fn awaits_release(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Checks the hub and returns the boots to declare gone, each only once. Call it about once a second.
    ///
    /// `live` lists the hub's live boots in start order. `awaited` lists the owners that have yet to release
    /// a session, each with the offset of the `Attached` record that moved it.
    pub fn look(
        &mut self,
        liveness: &mut Liveness,
        live: &[BootId],
        awaited: &[(BootId, Offset)],
    ) -> Vec<(BootId, Suspicion)> {
        let (me, beats) = (liveness.me(), liveness.beats());
        let others = live.iter().copied().filter(|boot| *boot != me);
        let mut gone: Vec<_> = others.filter_map(|boot| Some((boot, liveness.judge(boot)?))).collect();
        let since = |boot| self.suspects.get(&boot).copied().unwrap_or(beats);
        self.suspects = gone.iter().map(|&(boot, _)| (boot, since(boot))).collect();
        let earlier = live.iter().take_while(|boot| **boot != me);
        let rank = earlier.filter(|boot| !self.suspects.contains_key(boot)).count() as u64;
        gone.retain(|(boot, _)| beats >= self.suspects[boot] + rank * BEATS_PER_RANK);

        let step = u64::from(beats > self.beats);
        let counted = |release| self.awaited.get(release).map_or(0, |count| count + step);
        self.awaited = awaited.iter().map(|release| (*release, counted(release))).collect();
        let stuck = self.awaited.iter().filter(|(_, count)| **count >= STUCK_BEATS);
        gone.extend(stuck.map(|((speaker, _), _)| (*speaker, Suspicion::Stuck)));

        self.beats = beats;
        self.declared.retain(|boot| live.contains(boot));
        gone.retain(|(boot, _)| self.declared.insert(*boot));
        gone
    }
}
