//! The task that owns the socket and all state of a client.
//!
//! The protocol crate's state machine decides when to connect, ping, resend and acknowledge. The driver feeds
//! it, and passes its outputs to one module per feature.
//!
//! One principle makes restarts safe: **an effect waits until the state that led to it is in the store.** The
//! store here is always the client's own `Store`, not the gateway's. So a request is saved before it is
//! sent, a message is saved as processed before it is acknowledged, and a session is saved before the
//! application sees its messages. All changes made during one write are saved together by the next.
//! Connecting, reading, pings and `Event`s never wait, so the session outlasts a store that fails for a
//! while.

mod commands;
mod connection;
mod credit;
mod groups;
mod inbox;
mod invocations;
mod outputs;
mod predecessors;
mod session;
mod snapshot;
mod store_writer;
mod streams;
mod watchers;
mod workers;

pub(crate) use connection::FrameCallback;
pub(crate) use session::EventCallback;
pub(crate) use snapshot::Snapshot;
pub(crate) use store_writer::StoreWriter;

use std::io;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use oncewire_protocol::client::{Input, Outcome, Output};
use oncewire_protocol::wire::{SequenceId, Upstream, encode_upstream};
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep};
use uuid::Uuid;

use crate::command::{Capacity, Command, Reading, Reply, Unread};
use crate::error::Error;
use crate::event::{Event, GapReason};
use crate::settings::{Acknowledge, Settings};
use crate::socket::Dialer;
use crate::terms::SharedTerms;
use crate::watermark::Watermark;
use connection::Connection;
use groups::Groups;
use inbox::Inbox;
use invocations::Invocations;
use predecessors::Predecessors;
use session::{Effect, Session};
use streams::Streams;
use watchers::Watchers;
use workers::Workers;

/// The maximum number of socket events, and of commands, that one call of `Driver::poll_iteration` handles. This
/// keeps either kind from starving the other.
const INPUTS_PER_ITERATION_MAX: usize = 32;
/// The pause before a failed write to the store is repeated.
const STORE_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The settings, channels and callbacks with which the builder creates the driver.
pub(crate) struct Setup {
    pub settings: Settings,
    pub terms: SharedTerms,
    pub dialer: Arc<Dialer>,
    pub store: Option<StoreWriter>,
    pub commands: mpsc::UnboundedReceiver<Command>,
    /// Passes received messages to `Client::next_message`.
    pub messages: mpsc::UnboundedSender<Unread>,
    pub reading: Arc<Reading>,
    pub stop_reason: Arc<OnceLock<Error>>,
    /// The application's watermark, if it is from another store.
    pub foreign_watermark: Option<Watermark>,
    /// Tells `Builder::connect` that the client has a session: true if the stored session was resumed, and
    /// false if a new one was opened.
    pub ready: Reply<bool>,
    pub on_event: Option<EventCallback>,
    pub on_frame: Option<FrameCallback>,
}

/// A write to the store, and the effects that wait for it.
struct Write {
    done: BoxFuture<'static, io::Result<()>>,
    effects: Vec<Effect>,
}

/// A request to stop the driver.
struct Stop {
    /// The error with which waiting and later calls fail.
    reason: Error,
    /// If true and there is a store, the session and its requests stay for the next process.
    should_keep_session: bool,
    /// Gets the result of the last write to the store, if the application waits for the stop.
    reply: Option<Reply<()>>,
}

