//! Hands messages to the application, and tracks the sequence id up to which all of them are processed.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use oncewire_protocol::wire::{GroupName, SequenceId};
use tokio::sync::mpsc;

use super::session::Session;
use crate::command::{Reading, Received, Reply, UNREAD_BYTES, Unread, UnreadBytes};
use crate::error::Error;
use crate::event::Event;
use crate::watermark::Watermark;

/// One in this many bytes of `backlog_bytes_max` may wait behind an unread message, for an application that
/// is about to start reading.
const UNREAD_SHARE_DIVISOR: usize = 32;
/// The most unprocessed messages of earlier lost sessions that stay tracked when another session is lost.
const LEFTOVERS_MAX: usize = 30_000;

/// A received message that can't be acknowledged yet, because it or an earlier message is unprocessed.
struct InboxEntry {
    watermark: Watermark,
    /// `None` for a direct message.
    group: Option<GroupName>,
    /// The size with which the message counts against `backlog_bytes_max`.
    bytes: usize,
    is_processed: bool,
    /// The state that the application gave when it processed this message, if any. It becomes `Inbox::state`
    /// when the entry is removed.
    state: Option<Bytes>,
    /// Wakes the transaction that has this message as its input, once all earlier messages are processed.
    waiter: Option<Reply<()>>,
}

/// The groups of the messages that the application has yet to process, and so would miss if its process ended now.
#[derive(Default)]
pub(super) struct Unprocessed<'a> {
    /// Those of the current session. The next process misses these messages only if it can't resume.
    pub current: BTreeSet<&'a GroupName>,
    /// Those of lost sessions. `None` stands for direct messages.
    pub lost: BTreeSet<Option<&'a GroupName>>,
    /// True if `lost` is incomplete.
    pub has_untracked: bool,
}

impl Unprocessed<'_> {
    /// Returns true if a lost session's messages of this group, or its direct messages, may be unprocessed.
    pub fn has_lost(&self, group: Option<&GroupName>) -> bool {
        self.has_untracked || self.lost.contains(&group)
    }
}

pub(super) struct Inbox {
    messages: mpsc::UnboundedSender<Unread>,
    reading: Arc<Reading>,
    /// True if the application has another use for the session, and so may never read a message.
    pub allows_unread: bool,
    /// The last message that `pass_unread` has acknowledged, until the application takes it.
    last_passed: Option<Watermark>,
    /// The size of the messages that the application has not taken, including those of lost sessions.
    unread_bytes: Arc<AtomicUsize>,
    /// The setting `backlog_bytes_max`. The inbox is full while `unread_bytes` exceeds it.
    bytes_max: usize,
    /// The current session's messages after `processed`. The gateway's outbox limit bounds their number.
    entries: VecDeque<InboxEntry>,
    /// The total size of `entries`.
    entry_bytes: usize,
    /// True once `Event::Backlog` has been reported. Cleared when `entry_bytes` falls below a quarter of
    /// `bytes_max`.
    has_warned: bool,
    /// The unprocessed messages of lost sessions, called leftovers here. The gateway won't send
    /// them again, so they exist only in this process. They are tracked so that the client's store can tell
    /// the next process that messages may be missing. Each has its group, unless it is a direct message.
    leftovers: HashMap<Watermark, Option<GroupName>>,
    /// True if another session was lost while there were more than `LEFTOVERS_MAX` leftovers. To bound the
    /// memory, those are no longer tracked.
    has_untracked_leftovers: bool,
    /// With `Acknowledge::Next`, the message that the application is handling.
    taken: Option<Watermark>,
    /// The current session's messages up to and including this sequence id are all processed.
    pub processed: SequenceId,
    /// The application's own latest state, which is saved in the client's store.
    pub state: Option<Bytes>,
}

impl Inbox {
    pub fn new(
        messages: mpsc::UnboundedSender<Unread>,
        reading: Arc<Reading>,
        bytes_max: usize,
        processed: SequenceId,
        state: Option<Bytes>,
    ) -> Self {
        let unread_bytes = Arc::default();
        let entries = VecDeque::new();
        Self {
            messages,
            reading,
            allows_unread: false,
            last_passed: None,
            unread_bytes,
            bytes_max,
            entries,
            entry_bytes: 0,
            has_warned: false,
            leftovers: HashMap::new(),
            has_untracked_leftovers: false,
            taken: None,
            processed,
            state,
        }
    }

