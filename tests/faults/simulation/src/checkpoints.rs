//! Simulates checkpoint rounds, failures of their writes, and restoring a hub at startup.

use std::sync::Arc;

use oncewire_core::hub::{CheckpointLoader, CheckpointStep, HubConfig, Input, RestoredHub};
use oncewire_core::log::{BootId, CheckpointChange, CheckpointError, CheckpointKey};
use oncewire_core::session::MemoryBudget;

use crate::Failure;
use crate::coverage::Path;
use crate::node::HubLocation;
use crate::process::HubTask;
use crate::world::{HubEvent, World};

/// A checkpoint write in flight.
#[derive(Debug)]
pub struct CheckpointWrite {
    changes: Vec<CheckpointChange>,
    /// True if the changes will be stored.
    is_stored: bool,
    /// True if the write will be reported to the hub as successful.
    is_ok: bool,
}

impl World {
    /// Runs one checkpoint step on a hub.
    pub(crate) fn step_checkpoint(&mut self, at: HubLocation) {
        let now = self.hub_time(at);
        let HubTask {
            driver,
            checkpointer,
            ..
        } = self.nodes[at].task_mut();
        let changes = driver.checkpoint_step(|hub| {
            // The hub's clock has not started until it is live.
            if hub.is_live() {
                checkpointer.step(now, hub)
            } else {
                CheckpointStep::Idle
            }
        });
        if let Some(changes) = changes {
            self.write_checkpoint(at, changes);
        }
    }

    fn write_checkpoint(&mut self, at: HubLocation, changes: Vec<CheckpointChange>) {
        for change in &changes {
            match change {
                CheckpointChange::Save {
                    key: CheckpointKey::Message(_),
                    ..
                } => self.cover(Path::MessageCopied),
                CheckpointChange::Delete { .. } => self.cover(Path::CopyDeleted),
                CheckpointChange::Save { .. } => {}
            }
        }
        let is_ok = self.now_us >= self.outage_until
            && !self.random.permille(self.profile.checkpoint_failed);
        let is_stored = is_ok || self.random.permille(300);
        self.trace.line(self.now_us, || {
            format!("  checkpoint by {at}: {} {is_ok}", describe_keys(&changes))
        });
        self.nodes[at].task_mut().write = Some(CheckpointWrite {
            changes,
            is_stored,
            is_ok,
        });
        self.schedule_for(at, self.profile.checkpoint_ms, HubEvent::CheckpointWritten);
    }

    pub(crate) fn on_checkpoint_written(&mut self, at: HubLocation) {
        let now = self.hub_time(at);
        let node = &mut self.nodes[at];
        let Some(CheckpointWrite {
            changes,
            is_stored,
            is_ok,
        }) = node.task_mut().write.take()
        else {
            return;
        };
        let term = node.task().checkpointer.term();
        let has_resigned = term != node.task().hub().term();
        let boot = node.boot();
        if is_stored {
            self.hubs[at.hub].log.change_checkpoints(term, changes);
        }
        let was_erasing = node.task().checkpointer.is_erasing();
        let trim = node.task_mut().checkpointer.on_write_done(now, is_ok);
        if !is_ok {
            self.cover(Path::CheckpointFailed);
        }
        if let Some(before) = trim {
            self.cover(Path::LogTrimmed);
            let task = self.nodes[at].task_mut();
            task.trimmable = before;
            task.trimmable_term = term;
            task.driver.handle(now, Input::SetTrimmable(before));
            self.trim_log(at);
            self.hubs[at.hub].log.remove_sets_before(term);
        }
        if was_erasing && !self.nodes[at].task().checkpointer.is_erasing() {
            self.check_erasure(at);
        }
        if has_resigned {
            self.cover(Path::ResignedLeaderWrote);
        }
        if self.is_gone(at.hub, boot) {
            self.cover(Path::FormerLeaderWrote);
        }
        self.nodes[at].task_mut().driver.on_checkpoint_written();
        self.schedule_run(at);
    }

