//! A worker of durable subscriptions. It gets its messages over its socket or by pulls, and settles them in
//! either way. While there are faults it also fails, renews, hangs, crashes, and settles late or twice.
//! It answers some jobs with streams, which settle them.
//! Afterwards it puts off one group of an ordered subscription until the others have ended, so they must not wait for it.
//! Some run as a producer, and start again with its new epoch when they are told that they are fenced.
//! Some have access tokens that are revoked, and renew their session.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use oncewire_core::hub::{Action, CommandError, CommandId, Input, PullRequest};
use oncewire_core::log::{
    Audience, DeliveryId, ProducerEpoch, Selection, Sent, Settlement, SubscriptionError,
    TransactionItem,
};
use oncewire_protocol::wire::{
    AckId, Downstream, ErrorName, Message, Metadata, Outcome, Sender, SequenceId, Settle,
    SubscriptionName, TransactionMessage, Upstream, WorkerName,
};

use super::operator::{TASKS, WORKERS_NAME_HASH};
use super::token_user::check_rights;
use super::worker_tokens::WorkerTokens;
use super::writer::{Writers, cancel_stream};
use super::{Check, CommandResult, Link, PullResult, Workload, group, subscription, text};
use crate::coverage::Path;
use crate::fault_profile::SMALL_HELD_MAX;
use crate::heal::Stage;
use crate::node::HubLocation;
use crate::random::Random;
use crate::world::World;

/// The group of the workers' outputs.
pub const OUTPUTS: &str = "outputs";

/// The group that is put off.
const LAST_GROUP: &str = "task0";
/// The maximum number of streams that a consumer writes at once.
const ANSWERS_MAX: usize = 3;

/// The way in which a consumer gets its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Pull,
    Socket,
    /// Like `Socket`, but when the faults end it resumes its session without subscribing again.
    RetiringSocket,
}

pub struct Consumer {
    transport: Transport,
    names: Vec<SubscriptionName>,
    worker_name: Option<&'static str>,
    is_producer: bool,
    /// True if it has been told that it is fenced, and has not started again yet.
    is_told_fenced: bool,
    /// The period in which it takes no messages, in milliseconds.
    absence_ms: Range<u64>,
    jobs: Vec<Job>,
    /// The subscriptions that it has been told it is a worker of, on the current socket.
    subscribed: BTreeSet<SubscriptionName>,
    /// The only pending subscribe or unsubscribe, and the socket on which it was first sent.
    change: Option<(AckId, Option<u64>)>,
    is_retired: bool,
    /// The last pull of each subscription, and the gateway that has it.
    pulls: BTreeMap<SubscriptionName, (u64, HubLocation)>,
    /// The transactions in flight, by ack id.
    requests: BTreeMap<AckId, Commit>,
    /// The same by command id.
    commands: BTreeMap<u64, Commit>,
    /// The probability that it answers a job with a stream, per thousand.
    stream_permille: u64,
    answers: Writers,
    tokens: Option<WorkerTokens>,
}

/// A lease that the consumer believes it has.
struct Job {
    subscription: SubscriptionName,
    delivery: DeliveryId,
    is_of_last_group: bool,
    /// The time at which the work is done, or `None` if it has not started.
    done_at_us: Option<u64>,
}

/// A transaction that settles deliveries.
#[derive(Default)]
struct Commit {
    /// The epoch under which it was sent.
    producer: Option<ProducerEpoch>,
    settlements: Vec<Settlement>,
    outputs: Vec<String>,
}

impl Consumer {
    pub fn new(
        random: &mut Random,
        transport: Transport,
        names: &[&str],
        absence_ms: Range<u64>,
    ) -> Self {
        let stream_permille = random.pick(&[0, 150, 600]);
        // `Writers` expects that a session keeps the right to its streams.
        let demotion_permille = if stream_permille == 0 { 400 } else { 0 };
        let has_tokens = transport == Transport::Socket && random.permille(600);
        Self {
            transport,
            names: names.iter().copied().map(subscription).collect(),
            worker_name: random.pick(&[None, Some("ann"), Some("bob")]),
            is_producer: random.permille(400),
            is_told_fenced: false,
            absence_ms,
            jobs: Vec::new(),
            subscribed: BTreeSet::new(),
            change: None,
            is_retired: false,
            pulls: BTreeMap::new(),
            requests: BTreeMap::new(),
            commands: BTreeMap::new(),
            stream_permille,
            answers: Writers::default(),
            tokens: has_tokens.then(|| WorkerTokens::new(demotion_permille)),
        }
    }

