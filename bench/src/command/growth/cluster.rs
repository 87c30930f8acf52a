//! Measures clusters of gateways on three NATS servers under a fixed load.
//!
//! All processes share one machine, so peak throughput would mean little. CPU time at a fixed rate is
//! measured instead.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_harness::nats::Nats;

use super::{Axis, GrowthArgs, Lines, MIB, PAYLOAD_BYTES, Results};
use crate::endpoint::ClientRole;
use crate::generator::clients::{Clients, STALL_TIMEOUT, await_hub};
use crate::generator::steady::{SteadyLoad, SteadyPlan};
use crate::message::{self, Downstream, HUB};
use crate::process::{self, RunningServer};
use crate::procfs::{CpuTime, resident_bytes};

const NATS_SERVERS: usize = 3;

/// The flags of the load on a cluster.
#[derive(clap::Args)]
pub struct LoadArgs {
    /// Gateways in a cluster.
    #[arg(long, value_delimiter = ',', default_value = "1,2,4", value_parser = clap::value_parser!(u32).range(1..=64))]
    gateways: Vec<u32>,
    /// Publishes per second to a cluster, in hundreds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rate_hundreds: u32,
    /// Sessions of a cluster that receive each publish.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    receivers: u32,
    /// Sessions of a cluster that are connected and do nothing.
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u32).range(..=100_000))]
    idle_sessions: u32,
}

impl LoadArgs {
    /// Returns the number of sockets that the load opens.
    pub fn sockets(&self) -> u32 {
        self.receivers + self.idle_sessions
    }
}

/// Measures clusters of each size, in all rounds.
///
/// # Errors
/// NATS can't be started. Other failures are recorded in `results`.
pub fn measure(args: &GrowthArgs, results: &mut Results) -> Result<()> {
    let nats = Nats::start(NATS_SERVERS)?;
    for round in 0..args.rounds {
        for &count in &args.cluster.gateways {
            results.attempt(Axis::Gateways, count, || {
                let gateways = deploy(args, &nats, &format!("r{round}g{count}"), count)?;
                measure_cluster(args, &nats, &gateways)
            });
        }
    }
    Ok(())
}

fn measure_cluster(args: &GrowthArgs, nats: &Nats, gateways: &[RunningServer]) -> Result<Lines> {
    let mut load = FixedLoad::start(gateways, &args.cluster)?;
    let mut pids = Vec::from_iter(gateways.iter().map(RunningServer::pid));
    pids.extend((0..NATS_SERVERS).filter_map(|index| nats.pid(index)));
    let (cpu, rate) = load.observe(&pids, args.measured)?;
    let mut memory = Vec::new();
    for gateway in gateways {
        memory.push(resident_bytes(gateway.pid())? as f64 / MIB);
    }
    load.finish()?;
    let (gateway_cpu, nats_cpu) = cpu.split_at(gateways.len());
    Ok(vec![
        ("CPU of each gateway, % of a core", mean(gateway_cpu)),
        ("CPU of each NATS server, % of a core", mean(nats_cpu)),
        ("Memory of each gateway, MiB", mean(&memory)),
        ("Acknowledged publishes a second", rate),
    ])
}

/// Deletes all streams, and starts `count` gateways.
fn deploy(args: &GrowthArgs, nats: &Nats, prefix: &str, count: u32) -> Result<Vec<RunningServer>> {
    let names = nats.request("$JS.API.STREAM.NAMES", "")?;
    let streams = names["streams"].as_array().into_iter().flatten();
    for stream in streams.filter_map(|name| name.as_str()) {
        nats.request(&format!("$JS.API.STREAM.DELETE.{stream}"), "")?;
    }
    let mut gateways = Vec::new();
    for index in 0..count as usize {
        let arguments = process::nats_arguments(nats, prefix, index);
        gateways.push(args.server(arguments).start(None)?);
    }
    for gateway in &gateways {
        await_hub(&gateway.endpoint, HUB)?;
    }
    Ok(gateways)
}

