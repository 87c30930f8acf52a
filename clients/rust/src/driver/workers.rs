//! The client's workers of durable subscriptions, and the leases of their jobs.
//!
//! A job may have been on its way for any length of time, so its lease is not counted from its arrival. The gateway
//! sends acks and jobs in the order of the log. A job that follows an ack on the same socket was thus granted after
//! that request was submitted. A pong proves nothing, because a gateway that lags behind its log answers pings.

use std::collections::BTreeMap;
use std::time::Duration;

use oncewire_protocol::client::ClientTime;
use oncewire_protocol::wire::{AckId, Delivery, ErrorName, Outcome, SequenceId, Settle, Upstream};
use tokio::sync::{mpsc, watch};

use super::credit::{Credit, LATE_SHARE};
use super::session::{Origin, Session};
use crate::command::{Ack, Lease, Received, Reply};
use crate::error::Error;
use crate::lease::{LeaseState, Moment};

/// A lease is renewed this many times within its duration. So when a renewal is due, most of the lease is
/// left, which allows for a slow response and a resume.
const RENEWALS_PER_LEASE: u32 = 3;

/// A renewal does not wait for the ack of the one before, which may be behind other jobs on a slow link. This many
/// keep a lease for four times its length.
const UNANSWERED_RENEWALS_MAX: u32 = 9;

struct Worker {
    credit: Credit,
    /// The credit of the request `ack_id`, or `None` if that is the `unsubscribe` of a pause.
    asked: Option<u32>,
    /// The name by which operators recognize the worker.
    name: Option<String>,
    jobs: mpsc::UnboundedSender<Result<Lease, Error>>,
    /// The reply to `Client::subscribe`. Taken when the gateway first accepts or refuses a `subscribe`.
    reply: Option<Reply<()>>,
    /// The ack id of the worker's last request on the current socket. The outcomes of earlier ones are
    /// ignored, because the gateway unsubscribes a worker when its socket is lost.
    ack_id: Option<AckId>,
    /// True once the request `ack_id` has succeeded.
    is_subscribed: bool,
}

/// The driver's state for one job, that is, for a message that is leased to this client.
struct HeldLease {
    delivery: Delivery,
    /// Dropping the sender cancels the job, unless the state is `Settled`.
    state: watch::Sender<LeaseState>,
    /// The job, if it has arrived while its subscription had no worker, until it is passed to one.
    withheld: Option<Lease>,
    timer: Timer,
    unanswered_renewals: u32,
    /// While a renewal is unanswered, the time at which the worker pauses.
    late_at: Option<ClientTime>,
    /// When the job arrived, or a late renewal was answered. Until then, it may only have waited for the link.
    unhindered_since: Moment,
    /// The time from then to the last renewal's ack, in leases.
    unhindered_share: f64,
}

/// The next step for a lease, and its time.
#[derive(Clone, Copy)]
enum Timer {
    /// The lease is to be renewed at this time.
    RenewAt(ClientTime),
    /// The job arrived while the client had no worker for its subscription, as happens after a restart.
    /// Unless the application subscribes first, the job is forgotten at this time, when its lease has run
    /// out.
    UnclaimedUntil(ClientTime),
}

#[derive(Default)]
pub(super) struct Workers {
    /// The workers by subscription name.
    workers: BTreeMap<String, Worker>,
    /// The leases by delivery id. The credits limit their number.
    leases: BTreeMap<String, HeldLease>,
    /// A moment that precedes the grant of each job that is still to arrive on the current socket, if one is known.
    granted_after: Option<Moment>,
    /// No timer is due before this time.
    next_deadline: Option<ClientTime>,
    /// The sequence id of the session's last job. It is in the store before the application gets that job.
    pub last_job: SequenceId,
}

impl Workers {
    /// Continues after an earlier process, which has left `jobs` (see `stored`), and whose last job had the sequence
    /// id `last_job`.
    ///
    /// Any of those jobs may have killed that process. The gateway finds out which only if their leases run out: it
    /// then gives each its last attempt alone. A single job can harm no other, so that is abandoned at once. If a
    /// request to settle it was saved, the request is resent first, so abandoning it has no effect.
    pub fn restore(
        session: &mut Session,
        mut jobs: BTreeMap<String, String>,
        last_job: SequenceId,
    ) -> Self {
        if let Some((delivery, subscription)) = jobs.pop_first()
            && jobs.is_empty()
        {
            let settle = Settle {
                subscription,
                delivery,
                outcome: Outcome::Abandon,
                delay_seconds: None,
                reason: None,
            };
            session.submit(
                Upstream::Settle {
                    settle,
                    ack_id: None,
                },
                Origin::Cleanup,
            );
        }
        Self {
            last_job,
            ..Self::default()
        }
    }

