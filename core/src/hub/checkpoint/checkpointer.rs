//! Schedules and writes checkpoints, and decides how far the log may be trimmed.
//!
//! A checkpoint is written in a round. Sessions are hashed into a fixed number of chunks. The hub saves a
//! few chunks at a time between the iterations of its event loop, and is never paused. The parts of one checkpoint
//! are therefore taken at different offsets:
//!
//! ```text
//! log offsets  ---- H(k-1) ---------- H(k) ---- V(7) ---- V(8) ---->
//!
//! H(k)    the offset at which this round, number k, saves the state that belongs to no session
//! H(k-1)  the same for the previous round; after round k, the log is trimmed up to here
//! V(n)    the offset at which this round visits and saves chunk n
//! ```
//! 1. The hub takes a snapshot of the hub part, the state that belongs to no session, at H(k). The history,
//!    and the application requests that are remembered for deduplication, are kept in runs called pages.
//!    The snapshot shares these pages with the hub rather than copying them, and each page is stored as a
//!    separate part.
//! 2. The hub visits its chunks. It records the offset V of the visit, and writes the chunk unless the store
//!    already has the same bytes. It also copies into the checkpoint any message up to H(k-1) that its
//!    sessions still need and that has no copy yet.
//! 3. Once all that is stored, message copies that no session needs are deleted, as are pages that neither
//!    the previous round's hub part nor the new one uses. New and grown pages are written.
//! 4. The hub part is written: the state at H(k), and each chunk's V. This completes the round. The log is
//!    trimmed only up to H(k-1), so messages that are acknowledged promptly are never copied.
//!
//! # Crash safety
//!
//! The store only has to replace each part atomically. After a crash between any two writes, it holds the hub
//! part of the last completed round, at offset H. Each chunk is either from that round or from a later visit.
//!
//! * *The fold.* Replay starts after H with the hub-wide state at H, so a retried append is recognized as a
//!   duplicate even if its first copy is before H. A restored chunk skips the records up to its V, which is
//!   at least H. A chunk that was written after the hub part carries its own V. For any other chunk, the V in
//!   the hub part applies, because the chunk had the same bytes at that visit.
//! * *Independence of chunks.* During replay, chunks are at different offsets. That is harmless, because a
//!   record's effect on a session never depends on the sessions of other chunks. For example, a publisher's
//!   permission is checked before the append, and delivery depends only on each recipient's own groups. Each
//!   chunk therefore passes through the same states as before the crash.
//! * *Messages.* Every message that a stored chunk refers to is in the log or has a copy. The last round
//!   copied the needed messages up to the previous round's H, and the log is trimmed only that far. A copy is
//!   deleted only after a round has visited and stored all chunks, and found no session that needs the
//!   message.
//! * *Requests.* A page of requests only grows, so a later round may have stored a longer version. The stored
//!   hub part says which of the page's requests existed at H, and a restore ignores the others. A page is
//!   deleted only when the stored hub part does not use it.
//! * *History, revocations and held messages.* A stored page never changes, and is deleted only when the stored hub
//!   part does not list it.
//! * *Rewinds.* A rewind can put a message into an outbox long after its record was trimmed. After a crash,
//!   the store may then have a chunk that refers to the message, but no copy of the message yet. Such a
//!   rewind happened after H, or the completed round would have made the copy. So the message was in the
//!   history at H, or was published after H, and a restore finds it in a history page or in the log.
//! * *The log.* It is trimmed only up to the H of the round before, so replay finds every record after H.
//!
//! A write that fails, or whose result is unknown, aborts the round safely, because these guarantees hold
//! however much of the write was stored. The stored content of the affected parts counts as unknown, and the
//! next round writes or deletes them again.
//!
//! # Several gateways
//!
//! Only the leader runs rounds. It writes its own set of checkpoints under its term, the offset at which it
//! became leader. A starting gateway reads the completed set with the highest term. A new leader acts as if a
//! round had ended at its term with nothing stored, so its set needs no record before its term.
//!
//! Each leader also writes the definitions into its set, at once and after each change. Older sets are deleted only when
//! a newer one has a hub part. So the newest set that has either of the two has the last saved definitions.
//!
//! A former leader may not know yet that it was replaced. In that case its fold has not reached the new
//! leader's term. It trims only records that it has applied, so it can't trim any that the new set needs. It
//! also writes only into its own set. Trimming therefore needs no coordination through the log.
//!
//! A leader that has resigned keeps folding, but gives up its round as soon as it reads its resignation. A write
//! that is in flight then, and the trim that it allows, concern only offsets and a set from before that record.
//! If the boot leads again, it starts a new set.
//!
//! Rounds are [`CheckpointConfig::shared_pause_ms`] apart, so other gateways have at least that long to read
//! a record before it is trimmed. While storage is full, the pause is a third as long. A failed round is
//! retried without a new pause.
//!
//! # Quiet hubs
//!
//! A hub that has changed runs a round after [`CheckpointConfig::change_delay_ms`], and one more when it stops. That last
//! round does not wait for the pause of a shared log, and so allows no trim.
//!
//! # Erasure
//!
//! An erasure removes from the store what the hub no longer needs, however little that is. Its part here is two ordinary
//! rounds, which start without waiting for the log to grow:
//!
//! ```text
//! log offsets  ---- old records ---- empty report ---- H(k-1) ---- H(k) ---->
//! ```
//! The second round allows the old records to be trimmed, and deletes the pages that the first one has replaced. So the hub
//! is left with what a busy one has: a checkpoint, and the log since the one before. A store may drop only whole batches of
//! records, and always keeps the newest batch. The empty report makes sure that this batch has no content.
//!
//! # Damage
//!
//! A running hub has in memory all that its next start needs. So when the store finds damage, a *rescue round* starts
//! as soon as no other round runs. It writes every part again, and copies all messages that sessions need. Once it is
//! complete, a start reads nothing that was stored before. Backlogs are not in memory, and may still lack messages.
//!
//! # Sessions that are ending
//!
//! A gateway may have decided to end a session whose `Ended` record is not in the log yet. A single gateway
//! saves such a session as ending, and after a restore the next boot appends the record. In a shared log, the
//! session is saved as live, because other gateways restore the checkpoint too.