/// The state of the client's task.
pub(crate) struct Driver {
    settings: Settings,
    /// See `Snapshot::client_id`.
    client_id: Uuid,
    /// See `Snapshot::foreign_watermark`.
    foreign_watermark: Option<String>,
    terms: SharedTerms,
    commands: mpsc::UnboundedReceiver<Command>,
    connection: Connection,
    session: Session,
    predecessors: Predecessors,
    inbox: Inbox,
    groups: Groups,
    watchers: Watchers,
    invocations: Invocations,
    streams: Streams,
    workers: Workers,
    store: Option<StoreWriter>,
    /// The write to the store that is in progress, if any.
    write: Option<Write>,
    /// Wakes the task at the next deadline of the state machine or of a lease.
    timer: Pin<Box<Sleep>>,
    /// The reply to `Builder::connect` (see `Setup::ready`). Taken when the first socket is established.
    ready: Option<Reply<bool>>,
    /// The application's requests that may or may not have been executed when the session was lost. They are
    /// collected here until `Event::SessionLost` reports them.
    unknown: Vec<Upstream>,
    /// An earlier process may have taken the session's messages up to this sequence id.
    last_repeat: SequenceId,
    /// With `Acknowledge::Next`, this process may have taken the session's messages up to this sequence id, and not
    /// have saved them as processed.
    last_delivered: SequenceId,
    /// True if a message on the current socket was ignored because the inbox is full. All later ones must be
    /// ignored too, until a resume brings them again.
    is_ignoring_messages: bool,
    /// True from the tombstone of the session until its loss is handled.
    has_tombstone: bool,
    /// True if the application has sent a `subscribe` itself, with `Client::try_request`. Deliveries of
    /// subscriptions are then passed on as ordinary messages, not as jobs.
    has_raw_subscription: bool,
    /// An encoded ping, by which pings are recognised among the frames to send.
    ping_frame: Bytes,
    /// Set when the driver is to stop.
    stop: Option<Stop>,
    /// Tells the application's side of the client why the driver has stopped.
    stop_reason: Arc<OnceLock<Error>>,
}

impl Driver {
    /// Creates the driver. `capacity_for` takes the permits for a request restored from the client's store,
    /// or returns `None` if the limits on outstanding requests are reached.
    pub fn new(
        setup: Setup,
        mut snapshot: Snapshot,
        capacity_for: impl FnMut(&Upstream) -> Option<Capacity>,
    ) -> Self {
        let settings = setup.settings;
        let processed = snapshot.session.acknowledged;
        if snapshot.session.recovery.is_none() && !snapshot.session.requests.is_empty() {
            snapshot.session.recovery = snapshot.predecessors.last().cloned();
        }
        let is_migrated = snapshot.migrate_foreign_watermark(setup.foreign_watermark.as_ref());
        let predecessors = Predecessors::new(
            Arc::clone(&setup.dialer),
            snapshot.predecessors,
            snapshot.session.recovery.clone(),
        );
        let mut session = Session::new(
            &settings,
            snapshot.session,
            &snapshot.state_ack_ids,
            setup.on_event,
            capacity_for,
        );
        session.is_dirty |= is_migrated;
        let has_run_before = snapshot.groups.epoch.is_some();
        let mut groups = Groups::restore(snapshot.groups, setup.foreign_watermark.is_some());
        // The earlier process may have acknowledged messages that it has not processed.
        let is_crash_safe =
            settings.acknowledge != Acknowledge::Received && !snapshot.has_passed_messages;
        if has_run_before && !is_crash_safe {
            groups.note_gaps(GapReason::Restart);
            session.is_dirty = true;
        }
        let mut driver = Self {
            client_id: snapshot.client_id,
            foreign_watermark: snapshot.foreign_watermark,
            terms: setup.terms,
            commands: setup.commands,
            connection: Connection::new(setup.dialer, settings.keep_url_for, setup.on_frame),
            inbox: Inbox::new(
                setup.messages,
                setup.reading,
                settings.backlog_bytes_max,
                processed,
                snapshot.state,
            ),
            groups,
            watchers: Watchers::new(snapshot.watched),
            invocations: Invocations::default(),
            streams: Streams::default(),
            workers: Workers::restore(&mut session, snapshot.jobs, snapshot.last_job),
            session,
            predecessors,
            store: setup.store,
            write: None,
            timer: Box::pin(tokio::time::sleep_until(Instant::now())),
            ready: Some(setup.ready),
            unknown: Vec::new(),
            last_repeat: snapshot.last_repeat,
            last_delivered: 0,
            is_ignoring_messages: false,
            has_tombstone: false,
            has_raw_subscription: false,
            ping_frame: encode_upstream(
                settings.protocol.subprotocol().encoding(),
                &Upstream::Ping,
            ),
            stop: None,
            stop_reason: setup.stop_reason,
            settings,
        };
        if let Some(watermark) = setup.foreign_watermark {
            driver.on_foreign_watermark(watermark);
        }
        driver
    }

