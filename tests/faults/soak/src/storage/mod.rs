//! The storage-fault campaign: damages one stored file after a kill or a stop, and checks that no message is
//! lost silently.
//!
//! A *scenario* fills two hubs over several restarts, and takes backups on the way. Each hub has a publisher,
//! a subscriber that reads, one that stays away, and a durable subscription whose worker lags behind. A *case*
//! damages one file, starts the gateway, resumes all sessions and publishes more. The subscribers acknowledge no
//! message after the damage, so the gateway has to detect a loss without their help.
//!
//! A case passes if the checker accepts the history, and either all sessions go on or the gateway logs why
//! they don't. A session that has ended must stay ended after another restart, and damage to one hub must not
//! affect the other. The history of a hub that goes on must be complete. Its worker must get every message, unless
//! the gateway reports a loss, and a purge counts exactly the messages that never arrive.
//!
//! Both subscriptions have pages. The first hub's log is trimmed, in most scenarios every few records. The second
//! hub's subscription starts with messages that were published before its creation.

pub(crate) mod client;
mod damage;
mod history;
mod subscription;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_checker::{Event, History, check};
use oncewire_harness::gateway::GatewayLog;
use oncewire_harness::nats::Nats;
use oncewire_harness::recorder::quiesced;
use oncewire_harness::token::Token;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::gateway::{Gateway, GatewayCommand, allow_errors_of_damage};
use client::{Client, GROUP, Interrupted};
pub use damage::Damage;
pub(crate) use damage::{copy_directory, files};
use subscription::Worker;

const HUBS: [&str; 2] = ["alpha", "bravo"];
/// On disk, this many cases start from copies of one scenario. On NATS each case has its own.
const DISK_CASES_PER_SCENARIO: u64 = 25;
/// On disk, one in this many scenarios writes enough for checkpoints, a trim and a second segment.
const LONG_SCENARIO_INTERVAL: u64 = 4;
/// The size of a long scenario's log, in messages of [`PADDING_BYTES`].
const PADDING_MESSAGES: u64 = 150;
const PADDING_BYTES: usize = 1_000_000;
/// The number of each hub's first messages. It is more than its worker takes before the damage.
const LAG_MESSAGES: u64 = 25;
const NATS_SERVERS: usize = 3;
/// A hub that has neither served nor ended its sessions after this long is unavailable.
const HUB_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The store whose files are damaged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The gateway's data directory.
    Disk,
    /// The store of one of three NATS servers.
    Nats,
}

/// The result of a case that passed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// Every session and every worker got every message.
    Survived,
    /// Every session got every message, but a subscription reported lost messages, and gave them up.
    JobsLost,
    /// Sessions were closed with 1008, and the gateway logged the reason.
    SessionsEnded,
    /// On NATS only: a hub was not served within the timeout, and the gateway logged the reason.
    Unavailable,
    /// The gateway exited with an error instead of starting.
    StartRefused,
}

/// The results of a campaign.
#[derive(Debug, Default)]
pub struct Summary {
    /// The number of cases that passed.
    pub passed: BTreeMap<(Damage, Outcome), u64>,
    /// The number of cases that failed.
    pub failed: u64,
}

impl Summary {
    /// Returns the number of cases with this outcome.
    pub fn count(&self, outcome: Outcome) -> u64 {
        self.passed
            .iter()
            .filter(|((_, other), _)| *other == outcome)
            .map(|(_, count)| count)
            .sum()
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for ((damage, outcome), count) in &self.passed {
            writeln!(f, "{count:>6}  {damage:?}: {outcome:?}")?;
        }
        write!(
            f,
            "{} passed, {} failed",
            self.passed.values().sum::<u64>(),
            self.failed
        )
    }
}