use super::config::{CheckpointConfig, StoragePressure};
use super::definitions::DefinitionsWriter;
use super::inventory::Inventory;
use super::round::{Round, RoundStep, Write};
use super::schedule::Schedule;
use crate::hub::features::routes;
use crate::hub::machine::Hub;
use crate::log::{CheckpointChange, CheckpointKey, Offset, Time};

/// The time for which a hub that stops goes on saving its changes, in milliseconds. The log has them anyway, and the rest
/// of a shutdown must not run out of time.
const STOP_WAIT_MS: u64 = 2_000;

/// The result of a step: the checkpoint work that a hub does between two iterations.
#[derive(Debug, PartialEq, Eq)]
pub enum CheckpointStep {
    /// There is nothing to do until something changes.
    Idle,
    /// More work remains. Take another step when convenient.
    Continue,
    /// Store these changes and report the result to [`Checkpointer::on_write_done`].
    Write(Vec<CheckpointChange>),
}

/// Runs a hub's checkpoint rounds.
#[derive(Debug)]
pub struct Checkpointer {
    config: CheckpointConfig,
    schedule: Schedule,
    /// The term whose set `stored` lists, if this boot leads a shared log.
    term: Option<Offset>,
    stored: Inventory,
    /// The offset of the hub part of the last completed round. Until a new leader completes a round, this is
    /// its term.
    last_offset: Option<Offset>,
    round: Option<Round>,
    write_in_flight: Option<Write>,
    /// Saves the definitions. `None` until `start_saving_definitions` is called.
    definitions: Option<DefinitionsWriter>,
    /// True from a report of damage until a rescue round starts.
    needs_rescue: bool,
    /// The offset of the last rescue round, until that or a later round has completed.
    rescue_offset: Option<Offset>,
    /// Once the hub is to stop, the time at which it stops even with unsaved changes.
    stop_deadline: Option<Time>,
    /// During an erasure, the offset of the first record after its start.
    erase_before: Option<Offset>,
    /// The hub's number of sessions at the start of the latest round, or at the restore. If the hub has another number
    /// now, the checkpoint may still name ended sessions. `None` until a new leader starts a round.
    pub(super) saved_sessions: Option<usize>,
}

impl Checkpointer {
    /// Creates a checkpointer. `stored` lists the parts in the store, and `applied` is the offset of the
    /// stored hub part, if there is one.
    pub(crate) fn new(
        config: CheckpointConfig,
        applied: Option<Offset>,
        stored: Inventory,
    ) -> Self {
        Self {
            config,
            schedule: Schedule::new(config, applied.is_some(), stored.chunk_bytes()),
            term: None,
            stored,
            last_offset: applied,
            round: None,
            write_in_flight: None,
            definitions: None,
            needs_rescue: false,
            rescue_offset: None,
            stop_deadline: None,
            erase_before: None,
            saved_sessions: Some(0),
        }
    }

