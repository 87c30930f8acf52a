//! The `compression` command: compares servers with `permessage-deflate`, and the sizes of the gateway's formats.

use std::io::{self, Write as _};

use anyhow::{Result, ensure};
use clap::ValueEnum as _;
use memchr::memmem;
use oncewire_protocol::wire::frame_header_bytes;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::compare::GatewayArgs;
use crate::deflate::Deflater;
use crate::endpoint::{ClientRole, Endpoint};
use crate::generator::clients::Clients;
use crate::markdown::{NOT_MEASURED, Table, number};
use crate::message::{GROUP, HUB, RELIABLE_JSON, Stamp};
use crate::peers::page;
use crate::peers::results::Results;
use crate::peers::rounds::{self, RunArgs};
use crate::peers::scenario::Scenario;
use crate::peers::server::Server;
use crate::process::ScratchDirectory;
use crate::report::{self, Figures};
use crate::sample;

/// Makes the JSON of a message.
type Sample = fn(Stamp) -> String;

const RELIABLE_PROTOBUF: &str = "protobuf.reliable.webpubsub.azure.v1";
/// The number of messages of each kind. A figure is their mean.
const MESSAGES: u64 = 100;
const SAMPLES: [(&str, Sample); 4] = [
    ("A token of an AI answer", sample::token),
    ("A chat line", sample::chat_line),
    ("A small state", |stamp| sample::state(stamp, 600)),
    ("A state of 2 kB", |stamp| sample::state(stamp, 2_000)),
];
/// The heading and the subprotocol of each subscriber, and whether it offers compression.
const FORMATS: [(&str, &str, bool); 4] = [
    ("JSON", RELIABLE_JSON, false),
    ("JSON, compression", RELIABLE_JSON, true),
    ("Protobuf", RELIABLE_PROTOBUF, false),
    ("Protobuf, compression", RELIABLE_PROTOBUF, true),
];
const DATA: &str = "Data alone";
const DEFLATED: &str = "*JSON, always deflated*";

/// Compare the gateway with the other servers, all with permessage-deflate.
///
/// It runs like `peers`, and a round takes a little over a minute. It also measures the bytes of small messages
/// in each of the gateway's formats.
#[derive(clap::Args)]
#[command(
    mut_arg("rounds", |rounds| rounds.default_value("7")),
    mut_arg("warmup", |warmup| warmup.default_value("0.5")),
    mut_arg("measured", |measured| measured.default_value("2"))
)]
pub struct CompressionArgs {
    #[command(flatten)]
    run: RunArgs,
}

/// The results of the command.
#[derive(Default, Serialize, Deserialize)]
pub struct Values {
    pub servers: Results,
    /// The bytes per delivery, with a table for each kind of message and a row for each format.
    pub formats: Figures,
}

/// Runs the command.
///
/// # Errors
/// Fails if a file can't be written, or the gateway fails. After reporting all results, it also fails if another
/// server did.
pub fn run(args: &CompressionArgs) -> Result<()> {
    let formats = measure_formats(&args.run.gateway)?;
    let servers = Server::value_variants();
    let mut progress = rounds::run(
        "compression",
        &args.run,
        servers,
        &Scenario::COMPRESSED,
        None,
    )?;
    let values = Values {
        servers: std::mem::take(&mut progress.results),
        formats,
    };
    let mut out = io::stderr();
    write!(out, "{}", page::COMPRESSED.overview(&values.servers))?;
    writeln!(out, "{}", page::COMPRESSED.tables(&values.servers))?;
    writeln!(out, "{}\n", page::idle_cost(&values.servers))?;
    write!(out, "{}", formats_table(&values.formats))?;
    report::print_json(&json!({
        "benchmark": "compression",
        "seconds": progress.elapsed.as_secs(),
        "values": values,
    }))?;
    progress.ensure_no_failures()
}

/// Returns the table of [`Values::formats`].
pub fn formats_table(formats: &Figures) -> String {
    let mut headings = vec![DATA];
    headings.extend(FORMATS.map(|format| format.0));
    headings.push(DEFLATED);
    let mut table = Table::new(["Bytes per delivery"].into_iter().chain(headings.clone()));
    for kind in formats.tables() {
        let cells = headings.iter().map(|row| match formats.summary(kind, row) {
            Ok(bytes) => number(bytes.median),
            Err(_) => NOT_MEASURED.to_owned(),
        });
        table.add(kind, cells);
    }
    table.finish()
}

fn measure_formats(gateway: &GatewayArgs) -> Result<Figures> {
    let scratch = ScratchDirectory::create(&std::env::temp_dir(), "formats")?;
    let config = scratch.configure("compression = true")?;
    let running = gateway
        .server(&[config, "--log=error".to_owned()])
        .start(None)?;
    let mut group = Group::connect(&running.endpoint)?;
    let mut figures = Figures::default();
    let mut deflater = Deflater::new();
    for (kind, sample) in SAMPLES {
        let before = group.wire_bytes();
        let mut data_bytes = 0;
        let mut deflated_bytes = 0;
        for number in 0..MESSAGES {
            let data = sample(Stamp {
                publisher: 0,
                number,
            });
            let deflated = deflater.deflate(&group.publish(&data)?)?;
            data_bytes += data.len();
            deflated_bytes += frame_header_bytes(deflated.len()) + deflated.len();
        }
        let after = group.wire_bytes();
        let mut add = |row, bytes: u64| figures.add(kind, row, bytes as f64 / MESSAGES as f64);
        add(DATA, data_bytes as u64);
        add(DEFLATED, deflated_bytes as u64);
        for (key, (heading, ..)) in FORMATS.into_iter().enumerate() {
            add(heading, after[key] - before[key]);
        }
    }
    Ok(figures)
}

/// A subscriber for each of [`FORMATS`], whose key is its index there, and a publisher.
struct Group {
    clients: Clients,
    publisher: usize,
}

impl Group {
    fn connect(endpoint: &Endpoint) -> Result<Self> {
        let mut clients = Clients::new()?;
        let target = endpoint.client_target(ClientRole::Subscribe);
        for (_, subprotocol, offers_deflate) in FORMATS {
            clients.offer_deflate(offers_deflate);
            clients.open(endpoint, &target, subprotocol)?;
        }
        let target = endpoint.client_target_in(HUB, ClientRole::Publish, Some("u"));
        let publisher = clients.open(endpoint, &target, RELIABLE_JSON)?;
        // The first message of each client is `connected`.
        clients.receive_text(FORMATS.len() + 1, |_, _| Ok(()))?;
        Ok(Self { clients, publisher })
    }

    /// Publishes `data`, and waits until each subscriber has it. Returns the message of the first.
    fn publish(&mut self, data: &str) -> Result<Vec<u8>> {
        let request = format!(
            r#"{{"type":"sendToGroup","group":"{GROUP}","dataType":"json","data":{data}}}"#
        );
        self.clients.send_text(self.publisher, &request)?;
        let mut first = Vec::new();
        self.clients.receive_text(FORMATS.len(), |key, message| {
            let has_data = memmem::find(message, data.as_bytes()).is_some();
            ensure!(has_data, "client {key} got other data than {data}");
            if key == 0 {
                first = message.to_vec();
            }
            Ok(())
        })?;
        Ok(first)
    }

    fn wire_bytes(&self) -> Vec<u64> {
        Vec::from_iter((0..FORMATS.len()).map(|key| self.clients.wire_bytes(key)))
    }
}
