//! A worker of a durable subscription, and its jobs.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use oncewire_protocol::wire::limits::REASON_BYTES_MAX;
use oncewire_protocol::wire::{Delivery, Outcome, Settle, StreamLease, Upstream};
use tokio::sync::{mpsc, watch};

use crate::command::{AckIdSource, Command, Lease};
use crate::error::Error;
use crate::handle::{Handle, UNASSIGNED};
use crate::lease::LeaseState;
use crate::message::Message;

/// One worker of a durable subscription, from [`Client::subscribe`](crate::Client::subscribe).
///
/// It subscribes again after each resume and in each new session, until the gateway ends or refuses it.
/// Dropping it unsubscribes, and releases the jobs that have arrived but that `next` has not returned yet.
#[derive(Debug)]
pub struct Subscription {
    leases: mpsc::UnboundedReceiver<Result<Lease, Error>>,
    /// The next job, while `next` waits for the renewal of its lease.
    first: Option<Lease>,
    handle: Arc<Handle>,
    /// The error with which the gateway has ended or refused this worker.
    failure: Option<Error>,
}

impl Subscription {
    pub(crate) async fn start(
        handle: &Arc<Handle>,
        name: &str,
        credit: u32,
        worker_name: Option<String>,
    ) -> Result<Self, Error> {
        let name = name.to_owned();
        handle.check(&Upstream::Subscribe {
            subscription: name.clone(),
            credit,
            worker: worker_name.clone(),
            ack_id: UNASSIGNED,
        })?;
        let (jobs, leases) = mpsc::unbounded_channel();
        let subscription = Self {
            leases,
            first: None,
            handle: Arc::clone(handle),
            failure: None,
        };
        handle
            .call(|reply| Command::Subscribe {
                name,
                credit,
                worker_name,
                jobs,
                reply,
            })
            .await?;
        Ok(subscription)
    }

    /// Waits for the next job, and skips those that are already cancelled. Cancel safe.
    ///
    /// If more than half of a job's lease may be gone, as after a stall of the link or an idle time, this first
    /// waits for a renewal. So it never returns a job whose lease may have run out.
    ///
    /// # Errors
    /// Fails if the client has stopped. Fails with [`Error::Refused`] if the gateway has ended this worker:
    /// the name is `NotFound` if the subscription was deleted, and `Stale` if the producer epoch was fenced.
    /// Also fails as [`Client::subscribe`](crate::Client::subscribe) does if the gateway refuses to subscribe
    /// again on a new socket. Each error is final, but a new `Subscription` can take this one's place.
    pub async fn next(&mut self) -> Result<Job, Error> {
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }
        loop {
            let first = match &mut self.first {
                Some(lease) => lease,
                None => match self.leases.recv().await {
                    Some(Ok(lease)) => self.first.insert(lease),
                    Some(Err(error)) => return Err(self.failure.insert(error).clone()),
                    None => return Err(self.handle.stop_error()),
                },
            };
            // The driver renews a lease after a third of it, so this waits only for a renewal that is due.
            let is_held = first.state.wait_for(LeaseState::allows_work).await.is_ok();
            let job = self.first.take().map(|lease| Job::new(lease, &self.handle));
            if let Some(job) = job
                && is_held
                && !job.is_cancelled()
            {
                return Ok(job);
            }
        }
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.leases.close();
        // Unsubscribe first, or the released jobs could be assigned to this worker again.
        self.handle.send(Command::RemoveDropped);
        let queued = std::iter::from_fn(|| self.leases.try_recv().ok()?.ok());
        for lease in self.first.take().into_iter().chain(queued) {
            self.handle
                .send(Command::ReturnJob(lease.delivery.id, Outcome::Release));
        }
    }
}

/// A message of a subscription, leased to this worker.
///
/// The client renews the lease until the job is settled, so a job that hangs needs a timeout of its own.
/// Dropping a job abandons it. After a crash, the leases run out. But if there was only one job, the next process
/// that uses the client's store abandons it at once.
///
/// A message may be processed more than once. Its effects still happen only once if they are in the
/// [`Transaction`](crate::Transaction) that completes it, or are saved together with [`Job::key`].
#[derive(Debug)]
pub struct Job {
    message: Message,
    delivery: Delivery,
    /// The driver closes the channel when the lease ends. Unless the state is `Settled` then, the job is cancelled.
    state: watch::Receiver<LeaseState>,
    reason: Option<String>,
}

impl Job {
    fn new(
        Lease {
            received,
            delivery,
            state,
        }: Lease,
        handle: &Arc<Handle>,
    ) -> Self {
        Self {
            message: Message {
                received,
                handle: Arc::clone(handle),
            },
            delivery,
            state,
            reason: None,
        }
    }

    /// Returns the message.
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// Returns the number of this attempt, from 1. After a release, the next delivery has the same number.
    pub fn attempt(&self) -> u32 {
        self.delivery.attempt
    }

