//! One round: clients keep their sessions through a row of faults, and the checker judges what they saw.
//!
//! After each fault the cluster must get healthy by itself, and each of our own clients must get an ack again.

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use futures_util::future::try_join_all;
use oncewire_checker::{Event, History, Note, Signal, check};
use oncewire_proxy::{Action, Proxy, RandomFaults};
use oncewire_recorder::quiesced;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::sync::watch;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep};

use super::faults::{Fault, HUB, STREAM, Scene};
use super::official::{ALL_JOINED, OFFICIAL_CLIENTS, Official};
use super::processes::{Cluster, SIZE};
use super::progress::{LOOK_INTERVAL, say, until};
use super::tally::Tally;
use crate::gateway::Grant;
use crate::line::{EVERYBODY, Place, Run, SessionLost, Stage, Told};
use crate::peer::{Manner, Peer};

/// With 8 clients that rest up to a second, the log grows by 1.6 MB a minute: enough for checkpoints and trims.
const PADDING_BYTES_MAX: usize = 4_000;
/// When most of our clients leave a silent gateway, in milliseconds. The others wait, as the official ones do.
const SILENCE_MS_MAX: u64 = 4_000;
/// The socket of a roaming client is cut after so many bytes at the latest.
const ROAMING_BYTES_MAX: u64 = 150_000;
/// How long before a fault the roaming clients begin to move.
const ROAMING_START: Duration = Duration::from_millis(500);

/// See the module.
#[derive(Debug, Clone)]
pub struct Round<'a> {
    /// The faults, in their order.
    pub faults: &'a [Fault],
    /// How many of our own clients there are. Every second one roams: its sockets are cut all the time.
    pub clients: usize,
    /// How long such a client may rest between two requests, in milliseconds.
    pub rest_ms_max: u64,
    /// Whether the JavaScript client and both Python clients take part.
    pub has_official_clients: bool,
    /// For the victims of faults, and for what clients do.
    pub seed: u64,
}

/// What one of our clients has seen since the last fault began.
type Seen = Rc<RefCell<Vec<(Instant, Told)>>>;

/// A round under way.
struct Play<'a> {
    round: &'a Round<'a>,
    cluster: &'a Cluster,
    tally: &'a mut Tally,
    own: Run,
    official: Run,
    stage: watch::Sender<Stage>,
    seen: Vec<Seen>,
    random: SmallRng,
}

impl Round<'_> {
    /// Runs the round and adds it to the tally. Returns its history and its outcome. That is an error if the checker finds
    /// a violation, a session is lost, a gateway ends without a reason, or the cluster does not recover.
    pub async fn run(&self, cluster: &Cluster, tally: &mut Tally) -> (History, Result<()>) {
        let (stage, watched) = watch::channel(Stage::Storm);
        let mut history = History::new();
        let recorder = history.recorder("soak");
        let own =
            Run { history: Rc::new(RefCell::new(history)), recorder, counts: Rc::default(), stage: watched };
        let official = Run { counts: Rc::default(), ..own.clone() };
        let random = SmallRng::seed_from_u64(self.seed);
        let mut play = Play { round: self, cluster, tally, own, official, stage, seen: Vec::new(), random };
        let outcome = LocalSet::new().run_until(play.play()).await;
        let history = play.own.history.take();
        let outcome = play.judge(&history, outcome);
        (history, outcome)
    }
}

