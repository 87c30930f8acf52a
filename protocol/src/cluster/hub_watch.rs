//! Whom a gateway declares gone in one hub.

use std::collections::{BTreeMap, BTreeSet};

use super::liveness::{Liveness, Suspicion};
use crate::log::{BootId, Offset};

/// For each trusted gateway that began earlier, a gateway waits so many beats. So one record is enough as a rule.
const BEATS_PER_RANK: u64 = 2;
/// A speaker that has not released a session after so many beats is stuck.
pub(super) const STUCK_BEATS: u64 = 15;

/// One gateway's watch over the others in one hub.
#[derive(Debug, Default)]
pub struct HubWatch {
    /// Own beats at the last look.
    beats: u64,
    /// Suspects, with the own beats when they became so.
    suspects: BTreeMap<BootId, u64>,
    /// Releases that are waited for, with the beats that were counted against each.
    awaited: BTreeMap<(BootId, Offset), u64>,
    declared: BTreeSet<BootId>,
}

impl HubWatch {
    /// Whether the next look counts against a speaker. The caller then reads the hub's log to its end first: a log that stands
    /// still, or a fold that lags, is not the speaker's fault.
    pub fn awaits_release(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Looks at the hub, about once a second, and returns the boots to declare gone; each only once. `live` are its live
    /// boots in the order in which they began. `awaited` are speakers that owe a release, each with the attachment.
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