    /// Returns the jobs to save in the client's store: a map from delivery id to subscription name.
    pub fn stored(&self) -> BTreeMap<String, String> {
        self.leases
            .iter()
            .map(|(id, lease)| (id.clone(), lease.delivery.subscription.clone()))
            .collect()
    }

    /// Adds a worker for the subscription `name`, and subscribes it now if the client is connected. Replies
    /// with an error if the subscription already has a worker.
    ///
    /// Jobs of the subscription may have arrived before there was a worker, as after a restart. This renews
    /// their leases, and the worker gets each job whose renewal succeeds.
    pub fn subscribe(
        &mut self,
        session: &mut Session,
        name: String,
        credit: u32,
        worker_name: Option<String>,
        jobs: mpsc::UnboundedSender<Result<Lease, Error>>,
        reply: Reply<()>,
    ) {
        if self.workers.contains_key(&name) {
            return session.reply(
                reply,
                Err(Error::invalid(
                    "subscription",
                    "this client is already its worker",
                )),
            );
        }
        for lease in self
            .leases
            .values_mut()
            .filter(|lease| lease.delivery.subscription == name)
        {
            if matches!(lease.timer, Timer::UnclaimedUntil(_)) {
                renew(session, lease);
            }
        }
        self.next_deadline = self.earliest_deadline();
        let mut worker = Worker {
            credit: Credit::new(credit),
            asked: None,
            name: worker_name,
            jobs,
            reply: Some(reply),
            ack_id: None,
            is_subscribed: false,
        };
        if session.protocol.can_send() {
            submit_credit(session, &name, &mut worker, Some(credit));
        }
        self.workers.insert(name, worker);
    }

    /// Notes that a request has succeeded, and was no duplicate.
    pub fn on_executed(&mut self, request: &Upstream, submitted_at: Option<Moment>) {
        // The gateway acknowledges these requests only after it has read their records back from the log.
        if matches!(
            request,
            Upstream::Subscribe { .. } | Upstream::Settle { .. } | Upstream::Transaction { .. }
        ) {
            self.granted_after = self.granted_after.max(submitted_at);
        }
    }

    pub fn on_disconnected(&mut self) {
        // A resume may bring jobs that the client has ignored for lack of room, while it read later acks.
        self.granted_after = None;
        for worker in self.workers.values_mut() {
            worker.ack_id = None;
            worker.is_subscribed = false;
        }
    }

    /// Notes that sequence ids start again.
    pub fn on_session_lost(&mut self) {
        self.last_job = 0;
    }

    /// Subscribes all workers again on a new socket. Each request gets a new ack id, or the gateway would
    /// take it for a duplicate.
    pub fn resubscribe(&mut self, session: &mut Session) {
        for (name, worker) in &mut self.workers {
            let credit = worker.credit.value(unhindered_shares(&self.leases, name));
            submit_credit(session, name, worker, credit);
        }
        // The time without a socket says nothing about this one.
        for lease in self.leases.values_mut() {
            lease.restart_late_timer(session);
        }
    }

    /// Tells the gateway of each credit that has changed. Only a pause does not wait for the previous request.
    pub fn update_credits(&mut self, session: &mut Session) {
        for (name, worker) in &mut self.workers {
            let credit = worker.credit.value(unhindered_shares(&self.leases, name));
            let may_ask = worker.is_subscribed || (credit.is_none() && worker.ack_id.is_some());
            if may_ask && credit != worker.asked {
                submit_credit(session, name, worker, credit);
            }
        }
    }

