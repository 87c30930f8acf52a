//! Measures sets of gateways on three NATS servers under a fixed load.
//!
//! All processes share one machine, so peak throughput would mean little. CPU time at a fixed rate is
//! measured instead.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_testkit::nats::Nats;

use super::page::{Chart, EACH_GATEWAY, Results};
use super::{GrowthArgs, PAYLOAD_BYTES};
use crate::command::cluster::await_fold;
use crate::endpoint::ClientRole;
use crate::generator::clients::{Clients, STALL_TIMEOUT};
use crate::generator::steady::{SteadyLoad, SteadyPlan};
use crate::message::{self, Downstream, HUB};
use crate::plot::number;
use crate::process::{self, RunningServer, ScratchDirectory};
use crate::procfs::{CpuTime, resident_bytes};

const NATS_SERVERS: usize = 3;
/// The hubs whose load is varied: one in the measured set, and one in another set.
const HUB_IN_SAME_SET: &str = "neighbour";
const HUB_IN_OTHER_SET: &str = "stranger";

/// The flags of the load on a cluster.
#[derive(clap::Args)]
pub struct LoadArgs {
    /// Gateways in a set.
    #[arg(long, value_delimiter = ',', default_value = "1,2,4,8", value_parser = clap::value_parser!(u32).range(1..=64))]
    gateways: Vec<u32>,
    /// Publishes per second to a set's hub, in hundreds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    rate_hundreds: u32,
    /// Sessions of a set that receive each publish.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    members: u32,
    /// Sessions of a set that are connected and do nothing.
    #[arg(long, default_value_t = 8000, value_parser = clap::value_parser!(u32).range(..=100_000))]
    idle_sessions: u32,
}

impl LoadArgs {
    /// Returns the number of sockets that the load opens.
    pub fn sockets(&self) -> u32 {
        self.members + self.idle_sessions
    }

    /// Describes the load for the documentation.
    pub fn describe(&self) -> String {
        let [rate, members, idle] = [self.rate_hundreds * 100, self.members, self.idle_sessions]
            .map(|count| number(count.into()));
        format!(
            "One client publishes {rate} messages a second to {members} members, and {idle} more sessions are idle.\n\
             The sessions are divided evenly among the gateways."
        )
    }
}

/// Measures sets of each size, and one set beside the load of another hub.
///
/// # Errors
/// NATS can't be started. Other failures are recorded in `results`.
pub fn measure(args: &GrowthArgs, results: &mut Results) -> Result<()> {
    let scratch = ScratchDirectory::create(&std::env::temp_dir(), "growth")?;
    let bench = Bench {
        args,
        nats: Nats::start(NATS_SERVERS)?,
        scratch,
        deployments: AtomicU32::new(0),
    };
    for _ in 0..args.rounds {
        for &count in &args.cluster.gateways {
            results.attempt(&format!("{count} gateway(s)"), |results| {
                bench.measure_set(count, results)
            });
        }
        results.attempt("two sets", |results| bench.measure_isolation(results));
    }
    Ok(())
}

struct Bench<'a> {
    args: &'a GrowthArgs,
    nats: Nats,
    scratch: ScratchDirectory,
    /// The number of calls of `deploy` so far. Each has its own NATS prefixes.
    deployments: AtomicU32,
}