    /// Trims the log as far as a hub's checkpoints and its log start allow.
    pub(crate) fn trim_log(&mut self, at: HubLocation) {
        let task = self.nodes[at].task();
        let log_start = task.hub().log_start();
        let before = log_start.map_or(task.trimmable, |start| start.min(task.trimmable));
        let hub = &mut self.hubs[at.hub];
        if !hub.log.trim(before) {
            return;
        }
        let subscriptions = &hub.oracle.subscriptions;
        if subscriptions.log_start.is_some_and(|start| start < before) {
            self.fail(Failure::Log(
                "the log is trimmed past its log start".to_owned(),
            ));
        } else if subscriptions
            .first_stored()
            .is_some_and(|first| first < before)
        {
            self.cover(Path::TrimmedPastBacklog);
        }
    }

    /// Stores a random part of the write that is in flight when a process dies.
    pub(crate) fn lose_checkpoint_writes(&mut self, at: HubLocation) {
        let Some(task) = &mut self.nodes[at].task else {
            return;
        };
        let Some(CheckpointWrite { mut changes, .. }) = task.write.take() else {
            return;
        };
        self.cover(Path::CrashWithCheckpoint);
        let term = self.nodes[at].task().checkpointer.term();
        let stored_permille = self.random.pick(&[0, 1000, 500]);
        changes.retain(|_| self.random.permille(stored_permille));
        self.hubs[at.hub].log.change_checkpoints(term, changes);
    }

    /// Restores a hub from the stored checkpoints.
    pub(crate) fn restore(
        &mut self,
        hub: usize,
        settings: &HubConfig,
        boot: BootId,
        budget: &Arc<MemoryBudget>,
    ) -> Option<HubTask> {
        match self.try_restore(hub, settings, boot, budget) {
            Ok((
                RestoredHub {
                    hub: restored,
                    checkpointer,
                    applied,
                },
                cursor,
            )) => {
                if applied.is_some() {
                    self.cover(Path::Restored);
                }
                if cursor < self.hubs[hub].log.first_index() {
                    self.fail(Failure::Unrestorable(
                        "a record that must be replayed was trimmed".to_owned(),
                    ));
                    return None;
                }
                let steps = self.profile.fold_steps();
                let log = &self.hubs[hub].log;
                Some(HubTask::new(restored, checkpointer, log, cursor, steps))
            }
            Err(error) => {
                self.fail(Failure::Unrestorable(error.to_string()));
                None
            }
        }
    }

    fn try_restore(
        &mut self,
        hub: usize,
        settings: &HubConfig,
        boot: BootId,
        budget: &Arc<MemoryBudget>,
    ) -> Result<(RestoredHub, usize), CheckpointError> {
        let mut restoring = CheckpointLoader::default();
        let checkpoints: Vec<_> = self.hubs[hub]
            .log
            .checkpoints(self.profile.is_cluster)
            .collect();
        let applied = checkpoints
            .iter()
            .find(|(key, ..)| key == "hub")
            .map(|(_, covers, _)| *covers);
        for (key, covers, bytes) in checkpoints {
            if key.starts_with("chunk/") && Some(covers) > applied {
                self.cover(Path::RestoredWithinRound);
            }
            if key.starts_with("message/") {
                self.cover(Path::CopyRestored);
            }
            if let Some(CheckpointKey::Message(place)) = CheckpointKey::parse(&key)
                && place.is_joined()
            {
                self.cover(Path::JoinedCopyRestored);
            }
            if key.starts_with("history/") {
                self.cover(Path::HistoryRestored);
            }
            restoring.load(&key, covers, bytes)?;
        }
        let log = &self.hubs[hub].log;
        let mut resolving = restoring.into_resolver(settings, boot, budget, log.end())?;
        while let Some(offset) = resolving.first_missing_offset() {
            let Some(record) = log.record_at(offset) else {
                return Err(CheckpointError::MissingMessage);
            };
            resolving.read(offset, record);
            if resolving.first_missing_offset() == Some(offset) {
                return Err(CheckpointError::MissingMessage);
            }
        }
        let restored = resolving.finish(self.profile.checkpoints)?;
        let cursor = restored
            .applied
            .map_or(0, |applied| log.index_after(applied));
        Ok((restored, cursor))
    }
}

fn describe_keys(changes: &[CheckpointChange]) -> String {
    let name = |change: &CheckpointChange| match change {
        CheckpointChange::Save {
            key,
            covered_offset: covers,
            ..
        } => format!("{key}@{}", covers.0),
        CheckpointChange::Delete { key } => format!("-{key}"),
    };
    changes.iter().map(name).collect::<Vec<_>>().join(" ")
}
