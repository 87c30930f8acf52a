//! Kills real gateways at random moments under load, and validates the clients' history with the checker.
//!
//! The gateway's binary is killed with SIGKILL, or occasionally stopped with SIGTERM, and restarted on the
//! same data. The clients are those of the protocol crate, configured to behave like the official ones. Each
//! must keep one session across all restarts. The simulation uses the same checker.

pub mod cluster;
pub mod damage;
pub mod storage;

mod connection;
mod dial;
mod fast_load;
mod features;
mod gateway;
mod ledger;
mod peer;
mod rest;
mod slow_ack;

use std::cell::RefCell;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use oncewire_checker::{History, Verdict, ViolationKind, check};
use oncewire_harness::hang_timeout;
use oncewire_harness::recorder::quiesced;
use oncewire_harness::token::Token;
use oncewire_proxy::{Action, Proxy, RandomFaults};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::Instant;

pub use connection::Counts;
use connection::{COMMON_GROUP, ClientSpec, RunContext, Stage};
use fast_load::FAST_HUB;
pub use fast_load::FastLoad;
use features::{FEATURE_HUBS, FeatureRun};
pub use features::{FeatureCounts, FeatureLoad};
pub use gateway::{Gateway, GatewayCommand, allow_errors_of_damage, send_signal};
use ledger::{Ledger, Termination};
pub use ledger::{RedeliveryCounts, RedeliveryStats};
use peer::{Peer, PeerConfig};
pub use rest::Request;
pub use slow_ack::{SlowAckReport, SlowAckScenario};

/// The hub of the clients that make random requests.
const HUB: &str = "soak";
/// The maximum delay before a starting gateway is killed, in milliseconds.
const START_MS_MAX: u64 = 150;
/// The share of starts that are killed too, per thousand.
const KILL_AT_START_PERMILLE: u32 = 200;
/// The timeout for the clients to finish after the last fault.
const HEAL_TIMEOUT: Duration = Duration::from_secs(600);

/// One round of a soak.
#[derive(Debug, Clone)]
pub struct Round {
    /// The number of kills.
    pub kills: u32,
    /// The share of terminations that use SIGTERM, per thousand. They do not count as kills.
    pub stops_permille: u32,
    /// The minimum time between two terminations.
    pub run_min: Duration,
    /// The maximum random time added to `run_min`.
    pub run_jitter: Duration,
    /// The number of clients that make random requests.
    pub clients: usize,
    /// The maximum pause between two requests of such a client, in milliseconds.
    pub pause_ms_max: u64,
    /// The minimum number of completed requests between two kills and after the last, so that each kill
    /// interrupts work.
    pub outcomes_min: u64,
    /// The high-rate load, if any. The gateway must be started with its [`FastLoad::configuration`].
    pub fast: Option<FastLoad>,
    /// The load of REST calls, events and exactly-once features, if any. The gateway must be started with its
    /// [`FeatureLoad::configuration`].
    pub features: Option<FeatureLoad>,
    /// The seed for faults, pauses and the clients' actions. Process scheduling keeps runs from being
    /// reproducible.
    pub seed: u64,
}

impl Default for Round {
    fn default() -> Self {
        Self {
            kills: 0,
            stops_permille: 0,
            run_min: Duration::ZERO,
            run_jitter: Duration::from_millis(300),
            clients: 6,
            pause_ms_max: 12,
            outcomes_min: 30,
            fast: None,
            features: None,
            seed: 0,
        }
    }
}

/// The results of a round.
pub struct Report {
    /// The checker's verdict.
    pub verdict: Verdict,
    /// The clients' history.
    pub history: History,
    /// The clients' counters.
    pub counts: Counts,
    /// The number of kills, including those during a start.
    pub kills: u32,
    /// The number of stops with SIGTERM.
    pub stops: u32,
    /// The number of faults that the proxy triggered.
    pub cuts: u64,
    /// The redeliveries to the high-rate subscribers, if the round had any such subscribers.
    pub redelivered: Option<RedeliveryStats>,
    /// The outbox limit of the high-rate subscribers, in messages.
    pub fast_outbox_limit: u64,
    /// The counts of the feature load, whose oracle has passed.
    pub features: FeatureCounts,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            kills,
            stops,
            cuts,
            verdict,
            ..
        } = self;
        let Counts {
            published,
            delivered,
            resumed,
            duplicates,
            ..
        } = self.counts;
        let [lost, duplicated] =
            [ViolationKind::Lost, ViolationKind::Duplicated].map(|kind| verdict.count(kind));
        write!(
            f,
            "{kills} kills, {stops} stops, {cuts} cuts, {published} requests, {delivered} deliveries, {resumed} resumes, \
             {duplicates} duplicates; {lost} lost, {duplicated} duplicated\n{}",
            self.features
        )?;
        match &self.redelivered {
            Some(redelivered) => {
                write!(f, "\noutboxes of {}: {redelivered}", self.fast_outbox_limit)
            }
            None => Ok(()),
        }
    }
}

