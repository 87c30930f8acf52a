//! Runs the rounds of a comparison. A run that was stopped continues after its last whole round.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use super::launch::Installed;
use super::outcome::Outcome;
use super::results::Results;
use super::scenario::{CLIENTS_MAX, LIGHT_RATE, Plan, Scenario};
use super::server::Server;
use crate::compare::{GatewayArgs, RoundsArgs};
use crate::process::{self, ScratchDirectory};
use crate::procfs::CoreTime;
use crate::report;
use crate::stats::Latency;

/// The most times that a scenario is run on one server in a round, while the host steals too much time.
const ATTEMPTS_MAX: usize = 200;
/// The number of syncs that are timed before each round.
const SYNC_COUNT: usize = 200;
/// The size of the write before each of those syncs: about that of a stored message.
const SYNC_BYTES: usize = 256;

/// The flags of a comparison with other servers.
#[derive(clap::Args)]
pub struct RunArgs {
    #[command(flatten)]
    pub gateway: GatewayArgs,
    #[command(flatten)]
    schedule: RoundsArgs,
    /// The servers to run, separated by commas [default: those of this comparison].
    #[arg(long, value_delimiter = ',')]
    servers: Vec<Server>,
    /// Limit the subscribers of every scenario, for a quick trial.
    #[arg(long, default_value_t = CLIENTS_MAX as u16, value_parser = clap::value_parser!(u16).range(1..))]
    subscribers_max: u16,
    /// Set TCP_QUICKACK on the clients' sockets, so that no server is charged for the clients' TCP acknowledgements.
    #[arg(long)]
    quick_ack: bool,
    /// Keep the generator on its own core for the paced pairs too. By default, it runs those on the server's core.
    #[arg(long)]
    separate_cores: bool,
    /// Let the servers and the generator share all cores. A server then starts a worker thread for each.
    #[arg(long, conflicts_with_all = ["server_core", "generator_core", "separate_cores"])]
    unpinned: bool,
    /// On a virtual machine, repeat a measurement if the host has stolen more than this share of the cores' time.
    #[arg(long, default_value_t = 100.0, value_name = "PERCENT")]
    stolen_max: f64,
    /// The directory for the installed servers, their data and the raw results. It should be on a real disk.
    #[arg(long, default_value = "target/peers")]
    directory: PathBuf,
}

/// The rounds that are complete.
#[derive(Default, Serialize, Deserialize)]
pub struct Progress {
    /// The command line and the builds. Only a run with the same ones may add rounds.
    setup: String,
    rounds: u32,
    /// The time that those rounds took.
    pub elapsed: Duration,
    pub results: Results,
    /// A description of each failure.
    pub failures: Vec<String>,
}

impl Progress {
    /// Reads the progress of a run with this setup. Without one, it starts at the first round.
    fn load(file: &Path, setup: String) -> Self {
        let text = fs::read(file).unwrap_or_default();
        match serde_json::from_slice::<Self>(&text) {
            Ok(saved) if saved.setup == setup => saved,
            _ => Self {
                setup,
                ..Self::default()
            },
        }
    }

    fn save(&self, file: &Path) -> Result<()> {
        Ok(fs::write(file, serde_json::to_vec(self)?)?)
    }

    /// Fails if a server did.
    pub fn ensure_no_failures(&self) -> Result<()> {
        ensure!(
            self.failures.is_empty(),
            "the results are incomplete:\n{}",
            self.failures.join("\n")
        );
        Ok(())
    }

    fn fail(&mut self, failure: String) -> Result<()> {
        writeln!(io::stderr(), "{failure}")?;
        self.failures.push(failure);
        Ok(())
    }

