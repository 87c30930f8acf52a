//! The second half of a run: faults stop, all messages must arrive, and the world must become idle.

use oncewire_core::hub::Hub;
use oncewire_core::log::Time;
use oncewire_harness::recorder::quiesced;

use crate::Failure;
use crate::actor::Actor;
use crate::coverage::Path;
use crate::node::HubLocation;
use crate::rules::LONG_SECONDS;
use crate::world::{Event, World};

/// The time limit for a healed world to settle, in milliseconds.
const SETTLE_MS_MAX: u64 = 200_000;
/// The interval between checks whether the world has settled.
const CHECK_INTERVAL_MS: u64 = 250;
/// The duration of the idle stage, which is longer than any session's retention.
const IDLE_MS: u64 = 100_000;
/// The number of times that clients publish during the idle stage.
const IDLE_PROBES: u64 = 4;

/// The stage of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Faults are being injected.
    Faulty,
    /// Faults have stopped, but the world has not settled yet.
    Healing {
        /// The deadline for settling, in milliseconds.
        until_ms: u64,
    },
    /// The world has settled once. Attached clients must stay attached.
    Idle {
        /// The number of probes so far.
        probes: u64,
        /// The deadline for settling after the last probe, in milliseconds.
        until_ms: u64,
    },
    /// The run is over.
    Finished,
}

impl World {
    pub(crate) fn check_progress(&mut self) {
        match self.stage {
            Stage::Faulty => self.heal(),
            Stage::Healing { until_ms } => {
                if self.has_settled(until_ms) {
                    self.cover(Path::Healed);
                    for actor in self.actors.iter_mut().flatten() {
                        if let Actor::Honest(client) = actor {
                            client.sessions_lost = 0;
                        }
                    }
                    self.stage = Stage::Idle {
                        probes: 0,
                        until_ms: 0,
                    };
                    self.probe(0);
                    return;
                }
            }
            Stage::Idle { probes, until_ms } => {
                if self.has_settled(until_ms) {
                    if probes == IDLE_PROBES {
                        self.finish();
                    } else {
                        self.probe(probes);
                    }
                    return;
                }
            }
            Stage::Finished => return,
        }
        self.schedule_in((CHECK_INTERVAL_MS, CHECK_INTERVAL_MS), Event::CheckProgress);
    }

    fn heal(&mut self) {
        self.trace
            .line(self.now_us, || "fault injection ends".to_owned());
        self.profile.heal();
        self.outage_until = 0;
        self.heal_handlers();
        self.stage = Stage::Healing {
            until_ms: self.now_ms() + SETTLE_MS_MAX,
        };
        for state in self.conns.values_mut() {
            state.up.stalled_until = state.up.stalled_until.min(self.now_us);
        }
        for actor in 0..self.actors.len() {
            self.schedule_in((0, 100), Event::Act { actor });
        }
    }

    /// Makes all honest clients publish, and schedules the next check.
    fn probe(&mut self, probes: u64) {
        for actor in 0..self.actors.len() {
            self.with_actor(actor, |actor, world| {
                if let Actor::Honest(client) = actor {
                    client.probe(world);
                }
            });
        }
        let pause = IDLE_MS / IDLE_PROBES;
        self.stage = Stage::Idle {
            probes: probes + 1,
            until_ms: self.now_ms() + pause + SETTLE_MS_MAX,
        };
        self.schedule_in((pause, pause), Event::CheckProgress);
    }

    fn has_settled(&mut self, until_ms: u64) -> bool {
        let Some(what) = self.pending_work() else {
            return true;
        };
        if self.now_ms() > until_ms {
            self.fail(Failure::Unsettled(what));
        }
        false
    }

    fn pending_work(&self) -> Option<String> {
        if self.nodes.iter().any(|node| !node.is_accepting) {
            return Some("a gateway is down".to_owned());
        }
        let hubs = HubLocation::all(self.nodes.len()).find_map(|at| {
            Some(format!(
                "{at}: {}",
                self.nodes[at].pending_work(&self.hubs[at.hub].log)?
            ))
        });
        let clients = || {
            self.actors.iter().flatten().find_map(|actor| match actor {
                Actor::Honest(client) => client.pending_work(),
                Actor::Publisher(client) => client.pending_work(),
                Actor::Workload(client) => client.pending_work(self),
                Actor::Malicious(_) | Actor::Raw(_) => None,
            })
        };
        let sockets = || {
            let busy = self
                .conns
                .iter()
                .find(|(_, state)| state.actor.is_some() && !state.is_idle());
            busy.map(|(conn, _)| format!("socket {conn} is busy"))
        };
        let commands = || {
            let command = self
                .commands
                .keys()
                .next()
                .map(|command| format!("command {command} is not answered"));
            command.or_else(|| {
                self.application_requests
                    .keys()
                    .next()
                    .map(|number| format!("request {number} is not answered"))
            })
        };
        let handlers = || self.pending_handler_work();
        hubs.or_else(clients)
            .or_else(sockets)
            .or_else(commands)
            .or_else(handlers)
            .or_else(|| self.pending_cluster_work())
            .or_else(|| self.pending_rules_work())
            .or_else(|| self.pending_presence_work())
            .or_else(|| self.pending_silence())
            .or_else(|| self.pending_subscription_work())
            .or_else(|| self.pending_page_work())
            .or_else(|| self.pending_stream_work())
    }

