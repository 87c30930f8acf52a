//! What rounds count and time. The times are printed and never judged, because they depend on the machine's load.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use oncewire_checker::ViolationKind;
use tokio::time::Instant;

use super::faults::Fault;
use crate::line::{Counts, Told};

/// The sum of rounds.
#[derive(Debug, Default)]
pub struct Tally {
    /// The faults that were made.
    pub faults: BTreeMap<Fault, u64>,
    /// What our own clients counted.
    pub counts: Counts,
    /// What the official clients counted: requests and deliveries.
    pub official: Counts,
    /// Deliveries that the checker demanded.
    pub must_arrive: u64,
    /// What the checker found.
    pub violations: BTreeMap<ViolationKind, u64>,
    /// Sessions that were lost. The first one ends a run.
    pub sessions_lost: u64,
    /// Gateways that ended because the cluster had declared them gone.
    pub gone: u64,
    /// Gateways that ended because they had fallen behind a trim.
    pub behind: u64,
    /// Gateways that ended before they were ready.
    pub failed_starts: u64,
    /// How often the hub's stream was seen to begin later than before.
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

/// What clients noticed of a fault in NATS.
#[derive(Debug, Default)]
struct Outages {
    sockets_closed: usize,
    errors: usize,
    without_acks: Times,
}

#[derive(Debug, Default)]
struct Times(Vec<Duration>);

impl Tally {
    /// Adds what one steady client saw from the start of a fault until all was well again.
    pub(super) fn time(&mut self, fault: Fault, began: Instant, undone: Instant, seen: &[(Instant, Told)]) {
        let is_ack = |told: &Told| matches!(told, Told::Done(_));
        match fault {
            Fault::GatewayKilled | Fault::GatewayFrozen => {
                let mut rest = seen.iter();
                let dialled = rest.find_map(|(at, told)| match told {
                    Told::Resumed(dialled) if *at < undone => Some(*dialled),
                    _ => None,
                });
                let Some(dialled) = dialled else { return };
                let first = |is_it: fn(&Told) -> bool| {
                    rest.clone().find(|(_, told)| is_it(told)).map(|(at, _)| *at - dialled)
                };
                let moves = self.moves.entry(fault).or_default();
                moves.delivery.0.extend(first(|told| matches!(told, Told::Received(_))));
                moves.ack.0.extend(first(is_ack));
            }
            Fault::NatsLeaderKilled
            | Fault::NatsLeaderFrozen
            | Fault::NatsFollowerKilled
            | Fault::NatsFollowerFrozen => {
                let count = |what| seen.iter().filter(|(_, told)| *told == what).count();
                let outages = self.outages.entry(fault).or_default();
                outages.sockets_closed += count(Told::Broken);
                outages.errors += count(Told::Failed);
                let acks = seen.iter().filter(|(_, told)| is_ack(told));
                let gaps = acks.scan(began, |before, (at, _)| Some(*at - std::mem::replace(before, *at)));
                outages.without_acks.0.extend(gaps.max());
            }
            _ => {}
        }
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { official, must_arrive, sessions_lost, gone, behind, failed_starts, trims, .. } = self;
        let kinds: Vec<_> = self.faults.iter().map(|(fault, count)| format!("{count} {fault}")).collect();
        writeln!(f, "{} faults: {}", self.faults.values().sum::<u64>(), kinds.join(", "))?;
        let [lost, doubled, reordered] =
            [ViolationKind::Lost, ViolationKind::Duplicated, ViolationKind::OutOfOrder]
                .map(|kind| self.violations.get(&kind).copied().unwrap_or(0));
        let other = self.violations.values().sum::<u64>() - lost - doubled - reordered;
        writeln!(
            f,
            "{lost} lost of {must_arrive} that had to arrive, {doubled} doubled, {reordered} reordered, \
             {other} other violations, {sessions_lost} sessions lost"
        )?;
        let Counts { published, delivered, resumed, duplicates, refused, .. } = self.counts;
        writeln!(
            f,
            "own clients: {published} requests, {delivered} deliveries, {resumed} resumes, \
             {duplicates} answers \"Duplicate\", {refused} upgrades refused"
        )?;
        writeln!(f, "official clients: {} requests, {} deliveries", official.published, official.delivered)?;
        writeln!(
            f,
            "{gone} gateways ended as gone, {behind} as behind; {failed_starts} starts failed; {trims} trims"
        )?;
        for (fault, Moves { delivery, ack }) in &self.moves {
            writeln!(
                f,
                "{fault}: from the upgrade to the first delivery {delivery}; to the first ack {ack}"
            )?;
        }
        for (fault, Outages { sockets_closed, errors, without_acks }) in &self.outages {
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
        let [median, p99, max] =
            [50, 99, 100].map(|percent| sorted[(sorted.len() * percent).div_ceil(100) - 1].as_secs_f64());
        write!(f, "p50 {median:.2} s, p99 {p99:.2} s, max {max:.2} s (of {})", sorted.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_move_is_timed_from_its_upgrade_and_an_outage_by_its_longest_gap() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let seen = [
            (at(1), Told::Received(1)),
            (at(1), Told::Done(1)),
            (at(1), Told::Broken),
            (at(3), Told::Resumed(at(2))),
            (at(4), Told::Received(2)),
            (at(7), Told::Done(2)),
            (at(8), Told::Done(3)),
        ];
        let mut tally = Tally::default();
        tally.time(Fault::GatewayKilled, began, at(8), &seen);
        tally.time(Fault::NatsLeaderKilled, began, at(8), &seen);
        tally.time(Fault::GatewayFrozen, began, at(2), &seen);
        let text = tally.to_string();
        for part in
            ["delivery p50 2.00 s", "ack p50 5.00 s", "1 sockets closed, 0 errors; without acks p50 6.00 s"]
        {
            assert!(text.contains(part), "{text}");
        }
        assert!(!text.contains("frozen"), "a client that waited for the thaw is not timed: {text}");
    }
}
