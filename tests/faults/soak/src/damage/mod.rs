//! The damage campaign: every kind of file in a data directory, with every [`Injury`], at every `Moment`.
//!
//! A case passes if nothing is lost, or if the loss is reported and `log repair` leads to healthy hubs with
//! everything that was intact.
//!
//! | File | Contents |
//! |---|---|
//! | `scenario.rs` | fills the data directories that the cases copy |
//! | `case.rs` | what an operator does after the damage, and what each step must answer |
//! | `allowance.rs` | what a damage may cost, from the bytes that it has changed |
//! | `hub.rs`, `checks.rs` | what clients were told, and its comparison with what a hub still has |
//! | `site.rs`, `snapshot.rs`, `injury.rs`, `journal.rs` | processes, power cuts and files |

mod allowance;
mod case;
mod checks;
mod hub;
mod injury;
mod journal;
mod scenario;
mod site;
mod snapshot;

use std::collections::BTreeMap;
use std::fmt;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use futures_util::{StreamExt as _, stream};

pub use injury::{Injury, Place};
use scenario::Scenario;
pub use site::{CommandOutput, Site};
pub use snapshot::{Frame, Snapshot};

/// The number of cases that run at a time. Each spends much of its time waiting for the disk.
const CONCURRENT_CASES: usize = 4;

/// The files that all hubs share.
const SHARED_FILES: [&str; 9] = [
    "lock",
    "format",
    "reconnection-secret",
    "reconnection-secret.sha256",
    "ballast",
    "journal-0",
    "journal-1",
    "self-signed.pem",
    "self-signed-certificate.pem",
];

/// A selection of cases.
#[derive(Debug, Clone)]
pub struct Campaign {
    /// The gateway's program.
    pub binary: PathBuf,
    /// Only the cases whose names have all these words are run.
    pub words: Vec<String>,
    /// Only one in this many of those is run.
    pub one_in: NonZeroUsize,
    /// Chooses those cases, the bits, whether a start precedes the repair, and when the repair is killed.
    pub seed: u64,
}

impl Campaign {
    /// Runs the cases, and calls `on_report` after each. An injury that would not change its file is no case.
    ///
    /// # Errors
    /// Fails if no case is selected, or a scenario can't be set up. A case that fails is in the summary instead.
    pub async fn run(&self, mut on_report: impl FnMut(&Report)) -> Result<Summary> {
        let stopped = Scenario::stopped(&self.binary).await;
        let stopped = stopped.context("cannot fill a data directory")?;
        let cut = stopped.cut_power().await.context("cannot cut the power")?;
        let mut cases = Vec::new();
        for case in Case::all() {
            let scenario = match case.moment {
                Moment::Running | Moment::Stopped => &stopped,
                Moment::PowerCut => &cut,
            };
            if case.has_words(&self.words) && scenario.is_changed_by(case)? {
                cases.push((case, scenario));
            }
        }
        let one_in = self.one_in.get();
        let sample = cases.into_iter().skip(self.seed as usize % one_in);
        let mut reports = stream::iter(sample.step_by(one_in))
            .map(|(case, scenario)| case::run(scenario, case, self.seed))
            .buffer_unordered(CONCURRENT_CASES);
        let mut summary = Summary::default();
        while let Some(report) = reports.next().await {
            let report = report?;
            on_report(&report);
            summary.reports.push(report);
        }
        ensure!(!summary.reports.is_empty(), "no case has these words");
        summary.reports.sort_by_key(|report| report.case);
        Ok(summary)
    }
}

/// When a file is damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Moment {
    /// While the gateway runs. It is then used some more, and stopped.
    Running,
    /// After SIGTERM.
    Stopped,
    /// After a power cut. See [`Site::cut_power`].
    PowerCut,
}