    /// Describes a stream that has no end yet, if any.
    fn pending_stream_work(&self) -> Option<String> {
        let mut streams = self.hubs.iter().flat_map(|hub| &hub.oracle.streams.open);
        Some(format!("{:?} has no end", streams.next()?))
    }

    fn finish(&mut self) {
        self.stage = Stage::Finished;
        let lost = self.actors.iter().flatten().find_map(|actor| match actor {
            Actor::Honest(client)
                if client.sessions_lost > 0 && self.profile.has_capacity(client.hub) =>
            {
                Some(format!("client {:?}", client.conn()))
            }
            _ => None,
        });
        if let Some(client) = lost {
            return self.fail(Failure::SessionLostWhileIdle(client));
        }
        let event = quiesced(Some(self.checker_us() / 1000));
        self.record(event);
        if let Some(what) = self.find_unnotified_session() {
            self.fail(Failure::Handlers(what));
        }
        if let Some(what) = self.find_expired_request() {
            self.fail(Failure::Clock(what));
        }
        self.audit_all();
        for actor in 0..self.actors.len() {
            self.with_actor(actor, |actor, world| match actor {
                Actor::Publisher(client) => client.finish(world),
                Actor::Workload(client) => client.finish(world),
                Actor::Honest(_) | Actor::Malicious(_) | Actor::Raw(_) => {}
            });
        }
        self.check_final_tombstones();
        self.check_pulls_answered();
        self.check_all_listings();
        if let Some(what) = self.find_leak() {
            self.fail(Failure::Leak(what));
        }
    }

    /// Describes a resource that a gateway still holds but no longer needs, if any.
    fn find_leak(&mut self) -> Option<String> {
        for at in HubLocation::all(self.nodes.len()) {
            if self.nodes[at].task.is_some() {
                self.compare_fold(at);
            }
            let hub = &self.nodes[at];
            let is_its = |actor: &&Actor| match actor {
                Actor::Honest(client) => client.hub == at.hub,
                Actor::Publisher(client) => client.hub == at.hub,
                Actor::Workload(client) => client.hub() == at.hub,
                Actor::Malicious(_) | Actor::Raw(_) => false,
            };
            let clients = self.actors.iter().flatten().filter(is_its).count();
            let sessions = hub.count(Hub::session_count);
            if sessions != clients {
                return Some(format!("{at}: {sessions} sessions of {clients} clients"));
            }
            // History and the retained log wait for their expiry, which may be near if their limits are
            // short. A distant timer may be left from a rule that has since been removed.
            let rules = &self.hubs[at.hub].oracle.rules;
            let limits = rules.history.iter().map(|rule| rule.seconds);
            let shortest = limits
                .chain(rules.log_retention.map(|rule| rule.seconds))
                .min();
            // So do the fingerprints of requests that have just been executed.
            let fingerprint_ms = self.profile.settings[at.hub].fingerprints.age_ms;
            let is_expiry = |deadline: Time| {
                let is_near = deadline < self.hub_time(at).plus_ms(fingerprint_ms);
                let is_far = deadline > self.hub_time(at).plus_seconds(u64::from(LONG_SECONDS / 2));
                is_near || is_far || shortest.is_some_and(|seconds| seconds < LONG_SECONDS)
            };
            // The leader keeps a subscription's timer even if the message that needed it has ended.
            let has_subscriptions = hub.count(Hub::subscription_count) > 0;
            if !has_subscriptions
                && hub
                    .first_timer()
                    .is_some_and(|deadline| !is_expiry(deadline))
            {
                return Some(format!("{at}: a timer"));
            }
            let held: usize = self
                .nodes
                .iter()
                .map(|node| node.hubs[at.hub].count(|hub| hub.holder_counts().local))
                .sum();
            if held != clients {
                return Some(format!(
                    "{at}: the gateways hold {held} sessions of {clients} clients"
                ));
            }
        }
        self.conns.clear();
        let budgets: Vec<_> = self
            .nodes
            .drain(..)
            .filter_map(|node| node.budget)
            .collect();
        let bytes: usize = budgets.iter().map(|budget| budget.used_bytes()).sum();
        (bytes > 0).then(|| format!("{bytes} bytes in the memory budget"))
    }
}
