//! Tracks the subscribers' sequence acks, and the messages that a restart redelivers.
//!
//! It distinguishes acks that are merely old from acks that are provably durable. The proof uses only events:
//!
//! 1. A sequence ack has *reached* the gateway when a later ping on the same socket is answered.
//! 2. A publish that is sent after that and acknowledged follows every ack floor that was in flight then.
//! 3. A second publish, sent more than [`ACK_FLOOR_DELAY`] later and acknowledged, was appended when the new
//!    ack floor was due.
//! 4. A third publish, sent and acknowledged after that, follows the ack floor in the log. The ack is then
//!    *durable*, and survives any crash.
//!
//! A paused machine delays these steps, but can't invalidate them. On an idle machine they take less than
//! [`DURABLE_ACK_AGE`].

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use oncewire_protocol::wire::SequenceId;
use tokio::time::Instant;

/// The maximum delay before a sequence ack is recorded as an ack floor, plus a margin for rounding. It is longer
/// only in a hub with more than 100,000 sessions (R14), which no soak has.
const ACK_FLOOR_DELAY: Duration = Duration::from_millis(1_100);
/// The age at which an ack is expected to survive a kill, unless the machine is overloaded.
const DURABLE_ACK_AGE: Duration = Duration::from_secs(2);

/// The way a gateway's process is terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Termination {
    /// By SIGKILL. Acks that are in the log must survive.
    Killed,
    /// By SIGTERM. Acks that reached the gateway must survive.
    Stopped,
}

/// The interval at which a subscriber acknowledges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckStyle {
    /// Every second, or sooner.
    Eager,
    /// Every five seconds. The timer restarts with each socket.
    Slow,
}

/// A subscriber's index in the ledger.
#[derive(Debug, Clone, Copy)]
pub struct SubscriberId(usize);

/// The redeliveries caused by the restarts of one run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RedeliveryStats {
    /// Messages that passed through the outbox of each eager subscriber.
    pub eager_messages: u64,
    /// Messages that passed through the outbox of each slow subscriber.
    pub slow_messages: u64,
    /// Redeliveries to eager subscribers after a kill.
    pub eager: RedeliveryCounts,
    /// Redeliveries to slow subscribers after a kill.
    pub slow: RedeliveryCounts,
    /// Redeliveries to any subscriber after a stop.
    pub stopped: RedeliveryCounts,
    /// Messages redelivered although their ack was sent at least 2 s before the termination.
    pub after_old_ack: u64,
    /// Messages redelivered although their ack had to survive: it was in the log before a kill, or had
    /// reached the gateway before a stop.
    pub after_durable_ack: u64,
    /// The number of terminations that a new ack had to survive, summed over the subscribers.
    pub terminations_checked: u64,
}

/// Redelivery counts, with one sample for each subscriber and termination.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RedeliveryCounts {
    /// The number of samples.
    pub count: u64,
    /// The sum of all samples.
    pub total: u64,
    /// The largest sample.
    pub max: u64,
}

impl RedeliveryCounts {
    fn record(&mut self, messages: u64) {
        self.count += 1;
        self.total += messages;
        self.max = self.max.max(messages);
    }

    fn add(&mut self, other: Self) {
        self.count += other.count;
        self.total += other.total;
        self.max = self.max.max(other.max);
    }
}

impl fmt::Display for RedeliveryCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} in {} restarts, at most {}",
            self.total, self.count, self.max
        )
    }
}

impl RedeliveryStats {
    /// Adds the results of another run.
    pub fn add(&mut self, other: &Self) {
        self.eager_messages += other.eager_messages;
        self.slow_messages += other.slow_messages;
        self.eager.add(other.eager);
        self.slow.add(other.slow);
        self.stopped.add(other.stopped);
        self.after_old_ack += other.after_old_ack;
        self.after_durable_ack += other.after_durable_ack;
        self.terminations_checked += other.terminations_checked;
    }
}

impl fmt::Display for RedeliveryStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            eager_messages,
            slow_messages,
            eager,
            slow,
            stopped,
            after_old_ack: settled,
            after_durable_ack: forgotten,
            terminations_checked: remembered,
        } = self;
        write!(
            f,
            "{eager_messages} messages to each client that acknowledges each second, {slow_messages} to each that waits 5 s; came \
             again after a kill to the former: {eager}; to the latter: {slow}; after a stop: {stopped}; although acknowledged 2 s before: {settled}; although it had to be remembered: \
             {forgotten} ({remembered} times there was such)"
        )
    }
}

#[derive(Debug, Clone, Copy)]
struct Ack {
    id: SequenceId,
    /// The number of the publisher's last message that this ack covers.
    number: u64,
    sent_at: Instant,
}