    /// Starts again with the producer's current epoch, if that is due.
    fn renew_epoch(&mut self, link: &mut Link, world: &mut World) {
        let current = world.hubs[link.hub].oracle.epoch_of(WORKERS_NAME_HASH);
        let is_told = std::mem::take(&mut self.is_told_fenced);
        // A consumer that pulls could be told so late that its old session would outlast the run.
        let is_late = self.transport == Transport::Pull && world.stage != Stage::Faulty;
        let is_due = is_told || is_late || link.producer.is_none();
        if self.is_producer && is_due && link.producer != current {
            link.abandon_session(world);
            self.on_session_lost();
            link.producer = current;
        }
    }

    fn renew_token(&mut self, link: &mut Link, world: &mut World) {
        let tokens = self.tokens.as_ref();
        if tokens.is_some_and(|tokens| tokens.wants_role_back(link, world)) {
            self.on_socket_lost(link, world);
            link.close_socket(world);
        }
        if let Some(tokens) = &mut self.tokens {
            tokens.act(link, world);
        }
    }

    /// Handles the news that the current session is fenced.
    fn on_fenced(&mut self, link: &Link, world: &mut World) -> Check {
        if !is_fenced(link.producer, link, world) {
            return Err(format!("it is told that {:?} is fenced", link.producer));
        }
        world.cover(Path::ToldFenced);
        self.is_told_fenced = true;
        Ok(())
    }

    fn add_job(&mut self, message: &Message) {
        let Some(delivery) = message.delivery() else {
            return;
        };
        let subscription = subscription(&delivery.subscription);
        let is_of_last_group =
            matches!(&message.sender, Sender::Group { group, .. } if group.as_str() == LAST_GROUP);
        self.jobs
            .extend(DeliveryId::parse(&delivery.id).map(|delivery| Job {
                subscription,
                delivery,
                is_of_last_group,
                done_at_us: None,
            }));
    }

    /// Subscribes or unsubscribes where that is due, one request at a time.
    fn update_subscriptions(&mut self, link: &mut Link, world: &mut World) {
        if self.change.is_some() || !link.is_ready() || self.is_retired {
            return;
        }
        let is_faulty = world.stage == Stage::Faulty;
        let is_absent = self.absence_ms.contains(&world.now_ms());
        if !is_faulty && self.transport == Transport::RetiringSocket {
            self.is_retired = true;
            self.answers.on_socket_lost();
            return link.close_socket(world);
        }
        let name = self.names[world.random.index(self.names.len())].clone();
        let queue = world.hubs[link.hub].oracle.subscriptions.get(&name);
        let is_due = queue.is_some() && self.subscribed.contains(&name) == is_absent;
        if !(is_due || is_faulty && world.random.permille(50)) {
            return;
        }
        self.subscribed.remove(&name);
        let subscription = name.to_string();
        let ack_id = link.next_ack_id();
        self.change = Some((ack_id, link.conn));
        let request = if is_absent || (!is_due && world.random.permille(500)) {
            Upstream::Unsubscribe {
                subscription,
                ack_id: Some(ack_id),
            }
        } else {
            Upstream::Subscribe {
                subscription,
                credit: world.random.pick(&[1, 2, 20]),
                worker: self.worker_name.map(str::to_owned),
                ack_id: Some(ack_id),
            }
        };
        link.submit(world, request);
    }

    /// Starts a pull of each subscription that has none, at a random gateway. Sometimes cancels one.
    fn pull(&mut self, link: &Link, world: &mut World) {
        let is_faulty = world.stage == Stage::Faulty;
        self.pulls
            .retain(|_, (command, ..)| world.commands.contains_key(command));
        for name in self
            .names
            .iter()
            .filter(|_| !self.absence_ms.contains(&world.now_ms()))
            .collect::<Vec<_>>()
        {
            if let Some(&(command, at)) = self.pulls.get(name) {
                if is_faulty && world.random.permille(50) {
                    world.send(at, Input::CancelPull(CommandId(command)), None);
                }
                continue;
            }
            let queue = world.hubs[link.hub].oracle.subscriptions.get(name);
            let has_work = queue.is_some_and(|queue| queue.has_backlog());
            if !(if is_faulty {
                world.random.permille(if has_work { 500 } else { 100 })
            } else {
                has_work
            }) {
                continue;
            }
            let Some(at) = link.random_location(world) else {
                continue;
            };
            world.next_command += 1;
            let command = world.next_command;
            world.commands.insert(command, (at.node, None));
            world.workload_commands.insert(command, link.actor);
            self.pulls.insert(name.clone(), (command, at));
            let pull = PullRequest {
                id: CommandId(command),
                subscription: name.clone(),
                messages_max: world.random.pick(&[1, 3, 100]),
                wait_ms: world.random.pick(&[20, 1_000, 3_000]),
                worker: self.worker_name.and_then(|name| WorkerName::new(name).ok()),
                producer: link.producer,
            };
            world.send(at, Input::Pull(Box::new(pull)), None);
        }
    }

