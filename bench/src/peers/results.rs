//! The raw results of a run, as they are saved, and their statistics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ledger::Counts;
use super::scenario::Scenario;
use super::server::Server;
use crate::procfs::Machine;
use crate::stats::Summary;

/// The server that all others are compared with.
pub const REFERENCE: Server = Server::OncewireMemory;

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
#[derive(Serialize, Deserialize)]
pub struct Results {
    pub machine: Machine,
    /// The commit of the working directory.
    pub commit: String,
    pub warmup_seconds: f64,
    pub measured_seconds: f64,
    pub subscribers_max: usize,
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

    /// Summarizes a figure divided by that of [`REFERENCE`] in the same round.
    pub fn ratio(&self, scenario: Scenario, figure: Figure, server: Server) -> Option<Summary> {
        let runs = [(scenario, server), (scenario, REFERENCE)];
        self.compare(figure, runs, |own, reference| own / reference)
    }

    /// Summarizes the result of `combine` for the figures of two runs in the same round.
    pub fn compare(
        &self,
        figure: Figure,
        runs: [(Scenario, Server); 2],
        combine: fn(f64, f64) -> f64,
    ) -> Option<Summary> {
        let [first, second] = runs.map(|(scenario, server)| self.rounds(scenario, server));
        Summary::of(first.iter().zip(second).filter_map(|(first, second)| {
            Some(combine(
                *first.figures.get(&figure)?,
                *second.figures.get(&figure)?,
            ))
        }))
        .ok()
    }

    /// Returns all outcomes of a server.
    pub fn outcomes_of(&self, server: Server) -> impl Iterator<Item = &Outcome> {
        self.outcomes
            .keys()
            .flat_map(move |scenario| self.rounds(*scenario, server))
    }
}