    /// Handles the outcome of a request from `submit_credit`. A refusal removes the worker.
    pub fn on_subscribed(
        &mut self,
        session: &mut Session,
        request: &Upstream,
        result: Result<Ack, Error>,
    ) {
        let (Upstream::Subscribe {
            subscription: name,
            ack_id,
            ..
        }
        | Upstream::Unsubscribe {
            subscription: name,
            ack_id,
        }) = request
        else {
            return;
        };
        let Some(worker) = self
            .workers
            .get_mut(name)
            .filter(|worker| worker.ack_id == *ack_id)
        else {
            return;
        };
        if worker.asked.is_none() {
            // Any outcome ends a pause. If there is a reason to refuse this worker, the next `subscribe` finds it.
            worker.is_subscribed = true;
            return worker.credit.resume();
        }
        let result = match result {
            Ok(_) => Ok(()),
            Err(error @ Error::Refused { .. }) => Err(error),
            // The session was lost or the outcome is unknown. `resubscribe` sends a new request when the next
            // socket is established.
            Err(_) => return,
        };
        worker.is_subscribed = true;
        let reply = worker.reply.take();
        if let Err(error) = &result {
            // The gateway has accepted this same request before, so the subscription, the role or the
            // producer epoch is gone, and the leases with it.
            if reply.is_none() && error.name() != Some(ErrorName::InternalServerError) {
                self.cancel_jobs(session, name);
            }
            self.end_worker(session, name, error.clone());
        }
        if let Some(reply) = reply {
            session.reply(reply, result);
        }
    }

    /// Handles the gateway's notice that the session is no longer a worker of the subscription `name`.
    pub fn on_unsubscribed(&mut self, session: &mut Session, name: &str, error: Error) {
        self.cancel_jobs(session, name);
        // A notice that precedes the ack of a worker's `subscribe` is about an earlier `subscribe`.
        let worker = self.workers.get(name);
        if worker.is_some_and(|worker| worker.is_subscribed) {
            self.end_worker(session, name, error);
        }
    }

    /// Starts to track a new job's lease, and passes the job to its worker, if there is one. A job that an earlier
    /// process has received is dropped.
    pub fn on_delivery(&mut self, session: &mut Session, received: Received, delivery: Delivery) {
        let sequence_id = received.watermark.sequence_id;
        if sequence_id <= self.last_job {
            return;
        }
        self.last_job = sequence_id;
        let (state, receiver) = watch::channel(LeaseState::Unconfirmed);
        let job = Lease {
            received,
            delivery: delivery.clone(),
            state: receiver,
        };
        let timer = Timer::UnclaimedUntil(
            session
                .now()
                .plus_ms(lease_duration(&delivery).as_millis() as u64),
        );
        let mut lease = HeldLease {
            delivery,
            state,
            withheld: Some(job),
            timer,
            unanswered_renewals: 0,
            late_at: None,
            unhindered_since: Moment::now(),
            unhindered_share: 0.0,
        };
        if let Some(worker) = self.workers.get_mut(&lease.delivery.subscription) {
            let duration = lease_duration(&lease.delivery);
            let spent = self.granted_after.map(|since| share_since(since, duration));
            worker.credit.on_job(spent);
            lease.timer = Timer::RenewAt(session.now());
            if let Some(since) = self.granted_after {
                lease
                    .state
                    .send_replace(LeaseState::granted(since, duration));
                lease.timer = renew_after(session, since, duration);
            }
            hand_over(session, worker, &mut lease);
        }
        self.schedule(lease.deadline());
        session.is_dirty = true;
        self.leases.insert(lease.delivery.id.clone(), lease);
        self.update_credits(session);
    }

    /// Handles the outcome of a renewal:
    ///
    /// * A success schedules the next renewal. If the job was withheld, it is passed to its worker, or
    ///   released if the worker is gone.
    /// * A refusal cancels the job, unless it is the temporary `InternalServerError`.
    /// * After any other error, the renewal is repeated.
    pub fn on_renewed(
        &mut self,
        session: &mut Session,
        request: &Upstream,
        submitted_at: Option<Moment>,
        result: Result<Ack, Error>,
    ) {
        let Upstream::Settle {
            settle: Settle { delivery: id, .. },
            ..
        } = request
        else {
            return;
        };
        let Some(lease) = self.leases.get_mut(id) else {
            return;
        };
        let Some(since) = submitted_at else {
            return;
        };
        lease.unanswered_renewals = lease.unanswered_renewals.saturating_sub(1);
        lease.restart_late_timer(session);
        match result {
            Ok(_) => {
                let duration = lease_duration(&lease.delivery);
                lease
                    .state
                    .send_replace(LeaseState::renewed(since, duration));
                if share_since(since, duration) >= LATE_SHARE {
                    lease.unhindered_since = Moment::now();
                }
                lease.unhindered_share = share_since(lease.unhindered_since, duration);
                if lease.unanswered_renewals == 0 {
                    lease.timer = renew_after(session, since, duration);
                }
                let deadline = lease.deadline();
                match self.workers.get(&lease.delivery.subscription) {
                    Some(worker) => hand_over(session, worker, lease),
                    None if lease.withheld.is_some() => {
                        return self.give_back(session, id, Outcome::Release);
                    }
                    None => {}
                }
                self.schedule(deadline);
            }
            Err(Error::Refused { name, .. }) if name != ErrorName::InternalServerError => {
                self.leases.remove(id);
            }
            // A lease outlives its session, so try again, in the next session if this one is lost.
            Err(_) => {
                lease.timer = Timer::RenewAt(session.now());
                self.schedule(session.now());
            }
        }
    }

