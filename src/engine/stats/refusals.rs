//! Logs the refused requests of clients, and keeps the latest ones in memory for operators.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use oncewire_core::hub::{Refusals, RefusedRequest};
use oncewire_core::log::Time;
use oncewire_protocol::wire::HubName;
use parking_lot::Mutex;

use crate::engine::clock::BootClock;
use crate::telemetry::KeyedLogThrottle;

/// The number of hubs whose refusals are kept.
const HUBS_MAX: usize = 64;
/// Within this period, the log gets only what fits into one [`Refusals`].
const LOG_PERIOD: Duration = Duration::from_secs(10);

/// The latest refusals of each hub, starting with the hub that has had one last. Clones share the lists.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecentRefusals(Arc<Mutex<VecDeque<(HubName, Refusals)>>>);

impl RecentRefusals {
    /// `time` is the boot clock's, because the times of different hubs can't be compared.
    fn add(&self, hub: &HubName, refusals: &[RefusedRequest], time: Time) {
        let mut hubs = self.0.lock();
        let index = hubs.iter().position(|(name, _)| name == hub);
        let known = index.and_then(|index| hubs.remove(index));
        let (hub, mut kept) = known.unwrap_or_else(|| (hub.clone(), Refusals::default()));
        for refused in refusals {
            kept.add(RefusedRequest {
                time,
                ..refused.clone()
            });
        }
        if hubs.len() == HUBS_MAX {
            // A client can invent hubs. So it replaces the oldest list that is all its own, and only otherwise the oldest.
            let user = refusals.first().map(|refused| &refused.user);
            let is_own = |refused: &RefusedRequest| Some(&refused.user) == user;
            let own = hubs
                .iter()
                .rposition(|(_, list)| list.entries().iter().all(is_own));
            hubs.remove(own.unwrap_or(HUBS_MAX - 1));
        }
        hubs.push_front((hub, kept));
    }

    pub(crate) fn snapshot(&self) -> Vec<(HubName, Refusals)> {
        self.0.lock().iter().cloned().collect()
    }
}

/// Reports a hub's refusals.
pub(crate) struct RefusalReporter {
    hub: HubName,
    recent: RecentRefusals,
    clock: BootClock,
    log: RefusalLog,
}

impl RefusalReporter {
    pub(in crate::engine) fn new(
        hub: &HubName,
        recent: &RecentRefusals,
        clock: &BootClock,
    ) -> Self {
        Self {
            hub: hub.clone(),
            recent: recent.clone(),
            clock: clock.clone(),
            log: RefusalLog::default(),
        }
    }

    /// Keeps the refusals of an iteration, and logs them if `should_log` returns true.
    pub(crate) fn report(&mut self, refusals: &Refusals, should_log: impl FnOnce() -> bool) {
        let refusals = refusals.entries();
        if refusals.is_empty() {
            return;
        }
        self.recent.add(&self.hub, refusals, self.clock.now());
        if should_log() {
            for refused in refusals {
                self.log.add(&self.hub, refused, Instant::now());
            }
        }
    }
}

/// Reports refused connections. Anybody can name any hub without a token, so the refusals without a user have lists of
/// their own, and push out no others.
#[derive(Default)]
pub(crate) struct RefusedConnections {
    without_user: RecentRefusals,
    log: Mutex<RefusalLog>,
}

impl RefusedConnections {
    /// Keeps a refusal, in `recent` if it has a user. Logs it if `should_log` is true.
    pub(crate) fn report(
        &self,
        hub: &HubName,
        refused: &RefusedRequest,
        recent: &RecentRefusals,
        should_log: bool,
    ) {
        let lists = match refused.user {
            Some(_) => recent,
            None => &self.without_user,
        };
        lists.add(hub, std::slice::from_ref(refused), refused.time);
        if should_log {
            self.log.lock().add(hub, refused, Instant::now());
        }
    }

    /// Returns the refusals that have no user.
    pub(crate) fn snapshot(&self) -> Vec<(HubName, Refusals)> {
        self.without_user.snapshot()
    }
}