/// Runs the cases with the given seeds, and calls `report` with a description of each.
///
/// A seed decides the scenario, the file and the damage. It does not decide the file's bytes, so a case may
/// not repeat exactly.
///
/// # Errors
/// A scenario can't be set up. A case that fails is counted in the summary instead.
pub async fn run(
    binary: &Path,
    target: Target,
    seeds: std::ops::Range<u64>,
    mut report: impl FnMut(&str),
) -> Result<Summary> {
    let cases_per_scenario = if target == Target::Disk {
        DISK_CASES_PER_SCENARIO
    } else {
        1
    };
    let damages: &[Damage] = match target {
        // The `damage` campaign has the other kinds.
        Target::Disk => &[Damage::Extended, Damage::OlderCopy],
        Target::Nats => &Damage::ALL,
    };
    let mut summary = Summary::default();
    let mut current = None;
    for seed in seeds {
        let number = seed / cases_per_scenario;
        let mut scenario = match current
            .take()
            .filter(|scenario: &Scenario| scenario.number == number)
        {
            Some(scenario) => scenario,
            None => Scenario::prepare(binary, target, number)
                .await
                .with_context(|| format!("seed {seed}"))?,
        };
        let damage = damages[seed as usize % damages.len()];
        let mut random = SmallRng::seed_from_u64(seed);
        let (file, description) = scenario.damage(damage, &mut random)?;
        let case = format!(
            "seed {seed}: {} {description} after {}",
            file.display(),
            scenario.ending
        );
        match scenario.run_case(&file, &mut random).await {
            Ok(outcome) => {
                *summary.passed.entry((damage, outcome)).or_default() += 1;
                let alarm = scenario
                    .last_problem()
                    .map(|line| format!("\n    {line}"))
                    .unwrap_or_default();
                report(&format!("{case}: {outcome:?}{alarm}"));
            }
            Err(error) => {
                summary.failed += 1;
                report(&format!(
                    "{case}: FAILED: {error:#}\nthe gateway's log:\n{}",
                    scenario.gateway.log().text()
                ));
            }
        }
        current = Some(scenario);
    }
    Ok(summary)
}

/// Stored data, and the clients that depend on it.
struct Scenario {
    number: u64,
    gateway: Gateway,
    /// The servers, and the index of the one whose store is damaged.
    nats: Option<(Nats, usize)>,
    /// The directory that is damaged.
    store: PathBuf,
    /// Copies of `store`, oldest first. The last one is its final state.
    backups: Vec<PathBuf>,
    hubs: Vec<Hub>,
    events: Vec<Event>,
    ending: String,
    directory: TempDir,
}

impl Scenario {
    async fn prepare(binary: &Path, target: Target, number: u64) -> Result<Self> {
        let mut random = SmallRng::seed_from_u64(!number);
        let is_long =
            target == Target::Disk && number % LONG_SCENARIO_INTERVAL == LONG_SCENARIO_INTERVAL - 1;
        // Frequent trims would leave a long scenario without a second segment.
        let trimmed_hub = (!is_long).then_some(HUBS[0]);
        let mut scenario = Self::start(binary, target, number, trimmed_hub, &mut random).await?;
        for run in 0..random.random_range(1..=3) {
            if run > 0 {
                scenario.end_gateway(random.random()).await?;
                scenario.back_up()?;
                scenario.gateway.restart().await?;
            }
            scenario.publish(&mut random).await?;
            scenario.back_up()?;
            if is_long && run == 0 {
                for index in 0..PADDING_MESSAGES {
                    scenario.hubs[0]
                        .publisher
                        .pad_log(u64::from(u32::MAX) + index, PADDING_BYTES)
                        .await?;
                }
                scenario.publish(&mut random).await?;
                scenario.back_up()?;
            }
            scenario.publish(&mut random).await?;
        }
        scenario.end().await?;
        scenario.back_up()?;
        Ok(scenario)
    }

    async fn start(
        binary: &Path,
        target: Target,
        number: u64,
        trimmed_hub: Option<&'static str>,
        random: &mut SmallRng,
    ) -> Result<Self> {
        let directory = TempDir::with_prefix("oncewire-storage-")?;
        let mut store = directory.path().join("data");
        let mut command = GatewayCommand::on_disk(binary, &store, "sync");
        let mut nats = None;
        if target == Target::Nats {
            let servers = Nats::start(NATS_SERVERS)?;
            let victim = random.random_range(0..NATS_SERVERS);
            command.arguments = vec![
                "--store=nats".to_owned(),
                "--node-name=gateway".to_owned(),
                format!("--nats-url={}", servers.urls().join(",")),
                format!("--nats-monitor-url={}", servers.monitor_urls().join(",")),
            ];
            store = servers.data_directory(victim);
            nats = Some((servers, victim));
        }
        // The absent subscribers must not expire on a slow machine.
        let configuration = directory.path().join("oncewire.toml");
        fs::write(
            &configuration,
            format!(
                "session_retention_seconds = 3600\n{}",
                history::configuration()
            ),
        )?;
        command
            .arguments
            .push(format!("--config={}", configuration.display()));
        let log = GatewayLog::at(&directory.path().join("log"))?;
        let gateway = Gateway::start_with(command, log, trimmed_hub).await?;
        let mut hubs = Vec::new();
        let mut events = Vec::new();
        for name in HUBS {
            hubs.push(Hub::open(&gateway, name, &mut events).await?);
        }
        let backups = Vec::new();
        let ending = String::new();
        Ok(Self {
            number,
            gateway,
            nats,
            store,
            backups,
            hubs,
            events,
            ending,
            directory,
        })
    }

