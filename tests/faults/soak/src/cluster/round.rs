//! One round: clients keep their sessions through a series of faults, and the checker validates their
//! history.
//!
//! After each fault the cluster must get healthy by itself, and each of our own clients must get an ack again.

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use futures_util::future::try_join_all;
use oncewire_checker::{Event, History, Note, Signal, check};
use oncewire_harness::recorder::quiesced;
use oncewire_harness::token::Token;
use oncewire_proxy::{Action, Proxy, RandomFaults};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep};

use super::faults::{Fault, FaultInjector, HUB, STREAM};
use super::official::{ALL_JOINED, OFFICIAL_CLIENTS, OfficialClient};
use super::processes::{Cluster, SIZE};
use super::progress::{POLL_INTERVAL, log_progress, wait_until};
use super::stats::Stats;
use crate::connection::{COMMON_GROUP, ClientEvent, ClientSpec, RunContext, SessionLost, Stage};
use crate::features::{FeatureCounts, FeatureLoad, FeatureRun};
use crate::peer::{Peer, PeerConfig};
use crate::rest::check_audit;

/// With 8 clients that pause up to a second, the log grows by 1.6 MB a minute: enough for checkpoints and
/// trims.
const PADDING_BYTES_MAX: usize = 4_000;
/// The time after which most of our clients leave a silent gateway. The others wait, as the official ones do.
const SILENCE_MS_MAX: u64 = 4_000;
/// The maximum number of bytes before a roaming client's socket is cut.
const ROAMING_BYTES_MAX: u64 = 150_000;
/// The roaming clients start to move this long before a fault.
const ROAMING_LEAD_TIME: Duration = Duration::from_millis(500);

/// The parameters of one round.
#[derive(Debug, Clone)]
pub struct Round<'a> {
    /// The faults, in their order.
    pub faults: &'a [Fault],
    /// The number of our own clients. Every second one roams: its sockets are cut repeatedly.
    pub clients: usize,
    /// The maximum pause between two requests of such a client, in milliseconds.
    pub pause_ms_max: u64,
    /// Adds the JavaScript client and both Python clients.
    pub has_official_clients: bool,
    /// The load of REST calls, events and exactly-once features, if any. The cluster must be started with its
    /// [`FeatureLoad::configuration`].
    pub features: Option<FeatureLoad>,
    /// The seed for the faults' victims and the clients' actions.
    pub seed: u64,
}

/// The events of one of our clients since the last fault began.
type EventLog = Rc<RefCell<Vec<(Instant, ClientEvent)>>>;

/// The state of a running round.
struct RoundRunner<'a> {
    round: &'a Round<'a>,
    cluster: &'a Cluster,
    stats: &'a mut Stats,
    own_clients: RunContext,
    official_clients: RunContext,
    stage: watch::Sender<Stage>,
    event_logs: Vec<EventLog>,
    feature_counts: Rc<RefCell<FeatureCounts>>,
    random: SmallRng,
}

impl Round<'_> {
    /// Runs the round and adds its results to `stats`. Returns its history and its outcome. The outcome is an
    /// error if the checker, the feature load or the audit finds a violation, a session is lost,
    /// a gateway exits unexpectedly, or the
    /// cluster does not recover.
    pub async fn run(&self, cluster: &Cluster, stats: &mut Stats) -> (History, Result<()>) {
        let (stage, watched) = watch::channel(Stage::Faulty);
        let mut history = History::new();
        let recorder = history.recorder("soak");
        let own = RunContext {
            history: Rc::new(RefCell::new(history)),
            recorder,
            counts: Rc::default(),
            stage: watched,
        };
        let official = RunContext {
            counts: Rc::default(),
            ..own.clone()
        };
        let random = SmallRng::seed_from_u64(self.seed);
        let mut play = RoundRunner {
            round: self,
            cluster,
            stats,
            own_clients: own,
            official_clients: official,
            stage,
            event_logs: Vec::new(),
            feature_counts: Rc::default(),
            random,
        };
        let outcome = LocalSet::new().run_until(play.play()).await;
        let history = play.own_clients.history.take();
        let outcome = play.check(&history, outcome);
        (history, outcome)
    }
}

