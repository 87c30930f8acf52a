//! The application's connection to the driver: checks requests, waits until they fit within the limits on
//! outstanding requests and bytes (capacity), and sends commands.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use bytes::Bytes;
use oncewire_protocol::wire::{AckId, Upstream, encode_upstream};
use tokio::sync::{Mutex, Semaphore, mpsc, oneshot};

use crate::command::{Ack, AckIdSource, Capacity, Command, Reply, Submission};
use crate::error::Error;
use crate::settings::{OUTSTANDING_BYTES_MAX, Settings};
use crate::terms::{OTHER_USER, SharedTerms};
use crate::watermark::{REWIND_REFUSAL, asks_for_rewind};

/// A placeholder for the ack id that the driver assigns. No id has a longer encoding, so a request's size can
/// be checked with it.
pub(crate) const UNASSIGNED: Option<AckId> = Some(AckId::MAX);

/// The application's end of the channel to the driver. Dropping it stops the driver.
#[derive(Debug)]
pub(crate) struct Handle {
    pub settings: Settings,
    terms: SharedTerms,
    commands: mpsc::UnboundedSender<Command>,
    /// Set by the driver when it stops.
    stop_reason: Arc<OnceLock<Error>>,
    /// One permit for each further request that may be outstanding.
    requests: Arc<Semaphore>,
    /// One permit for each further byte of requests that may be outstanding.
    bytes: Arc<Semaphore>,
    /// Keeps the callers that wait for capacity in order.
    queue: Mutex<()>,
}

impl Handle {
    pub fn new(
        settings: Settings,
        terms: SharedTerms,
        commands: mpsc::UnboundedSender<Command>,
        stop_reason: Arc<OnceLock<Error>>,
    ) -> Self {
        let requests = Arc::new(Semaphore::new(settings.max_outstanding as usize));
        let bytes = Arc::new(Semaphore::new(OUTSTANDING_BYTES_MAX as usize));
        Self {
            settings,
            terms,
            commands,
            stop_reason,
            requests,
            bytes,
            queue: Mutex::new(()),
        }
    }

    /// Returns the reason why the driver has stopped, or `None` if it is running.
    pub fn stop_reason(&self) -> Option<&Error> {
        self.stop_reason.get()
    }

    /// Returns the error for a call that found the driver gone.
    pub fn stop_error(&self) -> Error {
        self.stop_reason().cloned().unwrap_or(Error::Closed)
    }

    /// Sends a command. If the driver has stopped, the command is dropped, which closes its reply channel.
    pub fn send(&self, command: Command) {
        let _ = self.commands.send(command);
    }

    /// Sends a command and waits for its reply.
    pub async fn call<T>(&self, command: impl FnOnce(Reply<T>) -> Command) -> Result<T, Error> {
        let (reply, response) = oneshot::channel();
        self.send(command(reply));
        response.await.unwrap_or_else(|_| Err(self.stop_error()))
    }

    /// Returns the size of a request's frame, in bytes. Fails if that frame would end the session, because it is too
    /// large, or is invalid in a way that no ack can report. Also fails for a rewind in a client with a watermark.
    pub fn check(&self, request: &Upstream) -> Result<usize, Error> {
        if self.settings.uses_watermark && asks_for_rewind(request) {
            return Err(Error::invalid("rewind", REWIND_REFUSAL));
        }
        let protocol = self.settings.protocol;
        let encoding = protocol.subprotocol().encoding();
        let frame = encode_upstream(encoding, request);
        self.terms.check_size(frame.len())?;
        protocol
            .decode_request(&frame)
            .map_err(|error| Error::invalid("request", error))?;
        Ok(frame.len())
    }

    /// Waits until a request of this size fits within the limits on outstanding requests and bytes, and then
    /// calls `submit` with the request's permits. Callers are served in order. Fails if a session has started
    /// meanwhile that has another user, or too low a limit.
    pub async fn with_capacity<T>(
        &self,
        bytes: usize,
        submit: impl FnOnce(Capacity) -> T,
    ) -> Result<T, Error> {
        let user = self.terms.user();
        let _turn = self.queue.lock().await;
        let request = Arc::clone(&self.requests)
            .acquire_owned()
            .await
            .map_err(|_| self.stop_error())?;
        let size = Arc::clone(&self.bytes)
            .acquire_many_owned(permits(bytes))
            .await
            .map_err(|_| self.stop_error())?;
        if user.is_some() && user != self.terms.user() {
            return Err(Error::SessionLost(OTHER_USER.to_owned()));
        }
        self.terms.check_size(bytes)?;
        Ok(submit([request, size]))
    }