    async fn publish(&mut self, random: &mut SmallRng) -> Result<()> {
        for hub in &mut self.hubs {
            let count = random.random_range(1..12);
            let outcome = hub
                .exchange(&self.gateway, count, false, &mut self.events)
                .await?;
            ensure!(
                outcome == Outcome::Survived,
                "{outcome:?} without any damage"
            );
            if random.random() {
                hub.reader.acknowledge(&mut self.events).await;
            }
            if random.random() {
                hub.worker
                    .work(
                        self.gateway.address(),
                        random.random_range(0..4),
                        hub.published,
                    )
                    .await?;
                ensure!(hub.worker.purged == 0, "jobs are lost without any damage");
            }
        }
        Ok(())
    }

    fn back_up(&mut self) -> Result<()> {
        let backup = self
            .directory
            .path()
            .join(format!("backup-{}", self.backups.len()));
        copy_directory(&self.store, &backup)?;
        self.backups.push(backup);
        Ok(())
    }

    async fn end_gateway(&mut self, is_kill: bool) -> Result<()> {
        if is_kill {
            self.gateway.kill().await?;
        }
        // A gateway that stops waits for the close frames of its clients.
        self.hubs
            .iter_mut()
            .flat_map(Hub::clients)
            .for_each(|client| client.disconnect(&mut self.events));
        if is_kill {
            Ok(())
        } else {
            self.gateway.stop().await
        }
    }

    /// Ends the process that owns the store. On NATS, half of the scenarios also end the gateway and the
    /// other servers.
    async fn end(&mut self) -> Result<()> {
        // Together with the five kinds of damage, 30 cases on NATS cover every combination.
        let is_kill = self.number % 3 != 2;
        let ends_all = self.nats.is_none() || self.number.is_multiple_of(2);
        if ends_all {
            self.end_gateway(is_kill).await?;
        }
        if let Some((nats, victim)) = &mut self.nats {
            for index in (0..NATS_SERVERS).filter(|index| ends_all || index == victim) {
                if is_kill {
                    nats.kill(index)
                } else {
                    nats.stop(index)?
                }
            }
        }
        let scope = if ends_all {
            ""
        } else {
            " of that server alone"
        };
        self.ending = format!("a {}{scope}", if is_kill { "kill" } else { "stop" });
        Ok(())
    }

    /// Puts the store into its final state, and damages one file. Returns the file and a description.
    fn damage(&self, damage: Damage, random: &mut SmallRng) -> Result<(PathBuf, String)> {
        if self.nats.is_none() {
            copy_directory(self.backups.last().context("no backup")?, &self.store)?;
        }
        let all = files(&self.store)?;
        let of_hubs: Vec<_> = all
            .iter()
            .filter(|file| hub_of(file).is_some())
            .cloned()
            .collect();
        let of_pages: Vec<_> = all.iter().filter(|file| has_pages(file)).cloned().collect();
        ensure!(!of_pages.is_empty(), "the scenario has no page");
        let pools = [&all, &of_hubs, &of_pages];
        for _ in 0..1000 {
            let pool = pools[random.random_range(0..pools.len())];
            let file = pool.choose(random).context("no files")?;
            if let Some(description) = damage.apply(&self.store, file, &self.backups, random)? {
                return Ok((file.clone(), description));
            }
        }
        bail!("no file can be {damage:?}")
    }

    /// Restarts the stopped processes, runs the case, and validates the result.
    async fn run_case(&mut self, file: &Path, random: &mut SmallRng) -> Result<Outcome> {
        self.gateway.log().clear()?;
        allow_errors_of_damage(self.gateway.log());
        self.restart_nats(random)?;
        let outcome = self.continue_history(file).await;
        if self.gateway.process_id().is_some() {
            self.gateway.kill().await?;
        }
        self.gateway.log().check()?;
        let outcome = outcome?;
        // A single gateway has the only copy, so its clients must not be left retrying.
        ensure!(
            outcome != Outcome::Unavailable || self.nats.is_some(),
            "a hub neither serves nor ends its sessions"
        );
        // Lost jobs are given up only once the health check has reported them.
        let is_silent = outcome > Outcome::JobsLost && self.last_problem().is_none();
        ensure!(!is_silent, "{outcome:?}, and the operator was not told");
        Ok(outcome)
    }