    /// Handles the outcome of one of the application's requests, if that request settles jobs. A success ends
    /// their leases. After the error `Stale`, which suggests that a lease was lost, the leases are renewed.
    /// Each job whose renewal is refused is then cancelled.
    pub fn on_outcome(
        &mut self,
        session: &mut Session,
        request: &Upstream,
        result: &Result<Ack, Error>,
    ) {
        for Settle { delivery: id, .. } in settlements_of(request) {
            match result {
                Ok(_) => {
                    if let Some(lease) = self.leases.remove(id) {
                        lease.state.send_replace(LeaseState::Settled);
                    }
                }
                // The error does not say which lease is lost. Perhaps none is: the gateway also answers
                // `Stale` if this session publishes as a producer that a newer instance has replaced. Renew
                // each lease to find out.
                Err(error) if error.name() == Some(ErrorName::Stale) => {
                    if let Some(lease) = self.leases.get_mut(id)
                        && matches!(lease.timer, Timer::RenewAt(_))
                        && lease.unanswered_renewals == 0
                    {
                        renew(session, lease);
                        let deadline = lease.deadline();
                        self.schedule(deadline);
                    }
                }
                Err(_) => {}
            }
        }
    }

    /// Abandons or releases a job that the application will not settle.
    pub fn give_back(&mut self, session: &mut Session, id: &str, outcome: Outcome) {
        if let Some(lease) = self.leases.remove(id) {
            session.submit(settle_request(&lease.delivery, outcome), Origin::Cleanup);
        }
    }

    /// Unsubscribes the workers that the application has dropped.
    pub fn remove_dropped(&mut self, session: &mut Session) {
        for (subscription, _) in self
            .workers
            .extract_if(.., |_, worker| worker.jobs.is_closed())
        {
            session.submit(
                Upstream::Unsubscribe {
                    subscription,
                    ack_id: None,
                },
                Origin::Cleanup,
            );
        }
    }

    pub fn next_deadline(&self) -> Option<ClientTime> {
        self.next_deadline
    }

    /// Does nothing before `next_deadline`. From then on:
    ///
    /// * releases each job that was sent to a `Subscription` which the application had already dropped;
    /// * renews the leases that are due, also those whose settlement waits in the gateway;
    /// * pauses each worker that has a late renewal;
    /// * forgets each job that no worker has claimed before its lease ran out.
    pub fn fire_timers(&mut self, session: &mut Session) {
        let now = session.now();
        if self.next_deadline.is_none_or(|deadline| now < deadline) {
            return;
        }
        self.leases.retain(|_, lease| match lease.timer {
            // The application dropped its `Subscription` before the job reached it.
            Timer::RenewAt(_) if lease.state.is_closed() => {
                session.submit(
                    settle_request(&lease.delivery, Outcome::Release),
                    Origin::Cleanup,
                );
                false
            }
            Timer::RenewAt(time) if time <= now => {
                renew(session, lease);
                true
            }
            Timer::UnclaimedUntil(time) => now < time,
            Timer::RenewAt(_) => true,
        });
        for lease in self.leases.values_mut() {
            if lease.late_at.is_none_or(|time| now < time) {
                continue;
            }
            lease.restart_late_timer(session);
            if let Some(worker) = self.workers.get_mut(&lease.delivery.subscription)
                && worker.ack_id.is_some()
            {
                worker.credit.pause();
            }
        }
        self.next_deadline = self.earliest_deadline();
        self.update_credits(session);
    }

    fn earliest_deadline(&self) -> Option<ClientTime> {
        self.leases.values().map(HeldLease::deadline).min()
    }

    /// Cancels the jobs of the subscription `name`, whose leases can no longer be renewed or settled.
    fn cancel_jobs(&mut self, session: &mut Session, name: &str) {
        self.leases
            .retain(|_, lease| lease.delivery.subscription != name);
        session.is_dirty = true;
    }

