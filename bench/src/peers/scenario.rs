//! The loads, and the figures that each one measures.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use super::fleet::{Fleet, STALL_TIMEOUT, Shape};
use super::launch::{Installed, Transport};
use super::outcome::{Figure, Outcome};
use super::server::Server;
use crate::generator::{Meter, Subject, Window};
use crate::message::Stamp;
use crate::process;
use crate::stats::Latency;

/// The most subscribers that a scenario connects. Publishers come on top.
pub const CLIENTS_MAX: usize = 5_000;
/// The messages a second of the light paced loads.
pub const LIGHT_RATE: u32 = 200;
/// The number of messages that each subscriber misses in the resume scenario.
const MISSED_MESSAGES: u32 = 100;
/// The number of messages that are published while the subscribers resume.
const LIVE_MESSAGES: usize = 10;
/// The wait before memory is read. Every client's one-second timer fires in it, so that Oncewire's subscribers
/// acknowledge their messages.
const MEMORY_WAIT: Duration = Duration::from_millis(1100);
/// The time to keep watching for duplicates at the end.
const DUPLICATE_WAIT: Duration = Duration::from_millis(50);

/// A load.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, clap::ValueEnum,
)]
#[serde(rename_all = "kebab-case")]
pub enum Scenario {
    /// 100 publishers with one subscriber each, over TLS, at 200 messages a second in all.
    #[value(name = "paced-200")]
    #[serde(rename = "paced-200")]
    Paced200,
    /// The same at 2,000 messages a second.
    #[value(name = "paced-2000")]
    #[serde(rename = "paced-2000")]
    Paced2000,
    /// Fan-out to 1,000 subscribers, one message at a time.
    #[value(name = "burst-1")]
    #[serde(rename = "burst-1")]
    Burst1,
    /// The same in bursts of 8.
    #[value(name = "burst-8")]
    #[serde(rename = "burst-8")]
    Burst8,
    /// The same in bursts of 64.
    #[value(name = "burst-64")]
    #[serde(rename = "burst-64")]
    Burst64,
    /// 500 publishers with one subscriber each, as fast as the server can serve them.
    Pairs,
    /// The same pairs, spread over 100 hubs.
    Hubs,
    /// Fan-out in bursts of 8, with payloads of 2 KB instead of 128 bytes.
    Large,
    /// Fan-out in bursts of 8, over TLS.
    Tls,
    /// 200 messages a second to 200 subscribers, in an open loop.
    Latency,
    /// 5,000 idle subscribers.
    Memory,
    /// The same over TLS.
    TlsMemory,
    /// 1,000 subscribers lose their sockets, miss 100 messages, and reconnect together.
    Resume,
    /// With compression: fan-out of 2 kB of JSON to 1,000 subscribers, one message at a time.
    #[value(skip)]
    SmallJson,
    /// The same with 20 kB.
    #[value(skip)]
    LargeJson,
    /// With compression: 1,000 subscribers, before and after one message of 2 kB.
    #[value(skip)]
    JsonMemory,
    /// 5,000 subscribers that offer compression and get no message, for the gateway with and without it.
    #[value(skip)]
    IdleMemory,
}

/// The settings that all scenarios of a run share.
#[derive(Clone, Copy)]
pub struct Plan {
    /// `None` lets the server use all cores.
    pub server_core: Option<usize>,
    /// The core that the generator moves to for the paced pairs. `None` leaves the generator where it is.
    pub paced_core: Option<usize>,
    pub window: Window,
    /// Limits the number of subscribers in every scenario.
    pub subscribers_max: usize,
    /// See [`Fleet::use_quick_acks`].
    pub has_quick_acks: bool,
}

impl Scenario {
    /// The scenarios in which servers and clients have `permessage-deflate` on.
    pub const COMPRESSED: [Self; 4] = [
        Self::SmallJson,
        Self::LargeJson,
        Self::JsonMemory,
        Self::IdleMemory,
    ];

    /// The scenarios of the comparison at equal durability.
    pub const DURABLE: [Self; 5] = [
        Self::Paced200,
        Self::Paced2000,
        Self::Burst1,
        Self::Pairs,
        Self::TlsMemory,
    ];