    fn restart_nats(&mut self, random: &mut SmallRng) -> Result<()> {
        let Some((nats, victim)) = &mut self.nats else {
            return Ok(());
        };
        for index in 0..NATS_SERVERS {
            if nats.pid(index).is_none() {
                nats.restart(index)?;
            }
        }
        // A damaged follower is harmless until it leads, so most cases ask for that. NATS may refuse.
        let moves_leaders = random.random_ratio(3, 4);
        for stream in [
            "OW_CLUSTER",
            "OW_KEYS",
            "OW_CHECKPOINTS",
            "OW_PAGES",
            "OW_H_alpha",
            "OW_H_bravo",
        ] {
            if nats.leader_of(stream)? != *victim && moves_leaders {
                let placement = format!(r#"{{"placement":{{"preferred":"n{victim}"}}}}"#);
                nats.request(
                    &format!("$JS.API.STREAM.LEADER.STEPDOWN.{stream}"),
                    &placement,
                )?;
            }
        }
        Ok(())
    }

    async fn continue_history(&mut self, file: &Path) -> Result<Outcome> {
        let mut events = self.events.clone();
        // Forks have no sockets, so a gateway that kept running sees the originals drop theirs.
        self.hubs
            .iter_mut()
            .flat_map(Hub::clients)
            .for_each(|client| client.disconnect(&mut events));
        let mut hubs: Vec<_> = self.hubs.iter().map(Hub::fork).collect();
        if self.gateway.process_id().is_none() && self.gateway.restart().await.is_err() {
            let code = self.gateway.exit_code().await?;
            ensure!(
                matches!(code, Some(1 | 2)),
                "the gateway ended with exit code {code:?}"
            );
            return Ok(Outcome::StartRefused);
        }
        let mut worst = Outcome::Survived;
        let mut ended = Vec::new();
        for (index, hub) in hubs.iter_mut().enumerate() {
            let outcome = hub.exchange(&self.gateway, 3, true, &mut events).await?;
            let outcome = timeout(HUB_TIMEOUT, hub.check(self.gateway.address(), outcome))
                .await
                .context("the history or the subscription is not served")??;
            let is_bystander = hub_of(file).is_some_and(|damaged| damaged != hub.name);
            ensure!(
                outcome == Outcome::Survived || !is_bystander,
                "{outcome:?} in the intact hub {}",
                hub.name
            );
            if outcome > Outcome::JobsLost {
                hub.clients()
                    .for_each(|client| client.disconnect(&mut events));
            }
            ended.extend((outcome == Outcome::SessionsEnded).then_some(index));
            worst = worst.max(outcome);
        }
        events.push(quiesced(None));
        validate_history(events, worst)?;
        if !ended.is_empty() {
            self.gateway.kill().await?;
            self.gateway.restart().await?;
        }
        for index in ended {
            let outcome = self.hubs[index]
                .fork()
                .exchange(&self.gateway, 1, true, &mut Vec::new())
                .await?;
            ensure!(
                outcome == Outcome::SessionsEnded,
                "sessions had ended, but after a restart: {outcome:?}"
            );
        }
        Ok(worst)
    }

    /// Returns the gateway's last error of this case, or else its last warning.
    fn last_problem(&self) -> Option<String> {
        let log = self.gateway.log().text();
        // Any restart of a NATS server causes that warning, so it says nothing about the damage.
        let lines = log.lines().filter(|line| !line.contains("reconnecting"));
        let find = |sign: &str| {
            lines
                .clone()
                .rfind(|line| line.contains(sign))
                .map(str::to_owned)
        };
        ["ERROR", "WARN"]
            .into_iter()
            .find_map(find)
            .or_else(|| find("oncewire: "))
    }
}

fn validate_history(events: Vec<Event>, outcome: Outcome) -> Result<()> {
    let mut history = History::new();
    let recorder = history.recorder("campaign");
    for event in events {
        history.push(recorder, event);
    }
    let verdict = check(&history);
    if let Some(violation) = verdict.violations.first() {
        bail!("{:?}, first {violation}", verdict.violation_counts);
    }
    ensure!(verdict.is_ok(), "{verdict}");
    ensure!(
        outcome > Outcome::JobsLost || verdict.statistics.must_arrive > 0,
        "nothing had to arrive"
    );
    Ok(())
}

/// Returns the hub that a stored file belongs to.
fn hub_of(file: &Path) -> Option<&'static str> {
    HUBS.into_iter()
        .find(|hub| file.to_string_lossy().contains(hub))
}