    /// Removes the worker of the subscription `name`, and passes `error` to the application.
    fn end_worker(&mut self, session: &mut Session, name: &str, error: Error) {
        if let Some(Worker { jobs, .. }) = self.workers.remove(name) {
            session.notify(move || drop(jobs.send(Err(error))));
        }
    }

    /// Moves `next_deadline` to `deadline`, if that is earlier.
    fn schedule(&mut self, deadline: ClientTime) {
        self.next_deadline = self.next_deadline.into_iter().chain([deadline]).min();
    }
}

impl HeldLease {
    fn deadline(&self) -> ClientTime {
        let (Timer::RenewAt(time) | Timer::UnclaimedUntil(time)) = self.timer;
        self.late_at.map_or(time, |late_at| late_at.min(time))
    }

    fn restart_late_timer(&mut self, session: &Session) {
        let wait = lease_duration(&self.delivery).mul_f64(LATE_SHARE);
        let late_at = session.now().plus_ms(wait.as_millis() as u64);
        self.late_at = (self.unanswered_renewals > 0).then_some(late_at);
    }
}

fn unhindered_shares(
    leases: &BTreeMap<String, HeldLease>,
    subscription: &str,
) -> impl Iterator<Item = f64> {
    leases
        .values()
        .filter(move |lease| lease.delivery.subscription == subscription)
        .map(|lease| lease.unhindered_share)
}

fn settlements_of(request: &Upstream) -> &[Settle] {
    match request {
        Upstream::Settle { settle, .. } => std::slice::from_ref(settle),
        Upstream::Transaction { settlements, .. } => settlements,
        _ => &[],
    }
}

/// Returns the time since `moment`, in leases of `duration`.
fn share_since(moment: Moment, duration: Duration) -> f64 {
    moment.elapsed().div_duration_f64(duration)
}

/// Subscribes with `credit`, or unsubscribes if that is `None`.
fn submit_credit(session: &mut Session, name: &str, worker: &mut Worker, credit: Option<u32>) {
    let subscription = name.to_owned();
    let request = match credit {
        None => Upstream::Unsubscribe {
            subscription,
            ack_id: None,
        },
        Some(credit) => Upstream::Subscribe {
            subscription,
            credit,
            worker: worker.name.clone(),
            ack_id: None,
        },
    };
    worker.asked = credit;
    worker.ack_id = Some(session.submit(request, Origin::Subscribe));
    worker.is_subscribed = false;
}

/// Passes the lease's withheld job, if any, to its `Subscription` once the current state is in the store.
fn hand_over(session: &mut Session, worker: &Worker, lease: &mut HeldLease) {
    if let Some(job) = lease.withheld.take() {
        let jobs = worker.jobs.clone();
        session.notify(move || drop(jobs.send(Ok(job))));
    }
}

/// Submits a renewal, unless enough are unanswered, and sets the time of the next one.
fn renew(session: &mut Session, lease: &mut HeldLease) {
    lease.timer = renew_after(session, Moment::now(), lease_duration(&lease.delivery));
    let unanswered_max = if session.protocol.can_send() {
        UNANSWERED_RENEWALS_MAX
    } else {
        1
    };
    if lease.unanswered_renewals >= unanswered_max {
        return;
    }
    lease.unanswered_renewals += 1;
    if lease.late_at.is_none() {
        lease.restart_late_timer(session);
    }
    session.submit(
        settle_request(&lease.delivery, Outcome::Renew),
        Origin::Renew,
    );
}

/// Returns the timer for renewing a lease of `duration` that counts from `since`.
fn renew_after(session: &Session, since: Moment, duration: Duration) -> Timer {
    let wait = (duration / RENEWALS_PER_LEASE).saturating_sub(since.elapsed());
    Timer::RenewAt(session.now().plus_ms(wait.as_millis() as u64))
}

fn lease_duration(delivery: &Delivery) -> Duration {
    Duration::from_secs(delivery.wait_seconds.max(1).into())
}

fn settle_request(delivery: &Delivery, outcome: Outcome) -> Upstream {
    let Delivery {
        id, subscription, ..
    } = delivery.clone();
    Upstream::Settle {
        settle: Settle {
            subscription,
            delivery: id,
            outcome,
            delay_seconds: None,
            reason: None,
        },
        ack_id: None,
    }
}