/// A steady publisher on the first gateway, and sessions on all gateways. The subscribers must get each
/// publish exactly once and in order.
struct FixedLoad {
    clients: Clients,
    publisher: SteadyLoad,
    /// The number of deliveries so far, by socket key. Subscribers connect first, so they have the lowest.
    delivered: Vec<u64>,
    /// A subscriber acknowledges after this many deliveries, which is once a second.
    ack_interval: u64,
}

impl FixedLoad {
    fn start(gateways: &[RunningServer], args: &LoadArgs) -> Result<Self> {
        let mut clients = Clients::new()?;
        for (role, total) in [
            (ClientRole::Subscribe, args.receivers),
            (ClientRole::Publish, args.idle_sessions),
        ] {
            for (index, RunningServer { endpoint, .. }) in gateways.iter().enumerate() {
                let share = (total as usize + index) / gateways.len();
                clients.open_all(share, endpoint, &endpoint.client_target(role))?;
            }
        }
        let plan = SteadyPlan {
            hub: HUB,
            rate: args.rate_hundreds * 100,
            payload_bytes: PAYLOAD_BYTES,
        };
        let publisher = SteadyLoad::start(
            &gateways.first().context("no gateway")?.endpoint,
            plan,
            None,
        );
        Ok(Self {
            clients,
            publisher,
            delivered: vec![0; args.receivers as usize],
            ack_interval: plan.rate.into(),
        })
    }

    /// Warms up for `unit / 2`, then measures for `unit * 2`. Returns each process's CPU use as a percentage
    /// of one core, and the acks per second.
    fn observe(&mut self, pids: &[u32], unit: Duration) -> Result<(Vec<f64>, f64)> {
        self.receive_for(unit / 2)?;
        let read = |load: &Self| {
            let cpu = pids
                .iter()
                .map(|pid| CpuTime::of_process(*pid))
                .collect::<Result<Vec<_>>>()?;
            anyhow::Ok((cpu, load.publisher.acknowledged(), Instant::now()))
        };
        let (cpu_before, count_before, started_at) = read(self)?;
        self.receive_for(unit * 2)?;
        let (cpu, count, ended_at) = read(self)?;
        let seconds = (ended_at - started_at).as_secs_f64();
        let used = cpu
            .iter()
            .zip(&cpu_before)
            .map(|(now, before)| now.since(before).as_secs_f64());
        Ok((
            used.map(|used| 100.0 * used / seconds).collect(),
            (count - count_before) as f64 / seconds,
        ))
    }

    /// Waits until the subscribers have all publishes that are acknowledged now, and stops the publisher.
    fn finish(mut self) -> Result<()> {
        let acknowledged = self.publisher.acknowledged();
        self.receive_until(|delivered| delivered.iter().all(|count| *count >= acknowledged))?;
        self.publisher.stop()
    }

    fn receive_for(&mut self, duration: Duration) -> Result<()> {
        let started_at = Instant::now();
        while started_at.elapsed() < duration {
            self.receive()?;
        }
        Ok(())
    }

    fn receive_until(&mut self, is_done: impl Fn(&[u64]) -> bool) -> Result<()> {
        let started_at = Instant::now();
        while !is_done(&self.delivered) {
            ensure!(
                started_at.elapsed() < STALL_TIMEOUT,
                "acks or deliveries are missing"
            );
            self.receive()?;
        }
        Ok(())
    }

    fn receive(&mut self) -> Result<()> {
        let mut acks = Vec::new();
        self.clients
            .poll(Duration::from_millis(10), |key, message| {
                let (Downstream::Delivery { sequence_id, stamp }, Some(delivered)) =
                    (&message, self.delivered.get_mut(key))
                else {
                    bail!("client {key} got {message:?}")
                };
                ensure!(
                    stamp.number == *delivered,
                    "client {key} got publish {} instead of {delivered}",
                    stamp.number
                );
                *delivered += 1;
                if delivered.is_multiple_of(self.ack_interval) {
                    acks.push((key, message::sequence_ack(*sequence_id)));
                }
                Ok(())
            })?;
        acks.iter()
            .try_for_each(|(key, ack)| self.clients.send_text(*key, ack))
    }
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}
