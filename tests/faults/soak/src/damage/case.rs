//! One case: the damage, and then what an operator would do.
//!
//! ```text
//! damage -> verify -+-> start -+- all is well ------------------------+-> check all, stop, verify, back up
//!                   |          +-> check what is served, stop -+      |
//!                   +- it failed, in one of three cases -------+-> repair, verify, start
//! ```
//!
//! The repair runs as a dry run first, and is killed up to twice before it may finish.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_harness::hang_timeout;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::allowance::Allowance;
use super::checks::{Checks, Losses};
use super::hub::{Hub, SUBSCRIPTION};
use super::scenario::{Scenario, locate};
use super::site::{CommandOutput, Site, TIMEOUT};
use super::snapshot::Snapshot;
use super::{Case, HubFile, Injury, Moment, Outcome, Report, Target};
use crate::gateway::allow_errors_of_damage;
use crate::rest::Request;

const REPAIR_KILLS: u32 = 2;
/// A repair is killed after up to this many changes to files.
const REPAIR_CHANGES_MAX: u32 = 6;
const CERTIFICATE: &str = "self-signed-certificate.pem";

/// Runs a case on a copy of the scenario. Fails only if that can't be made.
pub async fn run(scenario: &Scenario, case: Case, seed: u64) -> Result<Report> {
    let mut site = scenario.site.copy()?;
    site.allow_last_checkpoint();
    allow_errors_of_damage(site.log());
    let seed = xxh3_64_with_seed(case.to_string().as_bytes(), seed);
    let mut run = CaseRun {
        case,
        before: site.snapshot()?,
        site,
        hubs: scenario.hubs.iter().map(Patient::new).collect(),
        random: SmallRng::seed_from_u64(seed),
        killed_repairs: 0,
    };
    let result = timeout(hang_timeout(TIMEOUT), run.all_steps()).await;
    let mut result = result.unwrap_or_else(|_| bail!("it hangs"));
    if let Err(faults) = run.site.log().check() {
        result = Err(faults.into());
    }
    let (outcome, detail) = match result {
        Ok(passed) => passed,
        Err(error) => (Outcome::Failed, format!("{error:#}")),
    };
    Ok(Report {
        case,
        outcome,
        detail,
        log: run.site.log().text(),
        killed_repairs: run.killed_repairs,
    })
}

struct CaseRun {
    case: Case,
    site: Site,
    /// The files right before the damage.
    before: Snapshot,
    hubs: Vec<Patient>,
    random: SmallRng,
    killed_repairs: u32,
}

/// A hub, and what has happened to it.
struct Patient {
    hub: Hub,
    allowance: Allowance,
    is_repaired: bool,
}

impl Patient {
    fn new(hub: &Hub) -> Self {
        Self {
            hub: hub.fork(),
            allowance: Allowance::default(),
            is_repaired: false,
        }
    }

    fn checks(&mut self, address: SocketAddr) -> Checks<'_> {
        Checks {
            address,
            hub: &mut self.hub,
            allowance: &self.allowance,
            is_repaired: self.is_repaired,
        }
    }
}

impl CaseRun {
    async fn all_steps(&mut self) -> Result<(Outcome, String)> {
        if self.case.moment == Moment::Running {
            let step = self.damage_while_running().await;
            step.context("while it runs")?;
        } else {
            self.damage()?;
        }
        let files = self.site.snapshot()?;
        for Patient { hub, allowance, .. } in &mut self.hubs {
            if self.case.target == Target::Hub(hub.name, HubFile::Meta) {
                allowance.add_trimmed_log(hub.name, &files, hub.published);
            }
        }
        let is_verified = self.verify_damage().await?;
        let mut address = None;
        if is_verified || self.random.random_ratio(2, 3) {
            let step = self.start_damaged(is_verified).await;
            address = step.context("before the repair")?;
        }
        let address = match address {
            Some(address) => address,
            None => {
                self.repair().await.context("the repair")?;
                let step = self.start_repaired().await;
                step.context("after the repair")?
            }
        };
        let (worst, detail) = self.check_hubs(address).await?;
        let outcome = worst.max(self.check_certificate()?);
        self.site.stop().await?;
        expect_code(&self.site.run(&["verify"]).await?, 0).context("the last verify")?;
        expect_code(&self.site.back_up().await?.0, 0).context("the backup")?;
        Ok((outcome, detail))
    }

    fn damage(&mut self) -> Result<()> {
        self.before = self.site.snapshot()?;
        let file = locate(&self.before, self.case.target)?;
        let used = self.before.used(&file);
        let bit = self.random.random_range(0..8);
        let injury = self.case.injury;
        injury.apply(&self.site.data().join(&file), used.clone(), bit)?;
        let after = self.site.snapshot()?;
        let note = format!("# {injury} of {used:?} in {}", file.display());
        self.site.note(&note)?;
        let is_journal_replayed = self.case.moment == Moment::PowerCut;
        for Patient { hub, allowance, .. } in &mut self.hubs {
            *allowance = Allowance::new(hub.name, &self.before, &after, is_journal_replayed);
            self.site.note(&format!("# {}: {allowance:?}", hub.name))?;
        }
        Ok(())
    }