/// Runs one round on a running gateway, and leaves it running.
///
/// # Errors
/// Fails if a client fails, for example by losing its session, if the feature load finds a violation, if the
/// delivery audit does not balance, or if the gateway panics, logs an ERROR, or does not start or stop properly.
/// Other violations are in the report's verdict.
pub async fn run(gateway: &mut Gateway, round: &Round) -> Result<Report> {
    let report = LocalSet::new().run_until(run_local(gateway, round)).await;
    // A fault in the log comes first, because it may be the cause of a client's failure.
    gateway.log().check()?;
    report
}

async fn run_local(gateway: &mut Gateway, round: &Round) -> Result<Report> {
    let mut random = SmallRng::seed_from_u64(round.seed);
    let proxy = Proxy::start(
        SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        gateway.address(),
    )
    .await?;
    proxy.set_random(Some(RandomFaults {
        seed: round.seed,
        bytes_min: 500,
        bytes_max: 60_000,
        connections_max: u64::MAX,
        actions: vec![Action::CutRst, Action::CutFin],
    }));
    let (stage, watched) = watch::channel(Stage::Faulty);
    let mut history = History::new();
    let recorder = history.recorder("soak");
    let shared = RunContext {
        history: Rc::new(RefCell::new(history)),
        recorder,
        counts: Rc::default(),
        stage: watched,
    };
    let ledger: Rc<RefCell<Ledger>> = Rc::default();
    let mut clients = JoinSet::new();
    let manner = PeerConfig {
        pause_ms_max: round.pause_ms_max,
        padding_bytes_max: 400,
        silence_ms_max: None,
    };
    for index in 0..round.clients {
        let address = if index % 2 == 0 {
            gateway.address()
        } else {
            proxy.address()
        };
        let place = client_spec(
            gateway,
            HUB,
            format!("c{index}"),
            vec![COMMON_GROUP],
            address,
            round.clients,
        );
        clients.spawn_local(
            Peer::new(index, place, shared.clone(), manner, random.random()).run(drop),
        );
    }
    if let Some(fast) = round.fast {
        let all = fast.clients();
        let count = all.len();
        for (client, name, groups) in all {
            let place = client_spec(gateway, FAST_HUB, name, groups, gateway.address(), count);
            let shared = shared.clone();
            let ledger = Rc::clone(&ledger);
            clients.spawn_local(fast_load::run(
                client,
                fast,
                place,
                shared,
                ledger,
                random.random(),
            ));
        }
    }
    let feature_counts: Rc<RefCell<FeatureCounts>> = Rc::default();
    if let Some(features) = round.features.clone() {
        let run = FeatureRun {
            address: gateway.address(),
            gateways: vec![gateway.address()],
            pause_ms_max: round.pause_ms_max,
            seed: round.seed,
            stage: shared.stage.clone(),
        };
        clients.spawn_local(features.run(run, Rc::clone(&feature_counts)));
    }
    let (kills, stops) = tokio::select! {
        ended = inject_faults(gateway, round, &mut random, &shared.counts, &ledger) => ended?,
        ended = clients.join_next() => return Err(early_exit_error(ended)),
    };
    proxy.set_random(None);
    let cuts = proxy.report().faults;
    proxy.inject_all(Action::CutRst);
    stage.send_replace(Stage::Heal);
    tokio::time::timeout(hang_timeout(HEAL_TIMEOUT), async {
        while let Some(ended) = clients.join_next().await {
            ended??;
        }
        anyhow::Ok(())
    })
    .await
    .context("timed out waiting for the clients to finish")??;
    for hub in [HUB].into_iter().chain(round.fast.map(|_| FAST_HUB)) {
        rest::check_audit(gateway.address(), hub).await?;
    }
    // Each start renews the retention of sessions. Left alone, these would collect the messages of all later rounds.
    for hub in [HUB, FAST_HUB].into_iter().chain(FEATURE_HUBS) {
        rest::end_sessions(gateway.address(), hub).await?;
    }
    let mut history = shared.history.take();
    history.push(recorder, quiesced(None));
    Ok(Report {
        verdict: check(&history),
        history,
        counts: shared.counts.take(),
        kills,
        stops,
        cuts,
        redelivered: round.fast.map(|_| ledger.take().close()),
        fast_outbox_limit: round.fast.map_or(0, |fast| fast.outbox_limit()),
        features: feature_counts.take(),
    })
}