impl Bench<'_> {
    fn measure_set(&self, count: u32, results: &mut Results) -> Result<()> {
        let (gateways, _) = self.deploy(count as usize, 0)?;
        let mut load = FixedLoad::start(
            &gateways,
            &self.args.cluster,
            self.args.cluster.idle_sessions,
        )?;
        let nats = (0..NATS_SERVERS).filter_map(|index| self.nats.pid(index));
        let pids: Vec<_> = gateways
            .iter()
            .map(RunningServer::pid)
            .chain(nats)
            .collect();
        let (cpu, rate) = load.observe(&pids, self.args.measured, None)?;
        let memory = gateways
            .iter()
            .map(|gateway| resident_bytes(gateway.pid()))
            .sum::<Result<u64>>()?;
        load.finish()?;
        let (gateway_cpu, nats_cpu) = cpu.split_at(gateways.len());
        results.record(Chart::GatewayCpu, EACH_GATEWAY, count, mean(gateway_cpu));
        results.record(Chart::GatewayCpu, "each NATS server", count, mean(nats_cpu));
        let mebibytes = memory as f64 / f64::from(count) / f64::from(1 << 20);
        results.record(Chart::GatewayMemory, EACH_GATEWAY, count, mebibytes);
        results.record(Chart::GatewayRate, "acknowledged", count, rate);
        Ok(())
    }

    fn measure_isolation(&self, results: &mut Results) -> Result<()> {
        let (gateways, other_set) = self.deploy(2, 1)?;
        let pids: Vec<_> = gateways.iter().map(RunningServer::pid).collect();
        // Open the hub on both gateways now, or the first would discover it partway through the measurement.
        for RunningServer { endpoint, .. } in &gateways {
            let target = endpoint.client_target_in(HUB_IN_SAME_SET, ClientRole::Publish, None);
            Clients::connect(1, endpoint, &target)?;
        }
        let mut load = FixedLoad::start(&gateways, &self.args.cluster, 0)?;
        for (line, hub, gateway) in [
            ("in another set", HUB_IN_OTHER_SET, &other_set[0]),
            ("in the same set", HUB_IN_SAME_SET, &gateways[1]),
        ] {
            for rate in [0, 500, 2000].map(|factor| factor * self.args.cluster.rate_hundreds) {
                let plan = SteadyPlan {
                    hub,
                    rate,
                    payload_bytes: PAYLOAD_BYTES,
                };
                let other_load =
                    (rate > 0).then(|| SteadyLoad::start(&gateway.endpoint, plan, None));
                if let Some(other_load) = &other_load {
                    load.receive_until(|_| other_load.acknowledged() > 0)?;
                }
                let (cpu, other_rate) =
                    load.observe(&pids, self.args.measured, other_load.as_ref())?;
                other_load.map(SteadyLoad::stop).transpose()?;
                results.record(Chart::Isolation, line, rate, mean(&cpu));
                results.record(
                    Chart::IsolationRate,
                    line,
                    rate,
                    if rate > 0 { other_rate } else { 0.0 },
                );
            }
        }
        load.finish()
    }

    /// Deletes all streams, and starts two sets with these numbers of gateways.
    fn deploy(
        &self,
        count: usize,
        other_count: usize,
    ) -> Result<(Vec<RunningServer>, Vec<RunningServer>)> {
        let names = self.nats.request("$JS.API.STREAM.NAMES", "")?;
        for stream in names["streams"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|name| name.as_str())
        {
            self.nats
                .request(&format!("$JS.API.STREAM.DELETE.{stream}"), "")?;
        }
        let deployment = self.deployments.fetch_add(1, Ordering::Relaxed);
        let [own, other] = ["a", "b"].map(|set| format!("{set}{deployment}"));
        let sets = format!(
            "gateway_sets = [{{ nats_prefix = '{own}', hubs = ['*'] }}, {{ nats_prefix = '{other}', hubs = ['{HUB_IN_OTHER_SET}'] }}]"
        );
        let settings = if other_count > 0 { &sets } else { "" };
        let config = self.scratch.configure(settings)?;
        let start = |prefix: &str, index: usize| {
            let mut arguments = process::nats_arguments(&self.nats, prefix, index);
            arguments.extend([config.clone(), "--log=error".to_owned()]);
            self.args.gateway.server(&arguments).start(None)
        };
        let gateways = (0..count)
            .map(|index| start(&own, index))
            .collect::<Result<Vec<_>>>()?;
        gateways.iter().try_for_each(await_fold)?;
        Ok((
            gateways,
            (0..other_count)
                .map(|index| start(&other, index))
                .collect::<Result<_>>()?,
        ))
    }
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
    fn start(gateways: &[RunningServer], args: &LoadArgs, idle_sessions: u32) -> Result<Self> {
        let mut clients = Clients::new()?;
        for (role, total) in [
            (ClientRole::Subscribe, args.members),
            (ClientRole::Publish, idle_sessions),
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
            delivered: vec![0; args.members as usize],
            ack_interval: plan.rate.into(),
        })
    }

    /// Warms up for `unit / 2`, then measures for `unit * 2`. Returns each process's CPU use as a percentage
    /// of one core, and the acks per second of `counted`, or of this load's publisher if that is `None`.
    fn observe(
        &mut self,
        pids: &[u32],
        unit: Duration,
        counted: Option<&SteadyLoad>,
    ) -> Result<(Vec<f64>, f64)> {
        self.receive_for(unit / 2)?;
        let read = |load: &Self| {
            let cpu = pids
                .iter()
                .map(|pid| CpuTime::of_process(*pid))
                .collect::<Result<Vec<_>>>()?;
            anyhow::Ok((
                cpu,
                counted.unwrap_or(&load.publisher).acknowledged(),
                Instant::now(),
            ))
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