    /// Returns false if the server lacks the feature that the scenario measures, or takes no part in it.
    pub fn suits(self, server: Server) -> bool {
        match self {
            Self::IdleMemory => matches!(server, Server::OncewireMemory | Server::OncewirePlain),
            _ if self.is_compressed() => server.is_compared_with_compression(),
            _ if server == Server::OncewirePlain => false,
            Self::Hubs => server.is_oncewire(),
            Self::Resume => server.can_resume(),
            _ => true,
        }
    }

    /// Runs the scenario on a fresh process. A failure is part of the outcome.
    pub fn run(self, installed: &Installed, plan: Plan) -> Outcome {
        let mut outcome = Outcome::default();
        if let Err(error) = self.measure(installed, plan, &mut outcome) {
            outcome.error = Some(format!("{error:#}"));
        }
        outcome
    }

    fn is_compressed(self) -> bool {
        Self::COMPRESSED.contains(&self)
    }

    fn shape(self, subscribers_max: usize) -> Shape {
        let (groups, group_size) = match self {
            Self::Paced200 | Self::Paced2000 => (subscribers_max.min(100) as u16, 1),
            Self::Pairs | Self::Hubs => (subscribers_max.min(500) as u16, 1),
            Self::Latency => (1, 200),
            Self::Memory | Self::TlsMemory | Self::IdleMemory => (1, CLIENTS_MAX),
            _ => (1, 1_000),
        };
        let payload_bytes = match self {
            Self::Large => 2048,
            Self::SmallJson | Self::JsonMemory => 2_000,
            Self::LargeJson => 20_000,
            _ => 128,
        };
        Shape {
            hubs: if self == Self::Hubs { 100 } else { 1 },
            groups,
            group_size: group_size.min(subscribers_max),
            payload_bytes,
        }
    }

    fn measure(self, installed: &Installed, plan: Plan, outcome: &mut Outcome) -> Result<()> {
        let transport = match self {
            Self::Paced200 | Self::Paced2000 | Self::Tls | Self::TlsMemory => Transport::Tls,
            _ if self.is_compressed() => Transport::Compressed,
            _ => Transport::Plain,
        };
        let running = installed.start(plan.server_core, transport)?;
        let subject = &running.subject;
        let shape = self.shape(plan.subscribers_max);
        let mut fleet = Fleet::new(
            installed.server,
            &subject.endpoint,
            shape,
            running.tls.clone(),
        )?;
        if plan.has_quick_acks {
            fleet.use_quick_acks();
        }
        if self.is_compressed() {
            fleet.use_compression();
        }
        let subscribers = fleet.subscribers();
        fleet.connect(subscribers..subscribers + usize::from(shape.groups))?;
        fleet.settle()?;
        // At 200 messages a second, the 99th percentile needs more time.
        let mut long_plan = plan;
        long_plan.window.measured *= 2;
        let figures = match self {
            Self::Paced200 => paced(&mut fleet, subject, long_plan, LIGHT_RATE),
            Self::Latency => {
                // Reading a message 200 times takes the generator about as long as sending it takes the server.
                long_plan.paced_core = None;
                paced(&mut fleet, subject, long_plan, LIGHT_RATE)
            }
            Self::Paced2000 => paced(&mut fleet, subject, plan, 2_000),
            Self::Burst1 | Self::Pairs | Self::Hubs => cpu(&mut fleet, subject, plan.window, 1),
            Self::Burst8 | Self::Large | Self::Tls => cpu(&mut fleet, subject, plan.window, 8),
            Self::Burst64 => cpu(&mut fleet, subject, plan.window, 64),
            Self::Memory | Self::TlsMemory => memory(&mut fleet, subject),
            Self::Resume => resume(&mut fleet),
            Self::SmallJson | Self::LargeJson => cpu(&mut fleet, subject, plan.window, 1),
            Self::JsonMemory => memory_before_and_after(&mut fleet, subject),
            Self::IdleMemory => idle_memory(&mut fleet, subject),
        };
        let figures = figures.and_then(|figures| {
            fleet.run_until(Instant::now() + DUPLICATE_WAIT)?;
            Ok(figures)
        });
        outcome.counts = fleet.counts();
        let figures = figures?;
        if matches!(self, Self::SmallJson | Self::LargeJson) {
            let has_compressed = fleet.wire_bytes() < fleet.received_bytes;
            let should_compress = installed.server != Server::OncewirePlain;
            ensure!(
                has_compressed == should_compress,
                "the server ignores its setting for compression"
            );
        }
        outcome.figures.extend(figures);
        Ok(())
    }
}

