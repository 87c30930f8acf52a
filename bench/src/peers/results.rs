//! The raw results of a run, as they are saved, and their statistics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::outcome::{Figure, Outcome};
use super::scenario::Scenario;
use super::server::Server;
use crate::stats::Summary;

/// The fewest rounds from which a winner is named.
pub const ROUNDS_MIN: usize = 7;
/// The shortest time for which each of those rounds must count a load.
pub const MEASURED_SECONDS_MIN: f64 = 2.0;

/// Everything that is needed to write the page.
#[derive(Default, Serialize, Deserialize)]
pub struct Results {
    pub versions: BTreeMap<Server, String>,
    /// The time for which each round counts a load. It is zero if that was not recorded.
    #[serde(default)]
    pub measured_seconds: f64,
    /// The time of one sync of the disk before each round, in milliseconds.
    #[serde(default)]
    pub sync_ms: Vec<f64>,
    /// The outcome of each round.
    pub outcomes: BTreeMap<Scenario, BTreeMap<Server, Vec<Outcome>>>,
}

impl Results {
    /// Adds the outcome of the next round.
    pub fn add(&mut self, scenario: Scenario, server: Server, outcome: Outcome) {
        let servers = self.outcomes.entry(scenario).or_default();
        servers.entry(server).or_default().push(outcome);
    }

    /// Returns the outcome of each round, or nothing if the scenario was not run on this server.
    pub fn rounds(&self, scenario: Scenario, server: Server) -> &[Outcome] {
        self.outcomes
            .get(&scenario)
            .and_then(|servers| servers.get(&server))
            .map_or(&[], Vec::as_slice)
    }

    /// Summarizes a figure over the rounds that did not fail.
    pub fn summary(&self, scenario: Scenario, figure: Figure, server: Server) -> Option<Summary> {
        Summary::of(
            self.rounds(scenario, server)
                .iter()
                .filter_map(|round| round.figures.get(&figure).copied()),
        )
        .ok()
    }

    /// Summarizes a figure of `server` divided by that of `reference` in the same round.
    pub fn ratio(
        &self,
        scenario: Scenario,
        figure: Figure,
        server: Server,
        reference: Server,
    ) -> Option<Summary> {
        let pairs = self.pairs(scenario, figure, server, reference);
        let ratios = pairs.iter().map(|(own, reference)| own / reference);
        Summary::of(ratios.filter(|ratio| ratio.is_finite())).ok()
    }

    /// Returns the server with the lower figure, if both quartiles of the ratio agree on it, and the rounds in which
    /// neither failed are [enough](Self::is_enough).
    pub fn winner(
        &self,
        scenario: Scenario,
        figure: Figure,
        server: Server,
        reference: Server,
    ) -> Option<Server> {
        if !self.is_enough(self.pairs(scenario, figure, server, reference).len()) {
            return None;
        }
        let ratio = self.ratio(scenario, figure, server, reference)?;
        if ratio.upper_quartile < 1.0 {
            return Some(server);
        }
        (ratio.lower_quartile > 1.0).then_some(reference)
    }

    /// Returns true if this many rounds of this run's length can name a winner.
    pub fn is_enough(&self, rounds: usize) -> bool {
        rounds >= ROUNDS_MIN && self.measured_seconds >= MEASURED_SECONDS_MIN
    }

    /// Returns the figures of `server` and `reference` for each round in which neither failed.
    pub fn pairs(
        &self,
        scenario: Scenario,
        figure: Figure,
        server: Server,
        reference: Server,
    ) -> Vec<(f64, f64)> {
        let own = self.rounds(scenario, server);
        let rounds = own.iter().zip(self.rounds(scenario, reference));
        let pairs = rounds.filter_map(|(own, reference)| {
            Some((*own.figures.get(&figure)?, *reference.figures.get(&figure)?))
        });
        pairs.collect()
    }

    /// Returns the number of rounds that were run.
    pub fn round_count(&self) -> usize {
        let series = self.outcomes.values().flat_map(BTreeMap::values);
        series.map(Vec::len).max().unwrap_or(0)
    }

    /// Removes the second build of the gateway.
    pub fn remove_other_build(&mut self) {
        self.versions.retain(|server, _| !server.is_other_build());
        for servers in self.outcomes.values_mut() {
            servers.retain(|server, _| !server.is_other_build());
        }
    }

    /// Returns all outcomes of a server.
    pub fn outcomes_of(&self, server: Server) -> impl Iterator<Item = &Outcome> {
        self.outcomes
            .keys()
            .flat_map(move |scenario| self.rounds(*scenario, server))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: Server = Server::OncewireMemory;
    const THEIRS: Server = Server::Centrifugo;

    /// Returns the winner of rounds with these ratios, on a machine that gets slower in each. `None` is a failure.
    fn winner(measured_seconds: f64, ratios: &[Option<f64>]) -> Option<Server> {
        let mut results = Results {
            measured_seconds,
            ..Results::default()
        };
        let mut ours = 1.0;
        for ratio in ratios {
            ours *= 2.0;
            let theirs = ratio.map(|ratio| ratio * ours);
            for (server, cpu) in [(OURS, Some(ours)), (THEIRS, theirs)] {
                let mut outcome = Outcome::default();
                outcome.figures.extend(cpu.map(|cpu| (Figure::CpuUs, cpu)));
                results.add(Scenario::Burst1, server, outcome);
            }
        }
        results.winner(Scenario::Burst1, Figure::CpuUs, THEIRS, OURS)
    }

    #[test]
    fn a_winner_needs_both_quartiles_of_the_ratios_within_a_round() {
        let of = |ratios: [f64; 7]| winner(2.0, &ratios.map(Some));
        assert_eq!(of([1.1, 1.1, 1.1, 0.5, 1.1, 1.1, 1.1]), Some(OURS));
        assert_eq!(of([0.9, 0.9, 0.9, 2.0, 0.9, 0.9, 0.9]), Some(THEIRS));
        assert_eq!(of([1.1, 0.8, 1.1, 0.8, 1.1, 1.1, 1.1]), None);
        assert_eq!(of([0.9, 1.2, 0.9, 1.2, 0.9, 0.9, 0.9]), None);
        assert_eq!(of([1.0; 7]), None);
    }

    #[test]
    fn a_winner_needs_seven_rounds_of_two_seconds() {
        let mut ratios = [Some(3.0); 7];
        assert_eq!(winner(2.0, &ratios), Some(OURS));
        assert_eq!(winner(1.9, &ratios), None);
        assert_eq!(winner(2.0, &ratios[..6]), None);
        ratios[3] = None;
        assert_eq!(winner(2.0, &ratios), None);
    }
}
