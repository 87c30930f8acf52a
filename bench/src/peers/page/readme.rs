//! The README's table and chart.

use super::cells::{Column, bar, beats, guarantee, value};
use crate::markdown::{Table, two_digits};
use crate::peers::outcome::Figure;
use crate::peers::results::Results;
use crate::peers::scenario::Scenario;
use crate::peers::server::Server;
use crate::plot::{self, BarChart};

/// The server that the README compares the others with: the gateway with its default store.
const DEFAULT_GATEWAY: Server = Server::OncewireDisk;

const README_SERVERS: [Server; 5] = [
    DEFAULT_GATEWAY,
    Server::OncewireMemory,
    Server::UwebsocketsBare,
    Server::Centrifugo,
    Server::SocketIo,
];

/// The README explains these names of the loads.
const README_COLUMNS: [Column; 5] = [
    (
        "CPU time for a delivery at a light load, µs",
        Scenario::Paced200,
        Figure::CpuUs,
    ),
    (
        "CPU time for a delivery at a saturated load, µs",
        Scenario::Pairs,
        Figure::CpuUs,
    ),
    (
        "Median latency at a light load, ms",
        Scenario::Paced200,
        Figure::P50Ms,
    ),
    (
        "p99 latency at a medium load, ms",
        Scenario::Paced2000,
        Figure::P99Ms,
    ),
    (
        "Memory for an idle wss connection, KiB",
        Scenario::TlsMemory,
        Figure::ConnectionKib,
    ),
];

/// Returns the table of the README: the main figures of a few servers, in bold where one beats the default gateway.
pub fn readme_table(peers: &Results, durable: &Results) -> String {
    let headings = README_COLUMNS.map(|column| column.0);
    let first_headings = ["Server", "What it guarantees, as we ran it"];
    let mut table = Table::new(first_headings.into_iter().chain(headings));
    for (server, results) in rows(peers, durable) {
        let mut cells = vec![guarantee(results, server)];
        for column in README_COLUMNS {
            let cell = match value(results, column, server) {
                Ok(value) if beats(results, column, server, DEFAULT_GATEWAY) => {
                    format!("**{}**", two_digits(value.median))
                }
                Ok(value) => two_digits(value.median),
                Err(reason) => reason.to_owned(),
            };
            cells.push(cell);
        }
        table.add(server.name(), cells);
    }
    table.finish()
}

/// Returns the SVG of the README's chart, which shows the figures of [`readme_table`].
pub fn readme_plot(peers: &Results, durable: &Results) -> String {
    let rows = rows(peers, durable);
    let mut charts = Vec::new();
    for column in README_COLUMNS {
        // One slow round can have a hundred times the usual p99, and its range would shrink all bars to nothing.
        if column.2 == Figure::P99Ms {
            continue;
        }
        charts.push(BarChart {
            title: format!("{} (lower is better)", column.0),
            bars: rows
                .iter()
                .map(|&(server, results)| bar(results, column, server))
                .collect(),
        });
    }
    plot::bars(&charts)
}

/// Returns the server of each row, and the comparison that has its figures.
fn rows<'a>(peers: &'a Results, durable: &'a Results) -> Vec<(Server, &'a Results)> {
    let mut rows = Vec::from(README_SERVERS.map(|server| (server, peers)));
    rows.push((better_durable_peer(durable), durable));
    rows
}

/// Returns the other server with equal durability that has the lower figure in most of the README's columns.
fn better_durable_peer(durable: &Results) -> Server {
    let median =
        |column, server| value(durable, column, server).map_or(f64::INFINITY, |value| value.median);
    let mut columns = Vec::from(README_COLUMNS);
    columns.retain(|&column| {
        median(column, Server::JetstreamFiles) < median(column, Server::CentrifugoRedis)
    });
    if columns.len() > README_COLUMNS.len() / 2 {
        return Server::JetstreamFiles;
    }
    Server::CentrifugoRedis
}
