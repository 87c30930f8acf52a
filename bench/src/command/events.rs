//! The `events` command: the cost of delivering user events to a handler.

use std::fs;
use std::io::{self, Write as _};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::Serialize;

use crate::compare::{GatewayArgs, ReportHeader, RoundsArgs};
use crate::generator::events::{self, EventPlan};
use crate::generator::{Measurement, Subject};
use crate::message::HUB;
use crate::process::ScratchDirectory;
use crate::procfs::Machine;
use crate::report;
use crate::stats::Summary;

/// Measure user events: events per server CPU-second, and the latency that the gateway adds.
///
/// The event handler runs in this program, on the generator's core, and echoes each event. Each session has
/// one event in flight. An event counts when its session has received the reply and then the ack. Each round
/// then measures latency with a single session, alternating events with direct HTTP calls to the same
/// handler. `latency ratio` is the median of the events divided by the median of the direct calls.
///
/// For comparison, Azure documents 500 events per second for one unit, and 50,000 for 100 units.
#[derive(clap::Args)]
pub struct EventsArgs {
    /// Sessions, each with one event in flight.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    sessions: u16,
    /// Bytes of text in each event.
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u32).range(16..=65_536))]
    payload_bytes: u32,
    /// Latency samples per round, of events and of direct calls each.
    #[arg(long, default_value_t = 2_000, value_parser = clap::value_parser!(u32).range(1..))]
    latencies: u32,
    #[command(flatten)]
    gateway: GatewayArgs,
    #[command(flatten)]
    schedule: RoundsArgs,
}

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    header: ReportHeader,
    sessions: u16,
    payload_bytes: u32,
    events_per_cpu_second: Summary,
    event_microseconds: Summary,
    bare_call_microseconds: Summary,
    /// The median event latency divided by the median direct call latency, per round.
    latency_ratio: Summary,
    rounds: Vec<Round>,
}

#[derive(Serialize)]
struct Round {
    throughput: Measurement,
    /// Medians, in microseconds.
    event: f64,
    bare_call: f64,
}

/// Runs the command.
///
/// # Errors
/// Fails if the gateway can't be started or pinned, or if its reply differs from the handler's.
pub fn run(args: &EventsArgs) -> Result<()> {
    let machine = Machine::describe()?;
    let window = args.schedule.set_up_generator()?;
    // Start the handler after pinning, so that it runs on the generator's core.
    let handler = events::start_handler()?;
    let scratch = ScratchDirectory::for_run(&std::env::temp_dir(), "events");
    fs::create_dir_all(scratch.path())?;
    let config = scratch.path().join("gateway.toml");
    fs::write(
        &config,
        format!(
            "[[hubs.\"{HUB}\".event_handlers]]\nurl_template = \"http://{handler}/{{event}}\"\nuser_event_pattern = \"*\"\n"
        ),
    )?;
    let arguments = [
        "--config".to_owned(),
        config.to_str().context("a path in UTF-8")?.to_owned(),
    ];
    let payload_bytes = args.payload_bytes as usize;
    let mut rounds = Vec::new();
    for index in 0..args.schedule.rounds {
        let running = args
            .gateway
            .server(&arguments)
            .start(Some(args.schedule.server_core))?;
        let subject = Subject {
            endpoint: running.endpoint.clone(),
            pid: running.pid(),
        };
        let plan = EventPlan {
            sessions: args.sessions,
            payload_bytes,
            window,
        };
        let throughput = events::run(&subject, &plan)?;
        let (of_events, of_calls) =
            events::latencies(&subject, handler, payload_bytes, args.latencies)?;
        rounds.push(Round {
            throughput,
            event: median(of_events)?,
            bare_call: median(of_calls)?,
        });
        writeln!(io::stderr(), "round {}/{}", index + 1, args.schedule.rounds)?;
    }
    report(args, machine, rounds)
}

fn median(times: Vec<Duration>) -> Result<f64> {
    Ok(Summary::of(times.into_iter().map(|time| time.as_secs_f64() * 1e6))?.median)
}

fn report(args: &EventsArgs, machine: Machine, rounds: Vec<Round>) -> Result<()> {
    let report = Report {
        header: args.schedule.header("events", "event", machine),
        sessions: args.sessions,
        payload_bytes: args.payload_bytes,
        events_per_cpu_second: Summary::of(
            rounds
                .iter()
                .map(|round| round.throughput.operations_per_cpu_second()),
        )?,
        event_microseconds: Summary::of(rounds.iter().map(|round| round.event))?,
        bare_call_microseconds: Summary::of(rounds.iter().map(|round| round.bare_call))?,
        latency_ratio: Summary::of(rounds.iter().map(|round| round.event / round.bare_call))?,
        rounds,
    };
    let mut out = io::stderr();
    report::write_titles(
        &mut out,
        "events: user events to an echoing handler",
        &report.header.machine,
    )?;
    report::write_row(
        &mut out,
        "events",
        "CPU-s",
        &report.events_per_cpu_second,
        0,
    )?;
    report::write_row(&mut out, "event", "us", &report.event_microseconds, 1)?;
    report::write_row(
        &mut out,
        "bare call",
        "us",
        &report.bare_call_microseconds,
        1,
    )?;
    report::write_row(&mut out, "latency", "ratio", &report.latency_ratio, 2)?;
    report::print_json(&report)
}
