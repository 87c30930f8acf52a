//! The protocol's state machine with its outstanding requests, and the effects that wait for the store.

use std::collections::BTreeSet;
use std::time::Duration;

use indexmap::IndexMap;
use oncewire_protocol::client::{self, ClientTime, Frame, Input, SavedState, SocketId};
use oncewire_protocol::wire::{AckId, GroupName, PositionFields, SequenceId, Upstream};
use tokio::time::Instant;

use crate::command::{Ack, Capacity, Reply};
use crate::error::Error;
use crate::event::{Event, EventLog, GapReason};
use crate::lease::Moment;
use crate::settings::Settings;
use crate::watermark::Watermark;

pub(crate) type EventCallback = Box<dyn FnMut(Event) + Send>;

/// An action that the gateway or the application can observe. It happens only once the state that led to it
/// is in the client's store, so that the next process never contradicts the action.
pub(super) enum Effect {
    Send(SocketId, Frame),
    /// Hands a message or a result to the application.
    Notify(Box<dyn FnOnce() + Send>),
    /// Tells the application that the state is in the store.
    ConfirmSave(Reply<()>),
}

/// The part of the client that wants a request's outcome.
pub(super) enum Origin {
    /// A request of the application, or one restored from the client's store, for which `reply` is `None`.
    /// `input` is the received message that a transaction marks as processed.
    Application {
        reply: Option<Reply<Ack>>,
        input: Option<Watermark>,
        _capacity: Option<Capacity>,
    },
    /// A join that restores a group membership after a lost session.
    Rejoin,
    /// A worker's `subscribe`, or the `unsubscribe` of its pause. One is sent again on each new socket.
    Subscribe,
    /// The renewal of a job's lease.
    Renew,
    /// The client's own request to leave, unsubscribe, abandon or release, after the application has dropped
    /// the object that stood for the membership, the subscription or the lease. Also a request to abandon a job
    /// of an earlier process, or to record why a job's stream is aborted. Its outcome is ignored.
    Cleanup,
}

/// A request that has an ack id and no outcome yet.
pub(super) struct Outstanding {
    pub request: Upstream,
    pub origin: Origin,
    /// A moment before the request was first sent, or `None` if it is from an earlier process.
    pub submitted_at: Option<Moment>,
    /// The position and the rewind outcome in the request's latest ack.
    pub position: Option<Box<PositionFields>>,
    /// True if the application's state was saved with the request, and so counts on its being sent.
    pub has_state: bool,
}

impl Outstanding {
    /// Returns true if the request is saved in the client's store, for the next process to resend. A
    /// transaction with an input is not saved: if it was not executed, the gateway delivers its input message
    /// again.
    fn is_durable(&self) -> bool {
        matches!(
            self.origin,
            Origin::Application { input: None, .. } | Origin::Cleanup
        )
    }
}

pub(super) struct Session {
    /// The protocol's state machine.
    pub protocol: client::Client,
    /// The requests without an outcome, in order.
    pub outstanding: IndexMap<AckId, Outstanding>,
    /// The effects that were queued since the last write to the store began, and are not carried out yet.
    pub effects: Vec<Effect>,
    /// The gaps that were reported since the last message. See `Inbox::queue_gaps`.
    pub gaps: Vec<Event>,
    /// True if the state has changed since the last write to the store began.
    pub is_dirty: bool,
    on_event: Option<EventCallback>,
    log: EventLog,
    /// Time zero on the protocol's clock.
    started_at: Instant,
}

impl Session {
    pub fn new(
        settings: &Settings,
        saved: SavedState,
        state_ack_ids: &BTreeSet<AckId>,
        on_event: Option<EventCallback>,
        mut capacity_for: impl FnMut(&Upstream) -> Option<Capacity>,
    ) -> Self {
        // An outstanding request of the application holds permits from the limits on outstanding requests and
        // bytes, and `Client::flush` waits until all are back. If the restored requests exceed a limit, for
        // example because it has been lowered, some get no permits. Give permits to the newest requests
        // first: they finish last, so `flush` still waits for all restored requests.
        let mut outstanding = IndexMap::new();
        for request in saved.requests.iter().rev() {
            let origin = Origin::Application {
                reply: None,
                input: None,
                _capacity: capacity_for(request),
            };
            if let Some(ack_id) = request.ack_id() {
                let restored = Outstanding {
                    request: request.clone(),
                    origin,
                    submitted_at: None,
                    position: None,
                    has_state: state_ack_ids.contains(&ack_id),
                };
                outstanding.insert(ack_id, restored);
            }
        }
        outstanding.reverse();
        let protocol = client::Client::restore(settings.for_protocol(), ClientTime(0), saved);
        Self {
            protocol,
            outstanding,
            effects: Vec::new(),
            gaps: Vec::new(),
            is_dirty: false,
            on_event,
            log: EventLog::default(),
            started_at: Instant::now(),
        }
    }

    pub fn now(&self) -> ClientTime {
        ClientTime(self.started_at.elapsed().as_millis() as u64)
    }

    /// Converts a time on the protocol's clock to an `Instant`. Returns `None` if that would overflow.
    pub fn instant(&self, time: ClientTime) -> Option<Instant> {
        self.started_at.checked_add(Duration::from_millis(time.0))
    }

    pub fn handle(&mut self, input: Input) {
        self.protocol.handle(self.now(), input);
    }