impl Play<'_> {
    async fn play(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let roaming = Proxy::start((Ipv4Addr::LOCALHOST, 0).into(), cluster.blind_address).await?;
        let mut clients = self.start_clients(&roaming).await?;
        let storm = async {
            self.storm(&Scene { cluster, roaming: &roaming }).await?;
            roaming.strike_all(Action::CutRst);
            self.stage.send_replace(Stage::Heal);
            // The clients end first, unless something is missing.
            until("each client has everybody's last message", || false).await
        };
        let clients_end = async {
            while let Some(ended) = clients.join_next().await {
                ended??;
            }
            Ok(())
        };
        let gateway_fails = async {
            while !cluster.nodes.iter().any(|node| node.has_failed()) {
                sleep(LOOK_INTERVAL).await;
            }
        };
        tokio::select! {
            outcome = storm => outcome,
            outcome = clients_end => outcome,
            () = gateway_fails => Err(anyhow!("a gateway has failed")),
        }?;
        let mut history = self.own.history.borrow_mut();
        for recorder in history.recorders().map(|(recorder, _)| recorder).collect::<Vec<_>>() {
            history.push(recorder, quiesced(None));
        }
        Ok(())
    }

    async fn start_clients(&mut self, roaming: &Proxy) -> Result<JoinSet<Result<()>>> {
        let Self { cluster, round, .. } = *self;
        let grant = Grant { hub: HUB, user: "soak", groups: &[] };
        let url = grant.url(&cluster.binary, cluster.address()).await?;
        let names = OFFICIAL_CLIENTS.into_iter().filter(|_| round.has_official_clients);
        let officials =
            try_join_all(names.map(|name| Official::join(name, &url, self.official.clone()))).await?;
        let url = Grant { groups: &[EVERYBODY], ..grant }.url(&cluster.binary, cluster.address()).await?;
        let (mut tasks, clients) = (JoinSet::new(), round.clients + officials.len());
        for index in 0..round.clients {
            let address = if index % 2 == 0 { cluster.blind_address } else { roaming.address() };
            let name = format!("c{index}");
            let place = Place { name, hub: HUB, groups: vec![EVERYBODY], url: url.clone(), address, clients };
            let manner = Manner {
                pause_ms_max: round.rest_ms_max,
                padding_bytes_max: PADDING_BYTES_MAX,
                silence_ms_max: (index % 3 != 2).then_some(SILENCE_MS_MAX),
            };
            let seen = Seen::default();
            self.seen.push(Rc::clone(&seen));
            let peer = Peer::new(place, self.own.clone(), manner, self.random.random());
            tasks.spawn_local(peer.run(move |told| seen.borrow_mut().push((Instant::now(), told))));
        }
        self.acks_for_all().await?;
        self.record(Event::Signal(Signal { name: ALL_JOINED.to_owned() }));
        for official in officials {
            tasks.spawn_local(official.run(clients));
        }
        Ok(tasks)
    }

    async fn storm(&mut self, scene: &Scene<'_>) -> Result<()> {
        for &fault in self.round.faults {
            self.roam(scene.roaming).await;
            *self.tally.faults.entry(fault).or_default() += 1;
            let text = format!("fault {}: {fault}", self.tally.faults.values().sum::<u64>());
            say(&text);
            self.record(Event::Note(Note { text }));
            self.seen.iter().for_each(|seen| seen.borrow_mut().clear());
            let began = Instant::now();
            scene.strike(fault, self.random.random_range(0..SIZE), self.random.random()).await?;
            let undone = Instant::now();
            scene.roaming.set_random(None);
            // A gateway that was declared gone may still look healthy. It has ended when its clients have acks again.
            self.acks_for_all().await?;
            self.cluster.healthy().await?;
            self.acks_for_all().await?;
            for steady in self.seen.iter().step_by(2) {
                self.tally.time(fault, began, undone, &steady.borrow());
            }
            let info =
                self.cluster.nats(|nats| nats.request(&format!("$JS.API.STREAM.INFO.{STREAM}"), "")).await?;
            let first = info["state"]["first_seq"].as_u64().unwrap_or(0);
            if first > self.tally.first_sequence.max(1) {
                self.tally.first_sequence = first;
                self.tally.trims += 1;
            }
        }
        Ok(())
    }

    /// Moves the roaming clients, and has their sockets cut at random from now on.
    ///
    /// Nothing may wait for their acks meanwhile. Each move repeats the messages since the last mark, so a client that is cut
    /// this often can fall behind for good.
    async fn roam(&mut self, roaming: &Proxy) {
        roaming.set_random(Some(RandomFaults {
            seed: self.random.random(),
            bytes_min: 300,
            bytes_max: ROAMING_BYTES_MAX,
            connections_max: u64::MAX,
            actions: vec![Action::CutRst, Action::CutFin, Action::ClientDies],
        }));
        roaming.strike_all(Action::CutRst);
        sleep(ROAMING_START).await;
    }

    /// Waits until each of our clients has got one more ack.
    async fn acks_for_all(&self) -> Result<()> {
        let now = Instant::now();
        for (index, seen) in self.seen.iter().enumerate() {
            let has_ack = || {
                let seen = seen.borrow();
                seen.iter()
                    .rev()
                    .take_while(|(at, _)| *at >= now)
                    .any(|(_, told)| matches!(told, Told::Done(_)))
            };
            until(&format!("client c{index} gets an ack"), has_ack).await?;
        }
        Ok(())
    }

    fn record(&self, event: Event) {
        self.own.history.borrow_mut().push(self.own.recorder, event);
    }

    /// A round that has failed is judged too, as far as it came.
    fn judge(self, history: &History, outcome: Result<()>) -> Result<()> {
        let (tally, verdict) = (self.tally, check(history));
        tally.counts.add(&self.own.counts.take());
        tally.official.add(&self.official.counts.take());
        tally.must_arrive += verdict.statistics.must_arrive;
        for (kind, count) in &verdict.violation_counts {
            *tally.violations.entry(*kind).or_default() += count;
        }
        let mut failures = Vec::new();
        if let Err(error) = outcome {
            tally.sessions_lost += u64::from(error.is::<SessionLost>());
            failures.push(format!("{error:#}"));
        }
        for ends in self.cluster.nodes.iter().map(|node| node.take_ends()) {
            tally.gone += ends.gone;
            tally.behind += ends.behind;
            tally.failed_starts += ends.failed_starts;
            failures.extend(ends.wrong);
        }
        failures.extend((!verdict.is_ok()).then(|| verdict.to_string()));
        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        ensure!(verdict.statistics.must_arrive > 0, "no message was one that has to arrive");
        Ok(())
    }
}
