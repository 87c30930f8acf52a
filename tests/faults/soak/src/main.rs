//! The soak test's command line. By default it kills a gateway repeatedly, in rounds on the same data.

mod cluster_command;

use std::io::Write as _;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Parser, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use oncewire_soak::damage::{self, Campaign};
use oncewire_soak::storage::{self, Target};
use oncewire_soak::{
    Counts, FastLoad, FeatureCounts, FeatureLoad, Gateway, GatewayCommand, RedeliveryStats, Report,
    Round, SlowAckScenario, check_report, run,
};

/// The factor by which the publishes of `run_slow_ack` may exceed their planned duration.
const SLOWDOWN_MAX: f64 = 1.05;

/// Kills a gateway with SIGKILL at random moments under load, and checks the messages that its clients
/// received.
#[derive(Parser)]
#[command(
    after_help = "Exit codes: 0 no message was lost, duplicated or reordered; 1 a message was, or the run failed; \
                        2 invalid usage.",
    args_conflicts_with_subcommands = true
)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Number of kills
    #[arg(long, default_value_t = 100)]
    kills: u32,
    /// Share of restarts that use SIGTERM, per thousand. They do not count as kills
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(..1000))]
    stops_permille: u32,
    /// Minimum seconds between two kills
    #[arg(long, default_value = "0", value_parser = parse_seconds)]
    min_seconds: Duration,
    /// Maximum seconds between two kills
    #[arg(long, default_value = "0.3", value_parser = parse_seconds)]
    max_seconds: Duration,
    /// Kills per round. Sessions last for one round, whose history is kept in memory and checked at its end
    #[arg(long, default_value_t = 25, value_parser = clap::value_parser!(u32).range(1..))]
    kills_per_round: u32,
    /// Number of clients that make random requests
    #[arg(long, default_value_t = 8)]
    clients: usize,
    /// Maximum pause between two requests of such a client, in milliseconds [default: 12 if --max-seconds is
    /// at most 1, else 100; 1000 with --cluster]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pause_ms_max: Option<u64>,
    /// Minimum number of completed requests between two kills
    #[arg(long, default_value_t = 30)]
    outcomes_min: u64,
    /// Number of high-rate subscribers. They acknowledge like the JavaScript, Python and Java clients, in
    /// turn
    #[arg(long, default_value_t = 3)]
    fast_subscribers: usize,
    /// Publishes per second to the high-rate subscribers. The Java-like ones get a fifth of it
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(50..=100_000))]
    fast_rate: u32,
    /// Leave out the load of REST calls, events, guarded retries, message ids, invocations, transactions,
    /// producers, history, streams and subscriptions
    #[arg(long)]
    no_features: bool,
    #[command(flatten)]
    program: ProgramArguments,
    /// Seed for faults, pauses and client behaviour [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// File for the history of a failed round, for oncewire-check
    #[arg(long, default_value = "soak-history.jsonl")]
    history: PathBuf,
    /// Data directory [default: a temporary directory]
    #[arg(long)]
    data_dir: Option<PathBuf>,
    #[command(flatten)]
    chaos: cluster_command::ClusterArguments,
}

/// The flags that say how to start the gateway.
#[derive(clap::Args)]
struct ProgramArguments {
    /// Path of the gateway's executable [default: oncewire in this program's directory]
    #[arg(long)]
    gateway: Option<PathBuf>,
    /// Durability of the disk store: sync or os
    #[arg(long, default_value = "sync")]
    durability: String,
    /// Extra argument for the gateway's `serve`; can be repeated
    #[arg(long = "gateway-arg", allow_hyphen_values = true)]
    gateway_arguments: Vec<String>,
}

