//! The counters and timings of rounds. Timings are printed but never checked, because they depend on the
//! machine's load.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use oncewire_checker::ViolationKind;
use tokio::time::Instant;

use super::faults::Fault;
use crate::connection::{ClientEvent, Counts};
use crate::features::FeatureCounts;

/// The totals over all rounds.
#[derive(Debug, Default)]
pub struct Stats {
    /// The number of injected faults, by kind.
    pub faults: BTreeMap<Fault, u64>,
    /// The counters of our own clients.
    pub counts: Counts,
    /// The counters of the official clients: only requests and deliveries.
    pub official: Counts,
    /// The counts of the feature load, in the rounds that its oracle has passed.
    pub features: FeatureCounts,
    /// Deliveries that the checker required.
    pub required_deliveries: u64,
    /// The number of violations that the checker found, by kind.
    pub violations: BTreeMap<ViolationKind, u64>,
    /// Sessions that were lost. The first one ends a run.
    pub sessions_lost: u64,
    /// Gateways that ended because the cluster had declared them gone.
    pub declared_gone: u64,
    /// Gateways that ended because they had fallen behind a trim.
    pub behind_trim: u64,
    /// Gateways that ended before they were ready.
    pub failed_starts: u64,
    /// The number of trims observed on the hub's stream.
    pub trims: u64,
    pub(super) first_sequence: u64,
    moves: BTreeMap<Fault, Moves>,
    outages: BTreeMap<Fault, Outages>,
}

/// From the start of a client's upgrade at another gateway to its first message and its first ack there.
#[derive(Debug, Default)]
struct Moves {
    delivery: Times,
    ack: Times,
}

/// The effects of a NATS fault on clients.
#[derive(Debug, Default)]
struct Outages {
    sockets_closed: usize,
    errors: usize,
    without_acks: Times,
}

#[derive(Debug, Default)]
struct Times(Vec<Duration>);

impl Stats {
    /// Adds the timings of one steady client, from the start of a fault until the cluster recovered.
    pub(super) fn record_timings(
        &mut self,
        fault: Fault,
        started_at: Instant,
        healed_at: Instant,
        events: &[(Instant, ClientEvent)],
    ) {
        let is_ack = |client_event: &ClientEvent| matches!(client_event, ClientEvent::Done(_));
        match fault {
            Fault::GatewayKilled | Fault::GatewayFrozen => {
                let mut rest = events.iter();
                let dialled = rest.find_map(|(at, client_event)| match client_event {
                    ClientEvent::Resumed(dialled) if *at < healed_at => Some(*dialled),
                    _ => None,
                });
                let Some(dialled) = dialled else { return };
                let first = |is_it: fn(&ClientEvent) -> bool| {
                    rest.clone()
                        .find(|(_, client_event)| is_it(client_event))
                        .map(|(at, _)| *at - dialled)
                };
                let moves = self.moves.entry(fault).or_default();
                moves.delivery.0.extend(first(|client_event| {
                    matches!(client_event, ClientEvent::Received(_))
                }));
                moves.ack.0.extend(first(is_ack));
            }
            Fault::NatsLeaderKilled
            | Fault::NatsLeaderFrozen
            | Fault::NatsFollowerKilled
            | Fault::NatsFollowerFrozen => {
                let count = |what| {
                    events
                        .iter()
                        .filter(|(_, client_event)| *client_event == what)
                        .count()
                };
                let outages = self.outages.entry(fault).or_default();
                outages.sockets_closed += count(ClientEvent::Broken);
                outages.errors += count(ClientEvent::Failed);
                let acks = events
                    .iter()
                    .filter(|(_, client_event)| is_ack(client_event));
                let gaps = acks.scan(started_at, |before, (at, _)| {
                    Some(*at - std::mem::replace(before, *at))
                });
                outages.without_acks.0.extend(gaps.max());
            }
            _ => {}
        }
    }
}

