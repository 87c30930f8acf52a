//! The raw results of a run, as they are saved, and their statistics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ledger::Counts;
use super::scenario::Scenario;
use super::server::Server;
use crate::stats::Summary;

/// A measured quantity. For each of them, lower is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Figure {
    /// The server's CPU time for each delivery, in microseconds.
    CpuUs,
    /// The bytes that subscribers receive per delivery, including envelopes but not WebSocket frame headers.
    DeliveryBytes,
    P50Ms,
    P99Ms,
    /// The growth of the server's resident memory for each subscriber.
    ConnectionKib,
    ResumeMs,
}

/// The result of one scenario on one server in one round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// Empty after an error.
    pub figures: BTreeMap<Figure, f64>,
    pub counts: Counts,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Everything that is needed to write the page.
#[derive(Default, Serialize, Deserialize)]
pub struct Results {
    pub versions: BTreeMap<Server, String>,
    /// The outcome of each round.
    pub outcomes: BTreeMap<Scenario, BTreeMap<Server, Vec<Outcome>>>,
}

impl Results {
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
        let own = self.rounds(scenario, server);
        let rounds = own.iter().zip(self.rounds(scenario, reference));
        let ratios = rounds.filter_map(|(own, reference)| {
            Some(own.figures.get(&figure)? / reference.figures.get(&figure)?)
        });
        Summary::of(ratios).ok()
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
