//! One server's figure, as a cell of a table or as a bar.

use crate::markdown::NOT_MEASURED;
use crate::peers::outcome::Figure;
use crate::peers::results::Results;
use crate::peers::scenario::Scenario;
use crate::peers::server::Server;
use crate::plot::Bar;
use crate::stats::Summary;

/// A table column: its heading, including the unit, and the scenario and figure that it shows.
pub type Column = (&'static str, Scenario, Figure);

/// Returns true if `server` is not Oncewire, and consistently has a lower figure than `gateway`.
pub fn beats(results: &Results, column: Column, server: Server, gateway: Server) -> bool {
    let (_, scenario, figure) = column;
    !server.is_oncewire() && results.winner(scenario, figure, server, gateway) == Some(server)
}

/// Returns what a server guarantees, with a remark if a round failed or had a wrong delivery.
pub fn guarantee(results: &Results, server: Server) -> String {
    let mut text = server.guarantee().to_owned();
    let mut outcomes = results.outcomes_of(server);
    if outcomes.any(|outcome| outcome.error.is_some() || outcome.counts.faults() > 0) {
        text += " (faults in this run)";
    }
    text
}

pub fn bar(results: &Results, column: Column, server: Server) -> Bar {
    Bar {
        label: server.name().to_owned(),
        value: value(results, column, server).map_err(str::to_owned),
        is_highlighted: server.is_oncewire(),
    }
}

/// Returns a server's figure, or the reason why it has none.
pub fn value(
    results: &Results,
    (_, scenario, figure): Column,
    server: Server,
) -> Result<Summary, &'static str> {
    results
        .summary(scenario, figure, server)
        .ok_or(match results.rounds(scenario, server) {
            _ if scenario == Scenario::Hubs && !scenario.suits(server) => "has no hubs",
            _ if !scenario.suits(server) => "can't resume",
            [] => NOT_MEASURED,
            _ => "failed",
        })
}
