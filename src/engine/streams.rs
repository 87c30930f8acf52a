//! Appends to the application's streams: asks the hub for a request's next record, and appends it, until all of
//! the request is stored.

use std::sync::Arc;

use oncewire_core::hub::{AppendError, AppendStep, StreamAppend};
use oncewire_core::log::{ProducerEpoch, SubscriptionError};

use super::{CommandError, HubHandle};

/// The maximum number of a request's records in a row that may be ignored. One is ignored only if something else
/// has changed the stream since it was planned, such as a retry of the same request.
const ROUNDS_WITHOUT_PROGRESS_MAX: usize = 32;

impl HubHandle {
    /// Stores the parts of `append` that its stream lacks, and then its end. Returns the number of the stream's
    /// next part, or the reason why the request does not fit the stream. If `producer` is given, a record takes
    /// effect only while that producer epoch is current.
    ///
    /// # Errors
    /// Fails if a record is refused or can't be stored. The request's earlier records stay, and a retry continues
    /// after them.
    pub async fn append_to_stream(
        &self,
        producer: Option<ProducerEpoch>,
        append: StreamAppend,
    ) -> Result<Result<u64, AppendError>, CommandError> {
        let append = Arc::new(append);
        let mut has_caught_up = false;
        let mut rounds_without_progress = 0;
        while rounds_without_progress < ROUNDS_WITHOUT_PROGRESS_MAX {
            let (action, expected) = match self.plan_append(&append).await? {
                Ok(AppendStep::Execute { action, expected }) => (action, expected),
                Ok(AppendStep::Done { expected }) if has_caught_up => return Ok(Ok(expected)),
                Err(error) if has_caught_up => return Ok(Err(error)),
                // These answers come from this gateway's state alone, and it may lag. Another gateway may have
                // acknowledged more parts, the stream's end, or the lease.
                Ok(AppendStep::Done { .. }) | Err(_) => {
                    self.catch_up().await?;
                    has_caught_up = true;
                    continue;
                }
            };
            let outcome = self.execute_as(producer, action, None).await;
            if let Err(
                CommandError::Outdated | CommandError::Subscription(SubscriptionError::Stale),
            ) = outcome
            {
                rounds_without_progress += 1;
                continue;
            }
            outcome?;
            let Some(expected) = expected else {
                rounds_without_progress = 0;
                continue;
            };
            // A writer that only opens its stream must learn if a pending cancel has ended it.
            if expected == 1
                && let Err(error @ AppendError::Ended { .. }) = self.plan_append(&append).await?
            {
                return Ok(Err(error));
            }
            return Ok(Ok(expected));
        }
        Err(CommandError::Unavailable)
    }

    async fn plan_append(
        &self,
        append: &Arc<StreamAppend>,
    ) -> Result<Result<AppendStep, AppendError>, CommandError> {
        let append = Arc::clone(append);
        let now = self.now();
        self.query(move |hub| hub.plan_append(&append, now)).await
    }
}