    /// Starts the new jobs, and settles those that are done.
    fn work(&mut self, link: &mut Link, world: &mut World) {
        let is_faulty = world.stage == Stage::Faulty;
        let mut commit = Commit::default();
        for mut job in std::mem::take(&mut self.jobs) {
            if is_faulty && job.done_at_us.is_none() && self.answer(link, world, &job) {
                continue;
            }
            let duration_ms = world.random.pick(&[0, 0, 0, 0, 100, 900, 1_900, 6_000]);
            if is_faulty
                && *job
                    .done_at_us
                    .get_or_insert(world.now_us + duration_ms * 1_000)
                    > world.now_us
            {
                self.jobs.push(job);
                continue;
            }
            let outcome = match if is_faulty {
                world.random.below(100)
            } else {
                0
            } {
                _ if !is_faulty && job.must_be_put_off(link, world) => {
                    world.cover(Path::GroupPutOff);
                    Outcome::Release
                }
                0..42 => Outcome::Complete,
                42..50 => Outcome::Release,
                50..70 => Outcome::Abandon,
                70..78 => Outcome::DeadLetter,
                78..94 => Outcome::Renew,
                // It hangs.
                _ => continue,
            };
            if outcome == Outcome::Complete && job.subscription.as_str() == TASKS {
                commit
                    .outputs
                    .extend((0..world.random.below(3)).map(|_| world.fresh_marker()));
            }
            let mut delay_seconds = world.random.pick(&[None, None, Some(0), Some(2)]);
            if !is_faulty {
                // A job that is due again at once, and needs an exclusive lease, could take the only worker forever.
                delay_seconds = None;
            }
            commit.settlements.push(Settlement {
                subscription: job.subscription.clone(),
                delivery: job.delivery,
                outcome,
                delay_seconds: delay_seconds
                    .filter(|_| matches!(outcome, Outcome::Abandon | Outcome::Release)),
                reason: world.random.permille(500).then(|| world.fresh_marker()),
            });
            if outcome == Outcome::Renew || (is_faulty && world.random.permille(50)) {
                self.jobs.push(Job {
                    done_at_us: None,
                    ..job
                });
            }
            if commit.settlements.len() >= world.random.pick(&[1, 1, 5]) {
                self.send(link, world, std::mem::take(&mut commit));
            }
        }
        if !commit.settlements.is_empty() {
            self.send(link, world, commit);
        }
    }

    /// May begin a stream that answers a job. Returns true if the job needs no other work. Otherwise a stream
    /// may race with a settlement, or with another stream under the same lease.
    fn answer(&mut self, link: &Link, world: &mut World, job: &Job) -> bool {
        while self.answers.count() < ANSWERS_MAX && world.random.permille(self.stream_permille) {
            let mut session = None;
            if self.transport != Transport::Pull && world.random.permille(700) {
                session = link.session_id().cloned();
            }
            let lease = (job.subscription.clone(), job.delivery);
            self.answers.answer(link, world, lease, session);
            if world.random.permille(800) {
                return true;
            }
        }
        false
    }

