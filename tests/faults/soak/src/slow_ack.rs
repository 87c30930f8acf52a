//! One subscriber that acknowledges every 5 s, as the Java client does, and a publisher at a fixed rate.
//!
//! Unlike those in `fast_load.rs`, this publisher does not wait for the subscriber's acks, so the gateway's
//! limits must suffice for that interval. The publisher connects directly. The subscriber connects through a
//! proxy if its sockets are to be cut.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use oncewire_checker::{History, Verdict, ViolationKind, check};
use oncewire_harness::hang_timeout;
use oncewire_harness::recorder::quiesced;
use oncewire_protocol::client::ClientSettings;
use oncewire_proxy::{Action, Proxy};
use tokio::sync::watch;
use tokio::task::LocalSet;
use tokio::time::Instant;

use crate::client_spec;
use crate::connection::{COMMON_GROUP, ClientEvent, Connection, Counts, RunContext, Stage};
use crate::gateway::Gateway;
use crate::rest::check_audit;

/// The group that is published to.
const GROUP: &str = "feed";
/// The interval at which the publisher sends the messages that are due.
const TICK: Duration = Duration::from_millis(10);
/// The maximum number of unacknowledged publishes. Further ones are delayed, not skipped.
const PENDING_MAX: usize = 1_000;
/// The timeout for the last messages to arrive.
const HEAL_TIMEOUT: Duration = Duration::from_secs(120);

/// The publish rate and duration, and the interval at which the subscriber's socket is cut.
#[derive(Debug, Clone, Copy)]
pub struct SlowAckScenario {
    /// The hub. Each run needs its own, because retained sessions of an earlier run would get its messages
    /// too.
    pub hub: &'static str,
    /// The publish rate.
    pub publishes_per_second: u32,
    /// The duration of the publishing.
    pub seconds: u32,
    /// The time between two cuts, or `None` to keep one socket.
    pub cut_every: Option<Duration>,
}

/// The results of a scenario.
pub struct SlowAckReport {
    /// The checker's verdict.
    pub verdict: Verdict,
    /// The combined counters of the publisher and the subscriber.
    pub counts: Counts,
    /// Messages that were acknowledged to the publisher.
    pub sent: u64,
    /// Messages that the subscriber's application got.
    pub delivered: u64,
    /// The peak number of messages that the subscriber had received but not acknowledged.
    pub unacknowledged_max: u64,
    /// The number of sockets that the proxy cut.
    pub cuts: u64,
    /// Sockets that ended without a cut.
    pub unexpected_closes: u64,
    /// From the first publish to the last.
    pub duration: Duration,
    /// The error that ended the run early, if any.
    pub failure: Option<String>,
}

impl SlowAckReport {
    /// Returns true if every message arrived once and in order, and the gateway refused or closed no socket.
    pub fn is_ok(&self) -> bool {
        let Counts {
            refused, closed, ..
        } = self.counts;
        self.failure.is_none()
            && self.verdict.is_ok()
            && self.verdict.statistics.must_arrive > 0
            && self.sent == self.delivered
            && (refused, closed, self.unexpected_closes) == (0, 0, 0)
    }
}

impl fmt::Display for SlowAckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            sent,
            delivered,
            unacknowledged_max,
            cuts,
            unexpected_closes,
            duration,
            ..
        } = self;
        let Counts {
            refused,
            closed,
            resumed,
            ..
        } = self.counts;
        let [lost, duplicated, reordered] = [
            ViolationKind::Lost,
            ViolationKind::Duplicated,
            ViolationKind::OutOfOrder,
        ]
        .map(|kind| self.verdict.count(kind));
        write!(
            f,
            "{sent} sent in {:.1} s, {delivered} delivered, {lost} lost, {duplicated} duplicated, {reordered} reordered; {refused} \
             times refused, {closed} times closed and {unexpected_closes} times cut off by the gateway; {cuts} cuts, {resumed} resumes, \
             at most {unacknowledged_max} unacknowledged",
            duration.as_secs_f64()
        )?;
        match &self.failure {
            Some(failure) => write!(f, "; ended early: {failure}"),
            None => Ok(()),
        }
    }
}

#[derive(Debug, Default)]
struct Stats {
    sent: u64,
    delivered: u64,
    unacknowledged_max: u64,
    disconnects: u64,
    duration: Duration,
}

impl SlowAckScenario {
    /// Runs the scenario on a running gateway.
    ///
    /// # Errors
    /// Fails if the setup fails. Later failures are in the report.
    pub async fn run(self, gateway: &Gateway) -> Result<SlowAckReport> {
        LocalSet::new().run_until(self.run_local(gateway)).await
    }