/// The file that is damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    Shared(&'static str),
    Hub(&'static str, HubFile),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HubFile {
    Mark,
    Meta,
    Definitions,
    SealedSegment,
    NewestSegment,
    Page,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Case {
    moment: Moment,
    target: Target,
    injury: Injury,
}

impl Case {
    fn all() -> Vec<Self> {
        use HubFile::{Definitions, Mark, Meta, NewestSegment, Page, SealedSegment};
        let mut targets = Vec::from(SHARED_FILES.map(Target::Shared));
        for hub in [scenario::TRIMMED, scenario::RETAINED] {
            let files = [Mark, Meta, Definitions, SealedSegment, NewestSegment, Page];
            targets.extend(files.map(|file| Target::Hub(hub, file)));
        }
        let mut cases = Vec::new();
        for moment in [Moment::Running, Moment::Stopped, Moment::PowerCut] {
            for &target in &targets {
                cases.extend(Injury::ALL.map(|injury| Self {
                    moment,
                    target,
                    injury,
                }));
            }
        }
        cases
    }

    fn has_words(self, words: &[String]) -> bool {
        let name = self.to_string();
        let own: Vec<_> = name.split([' ', '/']).collect();
        let mut wanted = words.iter().flat_map(|word| word.split([' ', '/']));
        wanted.all(|word| own.contains(&word))
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let moment = match self.moment {
            Moment::Running => "running",
            Moment::Stopped => "stopped",
            Moment::PowerCut => "power-cut",
        };
        let file = match self.target {
            Target::Shared(name) => name.to_owned(),
            Target::Hub(hub, HubFile::Mark) => format!("{hub}/mark"),
            Target::Hub(hub, HubFile::Meta) => format!("{hub}/meta"),
            Target::Hub(hub, HubFile::Definitions) => format!("{hub}/definitions"),
            Target::Hub(hub, HubFile::SealedSegment) => format!("{hub}/sealed-segment"),
            Target::Hub(hub, HubFile::NewestSegment) => format!("{hub}/newest-segment"),
            Target::Hub(hub, HubFile::Page) => format!("{hub}/page"),
        };
        write!(f, "{moment} {file} {}", self.injury)
    }
}

/// The result of a case, from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// Nothing is lost, and all sessions go on.
    Intact,
    /// The secret or the certificate was replaced, and that was reported. No stored data is lost.
    Replaced,
    /// The repair ended a hub's sessions, and kept everything else.
    Repaired,
    /// The repair gave up what was in the damaged bytes, or repeated jobs that were settled behind them.
    RepairedWithLoss,
    /// The damage looked like a torn write. Its messages are lost, with only a warning.
    CutTail,
    /// A segment was deleted, and the repair also gave up those of its batches that the journal still had.
    JournalUnused,
    /// Anything else.
    Failed,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Intact => "nothing lost",
            Self::Replaced => "secret or certificate replaced",
            Self::Repaired => "repaired, only sessions lost",
            Self::RepairedWithLoss => "repaired, the damaged part lost",
            Self::CutTail => "a tail cut off, with only a warning",
            Self::JournalUnused => "repaired, without the journal's copies of a deleted segment",
            Self::Failed => "FAILED",
        })
    }
}

/// What happened in one case.
#[derive(Debug)]
pub struct Report {
    case: Case,
    /// The result.
    pub outcome: Outcome,
    /// What was lost, or why the case failed.
    pub detail: String,
    /// The output of the gateway and of the commands.
    pub log: String,
    /// The number of repairs that were killed after they had changed a file.
    pub killed_repairs: u32,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.case, self.outcome)?;
        if self.detail.is_empty() {
            return Ok(());
        }
        write!(f, ": {}", self.detail)
    }
}

/// The results of a campaign. It displays the exceptions, and the counts by outcome.
#[derive(Debug, Default)]
pub struct Summary {
    /// One for each case.
    pub reports: Vec<Report>,
}

impl Summary {
    /// Returns the cases that failed.
    pub fn failures(&self) -> impl Iterator<Item = &Report> {
        let reports = self.reports.iter();
        reports.filter(|report| report.outcome == Outcome::Failed)
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut counts = BTreeMap::<Outcome, u32>::new();
        let mut killed_repairs = 0;
        writeln!(f, "Exceptions:")?;
        for report in &self.reports {
            *counts.entry(report.outcome).or_default() += 1;
            killed_repairs += report.killed_repairs;
            if report.outcome >= Outcome::CutTail {
                writeln!(f, "  {report}")?;
            }
        }
        for (outcome, count) in counts {
            writeln!(f, "{count:>5}  {outcome}")?;
        }
        let cases = self.reports.len();
        write!(f, "{cases:>5}  cases, with {killed_repairs} killed repairs")
    }
}