    /// Sends a request that has no ack id. Returns false, and sends nothing, unless the gateway has accepted
    /// the session on the current socket.
    pub fn send(&mut self, request: Upstream) -> bool {
        self.protocol.request(self.now(), request).is_ok()
    }

    /// Submits a request under the next ack id, and returns that id.
    pub fn submit(&mut self, request: Upstream, origin: Origin) -> AckId {
        let ack_id = self.protocol.allocate_ack_id();
        self.submit_as(ack_id, false, request, origin);
        ack_id
    }

    /// Submits a request under an ack id that is not outstanding.
    /// `is_chosen` is true if the application has chosen it.
    pub fn submit_as(
        &mut self,
        ack_id: AckId,
        is_chosen: bool,
        mut request: Upstream,
        origin: Origin,
    ) {
        if let Some(slot) = request.ack_id_mut() {
            *slot = Some(ack_id);
        }
        // This can't fail: the id is free, and the state machine's limits on pending requests are disabled
        // (see `Settings::for_protocol`).
        let _ = if is_chosen {
            self.protocol
                .request_with_chosen_id(self.now(), request.clone())
        } else {
            self.protocol.request(self.now(), request.clone())
        };
        // The store must be written, except for a transaction with an input. Such a request is not saved, and
        // its ack id is derived from the input, so the saved `next_ack_id` does not change either.
        self.is_dirty |= !matches!(origin, Origin::Application { input: Some(_), .. });
        self.outstanding.insert(
            ack_id,
            Outstanding {
                request,
                origin,
                submitted_at: Some(Moment::now()),
                position: None,
                has_state: false,
            },
        );
    }

    /// Gives an outstanding request the ack id that it has in the next session. It keeps its place.
    pub fn renumber(&mut self, ack_id: AckId, new_ack_id: AckId) {
        let Some((index, _, mut outstanding)) = self.outstanding.shift_remove_full(&ack_id) else {
            return;
        };
        if let Some(slot) = outstanding.request.ack_id_mut() {
            *slot = Some(new_ack_id);
        }
        self.outstanding
            .shift_insert(index, new_ack_id, outstanding);
    }

    /// Removes the outstanding rejoins, so that the next socket does not send them again.
    pub fn withdraw_rejoins(&mut self) {
        self.outstanding.retain(|ack_id, outstanding| {
            let is_rejoin = matches!(outstanding.origin, Origin::Rejoin);
            if is_rejoin {
                self.protocol.withdraw(*ack_id);
            }
            !is_rejoin
        });
    }

    /// Returns true if a join or leave of the group is outstanding.
    pub fn is_joining_or_leaving(&self, name: &GroupName) -> bool {
        self.requests().any(|request| {
            matches!(request, Upstream::JoinGroup { group, .. } | Upstream::LeaveGroup { group, .. } if group == name)
        })
    }

    /// Returns true if a join of the group that asks for a rewind is outstanding.
    pub fn is_rewinding(&self, name: &GroupName) -> bool {
        self.requests().any(|request| {
            matches!(request, Upstream::JoinGroup { group, rewind: Some(_), .. } if group == name)
        })
    }

    fn requests(&self) -> impl Iterator<Item = &Upstream> {
        self.outstanding
            .values()
            .map(|outstanding| &outstanding.request)
    }

    /// Queues `action`, to run once the current state is in the store.
    pub fn notify(&mut self, action: impl FnOnce() + Send + 'static) {
        self.effects.push(Effect::Notify(Box::new(action)));
    }

    /// Queues `result`, to be sent on `reply` once the current state is in the store.
    pub fn reply<T: Send + 'static>(&mut self, reply: Reply<T>, result: Result<T, Error>) {
        self.notify(move || drop(reply.send(result)));
    }

    /// Passes an event to the application's callback, or logs it if there is none. This does not wait for the
    /// store.
    pub fn emit(&mut self, event: Event) {
        match &mut self.on_event {
            Some(on_event) => on_event(event),
            None => self.log.write(&event),
        }
    }

    /// Emits a gap at once, and adds it to `gaps`.
    pub fn report_gap(
        &mut self,
        group: Option<&GroupName>,
        reason: GapReason,
        error: Option<Error>,
    ) {
        let group = group.cloned();
        let gap = Event::Gap {
            group,
            error,
            reason,
        };
        self.gaps.push(gap.clone());
        self.emit(gap);
    }

    /// Returns the ack ids of the saved requests that were made with a state.
    pub fn state_ack_ids(&self) -> BTreeSet<AckId> {
        let mut ack_ids = BTreeSet::new();
        for (ack_id, outstanding) in &self.outstanding {
            if outstanding.has_state && outstanding.is_durable() {
                ack_ids.insert(*ack_id);
            }
        }
        ack_ids
    }

    /// Returns the session's part of the snapshot. `acknowledged` is the sequence id up to which all messages
    /// are processed.
    pub fn saved_state(&self, acknowledged: SequenceId) -> SavedState {
        let durable = self
            .outstanding
            .values()
            .filter(|outstanding| outstanding.is_durable());
        SavedState {
            recovery: self.protocol.recovery(),
            acknowledged,
            next_ack_id: self.protocol.next_ack_id(),
            requests: durable
                .map(|outstanding| outstanding.request.clone())
                .collect(),
            chosen_ack_ids: self.protocol.chosen_ack_ids(),
            overtaken_ack_ids: self.protocol.overtaken_ack_ids(),
            terms: self.protocol.terms().cloned(),
        }
    }
}