#[derive(Subcommand)]
enum Command {
    /// Checks that the default limits suffice for a client that acknowledges every 5 s
    ///
    /// Nothing is killed. The first run sends 2,500 messages per second for a minute over one socket. The
    /// second sends 1,000 per second for 20 s and cuts the socket every 4 s, so that no socket lives long
    /// enough to send an ack. A run fails if a message is lost, duplicated, reordered or refused, if the
    /// gateway closes a socket, or if this machine can't sustain the rate.
    SlowAck {
        #[command(flatten)]
        program: ProgramArguments,
    },
    /// Damages every kind of file in a data directory in every way, and checks what `log repair` keeps
    ///
    /// Either nothing may be lost, or the loss must be reported, and the repair must lead to healthy hubs with
    /// every job, history entry and message id that was intact. It needs the gateway's test hooks, which a release
    /// build lacks.
    Damage {
        /// Run only the cases whose names have all these words, such as: power-cut trimmed/meta flip-end
        words: Vec<String>,
        /// Run only one in this many cases
        #[arg(long, default_value = "1")]
        one_in: NonZeroUsize,
        /// Chooses the bits, the cases of --one-in, and the moments at which the repair is killed
        #[arg(long, default_value_t = 0)]
        seed: u64,
        /// Print each case's commands and the gateway's log
        #[arg(long)]
        verbose: bool,
        /// Path of the gateway's executable [default: oncewire in this program's directory]
        #[arg(long)]
        gateway: Option<PathBuf>,
    },
    /// Damages one stored file after a kill or a stop, many times, and checks that no message is lost silently
    ///
    /// A file is extended or replaced by an older copy, and on NATS also deleted, truncated or bit-flipped. In each
    /// case the sessions must get all their messages, or the gateway must refuse them and log why. A subscription's
    /// worker must get all its messages, or the gateway must report the loss and count it exactly.
    StorageFaults {
        /// The number of cases on the disk store
        #[arg(long, default_value_t = 1000)]
        disk_cases: u64,
        /// The number of cases on the store of one of three NATS servers
        #[arg(long, default_value_t = 30)]
        nats_cases: u64,
        /// The seed of the first case; the others count up from it
        #[arg(long, default_value_t = 0)]
        seed: u32,
        /// Path of the gateway's executable [default: oncewire in this program's directory]
        #[arg(long)]
        gateway: Option<PathBuf>,
    },
    /// Runs three NATS servers, three gateways and a balancer with the demo page, until Ctrl-C
    ///
    /// No faults are injected. A gateway that exits is restarted. All data is removed at the end.
    LocalCluster {
        /// The balancer's port on 127.0.0.1; 0 picks a free one
        #[arg(long, default_value_t = 7080)]
        port: u16,
        /// Path of the gateway's executable [default: oncewire in this program's directory]
        #[arg(long)]
        gateway: Option<PathBuf>,
    },
}

/// The scenarios of `run_slow_ack`.
const SLOW_ACK_SCENARIOS: [(&str, SlowAckScenario); 2] = [
    (
        "one socket",
        SlowAckScenario {
            hub: "one_socket",
            publishes_per_second: 2_500,
            seconds: 60,
            cut_every: None,
        },
    ),
    (
        "cut every 4 s",
        SlowAckScenario {
            hub: "cut",
            publishes_per_second: 1_000,
            seconds: 20,
            cut_every: Some(Duration::from_secs(4)),
        },
    ),
];

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    match &arguments.command {
        Some(Command::SlowAck { program }) => run_slow_ack(program).await,
        Some(Command::Damage {
            words,
            one_in,
            seed,
            verbose,
            gateway,
        }) => {
            let campaign = Campaign {
                binary: binary(gateway.as_deref())?,
                words: words.clone(),
                one_in: *one_in,
                seed: *seed,
            };
            run_damage(&campaign, *verbose).await
        }
        Some(Command::StorageFaults {
            disk_cases,
            nats_cases,
            seed,
            gateway,
        }) => {
            let cases = [(Target::Disk, *disk_cases), (Target::Nats, *nats_cases)];
            storage_faults(&binary(gateway.as_deref())?, cases, u64::from(*seed)).await
        }
        Some(Command::LocalCluster { port, gateway }) => {
            cluster_command::serve(binary(gateway.as_deref())?, *port).await
        }
        None if arguments.chaos.cluster => {
            let ProgramArguments {
                gateway,
                gateway_arguments,
                ..
            } = &arguments.program;
            let command = GatewayCommand {
                binary: binary(gateway.as_deref())?,
                arguments: gateway_arguments.clone(),
            };
            let seed = arguments.seed.unwrap_or_else(rand::random);
            let features = arguments.features().await?;
            arguments
                .chaos
                .run(
                    command,
                    features,
                    arguments.clients,
                    arguments.pause_ms_max,
                    seed,
                )
                .await
        }
        None => soak(&arguments).await,
    }
}