    /// Reports the loss of the session that has delivered another store's watermark, unless an earlier process has.
    /// Also gives up this store's session, whose messages the application may have processed with the other store.
    fn on_foreign_watermark(&mut self, watermark: Watermark) {
        let text = Some(watermark.to_string());
        if self.foreign_watermark == text {
            return;
        }
        self.foreign_watermark = text;
        self.groups.direct_gap = Some(GapReason::Restart);
        self.session.is_dirty = true;
        let reason = "the watermark is from another store";
        self.connection.reason = reason.to_owned();
        self.session.handle(Input::Stop);
        self.process_outputs(None);
        self.session.emit(Event::SessionLost {
            connection_id: watermark.connection_id,
            reason: reason.to_owned(),
            unknown: Vec::new(),
        });
        if self.settings.stop_on_session_loss {
            self.request_stop(Error::SessionLost(reason.to_owned()));
        }
    }

    pub async fn run(mut self) {
        self.session.handle(Input::Start);
        let stop = loop {
            if let Some(stop) = self.stop.take() {
                break stop;
            }
            std::future::poll_fn(|context| self.poll_iteration(context)).await;
        };
        self.shut_down(stop).await;
    }

    /// Handles the socket events, commands, timers and store writes that are ready. Returns `Pending` if
    /// there were none.
    fn poll_iteration(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let mut has_worked = false;
        // Read from the socket before the timers fire. Otherwise a process that was paused would find its
        // timeouts expired and conclude that the socket is dead, although frames are waiting to be read.
        for _ in 0..INPUTS_PER_ITERATION_MAX {
            let Poll::Ready((socket, event)) = self.connection.poll(context) else {
                break;
            };
            self.on_socket_event(socket, event);
            has_worked = true;
            if self.stop.is_some() {
                return Poll::Ready(());
            }
        }
        if let Some(traffic) = self.connection.take_traffic() {
            self.session.handle(traffic);
        }
        for _ in 0..INPUTS_PER_ITERATION_MAX {
            let Poll::Ready(command) = self.commands.poll_recv(context) else {
                break;
            };
            match command {
                Some(command) => self.on_command(command),
                None => self.request_stop(Error::Closed),
            }
            has_worked = true;
            if self.stop.is_some() {
                return Poll::Ready(());
            }
        }
        if self.is_ignoring_messages && self.inbox.has_room_again() {
            self.reconnect("the client fetches the messages that it had no room for");
        }
        // A program that only publishes has missed nothing.
        if self.inbox.has_reader() && self.session.protocol.can_send() {
            self.groups.report_direct_gap(&mut self.session);
        }
        self.workers.fire_timers(&mut self.session);
        self.session.handle(Input::Timeout);
        // Outputs count as work, so that another iteration follows: a new socket or a queued ping makes no
        // progress until the connection is polled again.
        has_worked |= self.process_outputs(None);
        self.inbox.queue_gaps(&mut self.session);
        if let Some(held) = self.predecessors.poll(context) {
            for (socket, frame) in held {
                self.connection.send(socket, frame);
            }
            self.session.is_dirty = true;
            has_worked = true;
        }
        if self.stop.is_some() || self.poll_store(context) || self.poll_timer(context) {
            return Poll::Ready(());
        }
        if has_worked {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }

    /// Sets `timer` to the next deadline of the state machine or of a lease, and polls it. Returns true if
    /// that deadline has passed.
    fn poll_timer(&mut self, context: &mut Context<'_>) -> bool {
        let next = self
            .session
            .protocol
            .poll_timeout()
            .into_iter()
            .chain(self.workers.next_deadline())
            .min();
        let Some(deadline) = next.and_then(|time| self.session.instant(time)) else {
            return false;
        };
        if self.timer.deadline() != deadline {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.poll_unpin(context).is_ready()
    }

    /// Starts or finishes a write to the store, or carries out the queued effects if there is nothing to
    /// save. Returns true if it did any of these.
    fn poll_store(&mut self, context: &mut Context<'_>) -> bool {
        if let Some(mut write) = self.write.take() {
            match write.done.poll_unpin(context) {
                Poll::Pending => {
                    self.write = Some(write);
                    return false;
                }
                Poll::Ready(Ok(())) => self.carry_out(write.effects),
                Poll::Ready(Err(error)) => {
                    self.session.emit(Event::StoreFailed(Arc::new(error)));
                    self.write = self.start_write(STORE_RETRY_PAUSE, write.effects);
                }
            }
        } else if self.session.is_dirty && self.store.is_some() {
            self.write = self.start_write(Duration::ZERO, Vec::new());
        } else if self.session.effects.is_empty() {
            return false;
        } else {
            let effects = std::mem::take(&mut self.session.effects);
            self.carry_out(effects);
        }
        true
    }

    /// Returns true if the store has the current state, or if there is no store.
    fn is_saved(&self) -> bool {
        self.store.is_none() || (self.write.is_none() && !self.session.is_dirty)
    }

    /// Takes a snapshot of the current state, and returns a write that saves it after `delay`. The session's
    /// queued effects move to that write. So do `effects`, which were waiting for an earlier write. Returns
    /// `None` if there is no store.
    fn start_write(&mut self, delay: Duration, mut effects: Vec<Effect>) -> Option<Write> {
        let store = self.store.as_ref()?;
        let snapshot = Snapshot {
            client_id: self.client_id,
            foreign_watermark: self.foreign_watermark.clone(),
            protocol: self.settings.protocol,
            session: self.session.saved_state(self.inbox.processed),
            predecessors: self.predecessors.stored(),
            groups: self
                .groups
                .stored(&self.inbox.unprocessed(), self.inbox.processed),
            watched: self.watchers.stored(),
            jobs: self.workers.stored(),
            last_job: self.workers.last_job,
            state: self.inbox.state.clone(),
            state_ack_ids: self.session.state_ack_ids(),
            has_passed_messages: self.inbox.has_passed_messages(&self.session),
            last_repeat: self.last_repeat.max(self.last_delivered),
        };
        effects.append(&mut self.session.effects);
        // Drop the frames for sockets that are gone. Otherwise they would pile up with each reconnect for as
        // long as writes to the store fail.
        effects.retain(|effect| match effect {
            Effect::Send(socket, _) => self.connection.id() == Some(*socket),
            Effect::Notify(_) | Effect::ConfirmSave(_) => true,
        });
        self.session.is_dirty = false;
        Some(Write {
            done: store.save(delay, snapshot),
            effects,
        })
    }

    fn carry_out(&mut self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                // A frame for a socket that is gone must not reach `hold`, which starts the forgetting. It may be of
                // the lost session, whose tombstone is needed until the store names the next one.
                Effect::Send(socket, _) if self.connection.id() != Some(socket) => {}
                Effect::Send(socket, frame) if !self.predecessors.is_empty() => {
                    self.predecessors.hold(socket, frame)
                }
                Effect::Send(socket, frame) => self.connection.send(socket, frame),
                Effect::Notify(action) => action(),
                Effect::ConfirmSave(reply) => drop(reply.send(Ok(()))),
            }
        }
    }