    async fn damage_while_running(&mut self) -> Result<()> {
        let address = self.site.start().await?;
        for Patient { hub, .. } in &mut self.hubs {
            hub.publish(address, 1).await?;
        }
        self.site.signal("STOP")?;
        self.damage()?;
        self.site.signal("CONT")?;
        for patient in &mut self.hubs {
            let name = patient.hub.name;
            let first = patient.hub.published + 1;
            patient.hub.publish(address, 2).await?;
            if deletes_newest_segment(self.case, name) {
                patient.allowance.add_unlinked(first..=first + 1);
            }
            // Whatever this answers, it lets the hub find the damage.
            let path = format!("subscriptions/{SUBSCRIPTION}/messages?state=waiting");
            Request::new("GET", name, &path).attempt(address).await;
            let (missing, is_complete) = patient.checks(address).history().await?;
            ensure!(missing == 0 || !is_complete, "history has a silent gap");
        }
        self.site.stop().await?;
        let stopped = self.site.snapshot()?;
        for Patient { hub, allowance, .. } in &mut self.hubs {
            allowance.on_stop(hub.name, &stopped);
        }
        Ok(())
    }

    /// Returns true if `log verify` finds nothing.
    async fn verify_damage(&self) -> Result<bool> {
        use HubFile::{Meta, NewestSegment, SealedSegment};
        let output = self.site.run(&["verify"]).await?;
        let has_frames = matches!(
            self.case.target,
            Target::Hub(_, Meta | SealedSegment | NewestSegment)
        );
        if has_frames && self.case.moment == Moment::Stopped && self.case.injury != Injury::Delete {
            expect_code(&output, 1).context("verify")?;
        }
        if matches!(self.case.target, Target::Hub(_, HubFile::Definitions)) {
            expect_code(&output, 0).context("verify")?;
        }
        ensure!(output.code <= 1, "verify exits with {}", output.code);
        Ok(output.code == 0)
    }

    /// Starts the gateway without a repair. Returns its address if none is needed, and otherwise stops it.
    async fn start_damaged(&mut self, is_verified: bool) -> Result<Option<SocketAddr>> {
        let Ok(address) = self.site.start().await else {
            let code = self.site.exit_code().await?;
            ensure!(matches!(code, Some(1 | 2)), "the start ends with {code:?}");
            ensure!(!is_verified, "verify passes, but the start fails");
            let is_shared = matches!(self.case.target, Target::Shared(_));
            ensure!(is_shared, "the file of one hub stops the gateway");
            return Ok(None);
        };
        let (status, health) = self.site.health().await?;
        if is_verified {
            let is_served = status == 200 && !health.contains("damagedHubs");
            ensure!(is_served, "verify passes, but health says {health}");
            return Ok(Some(address));
        }
        let body: serde_json::Value = serde_json::from_str(&health).unwrap_or_default();
        let closed = body["damagedHubs"].as_array().cloned().unwrap_or_default();
        let is_reported = closed.is_empty() || body["status"] == "damaged";
        ensure!(status == 200 && is_reported, "health is {status} {health}");
        for patient in &mut self.hubs {
            let name = patient.hub.name;
            if closed.contains(&name.into()) {
                ensure!(may_affect(self.case, name), "the intact {name} is closed");
                let is_unneeded = patient.allowance.is_unneeded;
                ensure!(!is_unneeded, "damage before the checkpoint closes {name}");
                continue;
            }
            let mut checks = patient.checks(address);
            let has_session = checks.session().await?;
            ensure!(
                has_session || is_secret(self.case),
                "a session has ended in {name}, which is served"
            );
            let (missing, is_complete) = checks.history().await?;
            let is_cut = patient.allowance.has_hole && has_cut_tail(&self.site);
            let is_told = !is_complete || is_cut;
            ensure!(missing == 0 || is_told, "history has a silent gap");
        }
        self.site.stop().await?;
        Ok(None)
    }