async fn run_damage(campaign: &Campaign, is_verbose: bool) -> Result<()> {
    let print = |report: &damage::Report| {
        let log = if is_verbose { &report.log[..] } else { "" };
        let _ = write!(std::io::stdout(), "{report}\n{log}");
    };
    let summary = campaign.run(print).await?;
    writeln!(std::io::stdout(), "\n{summary}")?;
    let failed = summary.failures().count();
    ensure!(failed == 0, "{failed} cases failed");
    Ok(())
}

async fn storage_faults(binary: &Path, cases: [(Target, u64); 2], seed: u64) -> Result<()> {
    let mut failed = 0;
    for (target, count) in cases.into_iter().filter(|(_, count)| *count > 0) {
        let print = |line: &str| drop(writeln!(std::io::stdout(), "{line}"));
        let summary = storage::run(binary, target, seed..seed.saturating_add(count), print).await?;
        writeln!(std::io::stdout(), "{target:?}:\n{summary}")?;
        failed += summary.failed;
    }
    ensure!(failed == 0, "{failed} cases failed");
    Ok(())
}

async fn run_slow_ack(program: &ProgramArguments) -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let mut gateway = Gateway::start(program.command(&temporary.path().join("data"))?).await?;
    let mut failed = 0;
    for (name, scenario) in SLOW_ACK_SCENARIOS {
        let report = scenario.run(&gateway).await?;
        let is_paced =
            report.duration <= Duration::from_secs(scenario.seconds.into()).mul_f64(SLOWDOWN_MAX);
        let verdict = match (report.is_ok(), is_paced) {
            (true, true) => "ok",
            (true, false) => "inconclusive, the machine is too slow",
            (false, _) => "FAILED",
        };
        failed += usize::from(verdict != "ok");
        writeln!(
            std::io::stdout(),
            "{name}, {} per second for {} s: {verdict}: {report}",
            scenario.publishes_per_second,
            scenario.seconds
        )?;
        if !report.verdict.is_ok() {
            writeln!(std::io::stdout(), "{}", report.verdict)?;
        }
    }
    gateway.stop().await?;
    ensure!(
        failed == 0,
        "{failed} of {} runs failed",
        SLOW_ACK_SCENARIOS.len()
    );
    Ok(())
}

impl Arguments {
    /// Starts the feature load's event handler, unless that load is left out.
    async fn features(&self) -> Result<Option<FeatureLoad>> {
        Ok(if self.no_features {
            None
        } else {
            Some(FeatureLoad::start().await?)
        })
    }
}

impl ProgramArguments {
    /// Returns the command for a gateway with this data directory.
    fn command(&self, data_dir: &Path) -> Result<GatewayCommand> {
        let binary = binary(self.gateway.as_deref())?;
        let mut command = GatewayCommand::on_disk(&binary, data_dir, &self.durability);
        command.arguments.extend(self.gateway_arguments.clone());
        Ok(command)
    }
}

/// The gateway's program: the given one, or the one beside this program.
fn binary(given: Option<&Path>) -> Result<PathBuf> {
    Ok(given.map_or(
        std::env::current_exe()?.with_file_name("oncewire"),
        Path::to_owned,
    ))
}