/// Logs refusals, up to a limit.
struct RefusalLog {
    /// The start of the current `LOG_PERIOD`, and the refusals since then.
    period: Option<(Instant, Refusals)>,
    /// Counts the refusals that were not logged, by kind.
    unlogged: KeyedLogThrottle<String>,
}

impl Default for RefusalLog {
    fn default() -> Self {
        Self {
            period: None,
            unlogged: KeyedLogThrottle::new("further requests were refused"),
        }
    }
}

impl RefusalLog {
    /// Logs a refusal, or else counts it. Returns true if it was logged.
    fn add(&mut self, hub: &HubName, refused: &RefusedRequest, now: Instant) -> bool {
        let request = refused.request.name;
        let error = refused.error.name.as_str();
        self.period.take_if(|(start, _)| now >= *start + LOG_PERIOD);
        let (_, seen) = self.period.get_or_insert((now, Refusals::default()));
        if !seen.add(refused.clone()) {
            let kind = format!("{request} with {error} in hub {hub}");
            for _ in 0..refused.count {
                self.unlogged.should_log(&kind, now);
            }
            return false;
        }
        // Clients choose these texts. As fields of type `str`, they are quoted and escaped.
        tracing::warn!(
            %hub,
            user = refused.user.as_deref(),
            request,
            group = refused.request.group.as_deref(),
            subscription = refused.request.subscription.as_deref(),
            error,
            reason = refused.error.message.as_str(),
            count = refused.count,
            connection_id = %refused.connection_id,
            "a request was refused"
        );
        true
    }
}

#[cfg(test)]
mod tests {
    use oncewire_core::hub::{REFUSALS_MAX, RequestSummary};
    use oncewire_protocol::wire::{AckError, ConnectionId, ErrorName};

    use super::*;

    fn forbidden(name: &'static str, user: usize) -> RefusedRequest {
        RefusedRequest {
            time: Time(0),
            count: 1,
            connection_id: ConnectionId::new("c"),
            user: Some(user.to_string()),
            request: RequestSummary {
                property: None,
                name,
                group: None,
                subscription: None,
            },
            error: AckError::new(ErrorName::Forbidden, "No."),
        }
    }

    fn hub(number: usize) -> HubName {
        HubName::new(&format!("hub{number}")).unwrap()
    }

    #[test]
    fn the_refusals_of_a_hub_and_the_hubs_stop_growing_at_their_limits() {
        let recent = RecentRefusals::default();
        for number in 1..=2 * HUBS_MAX {
            recent.add(&hub(number), &[forbidden("event", 0)], Time(0));
            for name in ["a", "b", "c", "d", "e", "f"] {
                recent.add(&hub(0), &[forbidden(name, number)], Time(0));
            }
        }
        let hubs = recent.snapshot();
        assert_eq!(hubs.len(), HUBS_MAX);
        assert_eq!(hubs[0].1.entries().len(), REFUSALS_MAX);
        assert_eq!(hubs[HUBS_MAX - 1].0, hub(HUBS_MAX + 2));
    }

    #[test]
    fn a_flood_of_one_kind_hides_no_other_and_is_logged_again_in_the_next_period() {
        let clock = BootClock::start(Time(0));
        let mut reporter = RefusalReporter::new(&hub(0), &RecentRefusals::default(), &clock);
        let start = Instant::now();
        let mut lines = 0;
        for user in 0..1_000 {
            lines += usize::from(
                reporter
                    .log
                    .add(&hub(0), &forbidden("sendToGroup", user), start),
            );
        }
        assert_eq!(lines, 25);
        let join = forbidden("joinGroup", 0);
        assert!(reporter.log.add(&hub(0), &join, start));
        assert!(!reporter.log.add(&hub(0), &join, start + LOG_PERIOD / 2));
        assert!(reporter.log.add(&hub(0), &join, start + LOG_PERIOD));
    }
}