    /// Returns the message's idempotency key, which is the same in each attempt.
    pub fn key(&self) -> &str {
        self.delivery
            .id
            .rsplit_once('.')
            .map_or(&self.delivery.id, |(key, _lease)| key)
    }

    /// Returns the place at which the message was published, as `EPOCH.REVISION.PART`. Pass it to
    /// [`Client::join_with_rewind`](crate::Client::join_with_rewind) to get exactly the group's later messages.
    /// Returns `None` if the job was replayed, or published before a restore or a repair.
    pub fn position(&self) -> Option<&str> {
        self.delivery.position.as_deref()
    }

    /// Returns the job's lease, for [`StreamOptions::lease`](crate::StreamOptions::lease). That stream's end
    /// settles the job. Keep the job until then, because dropping it abandons it.
    pub fn lease(&self) -> StreamLease {
        StreamLease {
            subscription: self.delivery.subscription.clone(),
            delivery: self.delivery.id.clone(),
        }
    }

    /// Returns true if the lease was lost, or the client stopped, before the job was settled. Another worker
    /// may then have the message.
    pub fn is_cancelled(&self) -> bool {
        self.state.has_changed().is_err() && *self.state.borrow() != LeaseState::Settled
    }

    /// Completes when [`Job::is_cancelled`] becomes true. Never completes for a job that was settled. Race it
    /// against the work, as in `tokio::select!`.
    pub async fn cancelled(&self) {
        if self
            .state
            .clone()
            .wait_for(|state| *state == LeaseState::Settled)
            .await
            .is_ok()
        {
            std::future::pending::<()>().await;
        }
    }

    /// Sets the reason that is sent when this job is abandoned, released or dead-lettered by one of its methods or
    /// in a transaction. Operators see the last reason with the message. It is cut to 1,024 bytes.
    #[must_use = "a job that is dropped is abandoned without a reason"]
    pub fn with_reason(mut self, reason: impl Display) -> Self {
        let mut reason = reason.to_string();
        reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        self.reason = Some(reason);
        self
    }

    /// Reports that the job is done, and waits for the gateway's ack.
    ///
    /// # Errors
    /// Fails with the name [`Stale`](crate::ErrorName::Stale) if the lease was lost.
    pub async fn complete(self) -> Result<(), Error> {
        self.settle(Outcome::Complete, None).await
    }

    /// Gives the message back for another attempt, after `delay` or, if that is `None`, after the
    /// subscription's backoff. The delay is rounded up to seconds. If this was its last attempt, the message
    /// is dead-lettered instead.
    ///
    /// # Errors
    /// Fails with the name [`Stale`](crate::ErrorName::Stale) if the lease was lost.
    pub async fn abandon(self, delay: Option<Duration>) -> Result<(), Error> {
        self.settle(Outcome::Abandon, delay).await
    }

    /// Like [`Job::abandon`], but the attempt does not count, and `None` means a delay of one second. Use it when
    /// the worker stops, or has to wait for another service.
    ///
    /// # Errors
    /// Fails with the name [`Stale`](crate::ErrorName::Stale) if the lease was lost.
    pub async fn release(self, delay: Option<Duration>) -> Result<(), Error> {
        self.settle(Outcome::Release, delay).await
    }

    /// Makes the message a dead letter, without further attempts. It stays in its subscription, where an
    /// operator can look at it, replay it or purge it.
    ///
    /// # Errors
    /// Fails with the name [`Stale`](crate::ErrorName::Stale) if the lease was lost.
    pub async fn dead_letter(self) -> Result<(), Error> {
        self.settle(Outcome::DeadLetter, None).await
    }

    async fn settle(&self, outcome: Outcome, delay: Option<Duration>) -> Result<(), Error> {
        let request = Upstream::Settle {
            settle: self.settlement(outcome, delay),
            ack_id: UNASSIGNED,
        };
        let handle = &self.message.handle;
        handle
            .submit(request, AckIdSource::Counter, None, None)
            .await?;
        Ok(())
    }

    /// Builds the settlement of this job, without sending it. `delay` is rounded up to seconds.
    pub(crate) fn settlement(&self, outcome: Outcome, delay: Option<Duration>) -> Settle {
        let Delivery {
            id, subscription, ..
        } = self.delivery.clone();
        let to_seconds =
            |delay: Duration| u32::try_from(delay.as_millis().div_ceil(1000)).unwrap_or(u32::MAX);
        Settle {
            subscription,
            delivery: id,
            outcome,
            delay_seconds: delay.map(to_seconds),
            reason: self.reason.clone(),
        }
    }
}

impl Drop for Job {
    /// Abandons the job. The driver ignores the command if the job is settled or its lease is lost.
    fn drop(&mut self) {
        let id = std::mem::take(&mut self.delivery.id);
        self.message
            .handle
            .send(Command::ReturnJob(id, Outcome::Abandon));
    }
}
