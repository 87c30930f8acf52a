//! The `page` command: measures every published figure, and writes the documentation that shows them.
//!
//! Each of the [`parts`] is another subcommand or a script, run as a child process. The [`documents`] are made from the saved
//! results alone: [`tables`] and [`interfaces`] fill the template `bench/page.md`, and [`sizing`] derives the guide's
//! estimates.

mod documents;
mod interfaces;
mod parts;
mod sizing;
mod tables;

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::ValueEnum as _;
use serde::Deserialize;

use crate::compare::GatewayArgs;
use crate::markdown::NOT_MEASURED;
use crate::peers::install::{self, output_of};
use crate::peers::server::Server;
use crate::procfs::Machine;
use parts::{Part, PartRun};

/// Measure all published figures, and write docs/benchmarks.md and the marked blocks of README.md and sizing.md.
///
/// Run it in the repository's root, on a quiet machine with two cores. It first installs the other servers, which
/// needs npm, Go, Python and micromamba. Each part saves its raw results in docs/benchmarks when it ends. A part that
/// fails lets the others run, and then fails the command. The page's text is in bench/page.md.
#[derive(clap::Args)]
pub struct PageArgs {
    /// The parts to measure. The others keep their saved results [default: all]
    #[arg(value_enum)]
    parts: Vec<Part>,
    /// Measure nothing, and only write the documents from the saved results.
    #[arg(long, conflicts_with_all = ["parts", "trial", "other_gateway", "commit"])]
    render: bool,
    /// Use tiny loads, to try the command. The documents then say that their figures mean nothing.
    #[arg(long)]
    trial: bool,
    /// The gateway's binary.
    #[arg(long, default_value = "target/release/oncewire", value_name = "BINARY")]
    gateway: PathBuf,
    /// A second build, which runs in the rounds of `peers`. Its ratios go to standard error, and not into the page.
    #[arg(long, value_name = "BINARY")]
    other_gateway: Option<PathBuf>,
    /// The commit that the gateway was built from [default: that of the working directory]
    #[arg(long)]
    commit: Option<String>,
    /// The directory for the installed servers and all temporary data. It must be on a real disk.
    #[arg(long, default_value = "target/peers")]
    directory: PathBuf,
}

