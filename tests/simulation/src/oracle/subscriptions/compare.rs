//! Compares the oracle's subscriptions with what gateways and pulls report.

use oncewire_protocol::hub::{Hub, SubscriptionDetails};
use oncewire_protocol::log::{BootId, LogEpoch, Time};
use oncewire_protocol::wire::Message;

use super::Subscriptions;
use super::queue::Queue;

impl Subscriptions {
    /// Checks a message that a pull has returned.
    pub fn take_pulled(&mut self, message: &Message, published_at: Time) -> Result<(), String> {
        match message
            .delivery()
            .and_then(|delivery| self.pulled.remove(&delivery.id))
        {
            Some((_, expected, time)) if (&expected, time) == (message, published_at) => Ok(()),
            expected => Err(format!(
                "a pull returned {message:?} of {published_at:?}, not {expected:?}"
            )),
        }
    }

    /// Checks that a boot has returned all messages of its pulls, and removed their workers. Call it when
    /// the boot has no pull in flight.
    pub fn check_pulls_answered(&self, boot: BootId) -> Result<(), String> {
        if let Some((id, _)) = self.pulled.iter().find(|(_, (of, ..))| *of == boot) {
            return Err(format!("no pull has returned the delivery {id}"));
        }
        let pull = self
            .workers()
            .find(|worker| worker.boot == boot && worker.connection_id.is_none());
        pull.map_or(Ok(()), |worker| {
            Err(format!("{worker:?} has outlived its pull"))
        })
    }

    /// Describes a subscription with a message that has not ended, if any.
    pub fn describe_backlog(&self) -> Option<String> {
        let (name, queue) = self.queues.iter().find(|(_, queue)| queue.has_backlog())?;
        let open: Vec<_> = queue.open.values().map(|(open, _)| open).take(3).collect();
        Some(format!(
            "{name} has {} waiting messages, {open:?} and {:?}",
            queue.waiting.len(),
            queue.workers
        ))
    }

    /// Compares these subscriptions with those of a hub that has applied the same records.
    pub fn compare(&self, hub: &Hub, epoch: LogEpoch) -> Result<(), String> {
        let own = (hub.subscription_count(), hub.log_start());
        let expected = (self.queues.len(), self.log_start);
        if own != expected {
            return Err(format!(
                "the number of subscriptions and the log start are {own:?}, not {expected:?}"
            ));
        }
        for (name, queue) in &self.queues {
            let details = hub.subscription_details(name);
            if !details
                .as_ref()
                .is_some_and(|details| queue.is_described_by(details, epoch))
            {
                let Queue {
                    counts, workers, ..
                } = queue;
                let open = Vec::from_iter(queue.open.values().map(|(open, _)| open));
                let waiting = queue.waiting.len();
                return Err(format!(
                    "{name} is {details:?},\nnot {counts:?}, {waiting} waiting, {open:?}, {workers:?}"
                ));
            }
        }
        Ok(())
    }
}

impl Queue {
    fn is_described_by(
        &self,
        SubscriptionDetails {
            status,
            open,
            workers,
        }: &SubscriptionDetails,
        epoch: LogEpoch,
    ) -> bool {
        let older = self
            .waiting
            .partition_point(|message| message.origin.offset < self.created);
        let oldest = self
            .open
            .keys()
            .next()
            .or(self.waiting.front().map(|message| &message.origin));
        (&status.settings, status.created, status.counts)
            == (&self.settings, self.created, self.counts)
            && (status.waiting, status.imbalance()) == ((self.waiting.len() - older) as u64, 0)
            && oldest.is_none_or(|oldest| {
                status
                    .position
                    .offset_in(epoch)
                    .is_some_and(|ended| ended < oldest.offset)
            })
            && open.iter().eq(self.open.values().map(|(open, _)| open))
            && *workers == self.workers
    }
}