/// Returns true if a stored file is a page on disk, or has messages of the NATS stream for pages.
fn has_pages(file: &Path) -> bool {
    file.parent().is_some_and(|directory| {
        directory.ends_with("pages") || directory.ends_with("OW_PAGES/msgs")
    })
}

/// The clients of one hub.
struct Hub {
    name: &'static str,
    publisher: Client,
    reader: Client,
    absent: Client,
    worker: Worker,
    /// The number of the last message that was acknowledged.
    published: u64,
    /// The position before the first message.
    start: String,
}

impl Hub {
    async fn open(gateway: &Gateway, name: &'static str, events: &mut Vec<Event>) -> Result<Self> {
        let mut open = async |user, groups: &[&str]| {
            let token = Token::user(user).groups(groups);
            let url = token.client_url(gateway.address(), name);
            Client::open(gateway.address(), name, url, !groups.is_empty(), events).await
        };
        let publisher = open("publisher", &[]).await?;
        let reader = open("reader", &[GROUP]).await?;
        let mut absent = open("absent", &[GROUP]).await?;
        absent.disconnect(events);
        let start = history::end_position(gateway.address(), name).await?;
        let mut hub = Self {
            name,
            publisher,
            reader,
            absent,
            worker: Worker::new(name),
            published: 0,
            start,
        };
        // Only the second hub retains its log, so only there can a subscription start in the past.
        let starts_in_past = name == HUBS[1];
        if !starts_in_past {
            hub.worker.subscribe(gateway.address(), 0).await?;
        }
        let outcome = hub.exchange(gateway, LAG_MESSAGES, false, events).await?;
        ensure!(
            outcome == Outcome::Survived,
            "{outcome:?} without any damage"
        );
        if starts_in_past {
            timeout(
                HUB_TIMEOUT,
                hub.worker.subscribe(gateway.address(), hub.published),
            )
            .await
            .context("the subscription lacks earlier messages")??;
        }
        Ok(hub)
    }

    /// Checks the history and the subscription, given the outcome for the sessions. Returns the hub's outcome.
    async fn check(&mut self, address: SocketAddr, outcome: Outcome) -> Result<Outcome> {
        if outcome == Outcome::Survived {
            self.check_history(address).await?;
            if self.worker.drain(address, self.published).await? > 0 {
                return Ok(Outcome::JobsLost);
            }
        } else if outcome == Outcome::SessionsEnded {
            self.check_history_or_refusal(address).await?;
            self.worker
                .check_whole_or_gone(address, self.published)
                .await?;
        }
        Ok(outcome)
    }

    fn fork(&self) -> Self {
        let [publisher, reader, absent] =
            [&self.publisher, &self.reader, &self.absent].map(Client::fork);
        Self {
            publisher,
            reader,
            absent,
            worker: self.worker.clone(),
            start: self.start.clone(),
            ..*self
        }
    }

    fn clients(&mut self) -> impl Iterator<Item = &mut Client> {
        [&mut self.publisher, &mut self.reader, &mut self.absent].into_iter()
    }

    /// Repeats the last publish, publishes `count` more, and reads them. Retries until the sessions end or
    /// time runs out.
    async fn exchange(
        &mut self,
        gateway: &Gateway,
        count: u64,
        includes_absent: bool,
        events: &mut Vec<Event>,
    ) -> Result<Outcome> {
        let address = gateway.address();
        let last = self.published + count;
        let mut attempt = async || {
            self.publisher.resume(address, events).await?;
            self.reader.resume(address, events).await?;
            for number in self.published.max(1)..=last {
                self.publisher.publish(number, events).await?;
                self.published = number;
            }
            self.reader.receive_until(last, events).await?;
            if includes_absent {
                self.absent.resume(address, events).await?;
                self.absent.receive_until(last, events).await?;
            }
            anyhow::Ok(())
        };
        let retried = async {
            loop {
                match attempt().await.map_err(anyhow::Error::downcast) {
                    Ok(()) => return Ok(Outcome::Survived),
                    Err(Ok(Interrupted::Ended)) => return Ok(Outcome::SessionsEnded),
                    Err(Ok(Interrupted::Retry(_))) => sleep(RETRY_PAUSE).await,
                    Err(Err(error)) => return Err(error),
                }
            }
        };
        timeout(HUB_TIMEOUT, retried)
            .await
            .unwrap_or(Ok(Outcome::Unavailable))
    }
}
