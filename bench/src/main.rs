//! Benchmarks of the gateway against a baseline.
//!
//! The [`baseline`] is a minimal server for the same traffic. It is part of this program, so that both are
//! measured on the same machine within the same minute. The main results are the server's CPU time per
//! operation and its ratio to the baseline's, which depend less on other load than rates and latencies do.
//!
//! Measuring needs Linux, for `/proc` and CPU affinity. On other systems, only the baseline server runs.

mod baseline;
mod command;
mod compare;
mod deflate;
mod endpoint;
mod frame;
mod generator;
mod handshake;
mod markdown;
mod message;
mod peers;
mod plot;
mod poll;
mod process;
mod procfs;
mod report;
mod sample;
mod stats;
mod tls;

use anyhow::{Result, ensure};
use clap::{Parser, Subcommand};

/// The gateway's allocator, because some commands run its stores in this process.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Benchmarks the gateway against a baseline: a minimal server that does the least possible work for the same
/// traffic.
///
/// The servers are pinned to one core and the load generator to another. Results are server CPU time,
/// measured alternately with the baseline. JSON goes to standard output; progress and a table go to standard
/// error. Build both this program and the gateway with `--release`.
#[derive(Parser)]
#[command(name = "oncewire-bench")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    Page(command::page::PageArgs),
    Fanout(command::fanout::FanoutArgs),
    Publish(command::publish::PublishArgs),
    Accept(command::accept::AcceptArgs),
    Memory(command::memory::MemoryArgs),
    Restart(command::restart::RestartArgs),
    ExactlyOnce(command::exactly_once::ExactlyOnceArgs),
    Subscriptions(command::subscriptions::SubscriptionsArgs),
    Ordered(command::ordered::OrderedArgs),
    Fold(command::fold::FoldArgs),
    Store(command::store::StoreArgs),
    Capacity(command::capacity::CapacityArgs),
    Growth(command::growth::GrowthArgs),
    Floods(command::floods::FloodsArgs),
    Crowds(command::crowds::CrowdsArgs),
    Peers(command::peers::PeersArgs),
    Durable(command::durable::DurableArgs),
    Compression(command::compression::CompressionArgs),
    Baseline(baseline::BaselineArgs),
}

fn main() -> Result<()> {
    let command = Cli::parse().command;
    ensure!(
        cfg!(target_os = "linux") || matches!(command, Command::Baseline(_)),
        "the benchmarks need Linux: they read CPU time and memory from /proc, and pin processes to cores"
    );
    match command {
        Command::Page(args) => command::page::run(&args),
        Command::Fanout(args) => command::fanout::run(&args),
        Command::Publish(args) => command::publish::run(&args),
        Command::Accept(args) => command::accept::run(&args),
        Command::Memory(args) => command::memory::run(&args),
        Command::Restart(args) => command::restart::run(&args),
        Command::ExactlyOnce(args) => command::exactly_once::run(&args),
        Command::Subscriptions(args) => command::subscriptions::run(&args),
        Command::Ordered(args) => command::ordered::run(&args),
        Command::Capacity(args) => command::capacity::run(&args),
        Command::Growth(args) => command::growth::run(&args),
        Command::Floods(args) => command::floods::run(&args),
        Command::Crowds(args) => command::crowds::run(&args),
        Command::Fold(args) => command::fold::run(&args),
        Command::Store(args) => command::store::run(&args),
        Command::Peers(args) => command::peers::run(&args),
        Command::Durable(args) => command::durable::run(&args),
        Command::Compression(args) => command::compression::run(&args),
        Command::Baseline(args) => match baseline::run(&args)? {},
    }
}