    /// Makes the driver stop with `reason`, unless a stop is already requested. If there is a store, the
    /// session is kept for the next process.
    fn request_stop(&mut self, reason: Error) {
        self.stop.get_or_insert(Stop {
            reason,
            should_keep_session: true,
            reply: None,
        });
    }

    /// Ends the session unless it is kept for the next process, saves the final state, and answers the calls
    /// that are still waiting.
    async fn shut_down(
        mut self,
        Stop {
            reason,
            should_keep_session,
            reply,
        }: Stop,
    ) {
        let _ = self.stop_reason.set(reason.clone());
        self.commands.close();
        // The next process would continue after the state, and never make such a request again.
        let has_unanswered_state = !self.session.state_ack_ids().is_empty();
        let is_session_kept = (should_keep_session || has_unanswered_state) && self.store.is_some();
        if !is_session_kept {
            self.give_up_session(&reason);
        }
        self.invocations.on_session_lost(&mut self.session, &reason);
        self.streams.on_session_lost(&mut self.session, &reason);

        let mut effects = Vec::new();
        if let Some(write) = self.write.take() {
            // Wait for the write in flight, or it could overwrite the final write below. Its result does not
            // matter, because the final write saves the whole state again.
            let _ = write.done.await;
            effects = write.effects;
        }
        let result = match self.start_write(Duration::ZERO, effects) {
            Some(write) => {
                self.session.effects = write.effects;
                write.done.await.map_err(Error::store)
            }
            None => Ok(()),
        };
        // Release the store's lock before the application learns that the client has stopped.
        self.store = None;
        for (_, outstanding) in std::mem::take(&mut self.session.outstanding) {
            if let session::Origin::Application {
                reply: Some(reply), ..
            } = outstanding.origin
            {
                self.session
                    .reply(reply, Err(reason.clone().unknown_if(true)));
            }
        }
        let mut effects = std::mem::take(&mut self.session.effects);
        // The application gets its outcomes even if the last write has failed. After such a failure, no frame
        // may be sent and no save may be confirmed.
        effects.retain(|effect| result.is_ok() || matches!(effect, Effect::Notify(_)));
        self.carry_out(effects);
        if !is_session_kept {
            self.connection.close().await;
        }
        drop(self);
        if let Some(reply) = reply {
            let _ = reply.send(result);
        }
    }