    /// Makes the checkpointer also save the definitions, whenever they change. The store must apply the changes of one
    /// write atomically.
    pub fn start_saving_definitions(&mut self) {
        self.definitions = Some(DefinitionsWriter::new(&self.stored));
    }

    /// Notes that the store has found damage in the log or in the checkpoint.
    pub fn on_damage(&mut self) {
        self.needs_rescue = true;
    }

    /// Notes that no space would be freed by trimming the records that the restored checkpoint includes.
    pub fn ignore_old_log(&mut self) {
        self.schedule.ignore_old_log();
    }

    /// Returns the time from which the checkpoint may have something that the hub no longer needs, even if no
    /// [record with content](crate::hub::may_have_content) has followed it. `None` means never.
    pub fn next_erasure_time(&self, hub: &Hub) -> Option<Time> {
        // Sessions also end without a record with content, when a gateway starts or is gone.
        let has_ended_sessions = self.saved_sessions != Some(hub.session_count());
        if has_ended_sessions || self.has_pruned_history(hub) {
            return Some(Time(0));
        }
        routes::first_expiry(&hub.state)
    }

    /// Returns true if a stored page may have a message that the history no longer has.
    fn has_pruned_history(&self, hub: &Hub) -> bool {
        let fresh = routes::fresh_history_pages(&hub.state);
        let mut keys = self.stored.pages.keys();
        keys.any(|key| matches!(key, CheckpointKey::History(_)) && !fresh.contains(key))
    }

    /// Starts the rounds of an erasure, which allow all records so far to be trimmed. Pass
    /// [`Input::Erase`](crate::hub::Input::Erase) to the hub right afterwards. Does nothing if the hub is stopping, or this
    /// boot does not lead it.
    pub fn erase(&mut self, hub: &Hub) {
        if self.stop_deadline.is_none() && hub.role.leads(&hub.state) {
            self.erase_before = hub.applied_offset().map(|applied| Offset(applied.0 + 1));
        }
    }

    /// Returns true until the rounds of an erasure are complete, or have been given up at a stop or a change of leader.
    pub fn is_erasing(&self) -> bool {
        self.erase_before.is_some()
    }

    /// Begins to save the hub's changes, because it is about to stop. Go on taking steps while
    /// [`has_urgent_work`](Self::has_urgent_work) holds. Returns the time at which that gives up. Further calls change
    /// nothing.
    pub fn stop(&mut self, now: Time, hub: &Hub) -> Time {
        if self.stop_deadline.is_none() {
            self.schedule.on_stop(now, hub.state.changes());
            self.end_erasure();
        }
        *self.stop_deadline.get_or_insert(now.plus_ms(STOP_WAIT_MS))
    }

    /// Returns true if work remains that a stop should wait for: a rescue round, or for a limited time the definitions and
    /// the last round. Work that has failed is not urgent until its next attempt.
    pub fn has_urgent_work(&self, now: Time, hub: &Hub) -> bool {
        if self.needs_rescue || (self.rescue_offset.is_some() && self.is_in_round()) {
            return true;
        }
        if !hub.role.leads(&hub.state) || self.stop_deadline.is_some_and(|at| at <= now) {
            return false;
        }
        let definitions = self.definitions.as_ref();
        self.schedule.needs_last_round()
            || matches!(self.write_in_flight, Some(Write::Definitions))
            || definitions.is_some_and(|writer| writer.is_urgent(now, &hub.state))
    }

    /// Performs one checkpoint step, between two of the hub's iterations. The work stays within the configured
    /// limits, except that a single chunk, message or page is never split.
    pub fn step(&mut self, now: Time, hub: &Hub) -> CheckpointStep {
        self.schedule.on_step(now, hub.state.changes());
        if self.is_erasing() && hub.applied_offset() >= self.erase_before {
            self.schedule.set_erasing(true);
        }
        if self.write_in_flight.is_some() {
            return CheckpointStep::Idle;
        }
        if hub.role.leader_since() != self.term {
            self.start_term(now, hub.role.leader_since());
        }
        if !hub.can_checkpoint() {
            return CheckpointStep::Idle;
        }
        let Some(applied) = hub.applied_offset() else {
            return CheckpointStep::Idle;
        };
        if let Some(writer) = &mut self.definitions
            && writer.is_due(now, &hub.state)
        {
            self.write_in_flight = Some(Write::Definitions);
            return CheckpointStep::Write(writer.start_write(&hub.state, applied));
        }
        if self.round.is_none() && self.needs_rescue {
            self.start_rescue(hub, applied);
        } else if self.round.is_none() && self.schedule.is_due(now, hub.applied_bytes()) {
            self.start_round(hub, applied);
        }
        let Some(round) = &mut self.round else {
            return CheckpointStep::Idle;
        };
        match round.step(hub, applied, &mut self.stored, &self.config) {
            RoundStep::Continue => CheckpointStep::Continue,
            RoundStep::Write(write, changes) => {
                self.write_in_flight = Some(write);
                CheckpointStep::Write(changes)
            }
        }
    }