impl fmt::Display for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            official,
            required_deliveries,
            sessions_lost,
            declared_gone,
            behind_trim,
            failed_starts,
            trims,
            ..
        } = self;
        let kinds: Vec<_> = self
            .faults
            .iter()
            .map(|(fault, count)| format!("{count} {fault}"))
            .collect();
        writeln!(
            f,
            "{} faults: {}",
            self.faults.values().sum::<u64>(),
            kinds.join(", ")
        )?;
        let [lost, duplicated, reordered] = [
            ViolationKind::Lost,
            ViolationKind::Duplicated,
            ViolationKind::OutOfOrder,
        ]
        .map(|kind| self.violations.get(&kind).copied().unwrap_or(0));
        let other = self.violations.values().sum::<u64>() - lost - duplicated - reordered;
        writeln!(
            f,
            "{lost} lost of {required_deliveries} that had to arrive, {duplicated} duplicated, {reordered} reordered, \
             {other} other violations, {sessions_lost} sessions lost"
        )?;
        let Counts {
            published,
            delivered,
            resumed,
            duplicates,
            refused,
            ..
        } = self.counts;
        writeln!(
            f,
            "own clients: {published} requests, {delivered} deliveries, {resumed} resumes, \
             {duplicates} answers \"Duplicate\", {refused} upgrades refused"
        )?;
        writeln!(
            f,
            "official clients: {} requests, {} deliveries",
            official.published, official.delivered
        )?;
        writeln!(f, "{}", self.features)?;
        writeln!(
            f,
            "{declared_gone} gateways ended as gone, {behind_trim} as behind; {failed_starts} starts failed; {trims} trims"
        )?;
        for (fault, Moves { delivery, ack }) in &self.moves {
            writeln!(
                f,
                "{fault}: from the upgrade to the first delivery {delivery}; to the first ack {ack}"
            )?;
        }
        for (
            fault,
            Outages {
                sockets_closed,
                errors,
                without_acks,
            },
        ) in &self.outages
        {
            writeln!(
                f,
                "{fault}: {sockets_closed} sockets closed, {errors} errors; without acks {without_acks}"
            )?;
        }
        Ok(())
    }
}

impl fmt::Display for Times {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut sorted = self.0.clone();
        sorted.sort();
        if sorted.is_empty() {
            return f.write_str("not measured");
        }
        let [median, p99, max] = [50, 99, 100]
            .map(|percent| sorted[(sorted.len() * percent).div_ceil(100) - 1].as_secs_f64());
        write!(
            f,
            "p50 {median:.2} s, p99 {p99:.2} s, max {max:.2} s (of {})",
            sorted.len()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_is_timed_from_its_upgrade_and_an_outage_by_its_longest_gap() {
        let started_at = Instant::now();
        let at = |seconds| started_at + Duration::from_secs(seconds);
        let events = [
            (at(1), ClientEvent::Received(1)),
            (at(1), ClientEvent::Done(1)),
            (at(1), ClientEvent::Broken),
            (at(3), ClientEvent::Resumed(at(2))),
            (at(4), ClientEvent::Received(2)),
            (at(7), ClientEvent::Done(2)),
            (at(8), ClientEvent::Done(3)),
        ];
        let mut stats = Stats::default();
        stats.record_timings(Fault::GatewayKilled, started_at, at(8), &events);
        stats.record_timings(Fault::NatsLeaderKilled, started_at, at(8), &events);
        stats.record_timings(Fault::GatewayFrozen, started_at, at(2), &events);
        let text = stats.to_string();
        for part in [
            "delivery p50 2.00 s",
            "ack p50 5.00 s",
            "1 sockets closed, 0 errors; without acks p50 6.00 s",
        ] {
            assert!(text.contains(part), "{text}");
        }
        assert!(
            !text.contains("frozen"),
            "a client that waited for the thaw is not timed: {text}"
        );
    }
}
