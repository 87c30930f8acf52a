//! The worker that writes checkpoints and pages, starts epochs, and removes pages and trimmed segments, so
//! that this work does not occupy the committer, which writes the records. When idle, it shrinks the
//! checkpoint file.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use oncewire_protocol::log::{CheckpointKey, Offset, PageId};
use tokio::sync::oneshot;

use super::committer::AppendQueue;
use super::files::LogFiles;
use super::worker::{NextStep, WorkQueue, Worker};
use crate::store::embedded::space::{PAGE_OVERHEAD_BYTES, Priority, SpaceTracker};
use crate::store::error::{Result, definite, in_doubt};
use crate::store::{CheckpointChange, StoreErrorCause};

/// Maximum number of commands queued for the checkpoint worker.
pub const COMMANDS_MAX: usize = 1024;

/// The channel that returns the result of a command.
pub type Reply = oneshot::Sender<Result<()>>;

/// A command for the checkpoint worker.
pub enum Command {
    /// Applies checkpoint changes atomically.
    ApplyChanges(Vec<CheckpointChange>, Reply),
    /// Removes the sealed segments that lie entirely before the offset.
    Trim(Offset, Reply),
    /// Writes pages durably.
    WritePages(Vec<(PageId, Bytes)>, Reply),
    /// Deletes pages, now or after the backup that is running.
    DeletePages(Vec<PageId>, Reply),
    /// Starts a new epoch.
    StartEpoch(Reply),
    /// Repeats `Trim` with the log's trim offset, the offset before which records are no longer needed.
    /// This removes the segments that an earlier trim had to keep, because they were still active or a backup
    /// was running. It also deletes the pages that a backup has held back.
    RetryTrim,
}

/// The queued commands.
#[derive(Default)]
pub struct QueueState {
    commands: VecDeque<Command>,
    is_closed: bool,
}

/// The handle for sending commands to the checkpoint worker.
pub type CommandQueue = WorkQueue<CheckpointWorker>;

impl CommandQueue {
    /// Queues a command and returns the receiver for its result. Fails if the queue is closed or full.
    pub fn send(
        self: &Arc<Self>,
        build_command: impl FnOnce(Reply) -> Command,
    ) -> Result<oneshot::Receiver<Result<()>>> {
        let (reply, receiver) = oneshot::channel();
        self.submit(|state| {
            if state.is_closed {
                return Err(definite(StoreErrorCause::Closed));
            }
            if state.commands.len() >= COMMANDS_MAX {
                return Err(definite(StoreErrorCause::Overloaded));
            }
            state.commands.push_back(build_command(reply));
            Ok(receiver)
        })
    }

    /// Queues a `Command::RetryTrim`. If the queue is full or no thread can be spawned, the work is left to a
    /// later trim.
    pub fn retry_trim(self: &Arc<Self>) {
        let _ = self.submit(|state| {
            if !state.is_closed && state.commands.len() < COMMANDS_MAX {
                state.commands.push_back(Command::RetryTrim);
            }
            Ok(())
        });
    }

    /// Stops accepting commands and waits for the queued ones to finish. Returns false if the thread
    /// panicked.
    pub fn close(&self) -> bool {
        self.stop(|state| state.is_closed = true)
    }
}

/// The worker that executes the commands.
pub struct CheckpointWorker {
    /// The committer's queue, which holds the log's trim offset and its fatal error, if any.
    queue: Arc<AppendQueue>,
    files: LogFiles,
    space: Arc<SpaceTracker>,
    /// The command that `take_job` has taken from the queue, for `run_job` to execute.
    command: Option<Command>,
}

impl Worker for CheckpointWorker {
    type QueueState = QueueState;
    const NAME: &'static str = "log-checkpoints";

    fn take_job(&mut self, state: &mut QueueState) -> NextStep {
        self.command = state.commands.pop_front();
        match self.command {
            Some(_) => NextStep::Work,
            None if state.is_closed => NextStep::Stop,
            None => NextStep::Idle,
        }
    }