    fn start_rescue(&mut self, hub: &Hub, applied: Offset) {
        self.needs_rescue = false;
        self.rescue_offset = Some(applied);
        self.stored.distrust();
        if let Some(writer) = &mut self.definitions {
            writer.distrust();
        }
        self.start_round(hub, applied);
    }

    fn start_round(&mut self, hub: &Hub, applied: Offset) {
        self.schedule.on_round_started(hub.applied_bytes());
        self.saved_sessions = Some(hub.session_count());
        let copy_up_to = self.last_offset.max(self.rescue_offset);
        self.round = Some(Round::new(hub, applied, copy_up_to));
    }

    fn end_erasure(&mut self) {
        self.erase_before = None;
        self.schedule.set_erasing(false);
    }

    /// Gives up the set of the previous term. `term` is `None` if this boot has resigned.
    fn start_term(&mut self, now: Time, term: Option<Offset>) {
        self.term = term;
        self.round = None;
        self.end_erasure();
        self.saved_sessions = None;
        self.stored = Inventory::default();
        if self.definitions.is_some() {
            self.start_saving_definitions();
        }
        // Earlier leaders may still trim everything before the term. Treating it as the offset of the last
        // round makes the first round copy the older messages that sessions need.
        self.last_offset = term;
        self.schedule.on_became_leader(now);
    }

    /// Returns the term whose set the latest write belongs to, or 0 if the log is not shared. It does not change
    /// until the step after that write's result, even if the hub's leader does.
    pub fn term(&self) -> Offset {
        self.term.unwrap_or(Offset(0))
    }

    /// Reports the result of a write. A failed write aborts the round. If the write completes a round that
    /// allows trimming, returns the offset before which records are no longer needed.
    pub fn on_write_done(&mut self, now: Time, is_success: bool) -> Option<Offset> {
        let write = self.write_in_flight.take()?;
        if let Write::Definitions = write {
            let writer = self.definitions.as_mut()?;
            if is_success {
                writer.on_written(now);
            } else {
                writer.on_write_failed(now.plus_ms(self.config.retry_ms));
            }
            return None;
        }
        let is_last = matches!(write, Write::HubPart);
        write.record_result(&mut self.stored, is_success);
        if !is_success {
            self.round = None;
            self.schedule.on_round_failed(now);
            return None;
        }
        if !is_last {
            return None;
        }
        let offset = self.round.take()?.complete(&mut self.stored);
        self.rescue_offset = None;
        self.schedule
            .on_round_completed(now, self.stored.chunk_bytes());
        if self.stop_deadline.is_some() {
            return None;
        }
        if self.last_offset >= self.erase_before {
            self.end_erasure();
        }
        // Trimming lags one round behind, so the first round of a single gateway's log allows none.
        let previous = self.last_offset.replace(offset)?;
        Some(Offset(previous.0 + 1))
    }

    /// Sets how short of space the store is.
    pub fn set_pressure(&mut self, pressure: StoragePressure) {
        self.schedule.set_pressure(pressure);
    }

    /// Returns true if no round is running, and none is needed but for changes, which [`stop`](Self::stop) saves.
    pub fn is_idle(&self, hub: &Hub) -> bool {
        let trim_at = self.schedule.next_trim_time(hub.applied_bytes());
        !self.is_in_round() && trim_at.is_none()
    }

    /// Returns true if a round is in progress.
    pub fn is_in_round(&self) -> bool {
        self.round.is_some()
    }

    /// Returns the time at which the hub must take a step to start the next round or to save the definitions, even if
    /// nothing else happens. Returns `None` during a round, if the hub can't be checkpointed now, or if neither is needed.
    pub fn poll_timeout(&self, hub: &Hub) -> Option<Time> {
        if self.is_in_round() || !hub.can_checkpoint() {
            return None;
        }
        let round_at = self.schedule.next_due_time(hub.applied_bytes());
        let definitions_at = match &self.definitions {
            Some(writer) if self.write_in_flight.is_none() => writer.next_due_time(&hub.state),
            Some(_) | None => None,
        };
        round_at.into_iter().chain(definitions_at).min()
    }
}
