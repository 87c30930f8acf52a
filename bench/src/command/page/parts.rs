//! The parts of the page: the command that measures each, and the file that keeps its results.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use crate::procfs::Machine;

/// The directory of the raw results and the plots, relative to the repository.
pub const DIRECTORY: &str = "docs/benchmarks";

/// One run of a subcommand or a script. The parts are measured in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Part {
    Memory,
    Capacity,
    Fold,
    Growth,
    ExactlyOnce,
    Subscriptions,
    Ordered,
    Recovery,
    HubTask,
    Interfaces,
    Http,
    Peers,
    Durable,
    Compression,
    Deltas,
}

/// The saved results of a part.
#[derive(Serialize, Deserialize)]
pub struct PartRun {
    /// The program's arguments, without those that name files.
    pub command: String,
    pub commit: String,
    pub machine: Machine,
    pub is_trial: bool,
    pub seconds: u64,
    /// The field of that name in the command's output.
    pub values: serde_json::Value,
}

impl Part {
    /// Returns the name on the command line, which is also that of the part's file.
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "memory",
            Self::Capacity => "capacity",
            Self::Fold => "fold",
            Self::Growth => "growth",
            Self::ExactlyOnce => "exactly-once",
            Self::Subscriptions => "subscriptions",
            Self::Ordered => "ordered",
            Self::Recovery => "recovery",
            Self::HubTask => "hub-task",
            Self::Interfaces => "interfaces",
            Self::Http => "http",
            Self::Peers => "peers",
            Self::Durable => "durable",
            Self::Compression => "compression",
            Self::Deltas => "deltas",
        }
    }

    /// Returns the path of the script that measures the part, or `None` if `oncewire-bench` does.
    pub fn script(self) -> Option<&'static str> {
        match self {
            Self::Recovery => Some("bench/measure-recovery"),
            Self::HubTask => Some("bench/measure-hub-task"),
            Self::Interfaces | Self::Http => Some("bench/interfaces/run"),
            Self::Deltas => Some("bench/deltas"),
            _ => None,
        }
    }

    /// Returns the name of the program that measures the part.
    pub fn program(self) -> &'static str {
        self.script().unwrap_or("oncewire-bench")
    }

    /// Returns the program's arguments. `bench/page.md` describes these loads.
    pub fn command(self) -> &'static str {
        match self {
            Self::Memory => "memory --busy 150 --rest 300",
            Self::Capacity => "capacity",
            Self::Fold => "fold --sessions 10000,100000,1000000 --rounds 3",
            Self::Growth => "growth",
            Self::ExactlyOnce => "exactly-once --rounds 5 --warmup 0.3 --measured 0.7",
            Self::Subscriptions => "subscriptions --rounds 3",
            Self::Ordered => "ordered --rounds 3 --measured 0.5",
            Self::Recovery => "--json --case connections --case deliveries --rounds 3",
            Self::HubTask => "--json --rounds 3",
            Self::Interfaces => "--json --main --rounds 5",
            Self::Http => "--json --only HTTP --rounds 5",
            Self::Peers => "peers --rounds 7 --warmup 1 --measured 2 --stolen-max 3",
            Self::Durable => "durable --rounds 7 --warmup 1 --measured 2 --stolen-max 3",
            Self::Compression => "compression --rounds 7 --warmup 0.5 --measured 2",
            Self::Deltas => "--json --rounds 3",
        }
    }

    /// Like [`Part::command`], with loads that a debug build can make on a busy machine.
    pub fn trial_command(self) -> &'static str {
        match self {
            Self::Memory => "memory --sessions 20 --busy 20 --rest 5",
            Self::Capacity => "capacity --pairs 20 --members 2 --payload-bytes 16384",
            Self::Fold => "fold --sessions 100,1000 --rounds 2",
            Self::Growth => {
                "growth --rounds 2 --measured 0.2 --members 1,10 --groups 1,10 \
                 --hubs 1,10 --gateways 1,2 --rate-hundreds 1 --receivers 4 --idle-sessions 10"
            }
            Self::ExactlyOnce => "exactly-once --rounds 2 --warmup 0.1 --measured 0.1",
            Self::Subscriptions => "subscriptions --rounds 1 --measured 0.1 --messages 100",
            Self::Ordered => "ordered --rounds 1 --measured 0.1 --messages 100",
            Self::Recovery => "--json --case connections --case deliveries --rounds 1",
            Self::HubTask => "--json --rounds 1",
            Self::Interfaces => "--json --main --rounds 1 --scale 0.002",
            Self::Http => "--json --only HTTP --rounds 1 --scale 0.05",
            Self::Peers => "peers --rounds 1 --warmup 0.05 --measured 0.1 --subscribers-max 10",
            Self::Durable => "durable --rounds 1 --warmup 0.05 --measured 0.1 --subscribers-max 10",
            Self::Compression => {
                "compression --rounds 1 --warmup 0.05 --measured 0.1 --subscribers-max 10"
            }
            Self::Deltas => "--json --rounds 1 --scale 0.04 --members 10",
        }
    }

    /// Returns true if `oncewire-bench` runs the other servers in this part.
    pub fn has_peers(self) -> bool {
        matches!(self, Self::Peers | Self::Durable | Self::Compression)
    }

    /// Returns the time after which the part only waits, so that the next can run beside it.
    pub fn idle_after(self, is_trial: bool) -> Option<Duration> {
        // Its `--busy`, plus the time to connect.
        let seconds = if is_trial { 22 } else { 154 };
        (self == Self::Memory).then_some(Duration::from_secs(seconds))
    }

    /// Reads the saved results, if there are any.
    ///
    /// # Errors
    /// The file can't be read or parsed.
    pub fn load(self, repository: &Path) -> Result<Option<PartRun>> {
        let file = self.file(repository);
        let text = match fs::read(&file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            text => text?,
        };
        serde_json::from_slice(&text).with_context(|| format!("cannot parse {}", file.display()))
    }

    /// Replaces the saved results.
    ///
    /// # Errors
    /// The file can't be written.
    pub fn save(self, repository: &Path, run: &PartRun) -> Result<()> {
        let text = serde_json::to_string(run)? + "\n";
        Ok(fs::write(self.file(repository), text)?)
    }

    fn file(self, repository: &Path) -> PathBuf {
        repository.join(format!("{DIRECTORY}/{}.json", self.name()))
    }
}