    async fn run_local(self, gateway: &Gateway) -> Result<SlowAckReport> {
        let proxy = Proxy::start(
            SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            gateway.address(),
        )
        .await?;
        let (stage, watched) = watch::channel(Stage::Faulty);
        let mut history = History::new();
        let recorder = history.recorder("slow-ack");
        let run = RunContext {
            history: Rc::new(RefCell::new(history)),
            recorder,
            counts: Rc::default(),
            stage: watched,
        };
        let connection = |name: &str, groups, address, client_settings| {
            let place = client_spec(gateway, self.hub, name.to_owned(), groups, address, 2);
            Connection::new(place, run.clone(), client_settings)
        };
        let through = if self.cut_every.is_some() {
            proxy.address()
        } else {
            gateway.address()
        };
        let like_java = ClientSettings::like_java();
        let mut subscriber =
            connection("subscriber", vec![COMMON_GROUP, GROUP], through, like_java);
        let like_javascript = ClientSettings::like_javascript();
        let mut publisher = connection(
            "publisher",
            vec![COMMON_GROUP],
            gateway.address(),
            like_javascript,
        );

        let stats = RefCell::new(Stats::default());
        let (present, is_present) = watch::channel(false);
        let all = async {
            tokio::try_join!(
                subscribe(&mut subscriber, &present, &stats),
                self.publish(&mut publisher, is_present, &stage, &stats),
                self.cut(&proxy, run.stage.clone()),
            )
        };
        let wait = Duration::from_secs(self.seconds.into()) * 2 + hang_timeout(HEAL_TIMEOUT);
        let ended = tokio::time::timeout(wait, all)
            .await
            .context("timed out waiting for the clients to finish");
        let audit = check_audit(gateway.address(), self.hub).await;
        let failure = ended
            .and_then(|ended| ended)
            .and(audit)
            .err()
            .map(|error| format!("{error:#}"));
        let mut history = run.history.take();
        history.push(recorder, quiesced(None));
        let stats = stats.into_inner();
        let cuts = proxy.report().faults;
        Ok(SlowAckReport {
            verdict: check(&history),
            counts: run.counts.take(),
            sent: stats.sent,
            delivered: stats.delivered,
            unacknowledged_max: stats.unacknowledged_max,
            cuts,
            unexpected_closes: stats.disconnects.saturating_sub(cuts),
            duration: stats.duration,
            failure,
        })
    }

    async fn publish(
        self,
        connection: &mut Connection,
        mut is_present: watch::Receiver<bool>,
        stage: &watch::Sender<Stage>,
        stats: &RefCell<Stats>,
    ) -> Result<()> {
        is_present.wait_for(|is_present| *is_present).await?;
        let total = u64::from(self.publishes_per_second) * u64::from(self.seconds);
        let mut next = Instant::now();
        let mut began = None;
        let mut number = 0;
        while !connection.is_done() {
            match connection.next(next).await? {
                Some(ClientEvent::Done(_)) => stats.borrow_mut().sent += 1,
                Some(_) => {}
                None => {
                    next = Instant::now() + TICK;
                    if number == total {
                        connection.send_last_message();
                    } else if connection.can_request(PENDING_MAX) {
                        let began = *began.get_or_insert_with(Instant::now);
                        let due = self.due_count(began.elapsed()).min(total);
                        while number < due && connection.can_request(PENDING_MAX) {
                            number += 1;
                            connection.publish(GROUP, &format!("feed-{number}"), 100, false);
                        }
                        stats.borrow_mut().duration = began.elapsed();
                    }
                    if number == total {
                        stage.send_replace(Stage::Heal);
                    }
                }
            }
        }
        // Do not count the last message, which went to the common group.
        stats.borrow_mut().sent -= 1;
        Ok(())
    }

    /// Returns the number of messages that should have been published after `elapsed`.
    fn due_count(self, elapsed: Duration) -> u64 {
        (elapsed.as_secs_f64() * f64::from(self.publishes_per_second)) as u64
    }

    async fn cut(self, proxy: &Proxy, mut stage: watch::Receiver<Stage>) -> Result<()> {
        let Some(every) = self.cut_every else {
            return Ok(());
        };
        loop {
            tokio::select! {
                () = tokio::time::sleep(every) => { proxy.inject_all(Action::CutRst); }
                healed = stage.wait_for(|stage| *stage == Stage::Heal) => return Ok(healed.map(|_| ())?),
            }
        }
    }
}

async fn subscribe(
    connection: &mut Connection,
    present: &watch::Sender<bool>,
    stats: &RefCell<Stats>,
) -> Result<()> {
    // Sequence ids increase but have gaps, so they can't be counted by subtraction.
    let mut unacknowledged = VecDeque::new();
    let mut last = 0;
    let mut next = Instant::now();
    while !connection.is_done() {
        match connection.next(next).await? {
            Some(ClientEvent::Connected) => {
                present.send_replace(true);
            }
            Some(ClientEvent::Received(id)) => {
                if id > last {
                    unacknowledged.push_back(id);
                    last = id;
                }
                let mut stats = stats.borrow_mut();
                stats.unacknowledged_max =
                    stats.unacknowledged_max.max(unacknowledged.len() as u64);
            }
            Some(ClientEvent::Acknowledged(id)) => {
                while unacknowledged
                    .front()
                    .is_some_and(|unacknowledged| *unacknowledged <= id)
                {
                    unacknowledged.pop_front();
                }
            }
            Some(ClientEvent::Delivered(marker)) if marker.starts_with(GROUP) => {
                stats.borrow_mut().delivered += 1
            }
            Some(ClientEvent::Disconnected) => stats.borrow_mut().disconnects += 1,
            Some(_) => {}
            None => {
                next = Instant::now() + TICK;
                if connection.stage() == Stage::Heal && connection.can_request(PENDING_MAX) {
                    connection.send_last_message();
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_due_count_depends_only_on_elapsed_time() {
        let scenario = SlowAckScenario {
            hub: "h",
            publishes_per_second: 2_500,
            seconds: 60,
            cut_every: None,
        };
        assert_eq!(scenario.due_count(Duration::ZERO), 0);
        assert_eq!(scenario.due_count(Duration::from_millis(10)), 25);
        assert_eq!(scenario.due_count(Duration::from_secs(60)), 150_000);
    }
}
