//! The commands with a cluster: `--cluster` and `local-cluster`.

use std::fs::File;
use std::io::{BufWriter, Write as _, stdout};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use oncewire_checker::History;
use oncewire_harness::token::ACCESS_KEY;
use oncewire_soak::cluster::{Cluster, Fault, Round, Setup, Stats};
use oncewire_soak::{FeatureLoad, GatewayCommand};
use tempfile::TempDir;
use tokio::signal::unix::{SignalKind, signal};

/// The flags of a run with a cluster.
#[derive(clap::Args)]
#[command(next_help_heading = "Cluster")]
pub struct ClusterArguments {
    /// Inject faults into a cluster of three gateways and three NATS servers instead. --clients,
    /// --pause-ms-max, --no-features, --gateway, --gateway-arg and --seed also apply
    #[arg(long, conflicts_with_all = [
        "kills", "stops_permille", "min_seconds", "max_seconds", "kills_per_round", "outcomes_min",
        "fast_subscribers", "fast_rate", "durability", "history", "data_dir",
    ])]
    pub cluster: bool,
    /// Number of faults to inject; each takes about 20 s
    #[arg(long, default_value_t = 25, requires = "cluster")]
    faults: usize,
    /// Faults per round. Sessions last for one round, whose history is checked at its end
    #[arg(long, default_value_t = 25, requires = "cluster", value_parser = clap::value_parser!(u16).range(1..))]
    faults_per_round: u16,
    /// Inject only these faults, in turn
    #[arg(
        long,
        value_name = "FAULT,...",
        value_delimiter = ',',
        requires = "cluster"
    )]
    only: Vec<Fault>,
    /// Add the official JavaScript client and both Python clients; `tests/run --only sdk-js` installs them
    #[arg(long, requires = "cluster")]
    official_clients: bool,
    /// Give each gateway a network namespace, so that packets on a cut link vanish; needs root and iproute2
    #[arg(long, requires = "cluster")]
    namespaces: bool,
    /// Set when this process already runs in its own network namespace
    #[arg(long, hide = true)]
    unshared: bool,
    /// Where to put the gateways' logs, and the histories of a failed round [default: a new directory, kept on failure]
    #[arg(long, value_name = "DIRECTORY", requires = "cluster")]
    logs: Option<PathBuf>,
}

impl ClusterArguments {
    /// Injects the faults in rounds, and prints the totals after each round.
    pub async fn run(
        &self,
        command: GatewayCommand,
        features: Option<FeatureLoad>,
        clients: usize,
        pause_ms_max: Option<u64>,
        seed: u64,
    ) -> Result<()> {
        if self.namespaces && !self.unshared {
            // Re-execute in a new network namespace, so the host's network is untouched and needs no cleanup.
            let mut unshare = Command::new("unshare");
            unshare
                .arg("--net")
                .arg(std::env::current_exe()?)
                .args(std::env::args_os().skip(1));
            return Err(unshare.arg("--unshared").exec())
                .context("--namespaces needs unshare, from util-linux");
        }
        ensure!(clients > 0, "--clients must be at least 1");
        let logs = match &self.logs {
            Some(logs) => logs.clone(),
            None => TempDir::with_prefix("oncewire-chaos-")?.keep(),
        };
        writeln!(stdout(), "seed {seed}; logs in {}", logs.display())?;
        let configuration = features
            .as_ref()
            .map(FeatureLoad::configuration)
            .unwrap_or_default();
        let cluster = Cluster::start(Setup {
            configuration,
            has_namespaces: self.namespaces,
            ..Setup::new(command, &logs)
        })
        .await?;
        let faults = match &self.only[..] {
            [] => Fault::draw(self.faults, seed),
            only => only.iter().copied().cycle().take(self.faults).collect(),
        };
        let mut total = Stats::default();
        for (faults, number) in faults.chunks(self.faults_per_round.into()).zip(0u64..) {
            let round = Round {
                faults,
                clients,
                pause_ms_max: pause_ms_max.unwrap_or(1_000),
                has_official_clients: self.official_clients,
                features: features.clone(),
                seed: seed ^ (number << 32),
            };
            let (history, outcome) = round.run(&cluster, &mut total).await;
            writeln!(stdout(), "\nseed {seed}, all rounds so far:\n{total}")?;
            if outcome.is_err() {
                save_history(&history, &logs)?;
                return outcome
                    .with_context(|| format!("seed {seed} failed; see {}", logs.display()));
            }
        }
        if self.logs.is_none() {
            std::fs::remove_dir_all(&logs)?;
        }
        Ok(writeln!(stdout(), "seed {seed} passed")?)
    }
}

/// Writes one file for each recorder, in the input format of `oncewire-check`.
fn save_history(history: &History, directory: &Path) -> Result<()> {
    for (recorder, name) in history.recorders() {
        history.write(
            recorder,
            BufWriter::new(File::create(directory.join(format!("{name}.jsonl")))?),
        )?;
    }
    Ok(())
}

/// Runs a cluster for interactive use, until SIGINT or SIGTERM.
pub async fn serve(binary: PathBuf, port: u16) -> Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let logs = TempDir::with_prefix("oncewire-cluster-")?;
    let arguments = vec!["--demo".to_owned(), "--demo-kill".to_owned()];
    let command = GatewayCommand {
        binary: binary.clone(),
        arguments,
    };
    let serving = async {
        let cluster = Cluster::start(Setup {
            port,
            ..Setup::new(command, logs.path())
        })
        .await?;
        let address = cluster.address();
        writeln!(
            stdout(),
            "\nThree gateways run over three NATS servers. Ctrl-C ends them and removes their data.\n  \
             demo page:         http://{address}/\n  \
             connection string: Endpoint=http://{address};AccessKey={ACCESS_KEY};Version=1.0;\n  \
             status:            {} cluster status --nats-url {}\n  \
             logs:              {}\n",
            binary.display(),
            cluster.nats_urls().join(","),
            logs.path().display(),
        )?;
        std::future::pending().await
    };
    tokio::select! {
        failed = serving => failed,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    }
}
