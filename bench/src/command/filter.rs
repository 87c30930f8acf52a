//! The `filter` command: how long a publish waits while the gateway evaluates a costly filter.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_protocol::filter::FILTER_COST_MAX;
use serde::Serialize;

use crate::compare::GatewayArgs;
use crate::endpoint::{ClientRole, Endpoint};
use crate::frame::{self, Opcode};
use crate::generator::clients::{Clients, STALL_TIMEOUT};
use crate::message::{self, Downstream, HUB, RELIABLE_JSON, STAMP_BYTES, Stamp};
use crate::procfs::Machine;
use crate::stats::Summary;
use crate::{process, report};

/// A name and a clause for each costly operation. `#` stands for the clause's number. None matches a session.
const CLAUSES: &[(&str, &str)] = &[
    ("contains", "contains(userId,'#!')"),
    ("shared toupper", "contains(toupper(userId),'#!')"),
    ("tolower", "tolower(concat(userId,'#')) eq '!'"),
    ("substring", "substring(userId,#,21) eq '!'"),
    ("length", "length(concat(userId,'#')) eq 0"),
    (
        "computed part",
        "contains(userId,concat(substring(userId,#,5),'!'))",
    ),
    ("computed group", "concat(userId,'#') in groups"),
];

/// A name and the characters of each kind of user id.
const ALPHABETS: &[(&str, &str)] = &[
    ("ASCII", "abcdefghijklmnopqrstuvwxyzABCDEF@."),
    ("Cyrillic", "абвгдежзиклмнАБВГДЕ"),
];

/// Measure how long a publish waits while its hub evaluates a filter at the cost limit.
///
/// Each filter repeats one clause as often as the gateway accepts, and is evaluated for every session. While
/// a REST send with that filter is in progress, a client publishes one message after another. A round's
/// result is the longest time that it waits for an ack. This is wall-clock time, so use an idle machine.
#[derive(clap::Args)]
pub struct FilterArgs {
    /// Sessions in the hub, each with its own user id.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    sessions: u32,
    /// Bytes in each user id.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u16).range(8..=32_768))]
    user_id_bytes: u16,
    /// How many times each filter is sent.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    #[command(flatten)]
    gateway: GatewayArgs,
}

#[derive(Serialize)]
struct Report {
    command: String,
    machine: Machine,
    cells: Vec<Cell>,
}

#[derive(Serialize)]
struct Cell {
    filter: &'static str,
    clauses: usize,
    user_ids: &'static str,
    wait_ms: Summary,
}

/// Runs the command.
///
/// # Errors
/// Fails if the gateway can't be started, refuses a request, or stalls.
pub fn run(args: &FilterArgs) -> Result<()> {
    process::allow_descriptors(u64::from(args.sessions) + 256)?;
    let mut report = Report {
        command: report::command_line(),
        machine: Machine::describe()?,
        cells: Vec::new(),
    };
    let mut out = io::stderr();
    report::write_titles(
        &mut out,
        "filter: the longest wait of a publish, in ms",
        &report.machine,
    )?;
    for &(user_ids, alphabet) in ALPHABETS {
        let running = args.gateway.server(&[]).start(None)?;
        let endpoint = &running.endpoint;
        let mut sessions = Clients::new()?;
        for number in 0..args.sessions {
            let user = user_id(number, alphabet, args.user_id_bytes.into());
            sessions.open_all(
                1,
                endpoint,
                &endpoint.target_as(Some(&user), &[], &[])?,
                RELIABLE_JSON,
            )?;
        }
        let mut publisher = Publisher {
            client: Clients::new()?,
            ack_id: 0,
        };
        publisher.client.open_all(
            1,
            endpoint,
            &endpoint.client_target(ClientRole::Publish)?,
            RELIABLE_JSON,
        )?;
        for &(name, clause) in CLAUSES {
            let clauses = accepted_clauses(endpoint, clause)?;
            let filter = repeat(clause, clauses);
            let waits = (0..args.rounds).map(|_| publisher.longest_wait_ms(endpoint, &filter));
            let wait_ms = Summary::of(waits.collect::<Result<Vec<_>>>()?)?;
            report::write_row(&mut out, name, user_ids, &wait_ms, 1)?;
            report.cells.push(Cell {
                filter: name,
                clauses,
                user_ids,
                wait_ms,
            });
        }
    }
    report::print_json(&report)
}