    fn run_job(&mut self, _: &CommandQueue) {
        let (result, reply) = match self.command.take() {
            None => return,
            Some(Command::ApplyChanges(changes, reply)) => (self.apply_changes(&changes), reply),
            Some(Command::Trim(before, reply)) => (self.files.segments.trim(before), reply),
            Some(Command::WritePages(pages, reply)) => (self.write_pages(&pages), reply),
            Some(Command::DeletePages(ids, reply)) => (self.files.pages.delete(ids), reply),
            Some(Command::StartEpoch(reply)) => (self.start_epoch(), reply),
            Some(Command::RetryTrim) => {
                if let Err(error) = self.files.segments.trim(self.queue.trim_offset()) {
                    tracing::warn!(%error, "trimmed segments of the log could not be removed");
                }
                if let Err(error) = self.files.pages.delete(Vec::new()) {
                    tracing::warn!(%error, "deleted pages could not be removed");
                }
                return;
            }
        };
        let _ = reply.send(result);
    }

    /// Shrinks the checkpoint file. Returns false if a reader of the file prevented the shrinking, which must
    /// then be retried.
    fn on_idle(&mut self) -> bool {
        if self.queue.check_not_failed().is_err() {
            return true;
        }
        let shrink_result = self.files.meta.shrink_when_idle(&self.space);
        let is_done = *shrink_result.as_ref().unwrap_or(&true);
        if let Err(error) = self.fail_log_if_fatal(shrink_result.map(drop)) {
            tracing::warn!(%error, "the checkpoint file could not be shrunk");
        }
        is_done
    }

    fn on_panic(state: &mut QueueState) {
        // Dropping the commands closes their reply channels, which wakes the callers.
        state.is_closed = true;
        state.commands.clear();
    }
}

impl CheckpointWorker {
    pub fn new(queue: Arc<AppendQueue>, files: LogFiles, space: Arc<SpaceTracker>) -> Self {
        Self {
            queue,
            files,
            space,
            command: None,
        }
    }

    /// Reserves disk space for the changes, and applies them atomically. Whether a nearly full disk still
    /// accepts them depends on their `Priority`, which is, from lowest to highest:
    ///
    /// * `MessageCopy` if any change saves a copy of an unacknowledged message (R13).
    /// * Otherwise `Checkpoint` if any change saves an entry.
    /// * `Essential`, which is never refused, if they only delete entries.
    fn apply_changes(&self, changes: &[CheckpointChange]) -> Result<()> {
        self.queue.check_not_failed()?;
        let mut priority = Priority::Essential;
        let mut total_bytes = 0;
        for change in changes {
            if let CheckpointChange::Save { key, bytes, .. } = change {
                priority = match CheckpointKey::parse(key) {
                    Some(CheckpointKey::Message(_)) => Priority::MessageCopy,
                    _ => priority.min(Priority::Checkpoint),
                };
                total_bytes += (key.len() + bytes.len()) as u64;
            }
        }
        let _claim = self.space.claim(priority, total_bytes)?;
        let outcome = self.files.meta.apply_changes(changes, &self.space);
        if let Err(error) = &outcome {
            self.space.record_write_failure(error);
        }
        self.fail_log_if_fatal(outcome)
    }

    /// Reserves disk space for all the pages, and writes them.
    fn write_pages(&self, pages: &[(PageId, Bytes)]) -> Result<()> {
        self.queue.check_not_failed()?;
        let mut total_bytes = 0;
        for (_, bytes) in pages {
            total_bytes += bytes.len() as u64 + PAGE_OVERHEAD_BYTES;
        }
        let _claim = self.space.claim(Priority::Page, total_bytes)?;
        let outcome = self.files.pages.write(pages);
        if let Err(error) = &outcome {
            self.space.record_write_failure(error);
        }
        outcome.map_err(in_doubt)
    }

    fn start_epoch(&self) -> Result<()> {
        self.queue.check_not_failed()?;
        self.fail_log_if_fatal(
            self.files
                .high_water
                .change_epoch(|| self.files.meta.start_epoch()),
        )
    }

    /// Passes `outcome` through. A fatal error also fails the log, so that it accepts no more writes.
    fn fail_log_if_fatal(&self, outcome: Result<()>) -> Result<()> {
        if let Err(error) = &outcome
            && error.is_fatal()
        {
            self.queue.fail(error.cause.clone());
        }
        outcome
    }
}