    /// Repairs the data directory. No hub may be refused, because only one file is damaged.
    async fn repair(&mut self) -> Result<()> {
        let damaged = self.site.snapshot()?;
        let plan = self.site.run(&["repair", "--dry-run"]).await?;
        let mut changed = damaged.differences(&self.site.snapshot()?);
        changed.retain(|file| file != Path::new("lock"));
        ensure!(changed.is_empty(), "the dry run changes {changed:?}");
        for patient in &mut self.hubs {
            let name = patient.hub.name;
            patient.is_repaired = plan.says(name, "would be repaired");
            ensure!(!plan.says(name, "can't be repaired"), "it refuses {name}");
            if !patient.is_repaired {
                ensure!(plan.says(name, "not damaged"), "no verdict on {name}");
                continue;
            }
            ensure!(may_affect(self.case, name), "it takes the intact {name}");
            let has_warned = plan.text.contains("may repeat") && plan.text.contains("may return");
            let has_hole = patient.allowance.has_hole;
            ensure!(has_warned || !has_hole, "it does not warn of repeats");
        }
        for _ in 0..REPAIR_KILLS {
            let changes = self.random.random_range(1..=REPAIR_CHANGES_MAX);
            let is_killed = self.site.run_and_kill(&["repair"], changes).await?;
            if !is_killed {
                break;
            }
            self.killed_repairs += 1;
        }
        expect_code(&self.site.run(&["repair"]).await?, 0)
    }

    async fn start_repaired(&mut self) -> Result<SocketAddr> {
        expect_code(&self.site.run(&["verify"]).await?, 0).context("verify")?;
        self.site.start().await
    }

    /// Checks all that the hubs have. Returns the worst outcome, and a description of the losses.
    async fn check_hubs(&mut self, address: SocketAddr) -> Result<(Outcome, String)> {
        let mut worst = Outcome::Intact;
        let mut details = Vec::new();
        for patient in &mut self.hubs {
            let name = patient.hub.name;
            let is_repaired = patient.is_repaired;
            let mut checks = patient.checks(address);
            let context = format!("{name}, {}repaired", if is_repaired { "" } else { "not " });
            let has_session = checks.session().await.context(context.clone())?;
            let losses = checks.all().await.context(context)?;
            let has_losses = losses != Losses::default();
            let is_replaced = is_secret(self.case) && is_reported(&self.site, &["secret"]);
            let is_cut = patient.allowance.has_hole && has_cut_tail(&self.site);
            let has_orphans =
                self.case.moment == Moment::PowerCut && deletes_newest_segment(self.case, name);
            let outcome = match (is_repaired, has_losses) {
                (true, true) if has_orphans => Outcome::JournalUnused,
                (true, true) => Outcome::RepairedWithLoss,
                (true, false) => Outcome::Repaired,
                (false, false) if has_session => Outcome::Intact,
                (false, false) if is_replaced => Outcome::Replaced,
                (false, false) => bail!("a session of {name} has ended without a reason"),
                (false, true) if self.case.moment != Moment::PowerCut => {
                    bail!("{name} is not repaired, but has {losses:?}")
                }
                (false, true) if is_cut => Outcome::CutTail,
                (false, true) => bail!("{name} has silent {losses:?}"),
            };
            worst = worst.max(outcome);
            details.extend(has_losses.then(|| format!("{name} has {losses:?}")));
        }
        let (status, health) = self.site.health().await?;
        let is_well = status == 200 && !health.contains("damaged") && !health.contains("degraded");
        ensure!(is_well, "in the end, health is {status} {health}");
        Ok((worst, details.join("; ")))
    }

    /// Clients trust the certificate, so it must be the old one unless the log says otherwise.
    fn check_certificate(&self) -> Result<Outcome> {
        let certificate = std::fs::read(self.site.data().join(CERTIFICATE))?;
        if certificate == self.before.bytes(Path::new(CERTIFICATE)) {
            return Ok(Outcome::Intact);
        }
        let is_told = is_reported(&self.site, &["self-signed.pem"]);
        ensure!(is_told, "the certificate has changed without a warning");
        Ok(Outcome::Replaced)
    }
}

/// Returns true if the damaged file may have data of this hub.
fn may_affect(case: Case, hub: &str) -> bool {
    match case.target {
        Target::Hub(damaged, _) => damaged == hub,
        Target::Shared(file) => file.starts_with("journal") && case.moment == Moment::PowerCut,
    }
}

fn deletes_newest_segment(case: Case, hub: &'static str) -> bool {
    case.target == Target::Hub(hub, HubFile::NewestSegment) && case.injury == Injury::Delete
}

fn is_secret(case: Case) -> bool {
    case.target == Target::Shared("reconnection-secret")
}

fn has_cut_tail(site: &Site) -> bool {
    is_reported(site, &["cut off", "bytes="])
}

/// Returns true if the gateway or a command has written a line with all these texts.
fn is_reported(site: &Site, texts: &[&str]) -> bool {
    let log = site.log().text();
    let mut lines = log.lines().filter(|line| !line.starts_with('#'));
    lines.any(|line| texts.iter().all(|text| line.contains(text)))
}

fn expect_code(output: &CommandOutput, code: i32) -> Result<()> {
    let CommandOutput { code: actual, text } = output;
    let last_line = text.lines().last().unwrap_or_default();
    ensure!(*actual == code, "exit code {actual}: {last_line}");
    Ok(())
}