async fn soak(arguments: &Arguments) -> Result<()> {
    let temporary = tempfile::tempdir()?;
    let data_dir = arguments
        .data_dir
        .clone()
        .unwrap_or_else(|| temporary.path().join("data"));
    let fast = FastLoad {
        subscribers: arguments.fast_subscribers,
        publishes_per_second: arguments.fast_rate,
        ack_speedup: 1,
    };
    let configuration = temporary.path().join("oncewire.toml");
    let features = arguments.features().await?;
    let feature_hubs = features
        .as_ref()
        .map(FeatureLoad::configuration)
        .unwrap_or_default();
    std::fs::write(&configuration, feature_hubs + &fast.configuration())?;
    let mut command = arguments.program.command(&data_dir)?;
    command
        .arguments
        .extend(["--config".to_owned(), configuration.display().to_string()]);
    let mut gateway = Gateway::start(command).await?;
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} kills, {elapsed_precise}")?;
    let progress = ProgressBar::new(u64::from(arguments.kills)).with_style(style);
    let is_quick = arguments.max_seconds <= Duration::from_secs(1);
    let pause_ms_max = arguments
        .pause_ms_max
        .unwrap_or(if is_quick { 12 } else { 100 });
    let seed = arguments.seed.unwrap_or_else(rand::random);
    let mut total = Total::default();
    for number in 0.. {
        if total.kills >= arguments.kills {
            break;
        }
        let round = Round {
            kills: arguments.kills_per_round.min(arguments.kills - total.kills),
            stops_permille: arguments.stops_permille,
            run_min: arguments.min_seconds,
            run_jitter: arguments.max_seconds.saturating_sub(arguments.min_seconds),
            clients: arguments.clients,
            pause_ms_max,
            outcomes_min: arguments.outcomes_min,
            fast: (fast.subscribers > 0).then_some(fast),
            features: features.clone(),
            seed: seed.wrapping_add(number),
        };
        let report = run(&mut gateway, &round)
            .await
            .with_context(|| format!("seed {}", round.seed))?;
        if let Err(error) = check_report(&report) {
            save_history(&report.history, &arguments.history)?;
            return Err(error.context(format!(
                "seed {}; history in {}",
                round.seed,
                arguments.history.display()
            )));
        }
        total.add(&report);
        progress.set_position(u64::from(total.kills));
        progress.suspend(|| writeln!(std::io::stdout(), "seed {}: {report}", round.seed))?;
    }
    progress.finish_and_clear();
    total.print(fast.outbox_limit())?;
    gateway.stop().await?;
    let late_redeliveries = total.redelivered.after_old_ack;
    ensure!(
        late_redeliveries == 0,
        "{late_redeliveries} messages were redelivered although they had been acknowledged 2 s before a kill"
    );
    Ok(())
}

/// The totals over all rounds.
#[derive(Default)]
struct Total {
    kills: u32,
    stops: u32,
    counts: Counts,
    redelivered: RedeliveryStats,
    features: FeatureCounts,
}

impl Total {
    fn add(&mut self, report: &Report) {
        self.kills += report.kills;
        self.stops += report.stops;
        self.counts.add(&report.counts);
        self.features.add(&report.features);
        if let Some(redelivered) = &report.redelivered {
            self.redelivered.add(redelivered);
        }
    }

    /// Prints the totals. The violation counts are always 0, because any violation ends the run earlier.
    fn print(&self, outbox_limit: u64) -> Result<()> {
        let Self {
            kills,
            stops,
            counts,
            redelivered,
            features,
        } = self;
        writeln!(
            std::io::stdout(),
            "{kills} kills, {stops} stops, {} requests, {} deliveries; 0 sessions refused, 0 lost, 0 duplicated, 0 reordered\n\
             outboxes of {outbox_limit}: {redelivered}\n{features}",
            counts.published,
            counts.delivered
        )?;
        Ok(())
    }
}

fn parse_seconds(text: &str) -> Result<Duration> {
    Ok(Duration::try_from_secs_f64(text.parse()?)?)
}

fn save_history(history: &oncewire_checker::History, path: &Path) -> Result<()> {
    let file =
        std::fs::File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
    let mut output = std::io::BufWriter::new(file);
    for (recorder, _) in history.recorders() {
        history.write(recorder, &mut output)?;
    }
    Ok(())
}