/// The progress of an ack through steps 1 to 3 of the module's proof, with the time at which the step was
/// observed.
#[derive(Debug, Clone, Copy)]
enum AckStage {
    Reached(Instant),
    Settled(Instant),
    Due(Instant),
}

#[derive(Debug)]
struct Subscriber {
    ack_style: AckStyle,
    largest_sequence_id: SequenceId,
    /// The number of the publisher's last message that was delivered.
    number: u64,
    /// The number of the last message whose ack has reached a gateway.
    reached_number: u64,
    /// The recent acks sent on the current socket.
    acks: VecDeque<Ack>,
    /// The unanswered pings, each with the ack that preceded it.
    pings: VecDeque<Option<Ack>>,
    reached: Option<Ack>,
    ack_stages: VecDeque<(SequenceId, AckStage)>,
    /// The highest sequence id that the log provably records as acknowledged.
    ack_floor: SequenceId,
    /// Messages up to this id must not be redelivered.
    required_floor: SequenceId,
    /// Messages up to this id should not be redelivered, unless the machine was overloaded.
    expected_floor: SequenceId,
    /// The number of redeliveries on the current socket since the last termination.
    redelivery_count: u64,
    /// The highest such number of an earlier socket. They are not added up, because each socket gets the same
    /// replay, and a client that lags still reads the previous one after a termination.
    earlier_redelivery_count: u64,
    termination: Option<Termination>,
}

/// The acks and redeliveries of all subscribers of a run.
#[derive(Debug, Default)]
pub struct Ledger {
    subscribers: Vec<Subscriber>,
    redelivered: RedeliveryStats,
}

impl Ledger {
    /// Adds a subscriber.
    pub fn open(&mut self, ack_style: AckStyle) -> SubscriberId {
        self.subscribers.push(Subscriber {
            ack_style,
            largest_sequence_id: 0,
            number: 0,
            reached_number: 0,
            acks: VecDeque::new(),
            pings: VecDeque::new(),
            reached: None,
            ack_stages: VecDeque::new(),
            ack_floor: 0,
            required_floor: 0,
            expected_floor: 0,
            redelivery_count: 0,
            earlier_redelivery_count: 0,
            termination: None,
        });
        SubscriberId(self.subscribers.len() - 1)
    }

    /// Records a message that arrived on a socket.
    pub fn received(&mut self, SubscriberId(index): SubscriberId, id: SequenceId) {
        let subscriber = &mut self.subscribers[index];
        subscriber.redelivery_count += u64::from(id <= subscriber.largest_sequence_id);
        subscriber.largest_sequence_id = subscriber.largest_sequence_id.max(id);
        self.redelivered.after_durable_ack += u64::from(id <= subscriber.required_floor);
        self.redelivered.after_old_ack += u64::from(id <= subscriber.expected_floor);
    }

    /// Records that the application got the publisher's message `number`.
    pub fn delivered(&mut self, SubscriberId(index): SubscriberId, number: u64) {
        self.subscribers[index].number = number;
    }

    /// Records a sent sequence ack.
    pub fn acknowledged(
        &mut self,
        SubscriberId(index): SubscriberId,
        id: SequenceId,
        now: Instant,
    ) {
        let subscriber = &mut self.subscribers[index];
        subscriber.acks.push_back(Ack {
            id,
            number: subscriber.number,
            sent_at: now,
        });
        // Of the acks older than `DURABLE_ACK_AGE`, only the newest is needed.
        while subscriber
            .acks
            .get(1)
            .is_some_and(|ack| ack.sent_at + DURABLE_ACK_AGE <= now)
        {
            subscriber.acks.pop_front();
        }
    }

    /// Records a sent ping.
    pub fn pinged(&mut self, SubscriberId(index): SubscriberId) {
        let subscriber = &mut self.subscribers[index];
        subscriber.pings.push_back(subscriber.acks.back().copied());
    }

    /// Records a pong.
    pub fn ponged(&mut self, SubscriberId(index): SubscriberId, now: Instant) {
        let subscriber = &mut self.subscribers[index];
        if let Some(ack) = subscriber.pings.pop_front().flatten() {
            subscriber.reached = Some(ack);
            subscriber.reached_number = ack.number;
            subscriber
                .ack_stages
                .push_back((ack.id, AckStage::Reached(now)));
        }
    }

    /// Records the loss of the socket.
    pub fn disconnected(&mut self, SubscriberId(index): SubscriberId) {
        self.subscribers[index].clear_pending();
        let Subscriber {
            redelivery_count,
            earlier_redelivery_count,
            ..
        } = &mut self.subscribers[index];
        *earlier_redelivery_count = std::mem::take(redelivery_count).max(*earlier_redelivery_count);
    }