impl RoundRunner<'_> {
    async fn play(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let roaming = Proxy::start(
            (Ipv4Addr::LOCALHOST, 0).into(),
            cluster.unchecked_balancer_address,
        )
        .await?;
        let mut clients = self.start_clients(&roaming).await?;
        let inject_faults = async {
            self.inject_faults(&FaultInjector {
                cluster,
                roaming: &roaming,
            })
            .await?;
            roaming.inject_all(Action::CutRst);
            self.stage.send_replace(Stage::Heal);
            // This is only a timeout: the clients finish first, unless a message is missing.
            wait_until("each client has everybody's last message", || false).await
        };
        let clients_end = async {
            while let Some(ended) = clients.join_next().await {
                ended??;
            }
            Ok(())
        };
        let gateway_fails = async {
            while !cluster.nodes.iter().any(|node| node.has_failed()) {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            outcome = inject_faults => outcome,
            outcome = clients_end => outcome,
            () = gateway_fails => Err(anyhow!("a gateway has failed")),
        }?;
        self.record_quiescence();
        try_join_all(
            cluster
                .nodes
                .iter()
                .map(|node| check_audit(node.address, HUB)),
        )
        .await
        .map(drop)
    }

    fn record_quiescence(&self) {
        let mut history = self.own_clients.history.borrow_mut();
        for recorder in history
            .recorders()
            .map(|(recorder, _)| recorder)
            .collect::<Vec<_>>()
        {
            history.push(recorder, quiesced(None));
        }
    }

    async fn start_clients(&mut self, roaming: &Proxy) -> Result<JoinSet<Result<()>>> {
        let Self { cluster, round, .. } = *self;
        let token = Token::user("soak");
        let url = token.client_url(cluster.address(), HUB);
        let names = OFFICIAL_CLIENTS
            .into_iter()
            .filter(|_| round.has_official_clients);
        let officials = try_join_all(
            names.map(|name| OfficialClient::join(name, &url, self.official_clients.clone())),
        )
        .await?;
        let url = token.group(COMMON_GROUP).client_url(cluster.address(), HUB);
        let mut tasks = JoinSet::new();
        let clients = round.clients + officials.len();
        for index in 0..round.clients {
            let address = if index % 2 == 0 {
                cluster.unchecked_balancer_address
            } else {
                roaming.address()
            };
            let name = format!("c{index}");
            let place = ClientSpec {
                name,
                hub: HUB,
                groups: vec![COMMON_GROUP],
                url: url.clone(),
                address,
                clients,
            };
            let manner = PeerConfig {
                pause_ms_max: round.pause_ms_max,
                padding_bytes_max: PADDING_BYTES_MAX,
                silence_ms_max: (index % 3 != 2).then_some(SILENCE_MS_MAX),
            };
            let event_logs = EventLog::default();
            self.event_logs.push(Rc::clone(&event_logs));
            let peer = Peer::new(
                index,
                place,
                self.own_clients.clone(),
                manner,
                self.random.random(),
            );
            tasks.spawn_local(peer.run(move |client_event| {
                event_logs.borrow_mut().push((Instant::now(), client_event))
            }));
        }
        if let Some(features) = round.features.clone() {
            let run = FeatureRun {
                address: cluster.unchecked_balancer_address,
                gateways: cluster.nodes.iter().map(|node| node.address).collect(),
                pause_ms_max: round.pause_ms_max,
                seed: round.seed,
                stage: self.stage.subscribe(),
            };
            tasks.spawn_local(features.run(run, Rc::clone(&self.feature_counts)));
        }
        self.wait_for_acks().await?;
        self.record(Event::Signal(Signal {
            name: ALL_JOINED.to_owned(),
        }));
        for official in officials {
            tasks.spawn_local(official.run(clients));
        }
        Ok(tasks)
    }

    async fn inject_faults(&mut self, injector: &FaultInjector<'_>) -> Result<()> {
        for &fault in self.round.faults {
            self.roam(injector.roaming).await;
            *self.stats.faults.entry(fault).or_default() += 1;
            let text = format!("fault {}: {fault}", self.stats.faults.values().sum::<u64>());
            log_progress(&text);
            self.record(Event::Note(Note { text }));
            self.event_logs
                .iter()
                .for_each(|event_logs| event_logs.borrow_mut().clear());
            let began = Instant::now();
            injector
                .inject(
                    fault,
                    self.random.random_range(0..SIZE),
                    self.random.random(),
                )
                .await?;
            let undone = Instant::now();
            injector.roaming.set_random(None);
            // A gateway that was declared gone may still look healthy. It has exited once its clients get
            // acks again.
            self.wait_for_acks().await?;
            self.cluster.wait_until_healthy().await?;
            self.wait_for_acks().await?;
            for steady in self.event_logs.iter().step_by(2) {
                self.stats
                    .record_timings(fault, began, undone, &steady.borrow());
            }
            let info = self
                .cluster
                .nats(|nats| nats.request(&format!("$JS.API.STREAM.INFO.{STREAM}"), ""))
                .await?;
            let first = info["state"]["first_seq"].as_u64().unwrap_or(0);
            if first > self.stats.first_sequence.max(1) {
                self.stats.first_sequence = first;
                self.stats.trims += 1;
            }
        }
        Ok(())
    }

    /// Moves the roaming clients, and has their sockets cut at random from now on.
    ///
    /// Do not wait for their acks meanwhile. Each move redelivers the messages above the ack floor, so a
    /// client that is cut this often may never catch up.
    async fn roam(&mut self, roaming: &Proxy) {
        roaming.set_random(Some(RandomFaults {
            seed: self.random.random(),
            bytes_min: 300,
            bytes_max: ROAMING_BYTES_MAX,
            connections_max: u64::MAX,
            actions: vec![Action::CutRst, Action::CutFin, Action::ClientDies],
        }));
        roaming.inject_all(Action::CutRst);
        sleep(ROAMING_LEAD_TIME).await;
    }

    /// Waits until each of our clients has got one more ack.
    async fn wait_for_acks(&self) -> Result<()> {
        let now = Instant::now();
        for (index, event_logs) in self.event_logs.iter().enumerate() {
            let has_ack = || {
                let event_logs = event_logs.borrow();
                event_logs
                    .iter()
                    .rev()
                    .take_while(|(at, _)| *at >= now)
                    .any(|(_, client_event)| matches!(client_event, ClientEvent::Done(_)))
            };
            wait_until(&format!("client c{index} gets an ack"), has_ack).await?;
        }
        Ok(())
    }

    fn record(&self, event: Event) {
        self.own_clients
            .history
            .borrow_mut()
            .push(self.own_clients.recorder, event);
    }

    /// Checks the history and the gateways' exits. The partial history of a failed round is checked too.
    fn check(self, history: &History, outcome: Result<()>) -> Result<()> {
        let stats = self.stats;
        let verdict = check(history);
        stats.counts.add(&self.own_clients.counts.take());
        stats.official.add(&self.official_clients.counts.take());
        stats.features.add(&self.feature_counts.take());
        stats.required_deliveries += verdict.statistics.must_arrive;
        for (kind, count) in &verdict.violation_counts {
            *stats.violations.entry(*kind).or_default() += count;
        }
        let mut failures = Vec::new();
        if let Err(error) = outcome {
            stats.sessions_lost += u64::from(error.is::<SessionLost>());
            failures.push(format!("{error:#}"));
        }
        for node in &self.cluster.nodes {
            if let Err(faults) = node.log().check() {
                failures.push(format!("{}: {faults}", node.name));
            }
            let ends = node.take_exits();
            stats.declared_gone += ends.declared_gone;
            stats.behind_trim += ends.behind_trim;
            stats.failed_starts += ends.failed_starts;
            failures.extend(ends.unexpected);
        }
        failures.extend((!verdict.is_ok()).then(|| verdict.to_string()));
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        ensure!(
            verdict.statistics.must_arrive > 0,
            "the checker required no deliveries"
        );
        Ok(())
    }
}