/// Runs the command.
///
/// # Errors
/// Fails if a server can't be installed or a file can't be written. After writing the documents, it also fails if
/// a part did, or if they lack a figure.
pub fn run(args: &PageArgs) -> Result<()> {
    let repository = Path::new(".");
    // A wrong directory or a missing marker should show before the measurements.
    documents::render(repository)?;
    fs::create_dir_all(repository.join(parts::DIRECTORY))?;
    let mut failures = Vec::new();
    if !args.render {
        failures = Runner::prepare(args, repository)?.measure_all();
    }
    for (file, text) in documents::render(repository)? {
        if text.contains(NOT_MEASURED) {
            failures.push(format!("{file} lacks figures"));
        }
        fs::write(repository.join(file), text)?;
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Runs the parts.
struct Runner<'a> {
    args: &'a PageArgs,
    repository: &'a Path,
    parts: Vec<Part>,
    /// The absolute path of `--directory`.
    directory: PathBuf,
    nats_server: PathBuf,
    commit: String,
    started_at: Instant,
}

/// What a part prints on standard output.
#[derive(Deserialize)]
struct Output {
    /// The time that a part took, if it can be stopped and continued.
    seconds: Option<u64>,
    values: serde_json::Value,
}

impl<'a> Runner<'a> {
    /// Installs the servers that the chosen parts need, and checks that they, the tools and the gateways can be run.
    fn prepare(args: &'a PageArgs, repository: &'a Path) -> Result<Self> {
        let mut parts = Part::value_variants().to_vec();
        parts.retain(|part| args.parts.is_empty() || args.parts.contains(part));
        fs::create_dir_all(&args.directory)?;
        let directory = args.directory.canonicalize()?;
        for binary in [&args.gateway].into_iter().chain(&args.other_gateway) {
            output_of(Command::new(binary).arg("--version"))?;
        }
        if parts.contains(&Part::HubTask) {
            output_of(Command::new("perf").arg("--version"))?;
        }
        let with_clients = [Part::Interfaces, Part::Http, Part::Deltas];
        if parts.iter().any(|part| with_clients.contains(part)) {
            // This fails, and says what to do, if the client libraries are not installed.
            output_of(Command::new(repository.join(Part::Interfaces.program())).arg("--help"))?;
        }
        if parts.iter().any(|part| part.has_peers()) {
            let gateway = GatewayArgs {
                gateway: args.gateway.clone(),
                gateway_arguments: Vec::new(),
            };
            for server in Server::value_variants() {
                server.install(&directory, &gateway)?;
            }
        }
        Ok(Self {
            args,
            repository,
            parts,
            nats_server: install::nats(&directory)?,
            directory,
            commit: args.commit.clone().map_or_else(current_commit, Ok)?,
            started_at: Instant::now(),
        })
    }

    /// Measures the parts one after another, except for their waiting. Returns a description of each failure.
    fn measure_all(&self) -> Vec<String> {
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for &part in &self.parts {
                let thread = scope.spawn(move || self.measure(part));
                let started_at = Instant::now();
                let busy_time = part.idle_after(self.args.trial).unwrap_or(Duration::MAX);
                while !thread.is_finished() && started_at.elapsed() < busy_time {
                    thread::sleep(Duration::from_millis(250));
                }
                threads.push((part, thread));
            }
            let mut failures = Vec::new();
            for (part, thread) in threads {
                let outcome = thread
                    .join()
                    .unwrap_or_else(|_| Err(anyhow!("it panicked")));
                if let Err(error) = outcome {
                    failures.push(format!("the part `{}` failed: {error:#}", part.name()));
                }
            }
            failures
        })
    }

    /// Runs a part, and saves the results that it prints, even if it fails afterwards.
    fn measure(&self, part: Part) -> Result<()> {
        let is_trial = self.args.trial;
        let arguments = if is_trial {
            part.trial_command()
        } else {
            part.command()
        };
        let elapsed = self.started_at.elapsed().as_secs();
        let program = part.program();
        writeln!(
            io::stderr(),
            "\n== after {elapsed} s: {program} {arguments}"
        )?;
        let machine = Machine::describe()?;
        let started_at = Instant::now();
        let output = self.command(part, arguments)?.output()?;
        let Output { seconds, values } = serde_json::from_slice(&output.stdout)
            .context("it printed no results, so the saved ones are kept")?;
        let run = PartRun {
            command: arguments.to_owned(),
            commit: self.commit.clone(),
            machine,
            is_trial,
            seconds: seconds.unwrap_or(started_at.elapsed().as_secs()),
            values,
        };
        part.save(self.repository, &run)?;
        ensure!(output.status.success(), "its saved results are incomplete");
        Ok(())
    }

    fn command(&self, part: Part, arguments: &str) -> Result<Command> {
        let this_program = std::env::current_exe()?;
        let mut command = match part.script() {
            Some(script) => Command::new(self.repository.join(script)),
            None => Command::new(&this_program),
        };
        command.args(arguments.split_whitespace());
        match part {
            Part::Fold => &mut command,
            Part::Recovery => command.arg(&self.args.gateway),
            _ => command.arg("--gateway").arg(&self.args.gateway),
        };
        if part == Part::HubTask {
            command.arg("--bench").arg(this_program);
        }
        if part.has_peers() {
            command.arg("--directory").arg(&self.directory);
        }
        if part == Part::Peers
            && let Some(other) = &self.args.other_gateway
        {
            command.arg("--other-gateway").arg(other);
        }
        command.env("ONCEWIRE_NATS_SERVER", &self.nats_server);
        command.env("TMPDIR", &self.directory);
        command.stderr(Stdio::inherit());
        Ok(command)
    }
}

/// Returns the commit of the working directory, with `-dirty` if anything but the documentation differs from it.
fn current_commit() -> Result<String> {
    let commit = output_of(Command::new("git").args(["rev-parse", "--short=8", "HEAD"]))?;
    let diff = ["diff", "--name-only", "HEAD", "--", ":!docs", ":!*.md"];
    if output_of(Command::new("git").args(diff))?.is_empty() {
        return Ok(commit);
    }
    Ok(commit + "-dirty")
}