    /// Sends a transaction over the socket, or as the application at a random gateway.
    fn send(&mut self, link: &mut Link, world: &mut World, mut commit: Commit) {
        commit.producer = link.producer;
        let outputs = commit.outputs.iter().cloned().map(text);
        if !link.is_ready()
            || world.random.permille(if self.transport == Transport::Pull {
                900
            } else {
                100
            })
        {
            let item = |payload| {
                let selection = Selection::unfiltered(Audience::Group(group(OUTPUTS)));
                let message = Sent {
                    selection,
                    ttl_seconds: 0,
                    payload,
                    metadata: Metadata::default(),
                    is_job_despite_exclusions: false,
                    is_latest: false,
                };
                TransactionItem {
                    message,
                    no_echo: false,
                }
            };
            let action = Action::transact(outputs.map(item).collect(), commit.settlements.clone());
            return self.commands.extend(
                link.send_command(world, action)
                    .map(|command| (command, commit)),
            );
        }
        let message = |payload| TransactionMessage {
            group: group(OUTPUTS),
            payload,
            metadata: Metadata::default(),
            no_echo: false,
            ttl_seconds: 0,
        };
        let settle = |settlement: &Settlement| Settle {
            subscription: settlement.subscription.to_string(),
            delivery: settlement.delivery.to_string(),
            outcome: settlement.outcome,
            delay_seconds: settlement.delay_seconds,
            reason: settlement.reason.clone(),
        };
        let messages = outputs.map(message).collect();
        let ack_id = link.next_ack_id();
        let request = match &commit.settlements[..] {
            [only] if commit.outputs.is_empty() => Upstream::Settle {
                settle: settle(only),
                ack_id: Some(ack_id),
            },
            all => {
                let settlements = all.iter().map(settle).collect();
                Upstream::Transaction {
                    messages,
                    sequence_id: None,
                    settlements,
                    ack_id: Some(ack_id),
                }
            }
        };
        self.requests.insert(ack_id, commit);
        link.submit(world, request);
    }
}

impl Job {
    fn must_be_put_off(&self, link: &Link, world: &World) -> bool {
        let subscriptions = &world.hubs[link.hub].oracle.subscriptions;
        let queue = subscriptions.get(&self.subscription);
        // At the limit of held messages, the other groups wait for this one.
        let may_stall = world.profile.settings[link.hub].held_messages_max == SMALL_HELD_MAX;
        self.is_of_last_group
            && !may_stall
            && queue.is_some_and(|queue| queue.has_other_ordered_group(&group(LAST_GROUP)))
    }
}

/// Returns true if `epoch` is set, and is not the current one.
fn is_fenced(epoch: Option<ProducerEpoch>, link: &Link, world: &World) -> bool {
    epoch.is_some_and(|epoch| !world.hubs[link.hub].oracle.is_current(epoch))
}

impl Commit {
    /// Checks that a transaction took effect as a whole if it succeeded, and not at all if it was stale.
    fn check(&self, link: &Link, world: &mut World, is_stale: bool) -> Check {
        let oracle = &world.hubs[link.hub].oracle;
        let is_right = if is_stale {
            let mut settlements = self.settlements.iter();
            is_fenced(self.producer, link, world)
                || settlements.any(|settlement| !oracle.subscriptions.is_current(settlement))
        } else {
            self.settlements
                .iter()
                .all(|settlement| oracle.subscriptions.has_settled(settlement))
        };
        if !is_right
            || self
                .outputs
                .iter()
                .any(|output| oracle.has_published(output.as_bytes()) == is_stale)
        {
            return Err(format!(
                "{:?} with {:?}: stale: {is_stale}",
                self.settlements, self.outputs
            ));
        }
        if !self.outputs.is_empty() {
            world.cover(if is_stale {
                Path::OutputsDropped
            } else {
                Path::OutputsCommitted
            });
        }
        Ok(())
    }
}

impl Workload for Consumer {
    fn act(&mut self, link: &mut Link, world: &mut World) {
        if world.stage == Stage::Faulty && world.random.permille(15) {
            link.abandon_session(world);
            self.on_session_lost();
            // Otherwise it has stored its jobs, and settles them in a new session.
            if world.random.permille(500) {
                self.jobs.clear();
            }
        }
        let is_subscriber = self.transport != Transport::Pull;
        if is_subscriber && world.stage == Stage::Faulty && world.random.permille(30) {
            link.fall_silent(world);
        }
        self.renew_epoch(link, world);
        self.renew_token(link, world);
        self.work(link, world);
        self.answers.act(link, world);
        if world.stage == Stage::Faulty && self.answers.count() > 0 && world.random.permille(30) {
            cancel_stream(link, world);
        }
        match self.transport {
            Transport::Pull => self.pull(link, world),
            Transport::Socket | Transport::RetiringSocket => self.update_subscriptions(link, world),
        }
    }

    fn check_message(&self, link: &Link, world: &World, id: SequenceId) -> Check {
        match self.tokens {
            Some(_) => check_rights(link, world, id),
            None => Ok(()),
        }
    }

    fn on_token_refused(&mut self, _: &Link, _: &mut World) -> Check {
        let tokens = self.tokens.as_mut();
        tokens.ok_or("it got 4001 without a token")?.is_due = true;
        Ok(())
    }

    fn on_new_message(&mut self, message: &Message) {
        self.add_job(message);
    }