fn client_spec(
    gateway: &Gateway,
    hub: &'static str,
    name: String,
    groups: Vec<&'static str>,
    address: SocketAddr,
    clients: usize,
) -> ClientSpec {
    let token = Token::user(&name).groups(&groups);
    ClientSpec {
        url: token.client_url(gateway.address(), hub),
        name,
        hub,
        groups,
        address,
        clients,
    }
}

fn early_exit_error(ended: Option<Result<Result<()>, tokio::task::JoinError>>) -> anyhow::Error {
    match ended {
        Some(Ok(Err(error))) => error,
        Some(Err(error)) => error.into(),
        Some(Ok(Ok(()))) | None => anyhow::anyhow!("a client ended before it was told to"),
    }
}

/// Repeatedly kills or stops the gateway, and restarts it. Returns the numbers of kills and stops.
async fn inject_faults(
    gateway: &mut Gateway,
    round: &Round,
    random: &mut SmallRng,
    counts: &RefCell<Counts>,
    ledger: &RefCell<Ledger>,
) -> Result<(u32, u32)> {
    let mut kills = 0;
    let mut stops = 0;
    loop {
        let enough = counts.borrow().published + round.outcomes_min;
        while counts.borrow().published < enough {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        if kills == round.kills {
            return Ok((kills, stops));
        }
        tokio::time::sleep(round.run_min + round.run_jitter.mul_f64(random.random())).await;
        if random.random_ratio(round.stops_permille, 1000) {
            ledger
                .borrow_mut()
                .before_termination(Termination::Stopped, Instant::now());
            gateway.stop().await?;
            stops += 1;
        } else {
            ledger
                .borrow_mut()
                .before_termination(Termination::Killed, Instant::now());
            gateway.kill().await?;
            kills += 1;
        }
        ledger.borrow_mut().after_termination();
        while kills < round.kills && random.random_ratio(KILL_AT_START_PERMILLE, 1000) {
            let within = Duration::from_millis(random.random_range(0..START_MS_MAX));
            gateway.restart_and_kill_within(within).await?;
            ledger
                .borrow_mut()
                .before_termination(Termination::Killed, Instant::now());
            kills += 1;
        }
        gateway.restart().await?;
    }
}

/// Checks the report of a round.
///
/// # Errors
/// Fails if a guarantee was violated, or if the round exercised no deliveries or resumes.
pub fn check_report(report: &Report) -> Result<()> {
    if !report.verdict.is_ok() {
        bail!("{}\n{report}", report.verdict);
    }
    let statistics = &report.verdict.statistics;
    ensure!(
        statistics.must_arrive > 0,
        "the checker required no deliveries: {report}"
    );
    ensure!(
        report.kills == 0 || statistics.resumed > 0,
        "no session was resumed: {report}"
    );
    let Some(redelivered) = &report.redelivered else {
        return Ok(());
    };
    ensure!(
        redelivered.after_durable_ack == 0,
        "a restart redelivered messages with a durable ack: {report}"
    );
    // At most a third of the limit is unacknowledged. A kill can lose the ack floor of the third before that, and up to
    // a quarter may have had no floor yet.
    let most = redelivered
        .eager
        .max
        .max(redelivered.slow.max)
        .max(redelivered.stopped.max);
    ensure!(
        most <= report.fast_outbox_limit,
        "a restart redelivered more than the outbox limit: {report}"
    );
    Ok(())
}