/// Returns a distinct user id of up to `bytes` bytes.
fn user_id(number: u32, alphabet: &str, bytes: usize) -> String {
    let mut id = number.to_string();
    id.extend(
        alphabet
            .chars()
            .cycle()
            .skip(number as usize % alphabet.len())
            .take(bytes),
    );
    id.truncate(id.floor_char_boundary(bytes));
    id
}

fn repeat(clause: &str, count: usize) -> String {
    (0..count)
        .map(|number| clause.replace('#', &number.to_string()))
        .collect::<Vec<_>>()
        .join(" or ")
}

/// Returns the largest number of clauses that the gateway accepts. It asks the gateway, so that builds with
/// different cost rules can be compared.
fn accepted_clauses(endpoint: &Endpoint, clause: &str) -> Result<usize> {
    for count in (1..=FILTER_COST_MAX).rev() {
        if send(endpoint, &repeat(clause, count))? {
            return Ok(count);
        }
    }
    bail!("the gateway refuses {clause}")
}

/// Sends a message to the sessions that `filter` selects. Returns false if the gateway refuses the filter.
fn send(endpoint: &Endpoint, filter: &str) -> Result<bool> {
    let path = format!("/api/hubs/{HUB}/:send");
    let request = format!(
        "POST {path}?api-version=2024-12-01&filter={} HTTP/1.1\r\nHost: {}\r\nAuthorization: Bearer {}\r\n\
         Connection: close\r\nContent-Type: text/plain\r\nContent-Length: 1\r\n\r\nx",
        filter.replace(' ', "%20").replace('\'', "%27"),
        endpoint.address,
        endpoint.rest_token(&path)?,
    );
    let mut socket = TcpStream::connect(endpoint.address)?;
    socket.set_read_timeout(Some(STALL_TIMEOUT))?;
    socket.write_all(request.as_bytes())?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    match response.split(' ').nth(1) {
        Some("202") => Ok(true),
        Some("400") => Ok(false),
        _ => bail!("{response}"),
    }
}

/// A client that publishes to a group without members.
struct Publisher {
    client: Clients,
    ack_id: u64,
}

impl Publisher {
    /// Publishes repeatedly while a REST send with `filter` runs, and returns the longest wait for an ack.
    fn longest_wait_ms(&mut self, endpoint: &Endpoint, filter: &str) -> Result<f64> {
        std::thread::scope(|scope| {
            let request = scope.spawn(|| send(endpoint, filter));
            let mut longest = self.publish()?;
            while !request.is_finished() {
                longest = longest.max(self.publish()?);
            }
            ensure!(
                request.join().ok().context("the send panicked")??,
                "the gateway refused the filter"
            );
            Ok(longest.as_secs_f64() * 1e3)
        })
    }

    /// Publishes one message, and returns the time until its ack.
    fn publish(&mut self) -> Result<Duration> {
        self.ack_id += 1;
        let mut text = Vec::new();
        let mut frames = Vec::new();
        message::write_publish(
            self.ack_id,
            Stamp {
                publisher: 0,
                number: self.ack_id,
            },
            STAMP_BYTES,
            &mut text,
        );
        frame::push_client_frame(Opcode::Text, &text, &mut frames);
        let sent_at = Instant::now();
        self.client.send(0, &frames)?;
        let mut is_acknowledged = false;
        while !is_acknowledged {
            ensure!(
                sent_at.elapsed() < STALL_TIMEOUT,
                "a publish was not acknowledged"
            );
            self.client.poll(Duration::from_millis(100), |_, message| {
                ensure!(
                    message
                        == Downstream::Ack {
                            ack_id: self.ack_id
                        },
                    "the publisher got {message:?}"
                );
                is_acknowledged = true;
                Ok(())
            })?;
        }
        Ok(sent_at.elapsed())
    }
}