    /// Takes the permits for a request of this size without waiting. Fails with `Error::OutstandingLimit` if
    /// they are not available.
    pub fn try_capacity(&self, bytes: usize) -> Result<Capacity, Error> {
        let request = Arc::clone(&self.requests).try_acquire_owned();
        let bytes = Arc::clone(&self.bytes).try_acquire_many_owned(permits(bytes));
        match (request, bytes) {
            (Ok(request), Ok(bytes)) => Ok([request, bytes]),
            _ => Err(Error::OutstandingLimit),
        }
    }

    /// Waits until all requests that hold permits have an outcome. Settlements of jobs and the driver's own
    /// requests hold none.
    pub async fn wait_for_outstanding(&self) {
        let _turn = self.queue.lock().await;
        let _ = self
            .requests
            .acquire_many(self.settings.max_outstanding)
            .await;
    }

    /// Like `enqueue`, but also waits for the request's outcome.
    pub async fn request(&self, request: Upstream, state: Option<Bytes>) -> Result<Ack, Error> {
        self.enqueue(request, state).await?.await
    }

    /// Checks a request, waits for capacity, and submits it under the next ack id.
    pub async fn enqueue(
        &self,
        request: Upstream,
        state: Option<Bytes>,
    ) -> Result<PendingAck, Error> {
        let bytes = self.check(&request)?;
        self.with_capacity(bytes, |capacity| {
            self.submit(request, AckIdSource::Counter, state, Some(capacity))
        })
        .await
    }

    /// Passes a request that has been checked to the driver. `Submission` describes the arguments.
    pub fn submit(
        &self,
        request: Upstream,
        ack_id: AckIdSource,
        state: Option<Bytes>,
        capacity: Option<Capacity>,
    ) -> PendingAck {
        self.pending_ack(|reply| {
            Command::Request(Box::new(Submission {
                request,
                ack_id,
                state,
                capacity,
                reply,
            }))
        })
    }

    /// Sends the command that `command` builds from a reply channel, and returns a future for the reply.
    pub fn pending_ack(&self, command: impl FnOnce(Reply<Ack>) -> Command) -> PendingAck {
        let (reply, response) = oneshot::channel();
        self.send(command(reply));
        PendingAck {
            response,
            stop_reason: Arc::clone(&self.stop_reason),
        }
    }
}

/// Returns the number of byte permits for a request of this size. A request above `OUTSTANDING_BYTES_MAX`
/// takes all permits, and so is sent alone.
fn permits(bytes: usize) -> u32 {
    u32::try_from(bytes)
        .unwrap_or(u32::MAX)
        .min(OUTSTANDING_BYTES_MAX)
}

/// When dropped, tells the driver that the application has dropped the receiver of a channel from the driver,
/// such as that of an invocation's response, so that the driver can cancel the work for it. The notifier must
/// be dropped after that receiver, because the driver looks for channels that are already closed.
#[derive(Debug)]
pub(crate) struct DropNotifier(pub Arc<Handle>);

impl Drop for DropNotifier {
    fn drop(&mut self) {
        self.0.send(Command::RemoveDropped);
    }
}

/// The outcome of a request that the client has accepted.
///
/// Dropping this future does not cancel the request. A failure is then reported as
/// [`Event::Failed`](crate::Event::Failed).
#[derive(Debug)]
pub struct PendingAck {
    response: oneshot::Receiver<Result<Ack, Error>>,
    stop_reason: Arc<OnceLock<Error>>,
}

impl Future for PendingAck {
    type Output = Result<Ack, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        // A driver that stops cleanly sets the stop reason, and answers each request that it has read. So a
        // request without an answer was not executed, unless there is no stop reason. In that case the
        // driver's task was aborted, and the outcome is unknown.
        Pin::new(&mut self.response).poll(context).map(|response| {
            let aborted = || Error::Closed.unknown_if(true);
            response
                .unwrap_or_else(|_| Err(self.stop_reason.get().cloned().unwrap_or_else(aborted)))
        })
    }
}