    fn on_message(&mut self, link: &mut Link, world: &mut World, _: SequenceId, _: Bytes) {
        if self.jobs.last().is_some_and(|job| job.done_at_us.is_none()) {
            self.work(link, world);
        }
    }

    fn on_pulled(&mut self, link: &mut Link, world: &mut World, result: PullResult) -> Check {
        match result {
            Ok(messages) => {
                world.cover(if messages.is_empty() {
                    Path::PullEmpty
                } else {
                    Path::PullAnswered
                });
                for (message, published_at) in &messages {
                    world.hubs[link.hub]
                        .oracle
                        .subscriptions
                        .take_pulled(message, *published_at)?;
                    self.add_job(message);
                }
                self.work(link, world);
            }
            Err(CommandError::Subscription(SubscriptionError::NotFound)) => {}
            Err(CommandError::ProducerFenced) if link.producer.is_some() => {
                world.cover(Path::PullFenced);
                self.is_told_fenced = true;
            }
            Err(CommandError::Unavailable) => {}
            Err(error) => return Err(format!("a pull was answered {error:?}")),
        }
        Ok(())
    }

    fn on_outcome(
        &mut self,
        link: &mut Link,
        world: &mut World,
        request: Upstream,
        error: Option<ErrorName>,
    ) -> Check {
        let ack_id = request.ack_id().unwrap_or_default();
        let change = self.change.take_if(|(pending, _)| *pending == ack_id);
        let was_demoted = self.tokens.as_ref().is_some_and(|it| it.was_demoted);
        match (&request, error, self.requests.remove(&ack_id)) {
            (_, Some(ErrorName::Forbidden), _) if was_demoted => Ok(()),
            (_, None | Some(ErrorName::Duplicate), Some(commit)) => {
                commit.check(link, world, false)
            }
            (_, Some(ErrorName::Stale), Some(commit)) => commit.check(link, world, true),
            (
                Upstream::Subscribe {
                    subscription: name, ..
                },
                None,
                _,
            ) if change == Some((ack_id, link.conn)) => {
                self.subscribed.insert(subscription(name));
                Ok(())
            }
            (Upstream::Subscribe { .. }, Some(ErrorName::Stale), _) => self.on_fenced(link, world),
            (
                _,
                None | Some(ErrorName::Duplicate | ErrorName::BadRequest | ErrorName::NotFound),
                None,
            ) => Ok(()),
            _ => Err(format!("{request:?} was answered {error:?}")),
        }
    }

    fn on_response(&mut self, link: &mut Link, world: &mut World, response: Downstream) -> Check {
        let Downstream::Unsubscribed {
            subscription: name,
            error,
        } = response
        else {
            return Ok(());
        };
        self.subscribed.remove(&subscription(&name));
        match error.name {
            ErrorName::NotFound => world.cover(Path::ToldDeleted),
            ErrorName::Stale => return self.on_fenced(link, world),
            other => return Err(format!("it is unsubscribed from {name} with {other:?}")),
        }
        Ok(())
    }

    fn on_command_done(
        &mut self,
        link: &mut Link,
        world: &mut World,
        command: u64,
        result: CommandResult,
    ) -> Check {
        let Some(commit) = self.commands.remove(&command) else {
            return self.answers.on_command_done(link, world, command, result);
        };
        match result {
            Ok(_) => commit.check(link, world, false),
            Err(
                CommandError::Subscription(SubscriptionError::Stale) | CommandError::ProducerFenced,
            ) => commit.check(link, world, true),
            Err(CommandError::Unavailable) => Ok(()),
            Err(error) => Err(format!("{:?} was answered {error:?}", commit.settlements)),
        }
    }

    fn on_socket_lost(&mut self, _: &mut Link, _: &mut World) {
        self.subscribed.clear();
        self.answers.on_socket_lost();
    }

    fn has_streams(&self) -> bool {
        self.stream_permille > 0
    }

    fn on_session_lost(&mut self) {
        (self.subscribed, self.change, self.requests) = Default::default();
    }

    fn is_busy(&self) -> bool {
        !self.jobs.is_empty()
            || self.answers.count() > 0
            || (self.transport == Transport::RetiringSocket && !self.is_retired)
    }

    fn finish(&self, link: &Link, world: &mut World) -> Check {
        let oracle = &world.hubs[link.hub].oracle;
        let mut workers = oracle.subscriptions.workers();
        match workers
            .find(|worker| self.is_retired && worker.connection_id.as_ref() == link.session_id())
        {
            Some(worker) => Err(format!("{worker:?} has outlived its socket")),
            None => self.answers.finish(link, world),
        }
    }
}