/// Connects all subscribers, and gives each one message. Socket.IO can't resume a client that got none.
fn subscribe(fleet: &mut Fleet) -> Result<()> {
    fleet.connect(0..fleet.subscribers())?;
    fleet.settle()?;
    fleet.publish(1)?;
    fleet.settle()
}

/// Measures CPU time per delivery.
fn cpu(
    fleet: &mut Fleet,
    subject: &Subject,
    window: Window,
    burst: u32,
) -> Result<Vec<(Figure, f64)>> {
    subscribe(fleet)?;
    let bytes_before = fleet.received_bytes;
    let wire_bytes_before = fleet.wire_bytes();
    let deliveries_before = fleet.counts().expected;
    let measurement = fleet.measure(subject, window, burst)?;
    let deliveries = fleet.counts().expected - deliveries_before;
    let bytes = (fleet.received_bytes - bytes_before) as f64 / deliveries as f64;
    let wire_bytes = (fleet.wire_bytes() - wire_bytes_before) as f64 / deliveries as f64;
    Ok(vec![
        (Figure::CpuUs, measurement.cpu_ns_per_operation() / 1e3),
        (Figure::DeliveryBytes, bytes),
        (Figure::WireBytes, wire_bytes),
    ])
}

/// Measures CPU time per delivery and latency, while the publishers take turns at `rate` messages a second in all.
fn paced(
    fleet: &mut Fleet,
    subject: &Subject,
    plan: Plan,
    rate: u32,
) -> Result<Vec<(Figure, f64)>> {
    let first_number = warm_up(fleet, plan.window.warmup)?;
    let measure = || follow_schedule(fleet, subject, plan.window, rate, first_number);
    // Some virtual machines pause while two cores and the disk are active, which would count as the server's latency.
    process::run_on(plan.paced_core, || process::without_timer_slack(measure))
}

/// Publishes each message when it is due. Latency counts from that time, to avoid coordinated omission.
fn follow_schedule(
    fleet: &mut Fleet,
    subject: &Subject,
    window: Window,
    rate: u32,
    first_number: u64,
) -> Result<Vec<(Figure, f64)>> {
    fleet.arrivals = Some(Vec::new());
    let schedule = Schedule {
        start: Instant::now(),
        interval: Duration::from_secs(1) / rate,
        publishers: fleet.groups(),
        first_number,
    };
    let mut meter = Meter::new(subject, window);
    let mut turn = 0;
    let measurement = loop {
        let stamp = schedule.stamp(turn);
        fleet.run_until(schedule.due(stamp))?;
        fleet.publish_to(stamp.publisher, 1)?;
        turn += 1;
        // A server that falls behind must not seem cheaper for it, so only finished deliveries count.
        let counts = fleet.counts();
        if let Some(measurement) = meter.update(counts.expected - counts.lost)? {
            break measurement;
        }
        ensure!(
            schedule.start.elapsed() < window.warmup + window.measured + STALL_TIMEOUT,
            "nothing is delivered"
        );
    };
    fleet.settle()?;

    let mut times = Vec::new();
    for (stamp, arrived_at) in fleet.arrivals.take().unwrap_or_default() {
        let due = schedule.due(stamp);
        if due >= schedule.start + window.warmup {
            times.push(arrived_at - due);
        }
    }
    let latency = Latency::of(times)?;
    Ok(vec![
        (Figure::CpuUs, measurement.cpu_ns_per_operation() / 1e3),
        (Figure::P50Ms, latency.median_ms),
        (Figure::P99Ms, latency.p99_ms),
    ])
}

/// Subscribes, and saturates the server for `time`. A slow load alone would leave a just-in-time compiler cold. Returns the
/// number of messages that each publisher has sent.
fn warm_up(fleet: &mut Fleet, time: Duration) -> Result<u64> {
    subscribe(fleet)?;
    let mut messages = 1;
    let started_at = Instant::now();
    while started_at.elapsed() < time {
        fleet.publish(1)?;
        fleet.settle()?;
        messages += 1;
    }
    Ok(messages)
}