    /// Records an acknowledged publish to the hub, which advances the acks' stages.
    pub fn published(&mut self, sent_at: Instant, now: Instant) {
        for Subscriber {
            ack_stages,
            ack_floor,
            ..
        } in &mut self.subscribers
        {
            ack_stages.retain_mut(|(id, step)| {
                *step = match *step {
                    AckStage::Reached(at) if sent_at > at => AckStage::Settled(now),
                    AckStage::Settled(at) if sent_at > at + ACK_FLOOR_DELAY => AckStage::Due(now),
                    AckStage::Due(at) if sent_at > at => {
                        *ack_floor = (*ack_floor).max(*id);
                        return false;
                    }
                    waits => waits,
                };
                true
            });
        }
    }

    /// Returns the number of the last message that all subscribers with this ack style have acknowledged, or
    /// `None` if fewer than `subscribers` exist yet.
    pub fn reached(&self, ack_style: AckStyle, subscribers: usize) -> Option<u64> {
        let with_habit = self
            .subscribers
            .iter()
            .filter(|subscriber| subscriber.ack_style == ack_style);
        let reached: Vec<_> = with_habit
            .map(|subscriber| subscriber.reached_number)
            .collect();
        reached
            .iter()
            .copied()
            .min()
            .filter(|_| reached.len() >= subscribers)
    }

    /// Determines the acks that must survive. Call it just before the gateway is terminated.
    pub fn before_termination(&mut self, termination: Termination, now: Instant) {
        for subscriber in &mut self.subscribers {
            subscriber.count_redeliveries(&mut self.redelivered);
            let is_settled = |ack: &&Ack| ack.sent_at + DURABLE_ACK_AGE <= now;
            let settled = subscriber
                .acks
                .iter()
                .rev()
                .find(is_settled)
                .map_or(0, |ack| ack.id);
            subscriber.expected_floor = subscriber.expected_floor.max(settled);
            let durable_id = match termination {
                Termination::Killed => subscriber.ack_floor,
                Termination::Stopped => subscriber.reached.map_or(0, |ack| ack.id),
            };
            self.redelivered.terminations_checked +=
                u64::from(durable_id > subscriber.required_floor);
            subscriber.required_floor = subscriber.required_floor.max(durable_id);
            subscriber.termination = Some(termination);
            subscriber.clear_pending();
        }
    }

    /// Discards the acks sent during the termination. Call it after the gateway has exited.
    pub fn after_termination(&mut self) {
        self.subscribers
            .iter_mut()
            .for_each(Subscriber::clear_pending);
    }

    /// Returns the results of all restarts.
    pub fn close(mut self) -> RedeliveryStats {
        for subscriber in &mut self.subscribers {
            subscriber.count_redeliveries(&mut self.redelivered);
            let feed = match subscriber.ack_style {
                AckStyle::Eager => &mut self.redelivered.eager_messages,
                AckStyle::Slow => &mut self.redelivered.slow_messages,
            };
            *feed = subscriber.number.max(*feed);
        }
        self.redelivered
    }
}

impl Subscriber {
    fn clear_pending(&mut self) {
        self.acks.clear();
        self.pings.clear();
        self.reached = None;
        self.ack_stages.clear();
    }