    /// Prepares the end of the session: queues a sequence ack for the processed messages, fails the
    /// outstanding requests with `reason`, and forgets the session and its groups. Does not close the socket.
    fn give_up_session(&mut self, reason: &Error) {
        if self.inbox.processed > 0 {
            self.session.send(Upstream::SequenceAck {
                sequence_id: self.inbox.processed,
            });
        }
        self.session.handle(Input::Stop);
        while let Some(output) = self.session.protocol.poll_output() {
            match output {
                Output::Send { socket, frame } => {
                    self.session.effects.push(Effect::Send(socket, frame))
                }
                Output::Outcome {
                    ack_id,
                    outcome: Outcome::Done,
                } => self.on_outcome(ack_id, Outcome::Done),
                Output::Outcome { ack_id, outcome } => {
                    self.finish_request(
                        ack_id,
                        Err(reason.clone().unknown_if(outcome == Outcome::Unknown)),
                    );
                }
                _ => {}
            }
        }
        self.session.outstanding.clear();
        self.last_repeat = 0;
        self.last_delivered = 0;
        self.inbox.track_leftovers();
        self.inbox.on_session_lost(&mut self.session, reason);
        self.workers.on_session_lost();
        if self.settings.acknowledge == Acknowledge::Processed {
            // A consumer's next process joins these groups again by itself.
            self.groups.on_session_lost();
        } else {
            self.groups.on_closed();
        }
        self.watchers = Watchers::new(Vec::new());
    }
}