    fn run_round(
        &mut self,
        scenarios: &[Scenario],
        servers: &[Installed],
        plan: Plan,
        stolen_max: f64,
    ) -> Result<()> {
        let started_at = Instant::now();
        let round = self.rounds + 1;
        let mut servers = Vec::from_iter(servers);
        // Alternate the order, so that a drift in the machine's speed favours no server.
        if round.is_multiple_of(2) {
            servers.reverse();
        }
        for &scenario in scenarios {
            for installed in &servers {
                let server = installed.server;
                if !scenario.suits(server) {
                    continue;
                }
                let outcome = repeat_until_quiet(stolen_max, || {
                    let before = CoreTime::now()?;
                    let outcome = scenario.run(installed, plan);
                    let stolen = CoreTime::now()?.stolen_percent_since(before);
                    Ok((outcome, stolen))
                })?;
                let seconds = (self.elapsed + started_at.elapsed()).as_secs_f64();
                let name = server.name();
                let label = format!("{seconds:.1} s, round {round}, {scenario:?}, {name}");
                match &outcome.error {
                    Some(error) => self.fail(format!("{label}: {error}"))?,
                    None => writeln!(io::stderr(), "{label}: {:.2?}", outcome.figures)?,
                }
                self.results.add(scenario, server, outcome);
            }
        }
        self.rounds = round;
        self.elapsed += started_at.elapsed();
        Ok(())
    }
}

/// Runs the rounds that are missing, and saves the raw results in `NAME.json` in the directory. `default_servers` run
/// unless the flags list others.
///
/// # Errors
/// Fails if a file can't be written, the gateway can't be run, or the machine does not become quiet. The failures of servers
/// are part of the result.
pub fn run(
    name: &str,
    args: &RunArgs,
    default_servers: &[Server],
    scenarios: &[Scenario],
    other_gateway: Option<&Path>,
) -> Result<Progress> {
    process::allow_descriptors(CLIENTS_MAX as u64 + 1024)?;
    fs::create_dir_all(&args.directory)?;
    let directory = args.directory.canonicalize()?;
    let unfinished = directory.join(format!("{name}.unfinished"));
    let mut progress = Progress::load(&unfinished, setup(args, other_gateway));

    let mut servers = Vec::new();
    for server in chosen(&args.servers) {
        if args.servers.is_empty() && !default_servers.contains(&server) {
            continue;
        }
        if !scenarios.iter().any(|scenario| scenario.suits(server)) {
            continue;
        }
        let mut gateway = args.gateway.clone();
        if server.is_other_build() {
            let Some(other) = other_gateway else {
                continue;
            };
            gateway.gateway = other.to_owned();
        }
        // A server that joined in a later round would be compared with the wrong rounds of the others.
        if progress.rounds > 0 && !progress.results.versions.contains_key(&server) {
            continue;
        }
        match server.install(&directory, &gateway) {
            Ok(installed) => servers.push(installed),
            Err(error) if server.is_oncewire() => return Err(error),
            Err(error) => progress.fail(format!("{} is left out: {error:#}", server.name()))?,
        }
    }
    for installed in &servers {
        let version = installed.version.clone();
        progress.results.versions.insert(installed.server, version);
    }

    let schedule = &args.schedule;
    let (server_core, window) = if args.unpinned {
        (None, schedule.set_up_unpinned_generator()?)
    } else {
        (Some(schedule.server_core), schedule.set_up_generator()?)
    };
    let plan = Plan {
        server_core,
        paced_core: if args.separate_cores {
            None
        } else {
            server_core
        },
        window,
        subscribers_max: args.subscribers_max.into(),
        has_quick_acks: args.quick_ack,
    };
    progress.results.measured_seconds = plan.window.measured.as_secs_f64();
    while progress.rounds < args.schedule.rounds {
        progress.results.sync_ms.push(sync_ms(&directory)?);
        progress.run_round(scenarios, &servers, plan, args.stolen_max)?;
        progress.save(&unfinished)?;
    }
    let results = serde_json::to_vec(&progress.results)?;
    fs::write(directory.join(format!("{name}.json")), results)?;
    fs::remove_file(unfinished)?;
    Ok(progress)
}

