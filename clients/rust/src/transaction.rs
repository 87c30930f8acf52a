//! Publishes messages, settles jobs and acknowledges a received message, atomically.

use std::time::Duration;

use oncewire_protocol::wire::{Outcome, Settle, TransactionMessage, Upstream};

use crate::command::{Ack, AckIdSource, Command};
use crate::content::Content;
use crate::error::Error;
use crate::handle::{Handle, UNASSIGNED};
use crate::message::Message;
use crate::subscription::Job;
use crate::watermark::Watermark;

/// Up to 100 publishes and 100 settlements, and the acknowledgement of one message, that take effect together
/// or not at all. From [`Client::transaction`](crate::Client::transaction).
#[derive(Debug)]
#[must_use = "a transaction does nothing until it is committed"]
pub struct Transaction<'a> {
    handle: &'a Handle,
    messages: Vec<(String, Content)>,
    settlements: Vec<Settle>,
    /// The messages that were passed to `processed`. `commit` fails if there is more than one.
    inputs: Vec<&'a Message>,
}

impl<'a> Transaction<'a> {
    pub(crate) fn new(handle: &'a Handle) -> Self {
        Self {
            handle,
            messages: Vec::new(),
            settlements: Vec::new(),
            inputs: Vec::new(),
        }
    }

    /// Adds a message for a group.
    pub fn publish(mut self, group: &str, content: impl Into<Content>) -> Self {
        self.messages.push((group.to_owned(), content.into()));
        self
    }

    /// Makes `message` the transaction's input, which the commit marks as processed. The messages added
    /// with `publish` are then published once for this input, even across crashes. This needs
    /// [`Acknowledge::Processed`](crate::Acknowledge::Processed). A transaction can have only one input.
    ///
    /// The commit first waits until all earlier messages are processed, because an acknowledgement covers
    /// them too. If an earlier process has committed a transaction for this message, this one changes nothing
    /// and succeeds as a duplicate. If `message` belongs to a session that has been lost, it can't be
    /// acknowledged any more, and the transaction is sent in the new session without an input.
    pub fn processed(mut self, message: &'a Message) -> Self {
        self.inputs.push(message);
        self
    }

    /// Completes a job, as [`Job::complete`] does.
    pub fn complete(self, job: &'a Job) -> Self {
        self.settle(job.settlement(Outcome::Complete, None))
    }

    /// Abandons a job, as [`Job::abandon`] does.
    pub fn abandon(self, job: &'a Job, delay: Option<Duration>) -> Self {
        self.settle(job.settlement(Outcome::Abandon, delay))
    }

    /// Releases a job, as [`Job::release`] does.
    pub fn release(self, job: &'a Job, delay: Option<Duration>) -> Self {
        self.settle(job.settlement(Outcome::Release, delay))
    }

    /// Dead-letters a job, as [`Job::dead_letter`] does.
    pub fn dead_letter(self, job: &'a Job) -> Self {
        self.settle(job.settlement(Outcome::DeadLetter, None))
    }

    /// Sends the transaction and waits for its outcome. If it fails, its input stays unprocessed, and
    /// transactions whose input is a later message wait until that input is processed.
    ///
    /// # Errors
    /// Fails in the same cases as [`Client::publish`](crate::Client::publish). Also fails with the name
    /// [`Stale`](crate::ErrorName::Stale) if a job's lease was lost, or the session ended without settling the job.
    /// Fails with [`Error::Invalid`] if the input is already acknowledged, there is more than one input, or a
    /// published `Content` carries application state.
    pub async fn commit(self) -> Result<Ack, Error> {
        let Self {
            handle,
            messages,
            settlements,
            inputs,
        } = self;
        if inputs.len() > 1 || messages.iter().any(|(_, content)| content.state.is_some()) {
            return Err(Error::invalid(
                "transaction",
                "it can process only one message, and has no state",
            ));
        }
        let input = inputs.first().map(|message| message.watermark().clone());
        let messages = messages
            .into_iter()
            .map(|(group, content)| content.into_message(&group));
        let messages: Vec<_> = messages.collect::<Result<_, _>>()?;
        let Some(input) = input else {
            return submit(handle, messages, settlements, None).await;
        };
        let ack = match submit(
            handle,
            messages.clone(),
            settlements.clone(),
            Some(input.clone()),
        )
        .await
        {
            Err(Error::SessionLost(_)) if messages.is_empty() && settlements.is_empty() => {
                Ack::default()
            }
            // A `SessionLost` that is not wrapped in `Error::OutcomeUnknown` means that the transaction was
            // not executed. The gateway won't deliver the lost session's input again, so there will be no
            // second chance to process it. Send the transaction in the new session, without an input.
            Err(Error::SessionLost(_)) => submit(handle, messages, settlements, None).await?,
            result => return result,
        };
        handle.send(Command::Processed(input, None));
        Ok(ack)
    }

    /// Adds a settlement to the transaction.
    fn settle(mut self, settlement: Settle) -> Self {
        self.settlements.push(settlement);
        self
    }
}

/// Submits a transaction and waits for its outcome. With an `input`, first waits until all earlier messages
/// are processed. A transaction that settles jobs is exempt from the limits on outstanding requests.
async fn submit(
    handle: &Handle,
    messages: Vec<TransactionMessage>,
    settlements: Vec<Settle>,
    input: Option<Watermark>,
) -> Result<Ack, Error> {
    let has_settlements = !settlements.is_empty();
    let sequence_id = input.as_ref().map(|input| input.sequence_id);
    let request = Upstream::Transaction {
        messages,
        sequence_id,
        settlements,
        ack_id: UNASSIGNED,
    };
    let bytes = handle.check(&request)?;
    if let Some(input) = input.clone() {
        handle
            .call(|reply| Command::AwaitTurn(input, reply))
            .await?;
    }
    let ack_id = input.map_or(AckIdSource::Counter, AckIdSource::Input);
    if has_settlements {
        return handle.submit(request, ack_id, None, None).await;
    }
    handle
        .with_capacity(bytes, |capacity| {
            handle.submit(request, ack_id, None, Some(capacity))
        })
        .await?
        .await
}