    pub fn unprocessed(&self) -> Unprocessed<'_> {
        let entries = self.entries.iter().filter(|entry| !entry.is_processed);
        Unprocessed {
            current: entries.filter_map(|entry| entry.group.as_ref()).collect(),
            lost: self.leftovers.values().map(Option::as_ref).collect(),
            has_untracked: self.has_untracked_leftovers,
        }
    }

    pub fn has_reader(&self) -> bool {
        self.reading.has_reader.load(Ordering::SeqCst)
    }

    /// Returns true if a process that resumed the session now would miss messages that nobody has read.
    pub fn has_passed_messages(&self, session: &Session) -> bool {
        session.protocol.connection_id().is_some()
            && (self.last_passed.is_some() || self.reading.has_dropped.load(Ordering::Relaxed))
    }

    /// Returns true if further messages must stay in the gateway's outbox until the application reads.
    pub fn is_full(&self) -> bool {
        self.is_over_limit() && !self.is_unattended()
    }

    /// Returns true if it is worth fetching the messages that arrived while the inbox was full.
    pub fn has_room_again(&self) -> bool {
        self.unread_bytes.load(Ordering::Relaxed) <= self.bytes_max / 2 || self.is_unattended()
    }

    fn is_over_limit(&self) -> bool {
        self.unread_bytes.load(Ordering::Relaxed) > self.bytes_max
    }

    fn is_unattended(&self) -> bool {
        self.allows_unread && !self.has_reader()
    }

    /// Acknowledges the messages of an application that has never read one, before they fill the gateway's
    /// outbox. They stay in memory.
    pub fn pass_unread(&mut self, session: &mut Session) {
        if !self.is_unattended() || self.entry_bytes < self.bytes_max / UNREAD_SHARE_DIVISOR {
            return;
        }
        while let Some(entry) = self.entries.front() {
            let message = entry.watermark.clone();
            self.mark_processed(session, &message, None);
            self.last_passed = Some(message);
        }
    }

    /// Notes a new message as unprocessed. Reports `Event::Backlog` if `entry_bytes` has reached half of
    /// `bytes_max`, unless `has_warned` is set.
    pub fn track(&mut self, session: &mut Session, received: &Received) {
        let bytes = received.backlog_bytes();
        self.entries.push_back(InboxEntry {
            watermark: received.watermark.clone(),
            group: received.group().cloned(),
            bytes,
            is_processed: false,
            state: None,
            waiter: None,
        });
        self.entry_bytes += bytes;
        if self.entry_bytes >= self.bytes_max / 2 && !self.has_warned {
            self.has_warned = true;
            session.emit(Event::Backlog {
                messages: self.entries.len(),
            });
        }
    }

    /// Passes a message to the application once the current state is in the store. The message counts as
    /// unread from now on. If there is no room for it, which `is_full` allows only while nobody reads, it is
    /// dropped.
    pub fn deliver(&mut self, session: &mut Session, received: Received) {
        if self.is_over_limit() {
            self.reading.has_dropped.store(true, Ordering::Relaxed);
            return self.mark_processed(session, &received.watermark, None);
        }
        let messages = self.messages.clone();
        let unread = UnreadBytes::add(&self.unread_bytes, received.backlog_bytes());
        session.notify(move || drop(messages.send(Unread::Message(received, unread))));
    }

    /// Queues `session.gaps` behind the messages and gaps that the application has yet to finish, if there are any. Call it
    /// before a later message is tracked.
    pub fn queue_gaps(&self, session: &mut Session) {
        if session.gaps.is_empty() {
            return;
        }
        // In this order, because a message stops counting as unread only once it is being handled.
        let has_unread = self.unread_bytes.load(Ordering::SeqCst) > 0;
        let is_behind = has_unread || self.reading.is_handling.load(Ordering::SeqCst);
        let is_unwanted = self.is_unattended() && self.is_over_limit();
        for gap in std::mem::take(&mut session.gaps) {
            if is_behind && !is_unwanted {
                let bytes = UnreadBytes::add(&self.unread_bytes, UNREAD_BYTES);
                let unread = Unread::Gap(Box::new(gap), bytes);
                let messages = self.messages.clone();
                session.notify(move || drop(messages.send(unread)));
            }
        }
    }

    /// Returns the sequence id of this session's unacknowledged message that the application is handling, or 0.
    pub fn taken_sequence_id(&self, session: &Session) -> SequenceId {
        match &self.taken {
            Some(message) if self.find(session, message).is_ok() => message.sequence_id,
            _ => 0,
        }
    }

    /// Notes which message the application is handling now, if any, and marks the previous one as processed.
    pub fn set_taken(&mut self, session: &mut Session, message: Option<Watermark>) {
        if let Some(previous) = std::mem::replace(&mut self.taken, message) {
            self.mark_processed(session, &previous, None);
        }
    }

    /// Marks a message as processed, and schedules a sequence ack for all messages before the first one that
    /// is still unprocessed. If a transaction has that unprocessed message as its input and is waiting in
    /// `await_turn`, wakes the transaction.
    ///
    /// `state` is the application's state after `message`, and is saved once all earlier messages are
    /// processed too. If `message` is already acknowledged or belongs to a lost session, `state` goes into
    /// the next write.
    pub fn mark_processed(
        &mut self,
        session: &mut Session,
        message: &Watermark,
        state: Option<Bytes>,
    ) {
        let Ok(index) = self.find(session, message) else {
            if self.leftovers.remove(message).is_some() {
                session.is_dirty = true;
            }
            if self.last_passed.take_if(|last| *last == *message).is_some() {
                session.is_dirty = true;
            }
            return self.set_state(session, state);
        };
        let entry = &mut self.entries[index];
        entry.is_processed = true;
        if state.is_some() {
            entry.state = state;
        }
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.is_processed) {
            self.processed = entry.watermark.sequence_id;
            self.entry_bytes -= entry.bytes;
            self.set_state(session, entry.state);
            if let Some(waiter) = entry.waiter {
                session.reply(waiter, Ok(()));
            }
            session.is_dirty = true;
            session.protocol.acknowledge(session.now(), self.processed);
        }
        if self.entry_bytes < self.bytes_max / 4 {
            self.has_warned = false;
        }
        if let Some(entry) = self.entries.front_mut()
            && let Some(waiter) = entry.waiter.take()
        {
            let _ = waiter.send(Ok(()));
        }
    }

    /// Replaces the application's state, for the next write to the store. Does nothing if `state` is `None`.
    pub fn set_state(&mut self, session: &mut Session, state: Option<Bytes>) {
        if state.is_some() {
            self.state = state;
            session.is_dirty = true;
        }
    }

    /// Replies once all messages before `message` are processed, so that a transaction may acknowledge
    /// `message` as its input. Replies with an error if `message` is already acknowledged, its session is
    /// lost, or another transaction is already waiting with the same input.
    pub fn await_turn(&mut self, session: &Session, message: &Watermark, reply: Reply<()>) {
        let result = match self.find(session, message) {
            Ok(0) => Ok(()),
            Ok(index)
                if self.entries[index]
                    .waiter
                    .as_ref()
                    .is_none_or(Reply::is_closed) =>
            {
                self.entries[index].waiter = Some(reply);
                return;
            }
            Ok(_) => Err(Error::invalid(
                "transaction",
                "another one is processing this message",
            )),
            Err(error) => Err(error),
        };
        let _ = reply.send(result);
    }

    /// Returns the index of `message` in `entries`. Fails if the message belongs to a lost session or is
    /// already acknowledged.
    pub fn find(&self, session: &Session, message: &Watermark) -> Result<usize, Error> {
        if session.protocol.connection_id() != Some(&message.connection_id) {
            return Err(Error::SessionLost(
                "the message is from an earlier session".to_owned(),
            ));
        }
        let index = self
            .entries
            .binary_search_by_key(&message.sequence_id, |entry| entry.watermark.sequence_id);
        index.map_err(|_| Error::invalid("transaction", "its message is already acknowledged"))
    }

    /// Notes which messages of a lost session are unprocessed. Call it before [`Inbox::on_session_lost`].
    pub fn track_leftovers(&mut self) {
        if self.leftovers.len() > LEFTOVERS_MAX {
            self.has_untracked_leftovers = true;
            self.leftovers.clear();
        }
        let unprocessed = self.entries.iter().filter(|entry| !entry.is_processed);
        for entry in unprocessed {
            self.leftovers
                .insert(entry.watermark.clone(), entry.group.clone());
        }
    }

    /// Clears `entries`, and fails the waiting transactions with `error`. If any entries have a `state`, the
    /// last of those becomes `Inbox::state`, although earlier messages are unprocessed. Messages that the
    /// application has not taken yet still reach it.
    pub fn on_session_lost(&mut self, session: &mut Session, error: &Error) {
        for entry in std::mem::take(&mut self.entries) {
            self.set_state(session, entry.state);
            if let Some(waiter) = entry.waiter {
                session.reply(waiter, Err(error.clone()));
            }
        }
        self.processed = 0;
        self.entry_bytes = 0;
        self.has_warned = false;
    }
}