/// The times at which the messages of a paced load are due.
struct Schedule {
    start: Instant,
    /// The time from one publisher's turn to that of the next.
    interval: Duration,
    publishers: u16,
    /// The number of each publisher's first message in this schedule.
    first_number: u64,
}

impl Schedule {
    /// Returns the message of a turn.
    fn stamp(&self, turn: u32) -> Stamp {
        let publishers = u32::from(self.publishers);
        Stamp {
            publisher: (turn % publishers) as u16,
            number: self.first_number + u64::from(turn / publishers),
        }
    }

    fn due(&self, stamp: Stamp) -> Instant {
        let earlier_messages = stamp.number.saturating_sub(self.first_number) as u32;
        let turn = earlier_messages * u32::from(self.publishers) + u32::from(stamp.publisher);
        self.start + self.interval * turn
    }
}

fn memory(fleet: &mut Fleet, subject: &Subject) -> Result<Vec<(Figure, f64)>> {
    let before = subject.resident_bytes()?;
    subscribe(fleet)?;
    let kib = growth_kib(fleet, subject, before)?;
    Ok(vec![(Figure::ConnectionKib, kib)])
}

fn idle_memory(fleet: &mut Fleet, subject: &Subject) -> Result<Vec<(Figure, f64)>> {
    let before = subject.resident_bytes()?;
    fleet.connect(0..fleet.subscribers())?;
    fleet.settle()?;
    Ok(vec![(Figure::IdleKib, growth_kib(fleet, subject, before)?)])
}

/// Some servers give a socket its deflater only when they first send to it.
fn memory_before_and_after(fleet: &mut Fleet, subject: &Subject) -> Result<Vec<(Figure, f64)>> {
    let before = subject.resident_bytes()?;
    let mut figures = idle_memory(fleet, subject)?;
    fleet.publish(1)?;
    fleet.settle()?;
    figures.push((Figure::ConnectionKib, growth_kib(fleet, subject, before)?));
    Ok(figures)
}

/// Waits, and returns the growth of the server's resident memory for each subscriber.
fn growth_kib(fleet: &mut Fleet, subject: &Subject, bytes_before: u64) -> Result<f64> {
    fleet.run_until(Instant::now() + MEMORY_WAIT)?;
    let growth = subject.resident_bytes()?.saturating_sub(bytes_before);
    Ok(growth as f64 / 1024.0 / fleet.subscribers() as f64)
}

/// Measures the time from the first reconnect until every subscriber has every message.
fn resume(fleet: &mut Fleet) -> Result<Vec<(Figure, f64)>> {
    subscribe(fleet)?;
    fleet.cut_subscribers()?;
    // Socket.IO can resume a session only after it has noticed the disconnect.
    fleet.run_until(Instant::now() + Duration::from_millis(500))?;
    fleet.publish(MISSED_MESSAGES)?;
    fleet.wait_for_acks()?;
    let subscribers = fleet.subscribers();
    let start = Instant::now();
    for part in 0..LIVE_MESSAGES {
        fleet.connect(
            subscribers * part / LIVE_MESSAGES..subscribers * (part + 1) / LIVE_MESSAGES,
        )?;
        fleet.publish(1)?;
    }
    fleet.settle()?;
    Ok(vec![(
        Figure::ResumeMs,
        start.elapsed().as_secs_f64() * 1e3,
    )])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::ledger::Ledger;

    #[test]
    fn each_turn_is_due_one_interval_later_and_has_the_stamp_that_the_ledger_gives_it() {
        for publishers in [1, 3] {
            let schedule = Schedule {
                start: Instant::now(),
                interval: Duration::from_millis(5),
                publishers,
                first_number: 1,
            };
            let mut ledger = Ledger::new(publishers, 1);
            for group in 0..publishers {
                ledger.publish(group);
            }
            for turn in 0..10 {
                let stamp = schedule.stamp(turn);
                assert_eq!(stamp, ledger.publish(stamp.publisher));
                let wait = schedule.due(stamp) - schedule.start;
                assert_eq!(wait.as_millis(), 5 * u128::from(turn));
            }
        }
    }
}