/// Repeats `attempt`, which returns an outcome and the per cent of time that the host stole from it, until that is at most
/// `stolen_max`. An outcome with a failure or a wrong delivery is never dropped.
fn repeat_until_quiet(
    stolen_max: f64,
    mut attempt: impl FnMut() -> Result<(Outcome, f64)>,
) -> Result<Outcome> {
    for _ in 0..ATTEMPTS_MAX {
        let (outcome, stolen) = attempt()?;
        let has_failed = outcome.error.is_some() || outcome.counts.faults() > 0;
        if has_failed || stolen <= stolen_max {
            return Ok(outcome);
        }
        writeln!(io::stderr(), "the host stole {stolen:.1} % of the time")?;
    }
    bail!("the machine is not quiet. The same command continues after the last whole round")
}

/// Returns the median time that the disk of `directory` takes to sync a small write, in milliseconds.
///
/// The syncs come at the pace of the light load, because a sync takes much longer after a pause than directly
/// after another sync.
fn sync_ms(directory: &Path) -> Result<f64> {
    let scratch = ScratchDirectory::create(directory, "sync")?;
    let mut file = File::create(scratch.path().join("log"))?;
    // The store also sets the length in advance. A sync that changes it has more to write.
    file.set_len((SYNC_COUNT * SYNC_BYTES) as u64)?;
    let mut times = Vec::new();
    for _ in 0..SYNC_COUNT {
        thread::sleep(Duration::from_secs(1) / LIGHT_RATE);
        file.write_all(&[1; SYNC_BYTES])?;
        let started_at = Instant::now();
        file.sync_data()?;
        times.push(started_at.elapsed());
    }
    Ok(Latency::of(times)?.median_ms)
}

/// Returns the command line, and the times at which this program and the gateways were built.
fn setup(args: &RunArgs, other_gateway: Option<&Path>) -> String {
    let mut binaries = vec![args.gateway.gateway.clone()];
    binaries.extend(other_gateway.map(Path::to_owned));
    binaries.extend(std::env::current_exe().ok());
    let mut setup = report::command_line();
    for binary in binaries {
        let built_at = fs::metadata(binary).and_then(|file| file.modified());
        setup += &format!(" {built_at:?}");
    }
    setup
}

/// Returns the listed values in their usual order, or all values if none is listed.
pub fn chosen<T: ValueEnum + PartialEq>(listed: &[T]) -> Vec<T> {
    let mut values = T::value_variants().to_vec();
    values.retain(|value| listed.is_empty() || listed.contains(value));
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of attempts, and whether one was accepted. The last share repeats.
    fn attempts(stolen: &[f64], duplicated: u64) -> (usize, bool) {
        let mut count = 0;
        let result = repeat_until_quiet(2.0, || {
            let mut outcome = Outcome::default();
            outcome.counts.duplicated = duplicated;
            let share = stolen[count.min(stolen.len() - 1)];
            count += 1;
            Ok((outcome, share))
        });
        (count, result.is_ok())
    }

    #[test]
    fn a_disturbed_measurement_is_repeated_unless_a_delivery_went_wrong() {
        assert_eq!(attempts(&[2.0], 0), (1, true));
        assert_eq!(attempts(&[30.0, 2.1, 0.0], 0), (3, true));
        assert_eq!(attempts(&[30.0], 1), (1, true));
        assert_eq!(attempts(&[30.0], 0), (ATTEMPTS_MAX, false));
    }

    #[test]
    fn only_a_run_with_the_same_setup_continues() {
        let scratch = ScratchDirectory::create(&std::env::temp_dir(), "progress").unwrap();
        let file = scratch.path().join("peers.unfinished");
        let mut progress = Progress::load(&file, "a".to_owned());
        assert_eq!(progress.rounds, 0);
        progress.rounds = 1;
        progress.failures.push("stalled".to_owned());
        let results = &mut progress.results;
        results.add(Scenario::Burst1, Server::Centrifugo, Outcome::default());
        progress.save(&file).unwrap();

        let same = Progress::load(&file, "a".to_owned());
        assert_eq!((same.rounds, same.results.round_count()), (1, 1));
        assert!(same.ensure_no_failures().is_err());
        let other = Progress::load(&file, "b".to_owned());
        assert_eq!((other.rounds, other.results.round_count()), (0, 0));
    }
}
