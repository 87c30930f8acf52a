//! Publishes one long message in parts.

use std::sync::{Arc, OnceLock};

use oncewire_protocol::wire::limits::STREAM_ERROR_BYTES_MAX;
use oncewire_protocol::wire::{
    ErrorName, StreamAction, StreamError, StreamId, StreamOptions, Upstream,
};
use tokio::sync::oneshot;

use crate::command::{Command, StreamCommand};
use crate::content::Content;
use crate::error::Error;
use crate::handle::Handle;

/// An open stream, from [`Client::open_stream`](crate::Client::open_stream). The group's members get each
/// part once and in order, and then one terminal message.
///
/// Dropping the writer aborts the stream. A stream continues after a resume, but the client does not save it
/// in its own store. If this process crashes, the gateway ends the stream at its idle timeout.
#[derive(Debug)]
pub struct StreamWriter {
    id: StreamId,
    handle: Arc<Handle>,
    /// The reason why the stream has ended unexpectedly. The driver sets it if that happens.
    failure: Arc<OnceLock<Error>>,
}

impl StreamWriter {
    pub(crate) async fn open(
        handle: &Arc<Handle>,
        id: StreamId,
        options: StreamOptions,
    ) -> Result<Self, Error> {
        let options = Box::new(options);
        let action = StreamAction::Start(options.clone());
        handle.check(&Upstream::Stream {
            stream_id: id.clone(),
            action,
            ack_id: None,
        })?;
        let failure = Arc::default();
        let writer = Self {
            id: id.clone(),
            handle: Arc::clone(handle),
            failure: Arc::clone(&failure),
        };
        handle
            .call(|reply| {
                Command::Stream(
                    id,
                    StreamCommand::Open {
                        options,
                        failure,
                        reply,
                    },
                )
            })
            .await?;
        Ok(writer)
    }

    /// Returns the stream's id, which the group's members see in its messages.
    pub fn id(&self) -> &str {
        self.id.as_str()
    }

    /// Sends a part, without waiting for the gateway to store it. Until it is stored, the part counts against
    /// the client's limits on outstanding requests and bytes. This call waits only until the part fits within
    /// those limits.
    ///
    /// # Errors
    /// Fails if the part is invalid or has options or metadata of its own, or if the stream has ended.
    pub async fn write(&mut self, part: impl Into<Content>) -> Result<(), Error> {
        let payload = part.into().into_part()?;
        // The driver numbers the parts. This large number is a placeholder for checking the frame's size.
        let action = StreamAction::Part {
            number: u64::from(u32::MAX),
            payload: payload.clone(),
        };
        let bytes = self.handle.check(&Upstream::Stream {
            stream_id: self.id.clone(),
            action,
            ack_id: None,
        })?;
        self.handle
            .with_capacity(bytes, |capacity| {
                self.send(StreamCommand::Write(payload, capacity))
            })
            .await?;
        self.check_open()
    }

    /// Restarts the stream's idle timeout without sending a part.
    ///
    /// # Errors
    /// Fails if the stream is known to have ended, for example because it was cancelled.
    pub fn keep_alive(&self) -> Result<(), Error> {
        self.send(StreamCommand::KeepAlive);
        self.check_open()
    }

    /// Ends the stream, and waits until all parts and the end are stored.
    ///
    /// # Errors
    /// Fails if the stream has ended for another reason, such as its idle timeout or the loss of the session.
    pub async fn end(self) -> Result<(), Error> {
        self.finish(None).await
    }

    /// Like [`StreamWriter::end`], but members get the error `UserError` with `message`, which is cut to
    /// 1,024 bytes. If the stream has a lease, its job is abandoned with `message` as the reason.
    ///
    /// # Errors
    /// Fails if the stream has ended for another reason.
    pub async fn abort(self, message: &str) -> Result<(), Error> {
        self.finish(Some(user_error(message))).await
    }

    /// Ends the stream, or aborts it if `error` is set, and waits for the outcome.
    async fn finish(&self, error: Option<Box<StreamError>>) -> Result<(), Error> {
        self.check_open()?;
        let result = self
            .handle
            .call(|reply| Command::Stream(self.id.clone(), StreamCommand::End(error, reply)))
            .await;
        result.map_err(|error| self.failure.get().cloned().unwrap_or(error))
    }

    /// Fails if the stream has ended unexpectedly or the client has stopped.
    fn check_open(&self) -> Result<(), Error> {
        match self.failure.get().or(self.handle.stop_reason()) {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    fn send(&self, command: StreamCommand) {
        // After a failure, the id may belong to another stream.
        if self.failure.get().is_none() {
            self.handle.send(Command::Stream(self.id.clone(), command));
        }
    }
}

impl Drop for StreamWriter {
    /// Aborts the stream. The driver ignores the command if the stream is already ending or has ended.
    fn drop(&mut self) {
        self.send(StreamCommand::End(
            Some(user_error("The writer was dropped.")),
            oneshot::channel().0,
        ));
    }
}

fn user_error(message: &str) -> Box<StreamError> {
    let message = &message[..message.floor_char_boundary(STREAM_ERROR_BYTES_MAX)];
    Box::new(StreamError::new(ErrorName::UserError, message))
}