    fn count_redeliveries(&mut self, redelivered: &mut RedeliveryStats) {
        let count = std::mem::take(&mut self.redelivery_count)
            .max(std::mem::take(&mut self.earlier_redelivery_count));
        match (self.termination, self.ack_style) {
            (None, _) => {}
            (Some(Termination::Stopped), _) => redelivered.stopped.record(count),
            (Some(Termination::Killed), AckStyle::Eager) => redelivered.eager.record(count),
            (Some(Termination::Killed), AckStyle::Slow) => redelivered.slow.record(count),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn later(started_at: Instant, ms: u64) -> Instant {
        started_at + Duration::from_millis(ms)
    }

    /// A ledger whose one subscriber has got five messages, acknowledged them, and had a ping answered.
    fn reached(started_at: Instant) -> (Ledger, SubscriberId) {
        let mut ledger = Ledger::default();
        let account = ledger.open(AckStyle::Eager);
        (1..=5).for_each(|id| ledger.received(account, id));
        ledger.delivered(account, 5);
        ledger.acknowledged(account, 5, started_at);
        ledger.pinged(account);
        ledger.ponged(account, later(started_at, 1));
        (ledger, account)
    }

    fn restart(ledger: &mut Ledger, account: SubscriberId, termination: Termination, now: Instant) {
        ledger.before_termination(termination, now);
        ledger.disconnected(account);
        ledger.after_termination();
    }

    #[test]
    fn a_stop_must_not_redeliver_messages_whose_ack_reached_the_gateway() {
        let started_at = Instant::now();
        let (mut ledger, account) = reached(started_at);
        ledger.received(account, 6);
        ledger.acknowledged(account, 6, later(started_at, 2));
        restart(
            &mut ledger,
            account,
            Termination::Stopped,
            later(started_at, 3),
        );
        (5..=7).for_each(|id| ledger.received(account, id));
        let redelivered = ledger.close();
        assert_eq!(
            (
                redelivered.after_durable_ack,
                redelivered.after_old_ack,
                redelivered.terminations_checked
            ),
            (1, 0, 1)
        );
        assert_eq!(
            redelivered.stopped,
            RedeliveryCounts {
                count: 1,
                total: 2,
                max: 2
            }
        );
    }

    #[test]
    fn a_kill_may_redeliver_messages_above_the_ack_floor() {
        let started_at = Instant::now();
        // These publishes are too few or too early to prove the ack durable.
        for publishes in [
            &[][..],
            &[(1, 10)],
            &[(2, 3), (4, 5), (6, 7), (8, 9)],
            &[(2, 3), (1_200, 1_201)],
        ] {
            let (mut ledger, account) = reached(started_at);
            for (sent, acked) in publishes {
                ledger.published(later(started_at, *sent), later(started_at, *acked));
            }
            restart(
                &mut ledger,
                account,
                Termination::Killed,
                later(started_at, 1_999),
            );
            (1..=5).for_each(|id| ledger.received(account, id));
            let redelivered = ledger.close();
            assert_eq!(
                (redelivered.after_durable_ack, redelivered.after_old_ack),
                (0, 0)
            );
            assert_eq!(
                redelivered.eager,
                RedeliveryCounts {
                    count: 1,
                    total: 5,
                    max: 5
                }
            );
        }
    }

    #[test]
    fn a_kill_must_not_redeliver_messages_up_to_the_ack_floor() {
        let started_at = Instant::now();
        let (mut ledger, account) = reached(started_at);
        for (sent, acked) in [(2, 3), (1_200, 1_201), (1_202, 1_203)] {
            ledger.published(later(started_at, sent), later(started_at, acked));
        }
        restart(
            &mut ledger,
            account,
            Termination::Killed,
            later(started_at, 2_000),
        );
        (5..=6).for_each(|id| ledger.received(account, id));
        // The ack floor must also survive a second kill, without new acks in between.
        restart(
            &mut ledger,
            account,
            Termination::Killed,
            later(started_at, 2_100),
        );
        ledger.received(account, 5);
        let redelivered = ledger.close();
        assert_eq!(
            (
                redelivered.after_durable_ack,
                redelivered.after_old_ack,
                redelivered.terminations_checked
            ),
            (2, 2, 1)
        );
    }

    #[test]
    fn the_replays_of_two_sockets_do_not_add_up() {
        let started_at = Instant::now();
        let (mut ledger, account) = reached(started_at);
        restart(
            &mut ledger,
            account,
            Termination::Killed,
            later(started_at, 2),
        );
        (1..=5).for_each(|id| ledger.received(account, id));
        ledger.disconnected(account);
        (2..=5).for_each(|id| ledger.received(account, id));
        assert_eq!(
            ledger.close().eager,
            RedeliveryCounts {
                count: 1,
                total: 5,
                max: 5
            }
        );
    }

    #[test]
    fn acks_lost_with_a_socket_are_not_counted() {
        let started_at = Instant::now();
        let (mut ledger, account) = reached(started_at);
        ledger.acknowledged(account, 5, later(started_at, 2));
        ledger.pinged(account);
        restart(
            &mut ledger,
            account,
            Termination::Killed,
            later(started_at, 3),
        );
        ledger.ponged(account, later(started_at, 4));
        restart(
            &mut ledger,
            account,
            Termination::Stopped,
            later(started_at, 9_000),
        );
        (1..=5).for_each(|id| ledger.received(account, id));
        let redelivered = ledger.close();
        assert_eq!(
            (redelivered.after_durable_ack, redelivered.after_old_ack),
            (0, 0)
        );
    }

    #[test]
    fn a_publisher_waits_for_its_slowest_subscriber() {
        let (mut ledger, _) = reached(Instant::now());
        assert_eq!(ledger.reached(AckStyle::Eager, 1), Some(5));
        assert_eq!(
            (
                ledger.reached(AckStyle::Eager, 2),
                ledger.reached(AckStyle::Slow, 0)
            ),
            (None, None)
        );
        ledger.open(AckStyle::Eager);
        assert_eq!(ledger.reached(AckStyle::Eager, 2), Some(0));
    }
}
